//! Tests that run the algorithms side by side. They are one program, because their shared code takes longest
//! to compile.

mod addresses;
mod apply;
mod batching;
mod coordinator_killed;
mod cost_sheet;
mod failover;
mod founding;
mod harnesses;
mod in_process;
mod livelock;
mod log_length;
mod long_links;
mod malicious;
mod members;
mod moved;
mod partial;
mod quiescent_coordinator;
mod quiescent_shards;
mod ready;
mod real_nodes;
mod released_api;
mod released_directories;
mod replicated;
mod shutdown;
mod support;
