//! `members --add`: creates a new node's files and adds it to every group.

use super::{
    every_group::{Change, answer, undo_add},
    layout,
    members::change_groups,
};
use crate::{
    certs::Files,
    exit_status::{one_line, refusal, refused},
    node::config::Config,
    quoted::quoted,
};
use anyhow::Context as _;
use consensus_core::{Boot, DiskId, GroupId, Index, NodeId, runtime::ManageError, storage::wal};
use net_quic::{
    Client, ClusterCa, HostAddress, Role, member_at,
    membership::{MemberInfo, Membership},
    node,
};
use std::{
    fmt::Write as _,
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

/// Adds a node at `host`, creating its files next to the configuration file `config_file`. Resumes an
/// interrupted command for the same address.
///
/// # Errors
/// A refusal if a group does not accept the node.
pub async fn add(
    client: &Client,
    groups: &[GroupId],
    config_file: &Path,
    host: &HostAddress,
    timeout: Duration,
) -> anyhow::Result<String> {
    let directory = config_file.parent().unwrap_or(Path::new(""));
    let authority = ClusterCa::load(directory).map_err(refused)?;
    let config = Config::read(config_file)?;
    let memberships = fetch_memberships(client, groups).await?;
    if let Some((node_id, member_info)) = members_at_address(host, &config, &memberships).next() {
        if config.listed().contains_key(node_id) {
            return Err(refusal(format!(
                "node {node_id} has the address {host}: name another, or remove that node first, with `--remove {node_id}`"
            )));
        }
        let new_node = NewNode::new(*node_id, directory);
        let disk = new_node.matching_disk(member_info).ok_or_else(|| {
            refusal(format!(
                "node {node_id} has the address {host}, and {} is not its file: remove that node first, with `--remove \
                 {node_id}`",
                new_node.config_path.display()
            ))
        })?;
        let is_voter_in = |membership: &Membership| {
            membership.members.get(node_id).is_some_and(|member_info| member_info.is_voter)
        };
        if memberships.iter().all(is_voter_in) {
            return Ok(format!("node {node_id} has the address {host}, and votes already"));
        }
        let change = Change::Add(member_at(*node_id, disk, host));
        let add_result = change_groups(client, groups, &change, timeout).await;
        let entry_index =
            add_result.map_err(|error| refusal(new_node.partial_add_message(&error)))?;
        return Ok(new_node.finish_added(groups, entry_index, config_file));
    }
    // Pick an ID above all members, since lower ones may belong to removed nodes. Existing files
    // rule out further IDs.
    let member_ids = memberships.iter().flat_map(|membership| membership.members.keys());
    let highest_id = client.nodes().chain(member_ids.copied()).max();
    let candidate_ids = highest_id.unwrap_or_default().0.saturating_add(1)..=u16::MAX;
    let mut candidates = candidate_ids.map(|node_id| NewNode::new(NodeId(node_id), directory));
    let current_attempt_key = attempt_key(host, &memberships);
    let is_usable = |candidate: &NewNode| {
        let is_free = !candidate.config_path.exists() && !candidate.data_dir.exists();
        is_free || candidate.resumable_disk(&current_attempt_key).is_some()
    };
    let new_node = candidates.find(is_usable).context("no unused node ID is left")?;
    let disk = match new_node.resumable_disk(&current_attempt_key) {
        Some(disk) => disk,
        None => {
            new_node.create_files(&authority, &config, directory, host, &current_attempt_key)?
        }
    };
    let member = member_at(new_node.node_id, disk, host);
    match change_groups(client, groups, &Change::Add(member.clone()), timeout).await {
        Ok(index) => Ok(new_node.finish_added(groups, index, config_file)),
        Err(error) if answer(&error) == Some(ManageError::Impossible) => {
            // Earlier groups may already have added the node, so undo that.
            if let Err(undo_error) = undo_add(client, groups, member, timeout).await {
                let (error, undo_error) =
                    (new_node.partial_add_message(&error), one_line(&undo_error));
                return Err(refusal(format!("{error} ({undo_error})")));
            }
            new_node.remove_files();
            Err(refusal(format!(
                "the group did not add node {}: {}",
                new_node.node_id,
                one_line(&error)
            )))
        }
        // Keep the files: the next command for this address resumes with them, and a concurrent one
        // may be using them.
        Err(error) => Err(refusal(new_node.partial_add_message(&error))),
    }
}

/// Identifies an attempt by the address and each group's membership index. A later command may
/// reuse an earlier one's files only if this is unchanged. Otherwise the node may have been a
/// member and voted on another machine.
fn attempt_key(host: &HostAddress, memberships: &[Membership]) -> String {
    let mut key = host.to_string();
    for membership in memberships {
        let _ = write!(key, " {}", membership.index);
    }
    key
}

/// Removes a node's marker of an interrupted attempt, because the groups have changed its
/// membership since.
pub(super) fn clear_attempt_marker(config_file: &Path, node: NodeId) {
    let directory = config_file.parent().unwrap_or(Path::new(""));
    let _ = fs::remove_file(NewNode::new(node, directory).marker_path);
}

/// The membership of every group.
///
/// # Errors
/// A refusal if no node reports a group's membership.
pub(super) async fn fetch_memberships(
    client: &Client,
    groups: &[GroupId],
) -> anyhow::Result<Vec<Membership>> {
    let group = match client.memberships(groups).await {
        Ok(memberships) => return Ok(memberships),
        Err(group) => group.0,
    };
    let reason = super::membership::diagnose_unreachable(client).await;
    let reason =
        reason.as_deref().unwrap_or("is the cluster up, and does it run raft or multipaxos?");
    Err(refusal(format!("no node shows the members of group {group}: {reason}")))
}

/// The members whose address is `host`. For an initial member the configuration file takes
/// precedence: the log has no address for it, or the one it had when it last rejoined.
pub(super) fn members_at_address<'a>(
    host: &HostAddress,
    config: &Config,
    memberships: &'a [Membership],
) -> impl Iterator<Item = (&'a NodeId, &'a MemberInfo)> {
    let listed_addresses = config.listed();
    let members = memberships.iter().flat_map(|membership| &membership.members);
    members.filter(move |(node, member_info)| {
        listed_addresses.get(*node).or(member_info.address.as_ref()) == Some(host)
    })
}

