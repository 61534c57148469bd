//! `members --add`: creates a new node's files and adds it to every group.

use super::{
    every_group::{Change, answer, withdraw},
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
    let members = members_of_each(client, groups).await?;
    if let Some((number, member_info)) = reached_at(host, &config, &members).next() {
        if config.listed().contains_key(number) {
            return Err(refusal(format!(
                "node {number} has the address {host}: name another, or remove that node first, with `--remove {number}`"
            )));
        }
        let newcomer = Newcomer::new(*number, directory);
        let disk = newcomer.disk(member_info).ok_or_else(|| {
            refusal(format!(
                "node {number} has the address {host}, and {} is not its file: remove that node first, with `--remove \
                 {number}`",
                newcomer.config.display()
            ))
        })?;
        let votes = |group: &Membership| {
            group
                .members
                .get(number)
                .is_some_and(|member_info| member_info.votes)
        };
        if members.iter().all(votes) {
            return Ok(format!(
                "node {number} has the address {host}, and votes already"
            ));
        }
        let add = Change::Add(member_at(*number, disk, host));
        let added = change_groups(client, groups, &add, timeout).await;
        let added = added.map_err(|error| refusal(newcomer.undecided(&error)))?;
        return Ok(newcomer.finish_added(groups, added, config_file));
    }
    // Pick an ID above all members, since lower ones may belong to removed nodes. Existing files
    // rule out further IDs.
    let all = members.iter().flat_map(|group| group.members.keys());
    let highest = client.nodes().chain(all.copied()).max();
    let numbers = highest.unwrap_or_default().0.saturating_add(1)..=u16::MAX;
    let mut new = numbers.map(|number| Newcomer::new(NodeId(number), directory));
    let attempt = attempt(host, &members);
    let is_ours = |new: &Newcomer| {
        let is_free = !new.config.exists() && !new.data.exists();
        is_free || new.resumable_disk(&attempt).is_some()
    };
    let newcomer = new.find(is_ours).context("no unused node ID is left")?;
    let disk = match newcomer.resumable_disk(&attempt) {
        Some(disk) => disk,
        None => newcomer.make(&authority, &config, directory, host, &attempt)?,
    };
    let member = member_at(newcomer.number, disk, host);
    match change_groups(client, groups, &Change::Add(member.clone()), timeout).await {
        Ok(index) => Ok(newcomer.finish_added(groups, index, config_file)),
        Err(error) if answer(&error) == Some(ManageError::Impossible) => {
            // Earlier groups may already have added the node, so undo that.
            if let Err(withdraw_error) = withdraw(client, groups, member, timeout).await {
                let (error, withdraw_error) =
                    (newcomer.undecided(&error), one_line(&withdraw_error));
                return Err(refusal(format!("{error} ({withdraw_error})")));
            }
            newcomer.forget();
            Err(refusal(format!(
                "the group did not add node {}: {}",
                newcomer.number,
                one_line(&error)
            )))
        }
        // Keep the files: the next command for this address resumes with them, and a concurrent one
        // may be using them.
        Err(error) => Err(refusal(newcomer.undecided(&error))),
    }
}

/// Identifies an attempt by the address and each group's membership index. A later command may
/// reuse an earlier one's files only if this is unchanged. Otherwise the node may have been a
/// member and voted on another machine.
fn attempt(host: &HostAddress, groups: &[Membership]) -> String {
    let mut attempt = host.to_string();
    for group in groups {
        let _ = write!(attempt, " {}", group.index);
    }
    attempt
}

/// Removes a node's marker of an interrupted attempt, because the groups have changed its
/// membership since.
pub(super) fn clear_attempt_marker(config_file: &Path, node: NodeId) {
    let directory = config_file.parent().unwrap_or(Path::new(""));
    let _ = fs::remove_file(Newcomer::new(node, directory).marker);
}

/// The membership of every group.
///
/// # Errors
/// A refusal if no node reports a group's membership.
pub(super) async fn members_of_each(
    client: &Client,
    groups: &[GroupId],
) -> anyhow::Result<Vec<Membership>> {
    client.memberships(groups).await.map_err(|group| {
        refusal(format!(
            "no node shows the members of group {}: is the cluster up, and does it run raft or multipaxos?",
            group.0
        ))
    })
}

/// The members whose address is `host`. For an initial member the configuration file takes
/// precedence: the log has no address for it, or the one it had when it last rejoined.
pub(super) fn reached_at<'a>(
    host: &HostAddress,
    config: &Config,
    groups: &'a [Membership],
) -> impl Iterator<Item = (&'a NodeId, &'a MemberInfo)> {
    let listed_addresses = config.listed();
    let all = groups.iter().flat_map(|group| &group.members);
    all.filter(move |(node, member_info)| {
        listed_addresses.get(*node).or(member_info.address.as_ref()) == Some(host)
    })
}

