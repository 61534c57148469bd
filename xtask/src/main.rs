//! The commands of this repository: `cargo xtask --help`.
#![forbid(unsafe_code)]

// As in `consensus-node`, whose nodes this program measures.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    xtask::run_shipped()
}
