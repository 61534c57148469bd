//! The server and the commands that operate it: `consensus-node --help`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    consensus_node::run::<consensus_node::Shipped>()
}
