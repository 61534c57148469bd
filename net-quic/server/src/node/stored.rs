//! Compares the replicas in a data directory with the configuration, for a start and for `--check`.
//!
//! The number of groups determines the group of each key, so it must never change. The first start
//! stores it in `groups/number`. With a higher number the node would bootstrap empty groups and
//! look for existing keys in them.

use super::{config::Config, data_directory::stale_config_problem, format::is_persistent};
use crate::exit_status::one_line;
use anyhow::Context as _;
use consensus_core::{
    GroupId,
    runtime::NodeError,
    storage::{
        replace_file,
        wal::{FileSystem as _, RealFileSystem},
    },
};
use net_quic::node::StartError;
use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

const FIXED_COUNT_REASON: &str = "the number decides where each key is, so it cannot change";

/// Enough for two numbers.
const FILE_BYTES_MAX: u64 = 64;

fn group_count_path(data_dir: &Path) -> PathBuf {
    data_dir.join("groups").join("number")
}

/// Reads the number of groups; `None` if it was never written. The file holds it twice, so that
/// corruption is detected.
pub(crate) fn read_group_count(data_dir: &Path) -> anyhow::Result<Option<u32>> {
    let file = group_count_path(data_dir);
    let bytes = match RealFileSystem.read(&file, FILE_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Vec::new(),
        read_result => read_result.with_context(|| format!("cannot read {}", file.display()))?,
    };
    let text = str::from_utf8(&bytes).unwrap_or_default();
    let group_count = match text.trim_end().split_once(' ') {
        Some((first, duplicate)) if first == duplicate => first.parse().ok(),
        _ => None,
    };
    let group_count = group_count.with_context(|| {
        format!(
            "{} is damaged: it must hold the number of groups twice, such as `48 48`",
            file.display()
        )
    })?;
    Ok(Some(group_count))
}

/// Durably stores the number of groups.
pub(crate) fn write_group_count(data_dir: &Path, group_count: u32) -> io::Result<()> {
    let (file, text) = (group_count_path(data_dir), format!("{group_count} {group_count}\n"));
    let temporary_path = file.with_extension("new");
    replace_file(&RealFileSystem, &temporary_path, &file, text.as_bytes())
}

/// Checks that the configured number of groups matches the data directory, which has data for the
/// groups in `stored_groups`.
///
/// # Errors
/// A description of the mismatch.
pub(super) fn check_group_count(
    config: &Config,
    stored_groups: impl IntoIterator<Item = GroupId>,
) -> anyhow::Result<()> {
    if !is_persistent(config) {
        return Ok(());
    }
    let (configured_count, data_dir) = (config.groups, config.data.display());
    if let Some(stored_count) =
        read_group_count(&config.data)?.filter(|stored_count| *stored_count != configured_count)
    {
        anyhow::bail!(
            "groups = {configured_count}: {data_dir} was created with groups = {stored_count}; {FIXED_COUNT_REASON}"
        );
    }
    // A directory from an earlier release has no `groups/number`.
    let configured_groups: BTreeSet<_> = config.group_ids().collect();
    let is_unexpected = |group: &GroupId| !configured_groups.contains(group);
    match stored_groups.into_iter().find(is_unexpected) {
        Some(group) => anyhow::bail!(unexpected_group_message(config, group)),
        None => Ok(()),
    }
}

fn unexpected_group_message(config: &Config, GroupId(unexpected_group): GroupId) -> String {
    let (configured_count, data_dir) = (config.groups, config.data.display());
    format!(
        "groups = {configured_count}: {data_dir} has group {unexpected_group} too; {FIXED_COUNT_REASON}"
    )
}

/// Stores the number of groups before the first one is bootstrapped. Failure is only logged: a full
/// disk must not prevent a start.
pub(super) fn store_group_count(config: &Config) {
    let data_dir = &config.data;
    if !is_persistent(config) || !matches!(read_group_count(data_dir), Ok(None)) {
        return;
    }
    if let Err(error) = write_group_count(data_dir, config.groups) {
        let file = group_count_path(data_dir);
        tracing::warn!(
            "{} cannot be written, so a change of `groups` would not be detected: {error}",
            file.display()
        );
    }
}

