//! The tests of two-phase commit: one program, because what they share takes longest to compile.

mod abstract_machine;
mod cost;
mod garbage;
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
