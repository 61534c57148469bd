//! Compares a configuration file with the settings that running nodes report, before a command
//! acts on that file. Running nodes compare their settings with each other by themselves.

use super::config::Config;
use crate::exit_status::refusal;
use consensus_core::{Boot, Members, NodeId, runtime::Runnable, service::Service as _};
use consensus_node_core::{placement::PlacedVisitor, registry::Registry};
use net_quic::{Client, node, status::NodeStatus};
use std::{collections::BTreeMap, path::Path, time::Duration};
use tokio::task::JoinSet;

/// The name under which nodes compare their number of groups, which decides where each key is.
pub(super) const GROUPS_SETTING: &str = "groups";

/// Only a cluster without a majority, or with a difference, makes a command wait this long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings that no configuration file can change.
const APPLICATION_SETTINGS: [&str; 2] = ["application", "application_name"];

type SettingValues = BTreeMap<String, String>;

/// Checks that the nodes have as many groups as `config`, by which a client routes its keys.
///
/// # Errors
/// A refusal that names the setting.
pub(crate) async fn check_routing(
    config_path: &Path,
    config: &Config,
    client: &Client,
) -> anyhow::Result<()> {
    let expected = [(GROUPS_SETTING.to_owned(), config.groups.to_string())];
    check_against_nodes(config_path, client, &expected.into()).await
}

/// Like [`check_routing`], and checks that the nodes run this program's store. Another application
/// would take its operations for commands of its own.
///
/// # Errors
/// A refusal that names the setting.
pub(crate) async fn check_store<R: Registry>(
    config_path: &Path,
    config: &Config,
    client: &Client,
) -> anyhow::Result<()> {
    let mut expected = ExpectedSettings::of::<R>(config).application;
    expected.insert(GROUPS_SETTING.to_owned(), config.groups.to_string());
    check_against_nodes(config_path, client, &expected).await
}

/// The application that a node with `config` runs. `None` if the file's members or options are
/// invalid, which other checks report.
pub(super) fn application_name<A: Runnable>(
    config: &Config,
    options: &A::Options,
) -> Option<&'static str> {
    let node = NodeId(config.node);
    let members = Members::new(config.founders()).or_else(|_| Members::new([node])).ok()?;
    A::config(options, &members, node).ok()?;
    Some(A::service(options, &members, node, Boot(1)).application_name())
}

/// The settings of a node with `config`.
struct ExpectedSettings<'a> {
    config: &'a Config,
    protocol: SettingValues,
    application: SettingValues,
}

impl<'a> ExpectedSettings<'a> {
    fn of<R: Registry>(config: &'a Config) -> Self {
        let mut expected =
            Self { config, protocol: SettingValues::new(), application: SettingValues::new() };
        super::visit::<R>(config, &mut expected);
        expected
    }
}

impl PlacedVisitor for ExpectedSettings<'_> {
    fn visit<A: Runnable>(&mut self, options: A::Options) {
        self.protocol = node::cluster_settings::<A>(&options);
        let name = application_name::<A>(self.config, &options);
        self.application = name.map(node::application_settings).unwrap_or_default();
    }
}

/// Checks every setting that a node started with `config` would compare with its peers.
///
/// # Errors
/// A refusal that names the setting.
pub(super) async fn check_all<R: Registry>(
    config_path: &Path,
    config: &Config,
    client: &Client,
) -> anyhow::Result<()> {
    // With another number of groups, the nodes may not have the group that is asked next.
    check_routing(config_path, config, client).await?;
    let mut expected = ExpectedSettings::of::<R>(config);
    expected.protocol.append(&mut expected.application);
    let group = config.group_ids().next().unwrap_or_default();
    check_against_nodes(config_path, &client.group(group), &expected.protocol).await
}