/// A new node and its files.
struct Newcomer {
    number: NodeId,
    files: Files,
    config: PathBuf,
    data: PathBuf,
    /// Marker file that holds the [`attempt`], from the creation of the files until all groups have
    /// added the node.
    marker: PathBuf,
}

impl Newcomer {
    fn new(number: NodeId, directory: &Path) -> Self {
        Self {
            number,
            files: Files::of(Role::Node(number), directory),
            config: directory.join(format!("node-{number}.toml")),
            data: directory.join(format!("data-{number}")),
            marker: directory.join(format!("node-{number}.toml.begun")),
        }
    }

    /// The disk ID of a node that an earlier command created here. `None` if the group lists a
    /// different disk.
    fn disk(&self, member_info: &MemberInfo) -> Option<DiskId> {
        let disk = Config::read(&self.config).ok()?.disk?.0;
        (member_info.disk == Some(disk)).then_some(disk)
    }

    /// The disk ID of a node created by an earlier command with the same [`attempt`], interrupted
    /// before any group added it. `None` if the node has run here since, because its log may hold
    /// promises.
    fn resumable_disk(&self, attempt: &str) -> Option<DiskId> {
        let marker = fs::read_to_string(&self.marker).ok()?;
        let disk = Config::read(&self.config).ok()?.disk?.0;
        let inspection = wal::inspect(&self.data).ok()?;
        let is_unused = inspection.disk == disk && inspection.boot == Boot::default();
        (marker == attempt && is_unused).then_some(disk)
    }

    /// Creates all the files or none. A leftover file would block this ID for the next attempt.
    fn make(
        &self,
        authority: &ClusterCa,
        config: &Config,
        directory: &Path,
        host: &HostAddress,
        attempt: &str,
    ) -> anyhow::Result<DiskId> {
        self.claim()?;
        let created = self.write(authority, config, directory, host, attempt);
        if created.is_err() {
            self.forget();
        }
        created
    }

    /// Claims the node ID by creating its data directory. If that exists, it and the ID's other
    /// files belong to someone else.
    fn claim(&self) -> anyhow::Result<()> {
        let created = fs::DirBuilder::new().mode(0o700).create(&self.data);
        created.map_err(|error| {
            let data = self.data.display();
            refusal(match error.kind() {
                io::ErrorKind::AlreadyExists => format!(
                    "{data} already exists. If another command has just created it, repeat this \
                     one; if it is a symlink, remove it, and move the new directory to that disk \
                     afterwards"
                ),
                _ => format!("cannot create {data}: {error}"),
            })
        })
    }

    fn write(
        &self,
        authority: &ClusterCa,
        config: &Config,
        directory: &Path,
        host: &HostAddress,
        attempt: &str,
    ) -> anyhow::Result<DiskId> {
        let identity = authority.issue(Role::Node(self.number)).map_err(refused)?;
        let (certificate, key) = (&self.files.certificate, &self.files.key);
        identity.save(certificate, key).map_err(refused)?;
        let disk = node::init(&self.data, identity.name().cluster, self.number).map_err(refused)?;
        fs::write(&self.marker, attempt)
            .with_context(|| format!("cannot write {}", self.marker.display()))
            .map_err(refused)?;
        let text = configuration(self.number, disk, config, directory, host);
        crate::output::write_file(&self.config, &text)?;
        Ok(disk)
    }

    /// Removes the files. The node was never a member, so they hold no promises.
    fn forget(&self) {
        let Files {
            certificate, key, ..
        } = &self.files;
        for file in [certificate, key, &self.config, &self.marker] {
            let _ = fs::remove_file(file);
        }
        let _ = fs::remove_dir_all(&self.data);
    }

    /// Removes the marker file, and returns the operator's next steps.
    fn finish_added(&self, groups: &[GroupId], index: Index, config_file: &Path) -> String {
        let _ = fs::remove_file(&self.marker);
        let (number, program) = (self.number, crate::program::name());
        format!(
            "node {number} belongs to {}; start it, then let it vote:\n  \
             {program} node --config {}\n  {program} members --config {} --promote {number}",
            match groups.len() {
                1 => format!("the group as of entry {index}"),
                count => format!("all {count} groups"),
            },
            quoted(&self.config.display().to_string()),
            quoted(&config_file.display().to_string())
        )
    }