/// A new node and its files.
struct NewNode {
    node_id: NodeId,
    files: Files,
    config_path: PathBuf,
    data_dir: PathBuf,
    /// Marker file that holds the [`attempt_key`], from the creation of the files until all groups have
    /// added the node.
    marker_path: PathBuf,
}

impl NewNode {
    fn new(node_id: NodeId, directory: &Path) -> Self {
        Self {
            node_id,
            files: Files::of(Role::Node(node_id), directory),
            config_path: directory.join(format!("node-{node_id}.toml")),
            data_dir: directory.join(format!("data-{node_id}")),
            marker_path: directory.join(format!("node-{node_id}.toml.begun")),
        }
    }

    /// The disk ID of a node that an earlier command created here. `None` if the group lists a
    /// different disk.
    fn matching_disk(&self, member_info: &MemberInfo) -> Option<DiskId> {
        let disk = Config::read(&self.config_path).ok()?.disk?.0;
        (member_info.disk == Some(disk)).then_some(disk)
    }

    /// The disk ID of a node created by an earlier command with the same [`attempt_key`], interrupted
    /// before any group added it. `None` if the node has run here since, because its log may hold
    /// promises.
    fn resumable_disk(&self, attempt_key: &str) -> Option<DiskId> {
        let marker = fs::read_to_string(&self.marker_path).ok()?;
        let disk = Config::read(&self.config_path).ok()?.disk?.0;
        let inspection = wal::inspect(&self.data_dir).ok()?;
        let is_unused = inspection.disk == disk && inspection.boot == Boot::default();
        (marker == attempt_key && is_unused).then_some(disk)
    }

    /// Creates all the files or none. A leftover file would block this ID for the next attempt.
    fn create_files(
        &self,
        authority: &ClusterCa,
        config: &Config,
        directory: &Path,
        host: &HostAddress,
        attempt_key: &str,
    ) -> anyhow::Result<DiskId> {
        self.claim_node_id()?;
        let create_result = self.write_files(authority, config, directory, host, attempt_key);
        if create_result.is_err() {
            self.remove_files();
        }
        create_result
    }

    /// Claims the node ID by creating its data directory. If that exists, it and the ID's other
    /// files belong to someone else.
    fn claim_node_id(&self) -> anyhow::Result<()> {
        let create_result = fs::DirBuilder::new().mode(0o700).create(&self.data_dir);
        create_result.map_err(|error| {
            let data_dir = self.data_dir.display();
            refusal(match error.kind() {
                io::ErrorKind::AlreadyExists => format!(
                    "{data_dir} already exists. If another command has just created it, repeat this \
                     one; if it is a symlink, remove it, and move the new directory to that disk \
                     afterwards"
                ),
                _ => format!("cannot create {data_dir}: {error}"),
            })
        })
    }

