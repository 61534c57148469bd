//! The two-phase commit tests. They are one program, because their shared code dominates the
//! compile time.

mod abstract_machine;
mod checkpoints;
mod contract;
mod cost;
mod garbage;
mod large_transfers;
mod late_messages;
mod leftovers;
mod long_work;
mod model;
mod operators;
mod paper;
mod presumptions;
mod real_nodes;
mod replicated;
mod scenarios;
mod sharded;
mod simulation;
mod simulator;
mod unconfirmed;
mod votes;