    /// The error for a node that may be a member of only some groups.
    fn undecided(&self, error: &anyhow::Error) -> String {
        let number = self.number;
        format!(
            "node {number} may not belong to every group: {}. Repeat the command to resume, or remove the node with \
             `--remove {number}`",
            one_line(error)
        )
    }
}

/// The new node's configuration file. Initial members, cluster-wide settings and the revocation
/// list are copied from `config`.
fn configuration(
    number: NodeId,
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
        let _ = writeln!(
            text,
            "options = {}",
            toml::Value::from(config.options.clone())
        );
    }
    let _ = write!(
        text,
        "algorithm = \"{}\"\nnode = {number}\nlisten = \"{}\"\ndata = \"data-{number}\"\ndisk = \"{disk}\"\n\
         joins = \"new\"\n\n[identity]\ncertificate = \"node-{number}.pem\"\nkey = \"node-{number}.key\"\n\
         authority = \"ca.pem\"\n",
        config.algorithm,
        layout::listen(host)
    );
    if let Some(revoked) = &config.identity.revoked {
        let file = revoked.strip_prefix(directory).unwrap_or(revoked);
        let file = toml::Value::from(file.display().to_string());
        let _ = writeln!(text, "revoked = {file}");
    }
    for peer in &config.peers {
        let _ = write!(
            text,
            "\n[[peer]]\nnode = {}\naddress = \"{}\"\n",
            peer.node, peer.address
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{super::membership::newest, *};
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
        let text = configuration(NodeId(4), DiskId(7), &config, Path::new("."), &host);
        let written: Config = toml::from_str(&text).expect("a valid node file");
        assert_eq!(written.preferred_leaders, [3, 1]);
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
        let newcomer = Newcomer::new(NodeId(4), &directory);
        let make = || newcomer.make(&authority, &config(), &directory, &host, "");

        symlink("disk/data-4", &newcomer.data).expect("nothing is there");
        make().expect_err("the link's target does not exist");
        fs::remove_file(&newcomer.data).expect("the link is kept");

        make().expect("nothing is in its way");
        let files = || {
            let Files {
                certificate, key, ..
            } = &newcomer.files;
            let identity = newcomer.data.join("identity");
            [certificate, key, &newcomer.config, &identity].map(|file| fs::read(file).ok())
        };
        let before = files();
        assert!(before.iter().all(Option::is_some));
        make().expect_err("another command was faster");
        assert_eq!(files(), before);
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
        let [host, other] = ["db4:4700", "db5:4700"].map(|host| host.parse().expect("a name"));
        let members = |index: u64| {
            let status = json!({ "node": 1, "algorithm": "raft", "members": { "index": index, "voters": [{ "node": 1 }] } });
            [newest([&status]).expect("it has members")]
        };
        let first = attempt(&host, &members(7));
        let newcomer = Newcomer::new(NodeId(4), &directory);
        assert_eq!(newcomer.resumable_disk(&first), None);
        let created = newcomer.make(&authority, &config(), &directory, &host, &first);
        let disk = created.expect("nothing is in its way");
        let marker = |host, index| newcomer.resumable_disk(&attempt(host, &members(index)));
        assert_eq!(marker(&host, 7), Some(disk));
        assert_eq!(marker(&other, 7), None, "another command makes it");
        // The node may have been added, voted on another machine, and been removed.
        assert_eq!(marker(&host, 9), None);
        clear_attempt_marker(&newcomer.config, NodeId(4));
        assert_eq!(marker(&host, 7), None);
    }

    #[test]
    fn addresses_of_initial_members_come_from_the_file_and_others_from_the_log() {
        let config = config();
        // Node 2 was removed. Node 3 has rejoined and then moved. Node 4 was added.
        let status = json!({ "node": 1, "algorithm": "raft", "members": { "index": 9, "voters": [
            { "node": 1, "disk": null, "address": null },
            { "node": 3, "disk": "07", "address": "10.0.0.3:1" },
            { "node": 4, "disk": "08", "address": "10.0.0.4:1" },
        ] } });
        let members = [newest([&status]).expect("it has members")];
        let node_at = |host: &str| {
            let host = host.parse().expect("it can be reached");
            let mut matches = reached_at(&host, &config, &members);
            matches.next().map(|(node, _)| node.0)
        };
        assert_eq!(node_at("10.0.0.1:1"), Some(1));
        assert_eq!(node_at("10.0.0.2:1"), None);
        assert_eq!(
            (node_at("10.0.0.3:1"), node_at("10.0.0.3:2")),
            (None, Some(3))
        );
        assert_eq!(node_at("10.0.0.4:1"), Some(4));
    }
}
