//! Tests that run the algorithms side by side. They are one program, because their shared code takes longest
//! to compile.

mod batching;
mod coordinator_killed;
mod cost_sheet;
mod harnesses;
mod in_process;
mod livelock;
mod log_length;
mod long_links;
mod malicious;
mod moved_items;
mod partial;
mod progress;
mod quiescent_coordinator;
mod released_api;
mod replicated;