    fn write_files(
        &self,
        authority: &ClusterCa,
        config: &Config,
        directory: &Path,
        host: &HostAddress,
        attempt_key: &str,
    ) -> anyhow::Result<DiskId> {
        let identity = authority.issue(Role::Node(self.node_id)).map_err(refused)?;
        let (certificate, key) = (&self.files.certificate, &self.files.key);
        identity.save(certificate, key).map_err(refused)?;
        let disk =
            node::init(&self.data_dir, identity.name().cluster, self.node_id).map_err(refused)?;
        fs::write(&self.marker_path, attempt_key)
            .with_context(|| format!("cannot write {}", self.marker_path.display()))
            .map_err(refused)?;
        let text = render_config(self.node_id, disk, config, directory, host);
        crate::output::write_file(&self.config_path, &text)?;
        Ok(disk)
    }

    /// Removes the files. The node was never a member, so they hold no promises.
    fn remove_files(&self) {
        let Files { certificate, key, .. } = &self.files;
        for file in [certificate, key, &self.config_path, &self.marker_path] {
            let _ = fs::remove_file(file);
        }
        let _ = fs::remove_dir_all(&self.data_dir);
    }

    /// Removes the marker file, and returns the operator's next steps.
    fn finish_added(&self, groups: &[GroupId], index: Index, config_file: &Path) -> String {
        let _ = fs::remove_file(&self.marker_path);
        let (node_id, program) = (self.node_id, crate::program::name());
        format!(
            "node {node_id} belongs to {}; start it, then let it vote:\n  \
             {program} node --config {}\n  {program} members --config {} --promote {node_id}",
            match groups.len() {
                1 => format!("the group as of entry {index}"),
                count => format!("all {count} groups"),
            },
            quoted(&self.config_path.display().to_string()),
            quoted(&config_file.display().to_string())
        )
    }

    /// The error for a node that may be a member of only some groups.
    fn partial_add_message(&self, error: &anyhow::Error) -> String {
        let node_id = self.node_id;
        format!(
            "node {node_id} may not belong to every group: {}. Repeat the command to resume, or remove the node with \
             `--remove {node_id}`",
            one_line(error)
        )
    }
}

