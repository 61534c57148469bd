//! The server and the commands that operate it: `consensus-node --help`.
#![forbid(unsafe_code)]

// A node replays its log on one thread and overwrites the values on others. With glibc, those cannot
// reuse the freed memory, so a restarted node would grow to twice its size.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    consensus_node::run::<consensus_node::Shipped>()
}
