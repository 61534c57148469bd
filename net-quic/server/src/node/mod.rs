//! `consensus-node node`: one node in the foreground.

mod check;
mod cluster_settings;
pub mod config;
mod data_directory;
mod format;
mod identity_reload;
mod inspection;
mod log;
mod new_disk;
mod protocol_options;
mod references;
mod rejoin;
mod reload;
mod replicas;
mod revocation;
mod serve;
mod stored;

pub(crate) use cluster_settings::{check_routing, check_store};
pub(crate) use data_directory::filter_rejoin_advice;
pub use format::format;
pub use inspection::{GroupInspection, Inspection};
pub use new_disk::renew;
pub(crate) use protocol_options::initial_options_line;
pub use protocol_options::{apply_options, uses_lease};
pub use rejoin::Rejoin;
pub use reload::Reloader;
pub use replicas::Replicas;
pub use serve::{meet, start};
pub(crate) use stored::{read_group_count, write_group_count};

use crate::{
    exit_status::{DONE, refusal, refused},
    flags::NodeFlags,
    interrupt::ReloadRequests,
    names, program,
    progress::group_progress_reporter,
};
use config::Config;
use consensus_core::{Contract, platform, runtime::Runnable};
use consensus_node_core::{
    placement::{Coordinator, LogChoices, PlacedVisitor, placed_with},
    registry::{Registry, Visitor},
};

use net_quic::Identity;
use protocol_options::{OptionsChecker, WithOptions};
use serve::ReloadTriggers;
use std::{any::Any, marker::PhantomData, path::Path, time::Duration};

/// Keys cannot be spread over more groups than this.
const GROUPS_MAX: u32 = u16::MAX as u32;

/// The algorithm whose participants can be shards.
pub const SHARDED: &str = "twophase";

/// Runs `node`.
pub(crate) fn run<R: Registry>(flags: &NodeFlags) -> anyhow::Result<u8> {
    // Install this first: SIGHUP must not kill a node that is still starting or waiting to rejoin.
    let reload_requests = ReloadRequests::install()?;
    if flags.check {
        return check::run::<R>(&flags.config);
    }
    let mut config = Config::read(&flags.config)?;
    canonicalize_algorithm::<R>(&mut config);
    data_directory::load_stored_joins(&mut config);
    if let Some(supervisor) = config.supervisor.filter(|parent| !parent.is_remote()) {
        crate::supervised::die_with(supervisor.process_id)?;
        crate::supervised::take_name();
    }
    let is_baseline = program::is_baseline(&config.algorithm);
    if !is_baseline && !R::names().contains(&config.algorithm.as_str()) {
        return Err(refusal(format!(
            "{}: algorithm `{}` is not one of {}",
            flags.config.display(),
            config.algorithm,
            R::names().join(", ")
        )));
    }
    log::start();
    if config.snapshot_bytes != config::snapshot_bytes()
        && config.supervisor.is_none()
        && !supports_multiple_groups::<R>(&config.algorithm)
    {
        tracing::warn!("{UNUSED_SNAPSHOT_BYTES}");
    }
    check_duplicate_addresses::<R>(&flags.config, &config)?;
    let mut reload_triggers = ReloadTriggers {
        requests: reload_requests,
        reloader: Reloader::new(&flags.config, config.clone()),
    };
    let identity = config.identity.load().map_err(refused)?;
    if flags.format {
        let (cluster, can_rejoin) = (identity.name().cluster, can_rejoin::<R>(&config));
        return format::run(&flags.config, &config, cluster, can_rejoin);
    }
    let config_error = |problem: String| refusal(format!("{}: {problem}", flags.config.display()));
    if flags.rejoin.is_some() && !can_rejoin::<R>(&config) {
        return Err(config_error(format!(
            "--rejoin cannot replace the disk of node {}: put its old data directory back, or {}",
            config.node,
            data_directory::fixed_membership_remedy(&config.algorithm)
        )));
    }
    if is_baseline {
        let harness = program::harness("a baseline").map_err(config_error)?;
        return harness.run_baseline(&config, identity);
    }
    let problems = inapplicable_settings::<R>(&config);
    if !problems.is_empty() {
        return Err(config_error(problems.join("; ")));
    }
    if !visit::<R>(&config, &mut NoopVisitor) {
        return Err(config_error(unsupported_coordinator_message(&config)));
    }
    check::check_before_start(&config, &identity).map_err(config_error)?;
    protocol_options::warn_of_classic_mode(&config);
    // Rejoining renames the data directory, so it comes after all checks of the configuration.
    if let Some(operator_dir) = &flags.rejoin {
        config =
            crate::operate::run(readmit::<R>(Rejoin::new(&flags.config, config, operator_dir)))?;
        reload_triggers.reloader.config = config.clone();
    }
    if let Some(problem) = config.cannot_join() {
        return Err(config_error(problem));
    }
    let mut visitor = RunVisitor::<R> {
        arguments: Some((config.clone(), identity, flags.clone(), reload_triggers)),
        result: Ok(DONE),
        registry: PhantomData,
    };
    visit::<R>(&config, &mut visitor);
    visitor.result
}