async fn check_against_nodes(
    config_path: &Path,
    client: &Client,
    expected: &SettingValues,
) -> anyhow::Result<()> {
    let mut requests = JoinSet::new();
    for node in client.nodes() {
        let client = client.clone();
        requests.spawn(async move { Some((node, client.status(node, REPLY_TIMEOUT).await.ok()?)) });
    }
    let mut comparison = ReplyComparison::new(requests.len());
    while let Some(reply) = requests.join_next().await {
        if let Ok(Some((node, status))) = reply
            && comparison.add(node, &status, expected)
        {
            break;
        }
    }
    match (comparison.other_application.take(), comparison.difference()) {
        (Some(name), Some(_)) => Err(refusal(format!(
            "{}: the cluster runs the application {name:?}, and this program does not: use the \
             service's own program, which replaces a disk with `ClusterDir::rejoin`",
            config_path.display()
        ))),
        (None, Some(difference)) => Err(refusal(format!(
            "{}: {difference}: correct the file, or use that of another node",
            config_path.display()
        ))),
        (_, None) => Ok(()),
    }
}

/// The replies so far. The file may be that of a misconfigured node, so one node that agrees with it
/// is not always enough.
struct ReplyComparison {
    node_count: usize,
    /// Nodes that report no other value. Releases before 0.1.2 report none at all.
    compatible_count: usize,
    differences: Vec<String>,
    /// The application of a node that differs in it.
    other_application: Option<String>,
}

impl ReplyComparison {
    const fn new(node_count: usize) -> Self {
        Self { node_count, compatible_count: 0, differences: Vec::new(), other_application: None }
    }

    /// Adds a node's status. Returns whether the other nodes need not be waited for.
    fn add(&mut self, node: NodeId, status: &NodeStatus, expected: &SettingValues) -> bool {
        let difference = expected.iter().find_map(|(name, local_value)| {
            let remote_value = status.settings.as_ref()?.get(name);
            let remote_value = remote_value.filter(|remote_value| *remote_value != local_value)?;
            if APPLICATION_SETTINGS.contains(&name.as_str()) {
                self.other_application = Some(remote_value.to_owned());
            }
            let remote_value = remote_value.escape_debug();
            Some(format!(
                "the setting `{name}` is {local_value} in this file and {remote_value} on node {node}"
            ))
        });
        if let Some(difference) = difference {
            self.differences.push(difference);
            return 2 * self.differences.len() > self.node_count;
        }
        self.compatible_count += 1;
        // A file may list nodes that were removed long ago, so that no majority of them replies.
        // An earlier release reports no settings, and does not compare them with its peers.
        let agrees_with_peers = status.settings.is_some()
            && status.settings_differ.is_empty()
            && !status.connected.is_empty();
        agrees_with_peers || 2 * self.compatible_count > self.node_count
    }

    fn difference(mut self) -> Option<String> {
        let is_outvoted = self.differences.len() >= self.compatible_count;
        self.differences.pop().filter(|_| is_outvoted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// How many of three nodes' replies are needed, and the result for a file with `groups = 4`.
    fn outcome(replies: &[&Value]) -> (usize, Option<String>) {
        let expected = [(GROUPS_SETTING.to_owned(), "4".to_owned())].into();
        let mut comparison = ReplyComparison::new(3);
        let mut replies = (1..).map(NodeId).zip(replies);
        let deciding_position = replies.position(|(node, &status)| {
            let status = serde_json::from_value(status.clone()).expect("it is valid");
            comparison.add(node, &status, &expected)
        });
        (
            deciding_position.map_or(3, |deciding_position| deciding_position + 1),
            comparison.difference(),
        )
    }

    #[test]
    fn a_file_is_compared_with_the_majority_of_the_nodes() {
        let status = |groups: &str, differences: &[&str]| json!({"node": 1, "settings": {"groups": groups}, "settings_differ": differences, "connected": [9]});
        let (healthy_status, older_release) =
            (status("4", &[]), json!({"node": 1, "connected": [9]}));
        let (same_groups, other_groups) = (status("4", &["…"]), status("3", &["…"]));
        assert_eq!(outcome(&[&healthy_status]), (1, None));
        assert_eq!(outcome(&[&older_release, &older_release]), (2, None));
        assert_eq!(outcome(&[&other_groups, &same_groups, &same_groups]), (3, None));
        assert_eq!(outcome(&[]), (3, None));
        let expected = "the setting `groups` is 4 in this file and 3 on node 3";
        assert_eq!(
            outcome(&[&same_groups, &other_groups, &other_groups]),
            (3, Some(expected.into()))
        );
        assert!(outcome(&[&older_release, &other_groups]).1.is_some());
    }
}
