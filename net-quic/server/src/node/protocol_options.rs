//! The `options` of a node's configuration file.

use super::config::Config;
use crate::names;
use consensus_core::{
    options::{self, OptionError},
    runtime::Runnable,
};
use consensus_node_core::placement::PlacedVisitor;
use std::collections::BTreeMap;

/// Values by option name.
type NamedOptions = BTreeMap<String, String>;

const THREE_PHASE: &str = "threephase";

/// Sets `named_options` in the options of `A`.
///
/// # Errors
/// A message that names an option or a value that `A` does not have.
pub fn apply_options<A: Runnable>(
    named_options: &NamedOptions,
    target: &mut A::Options,
) -> Result<(), String> {
    options::apply::<A>(target, named_options).map_err(|error| match &error {
        OptionError::Unknown { name, .. } => {
            let known_names = A::named_options().into_iter().map(|option| option.name());
            format!("{error}{}", names::meant(name, known_names))
        }
        _ => error.to_string(),
    })
}

/// Whether the options configure leases for reads.
pub fn uses_lease(named_options: &NamedOptions) -> bool {
    named_options.get("reads").is_some_and(|reads| reads == "lease")
        || named_options.contains_key("lease_percent")
        || named_options.contains_key("lease_ms")
}

/// The line that `init` adds to the files of a new cluster. A default cannot change instead,
/// because an upgraded node would then differ from its peers.
pub(crate) fn initial_options_line(algorithm: &str) -> &'static str {
    match algorithm {
        THREE_PHASE => "options = { mode = \"quorum\" }\n",
        _ => "",
    }
}

/// Logs a warning if the node runs three-phase commit in classic mode, except in a benchmark.
pub(super) fn warn_of_classic_mode(config: &Config) {
    let is_classic = config.options.get("mode").is_none_or(|mode| mode == "classic");
    if config.algorithm == THREE_PHASE && is_classic && config.supervisor.is_none() {
        tracing::warn!(
            "three-phase commit runs in classic mode, in which a partition or a slow node can \
             commit a transaction on one node and abort it on another: wait until no transaction \
             is in doubt, stop all nodes, and write `{}` at the top of their files",
            initial_options_line(THREE_PHASE).trim_end()
        );
    }
}

/// Applies the named options before it passes an algorithm on to `visitor`.
pub(super) struct WithOptions<'a, V> {
    pub(super) named_options: &'a NamedOptions,
    pub(super) visitor: &'a mut V,
}

impl<V: PlacedVisitor> PlacedVisitor for WithOptions<'_, V> {
    fn visit<A: Runnable>(&mut self, mut options: A::Options) {
        // `OptionsChecker` reports the error. Nothing may run with other options than the file's.
        if apply_options::<A>(self.named_options, &mut options).is_ok() {
            self.visitor.visit::<A>(options);
        }
    }
}

/// Finds the first named option that an algorithm rejects.
pub(super) struct OptionsChecker<'a> {
    pub(super) named_options: &'a NamedOptions,
    pub(super) problems: &'a mut Vec<String>,
}

impl PlacedVisitor for OptionsChecker<'_> {
    fn visit<A: Runnable>(&mut self, mut options: A::Options) {
        if let Err(problem) = apply_options::<A>(self.named_options, &mut options) {
            self.problems.push(format!("options: {problem}"));
        }
    }
}