/// Has the cluster readmit the node, unless the settings in its file differ from the cluster's.
async fn readmit<R: Registry>(mut rejoin: Rejoin) -> anyhow::Result<Config> {
    // Readmission reports why there is no client.
    if let Ok(client) = rejoin.client().await {
        cluster_settings::check_all::<R>(&rejoin.file, &rejoin.config, &client).await?;
    }
    visit::<R>(&rejoin.config.clone(), &mut rejoin);
    let progress = group_progress_reporter("members", rejoin.groups.len());
    rejoin.readmit(&progress).await
}

/// Runs `work` on a blocking thread, which the whole-node simulator can replace.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match platform::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop this future.
        Err(_) => std::future::pending().await,
    }
}

/// Whether a node can have several groups of this algorithm.
fn supports_multiple_groups<R: Registry>(algorithm: &str) -> bool {
    struct IsLogVisitor(bool);
    impl Visitor for IsLogVisitor {
        fn visit<A: Runnable>(&mut self) {
            self.0 = A::CONTRACT == Contract::ReplicatedLog;
        }
    }
    let mut visitor = IsLogVisitor(false);
    R::named(algorithm, &mut visitor);
    visitor.0
}

/// Whether the cluster can readmit a node: true for replicated logs, which include shards.
fn can_rejoin<R: Registry>(config: &Config) -> bool {
    supports_multiple_groups::<R>(&config.algorithm) || config.shards.is_some()
}

/// Checks for two nodes with the same address. Only warns if one of them may have been removed from
/// the group.
///
/// # Errors
/// A refusal if the membership is fixed.
fn check_duplicate_addresses<R: Registry>(
    config_path: &Path,
    config: &Config,
) -> anyhow::Result<()> {
    let members_can_change = supports_multiple_groups::<R>(&config.algorithm);
    match config.shared_address(members_can_change) {
        Some(problem) if members_can_change => {
            tracing::warn!("{}: {problem}", config_path.display())
        }
        Some(problem) => return Err(refusal(format!("{}: {problem}", config_path.display()))),
        None => {}
    }
    Ok(())
}

/// Reports settings that do not apply to the algorithm.
fn inapplicable_settings<R: Registry>(config: &Config) -> Vec<String> {
    let (algorithm, mut problems) = (&config.algorithm, Vec::new());
    if config.shards.is_some() && algorithm != SHARDED {
        problems.push(format!("shards is for {SHARDED}; {algorithm} has none"));
    }
    if config.election_timeout.is_some() && !config.has_election_timeout() {
        problems.push(format!(
            "election_timeout is for raft and multipaxos; {algorithm} does not use it"
        ));
    }
    if config.groups > 1 && !supports_multiple_groups::<R>(algorithm) {
        problems.push(format!(
            "groups = {} is for replicated logs, such as raft and multipaxos; {algorithm} keeps none",
            config.groups
        ));
    }
    let mut checker = OptionsChecker { named_options: &config.options, problems: &mut problems };
    visit_without_options::<R>(config, &mut checker);
    problems
}