/// Describes a start error in terms of the configuration file, where sharding is a setting and not an
/// algorithm.
pub(super) fn explain_start_error(config: &Config, error: StartError) -> String {
    const SHARDED: &str = "sharded";
    let shards_prefix = config.shards.map(|shards| format!("shards = {shards}: "));
    let shards_prefix = shards_prefix.unwrap_or_default();
    if matches!(error, StartError::OtherFounders { .. })
        && let Some(message) = stale_config_problem(config)
    {
        return message;
    }
    match &error {
        StartError::OtherProtocol { dir, found, .. } if found == SHARDED => format!(
            "{} belongs to a node with shards: write the line `shards` as it was, or choose another data directory",
            dir.display()
        ),
        StartError::OtherProtocol { dir, found, started } if started == SHARDED => format!(
            "{shards_prefix}{} belongs to a node of {found} without shards: remove the line `shards`, or choose another data directory",
            dir.display()
        ),
        StartError::NoFounding { file, .. } => format!(
            "{} is missing: put it back, or have the groups readmit the node with `--rejoin`",
            file.display()
        ),
        StartError::MoreGroups { groups, .. } => {
            unexpected_group_message(config, groups.first().copied().unwrap_or_default())
        }
        StartError::Node(NodeError::Recover(_)) => {
            format!("{shards_prefix}{}", one_line(&error.into()))
        }
        _ => one_line(&error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::new_disk::tests::TestDir;
    use net_quic::processes::free_addresses;

    #[test]
    fn the_group_count_is_stored_once_and_corruption_is_reported() {
        let (_directory, _, mut config) = TestDir::new("number", &free_addresses(1));
        std::fs::create_dir(config.data.join("groups")).expect("it is a node without a host");
        for group_count in [2, 3] {
            config.groups = group_count;
            store_group_count(&config);
        }
        let error = check_group_count(&config, []).expect_err("it had two");
        assert!(error.to_string().contains("groups = 2"), "{error}");
        config.groups = 2;
        check_group_count(&config, []).expect("as at first");
        std::fs::write(group_count_path(&config.data), "2 3\n")
            .expect("the test directory is writable");
        let error = check_group_count(&config, []).expect_err("a digit has changed");
        assert!(error.to_string().contains("groups/number is damaged"), "{error}");
    }

    #[test]
    fn errors_describe_shards_as_a_setting_not_an_algorithm() {
        let (_directory, _, mut config) = TestDir::new("shards", &free_addresses(1));
        let mut message_for = |shards, stored_protocol: &str, started_protocol: &str| {
            config.shards = shards;
            let (stored_protocol, started_protocol) =
                (stored_protocol.to_owned(), started_protocol.to_owned());
            let dir = "data-1".into();
            let error = StartError::OtherProtocol {
                dir,
                found: stored_protocol,
                started: started_protocol,
            };
            explain_start_error(&config, error)
        };
        assert!(
            message_for(None, "sharded", "twophase").contains("write the line `shards` as it was")
        );
        let message = message_for(Some(4), "twophase", "sharded");
        assert!(message.starts_with("shards = 4: ") && message.contains("remove the line"));
        assert!(message_for(None, "raft", "paxos").contains("start raft"));
    }

    #[test]
    fn a_missing_group_file_is_reported_with_the_flag_that_fixes_it() {
        let (_directory, _, config) = TestDir::new("missing", &free_addresses(1));
        let (group, file) = (GroupId(7), "data-1/groups/7/founding".into());
        let message = explain_start_error(&config, StartError::NoFounding { group, file });
        assert!(
            message.contains("7/founding is missing") && message.contains("--rejoin"),
            "{message}"
        );
    }
}