/// The new node's configuration file. Initial members, cluster-wide settings and the revocation
/// list are copied from `config`.
fn render_config(
    node_id: NodeId,
    disk: DiskId,
    config: &Config,
    directory: &Path,
    host: &HostAddress,
) -> String {
    let mut text = String::new();
    if config.groups > 1 {
        let _ = writeln!(text, "groups = {}", config.groups);
    }
    if !config.preferred_leaders.is_empty() {
        let _ = writeln!(text, "preferred_leaders = {:?}", config.preferred_leaders);
    }
    // With other values, the new node and its peers might ignore each other.
    if let Some(timeout) = config.election_timeout {
        let _ = writeln!(text, "election_timeout = \"{}\"", String::from(timeout));
    }
    if !config.options.is_empty() {
        let _ = writeln!(text, "options = {}", toml::Value::from(config.options.clone()));
    }
    let _ = write!(
        text,
        "algorithm = \"{}\"\nnode = {node_id}\nlisten = \"{}\"\ndata = \"data-{node_id}\"\ndisk = \"{disk}\"\n\
         joins = \"new\"\n\n[identity]\ncertificate = \"node-{node_id}.pem\"\nkey = \"node-{node_id}.key\"\n\
         authority = \"ca.pem\"\n",
        config.algorithm,
        layout::listen_address(host)
    );
    if let Some(crl_path) = &config.identity.revoked {
        let file = crl_path.strip_prefix(directory).unwrap_or(crl_path);
        let file = toml::Value::from(file.display().to_string());
        let _ = writeln!(text, "revoked = {file}");
    }
    for peer in &config.peers {
        let _ = write!(text, "\n[[peer]]\nnode = {}\naddress = \"{}\"\n", peer.node, peer.address);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{super::membership::tests::membership, *};
    use net_quic::ClusterDir;
    use serde_json::json;
    use std::os::unix::fs::symlink;

    fn config() -> Config {
        let config = "algorithm = \"raft\"\nnode = 1\nlisten = \"10.0.0.1:1\"\ndata = \"data\"\n[identity]\n\
                      certificate = \"a\"\nkey = \"b\"\nauthority = \"c\"\n\
                      [[peer]]\nnode = 1\naddress = \"10.0.0.1:1\"\n[[peer]]\nnode = 3\naddress = \"10.0.0.3:2\"\n\
                      [[peer]]\nnode = 2\naddress = \"10.0.0.2:1\"\n";
        toml::from_str(config).expect("it is good")
    }

    #[test]
    fn a_new_node_prefers_the_same_leaders() {
        let mut config = config();
        config.preferred_leaders = vec![3, 1];
        let host = "127.0.0.1:4".parse().expect("an address");
        let text = render_config(NodeId(4), DiskId(7), &config, Path::new("."), &host);
        let rendered_config: Config = toml::from_str(&text).expect("a valid node file");
        assert_eq!(rendered_config.preferred_leaders, [3, 1]);
    }

    /// Two commands may pick the same ID, and an operator may have symlinked the directory to a
    /// disk.
    #[test]
    fn existing_files_for_the_same_node_id_are_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().join("cluster");
        let initial_address = "127.0.0.1:1".parse().expect("it is an address");
        ClusterDir::open_or_create(&directory, &[initial_address]).expect("it is new");
        let authority = ClusterCa::load(&directory).expect("it was made");
        let host = "127.0.0.1:4".parse().expect("it can be reached");
        let new_node = NewNode::new(NodeId(4), &directory);
        let create_files = || new_node.create_files(&authority, &config(), &directory, &host, "");

        symlink("disk/data-4", &new_node.data_dir).expect("nothing is there");
        create_files().expect_err("the link's target does not exist");
        fs::remove_file(&new_node.data_dir).expect("the link is kept");

        create_files().expect("nothing is in its way");
        let read_files = || {
            let Files { certificate, key, .. } = &new_node.files;
            let identity_file = new_node.data_dir.join("identity");
            [certificate, key, &new_node.config_path, &identity_file]
                .map(|file| fs::read(file).ok())
        };
        let contents_before = read_files();
        assert!(contents_before.iter().all(Option::is_some));
        create_files().expect_err("another command was faster");
        assert_eq!(read_files(), contents_before);
    }

    /// Regression test: the command was interrupted while waiting for a leader, and each retry used
    /// another ID.
    #[test]
    fn an_add_that_was_interrupted_before_any_group_knew_the_node_resumes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().join("cluster");
        let initial_address = "127.0.0.1:1".parse().expect("it is an address");
        ClusterDir::open_or_create(&directory, &[initial_address]).expect("it is new");
        let authority = ClusterCa::load(&directory).expect("it was made");
        let [host, other_host] = ["db4:4700", "db5:4700"].map(|host| host.parse().expect("a name"));
        let memberships_at =
            |index: u64| [membership(json!({ "index": index, "voters": [{ "node": 1 }] }))];
        let first_attempt_key = attempt_key(&host, &memberships_at(7));
        let new_node = NewNode::new(NodeId(4), &directory);
        assert_eq!(new_node.resumable_disk(&first_attempt_key), None);
        let create_result =
            new_node.create_files(&authority, &config(), &directory, &host, &first_attempt_key);
        let disk = create_result.expect("nothing is in its way");
        let resumable_disk_for =
            |host, index| new_node.resumable_disk(&attempt_key(host, &memberships_at(index)));
        assert_eq!(resumable_disk_for(&host, 7), Some(disk));
        assert_eq!(resumable_disk_for(&other_host, 7), None, "another command makes it");
        // The node may have been added, voted on another machine, and been removed.
        assert_eq!(resumable_disk_for(&host, 9), None);
        clear_attempt_marker(&new_node.config_path, NodeId(4));
        assert_eq!(resumable_disk_for(&host, 7), None);
    }

    #[test]
    fn addresses_of_initial_members_come_from_the_file_and_others_from_the_log() {
        let config = config();
        // Node 2 was removed. Node 3 has rejoined and then moved. Node 4 was added.
        let memberships = [membership(json!({ "index": 9, "voters": [
            { "node": 1, "disk": null, "address": null },
            { "node": 3, "disk": "07", "address": "10.0.0.3:1" },
            { "node": 4, "disk": "08", "address": "10.0.0.4:1" },
        ] }))];
        let node_at = |host: &str| {
            let host = host.parse().expect("it can be reached");
            let mut matches = members_at_address(&host, &config, &memberships);
            matches.next().map(|(node, _)| node.0)
        };
        assert_eq!(node_at("10.0.0.1:1"), Some(1));
        assert_eq!(node_at("10.0.0.2:1"), None);
        assert_eq!((node_at("10.0.0.3:1"), node_at("10.0.0.3:2")), (None, Some(3)));
        assert_eq!(node_at("10.0.0.4:1"), Some(4));
    }
}
