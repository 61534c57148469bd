//! The Criterion benchmarks, and the tables of their results. `cargo bench` starts this program
//! through `bench/launchers`.

mod contention;
mod quic_latency;
mod settings;
mod storage;
mod tables;
mod throughput;
mod transport;
mod virtual_latency;

fn main() -> std::process::ExitCode {
    settings::run(&[
        ("contention", contention::benches),
        ("quic_latency", quic_latency::benches),
        ("storage", storage::benches),
        ("summary", tables::print_summary),
        ("tables", tables::print),
        ("throughput", throughput::benches),
        ("transport", transport::benches),
        ("virtual_latency", virtual_latency::benches),
    ])
}
