//! The benchmarks that use no socket and no file, and the tables of all results. See `launcher`.

mod contention;
mod settings;
mod tables;
mod throughput;
mod virtual_latency;

fn main() -> std::process::ExitCode {
    settings::run(&[
        ("contention", contention::benches),
        ("tables", tables::print),
        ("throughput", throughput::benches),
        ("virtual_latency", virtual_latency::benches),
    ])
}
