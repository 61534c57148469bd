//! The benchmarks that use sockets or files. See `launcher`.

mod quic_latency;
mod settings;
mod storage;
mod transport;

fn main() -> std::process::ExitCode {
    settings::run(&[
        ("quic_latency", quic_latency::benches),
        ("storage", storage::benches),
        ("transport", transport::benches),
    ])
}
