//! The program that runs these commands: `consensus-node` itself, or `cargo xtask`, which embeds
//! them and adds a [`Harness`].

use crate::node::config::Config;
use consensus_core::storage::wal::FileSystem;
use net_quic::Identity;
use std::sync::{Arc, OnceLock};

/// The features that only nodes under measurement have. The server contains none of their code.
pub trait Harness: Sync {
    /// Whether `algorithm` names a baseline, which serves clients without a protocol.
    fn is_baseline(&self, algorithm: &str) -> bool;

    /// Runs the baseline that `config` names, until SIGTERM.
    fn run_baseline(&self, config: &Config, identity: Identity) -> anyhow::Result<u8>;

    /// A file system into which the supervisor can inject faults.
    fn faulty_disk(&self) -> Arc<dyn FaultyDisk>;
}

/// A file system that fails on command.
pub trait FaultyDisk: FileSystem {
    /// Executes a command of the supervisor. Returns whether the previous fault is still pending.
    fn inject(&self, command: &str) -> Result<bool, String>;
}

static EMBEDDED_IN: OnceLock<(&str, &dyn Harness)> = OnceLock::new();

/// Declares that this process is the program `name`. Only the first call has an effect.
pub fn embed(name: &'static str, harness: &'static dyn Harness) {
    EMBEDDED_IN.get_or_init(|| (name, harness));
}

/// The words that start this program, for messages that suggest a command.
pub(crate) fn name() -> &'static str {
    EMBEDDED_IN.get().map_or(crate::NAME, |(name, _)| name)
}

/// The harness, or an error message saying that `setting` needs one.
pub(crate) fn harness(setting: &str) -> Result<&'static dyn Harness, String> {
    let harness = EMBEDDED_IN.get().map(|(_, harness)| *harness);
    harness.ok_or_else(|| format!("{setting} is for benchmarks: start this node with `xtask node`"))
}

/// Whether this program has a baseline called `algorithm`.
pub(crate) fn is_baseline(algorithm: &str) -> bool {
    let embedding_program = EMBEDDED_IN.get();
    embedding_program.is_some_and(|(_, harness)| harness.is_baseline(algorithm))
}
