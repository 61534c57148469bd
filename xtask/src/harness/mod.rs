//! Additions to the `node` command for the nodes that `cluster` measures: baselines and
//! disk faults.

mod baseline;
mod disk;

use crate::{
    exit_status::refusal,
    node::config::Config,
    program::{FaultyDisk, Harness},
};
use bench::baseline::Baseline;
use disk::FaultInjectingFiles;
use net_quic::Identity;
use std::sync::Arc;

/// The harness of `cargo xtask`.
pub(crate) struct BenchmarkHarness;

impl Harness for BenchmarkHarness {
    fn is_baseline(&self, algorithm: &str) -> bool {
        Baseline::named(algorithm).is_some()
    }

    fn run_baseline(&self, config: &Config, identity: Identity) -> anyhow::Result<u8> {
        match Baseline::named(&config.algorithm) {
            Some(baseline) => baseline::run(baseline, config, identity),
            None => Err(refusal(format!("`{}` is not a baseline", config.algorithm))),
        }
    }

    fn faulty_disk(&self) -> Arc<dyn FaultyDisk> {
        Arc::new(FaultInjectingFiles::default())
    }
}

impl FaultyDisk for FaultInjectingFiles {
    fn inject(&self, command: &str) -> Result<bool, String> {
        self.apply_command(command)
    }
}