/// The message for when [`visit`] returns false.
fn unsupported_coordinator_message(config: &Config) -> String {
    let coordinator = Coordinator::from(config.coordinator);
    let coordinator_name = coordinator.word();
    if config.shards.is_some() && coordinator != Coordinator::Together {
        return format!(
            "coordinator = \"{coordinator_name}\" cannot be used with shards: there each transaction is coordinated by a shard"
        );
    }
    let algorithm = &config.algorithm;
    format!("{algorithm} has no coordinator that could be {coordinator_name} here")
}

/// Only a warning, because earlier releases started with such a file.
const UNUSED_SNAPSHOT_BYTES: &str =
    "snapshot_bytes has no effect, because it is for raft and multipaxos: remove the setting";

/// A visitor that does nothing, to test whether [`visit`] succeeds.
struct NoopVisitor;

impl PlacedVisitor for NoopVisitor {
    fn visit<A: Runnable>(&mut self, _: A::Options) {}
}

/// Visits the algorithm of a configuration, with its options. False when its coordinator cannot be where the
/// configuration places it.
fn visit<R: Registry>(config: &Config, visitor: &mut impl PlacedVisitor) -> bool {
    let named_options = &config.options;
    visit_without_options::<R>(config, &mut WithOptions { named_options, visitor })
}

fn visit_without_options<R: Registry>(config: &Config, visitor: &mut impl PlacedVisitor) -> bool {
    let coordinator = Coordinator::from(config.coordinator);
    let mut choices = LogChoices::default();
    let snapshot_bytes = usize::try_from(config.snapshot_bytes).unwrap_or(usize::MAX);
    choices.snapshot_bytes = config.durability().snapshot_bytes(snapshot_bytes);
    choices.election_timeout = config.election_timeout.map(Duration::from);
    choices.shards = config.shards;
    // A joining node may list no peers yet.
    let participant_count = config.nodes().max(1).saturating_sub(coordinator.nodes());
    let algorithm = &config.algorithm;
    participant_count > 0
        && placed_with::<R>(algorithm, coordinator, participant_count, choices, visitor)
}

/// The options of a configuration whose algorithm is `A`.
fn options<R: Registry, A: Runnable>(config: &Config) -> Option<A::Options> {
    struct OptionsVisitor(Option<Box<dyn Any>>);
    impl PlacedVisitor for OptionsVisitor {
        fn visit<A: Runnable>(&mut self, options: A::Options) {
            self.0 = Some(Box::new(options));
        }
    }
    let mut visitor = OptionsVisitor(None);
    visit::<R>(config, &mut visitor);
    let options = visitor.0?.downcast::<A::Options>();
    options.ok().map(|options| *options)
}

/// Replaces an alias of the algorithm, such as `2PC`, with its canonical name.
fn canonicalize_algorithm<R: Registry>(config: &mut Config) {
    if let Some(name) = names::known(&config.algorithm, &R::names()) {
        config.algorithm = name.to_owned();
    }
}

/// Runs the algorithm of the configuration.
struct RunVisitor<R> {
    arguments: Option<(Config, Identity, NodeFlags, ReloadTriggers)>,
    result: anyhow::Result<u8>,
    registry: PhantomData<R>,
}

impl<R: Registry> PlacedVisitor for RunVisitor<R> {
    fn visit<A: Runnable>(&mut self, options: A::Options) {
        if let Some((config, identity, flags, reload_triggers)) = self.arguments.take() {
            self.result = serve::run::<R, A>(config, identity, options, &flags, reload_triggers);
        }
    }
}
