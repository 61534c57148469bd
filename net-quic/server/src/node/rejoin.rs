//! `node --rejoin`: runs a [`DiskReplacement`] for the node of a configuration file, and updates
//! that file.

use super::{
    config::{self, Config, Disk, Joins, Peer},
    data_directory::archived_directories,
    format::is_persistent,
    run_blocking,
};
use crate::{
    exit_status::{one_line, refusal, refused},
    operate::every_group::{Change, Progress, describe_change_error, in_each},
};
use anyhow::Context as _;
use consensus_core::{Boot, DiskId, GroupId, NodeId, runtime::Runnable};
use consensus_node_core::placement::PlacedVisitor;
use net_quic::{
    Client, HostAddress, Limits,
    membership::{ChangeOptions, DiskReplacement, ReplaceError},
    node::{IntactDisk, OfflineDirectory, RunningNode},
};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::sleep;

/// Timeout for one promotion attempt. Attempts are repeated until one succeeds.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts, some of which fail immediately.
const PROMOTE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often to check whether the peers have accepted a directory that was kept.
pub(super) const ACCEPTANCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The rejoin of one node: [`readmit`](Self::readmit), start the node, [`promote`](Self::promote).
///
/// After an error or an interruption, begin again with the file's current contents.
#[derive(Clone, Debug)]
pub struct Rejoin {
    /// The node's configuration file.
    pub file: PathBuf,
    /// The contents of `file`.
    pub config: Config,
    /// The directory with the operator's certificate.
    pub operator: PathBuf,
    /// The groups of which the node is a member.
    pub groups: Vec<GroupId>,
    /// The result of [`verify`](Self::verify).
    intact_disk: Option<IntactDisk>,
}

impl Rejoin {
    /// The rejoin of all groups that `config` names.
    #[must_use]
    pub fn new(file: &Path, config: Config, operator_dir: &Path) -> Self {
        Self {
            file: file.to_owned(),
            groups: config.group_ids().collect(),
            config,
            operator: operator_dir.to_owned(),
            intact_disk: None,
        }
    }

    /// Reads the data directory, so that [`readmit`](Self::readmit) keeps it if it is intact and
    /// the groups have admitted it. Blocks on the disk.
    pub fn verify<A: Runnable>(&mut self, options: &A::Options) {
        // `readmit` reports a directory that is not mounted or is in use.
        if let Ok(directory) = OfflineDirectory::resolve(&self.config.data)
            && let Ok(_lock) = directory.lock()
            && super::read_group_count(directory.path()).is_ok()
        {
            self.intact_disk = directory.verify::<A>(&self.groups, options).ok().flatten();
        }
    }

    /// Has the groups readmit the node with a new disk. Writes the disk ID to the file, and returns
    /// the configuration with which the node must start.
    ///
    /// # Errors
    /// A refusal if readmission fails. If the old directory has been renamed by then, the message
    /// gives its new name.
    pub async fn readmit(&self, progress: Progress<'_>) -> anyhow::Result<Config> {
        let (node, groups) = (NodeId(self.config.node), &self.groups);
        let config_error = |reason: String| refusal(format!("{}: {reason}", self.file.display()));
        // Check the address before changing anything: without one, the group would remove the node
        // and be unable to add it back.
        let listed_address = self.config.is_listed().then(|| self.config.announced());
        let listed_address = listed_address.transpose().map_err(config_error)?;
        let client = self.client().await.map_err(refused)?;
        let data_dir = self.spawn_io(Self::check_files).await.map_err(refused)?;
        let mut options = ChangeOptions::default().with_groups(groups.iter().copied());
        options.progress = progress;
        let replacement = match DiskReplacement::prepare(&client, node, &options).await {
            Ok(replacement) => replacement,
            Err(error) => {
                let cause = crate::operate::diagnose_unreachable(&client).await;
                let cause = cause.map(|cause| format!("; {cause}")).unwrap_or_default();
                return Err(refusal(format!("{error}{cause}")));
            }
        };
        if self.intact_disk.as_ref().is_some_and(|intact_disk| replacement.is_admitted(intact_disk))
        {
            tracing::warn!(
                "{} is intact and has a member's disk ID, so `--rejoin` keeps it and waits for the \
                 peers to accept it; to replace it anyway, stop the node and move the directory away",
                data_dir.path().display()
            );
            return Ok(self.config.clone());
        }
        let address = match listed_address {
            Some(address) => address,
            None => {
                let known_address = replacement.address();
                let known_address =
                    self.spawn_io(|this| save_or_load_address(&this.file, known_address)).await;
                added_node_address(&self.config, known_address).map_err(config_error)?
            }
        };
        // The only initial member of a group lists no peers, and needs some to join.
        let mut unlisted_peers = match self.config.lists_others() {
            true => Vec::new(),
            false => {
                peer_entries(Vec::from_iter(replacement.other_voters())).map_err(config_error)?
            }
        };
        let readmission = if is_persistent(&self.config) {
            let readmission = replacement.readmit(&data_dir, &address).await;
            readmission.map(|readmission| (readmission.disk, readmission.index))
        } else {
            // An in-memory node generates its disk ID when it starts.
            let change = Change::Readmit(net_quic::member_at(node, DiskId::default(), &address));
            let change_result = client.ensure(&change, &options).await.map_err(ReplaceError::from);
            change_result.map(|outcome| (DiskId::default(), outcome.index))
        };
        let (disk, index) = match readmission {
            Ok(readmission) => readmission,
            Err(error) => {
                let error = match error {
                    ReplaceError::Change(error) => describe_change_error(&client, groups, error)
                        .await
                        .context("the group did not readmit this node"),
                    error => error.into(),
                };
                let message =
                    self.spawn_io(move |_| failed_readmission_message(&error, data_dir.path()));
                return Err(refusal(message.await));
            }
        };
        let mut config = self.config.clone();
        config.peers.extend_from_slice(&unlisted_peers);
        (config.disk, config.joins) = (Some(Disk(disk)), config.readmitted(index));
        // Warn only now: readmission has set this address, overriding any concurrent move.
        warn_of_move(&config, &address);
        let values = [("joins", joins_to_toml(config.joins)), ("disk", format!("\"{disk}\""))];
        let write_result = self.spawn_io(move |this| {
            let _ = fs::remove_file(address_file(&this.file));
            let write_result = update_config_file(&this.file, &values, &mut unlisted_peers);
            write_result.map_err(|error| {
                refusal(failed_config_update_message(node.0, &error, &values, &unlisted_peers))
            })
        });
        write_result.await.map(|()| config)
    }

    /// Promotes the running node as soon as it has caught up. Returns once it is a voter, even if
    /// an operator promoted it.
    ///
    /// # Errors
    /// If the operator's certificate cannot be read, or no other node is known.
    pub async fn promote(&self) -> anyhow::Result<()> {
        let client = self.client().await?;
        let change = Change::Promote(NodeId(self.config.node));
        loop {
            match in_each(&client, &self.groups, &change, PROMOTE_TIMEOUT).await {
                Ok(index) => {
                    let cleanup_hint = self.spawn_io(|this| old_data_hint(&this.config.data)).await;
                    tracing::warn!(%index, "this node votes again{cleanup_hint}");
                    return Ok(());
                }
                Err(error) => {
                    let room_hint = self.spawn_io(|this| room_hint(&this.config.data)).await;
                    tracing::warn!("this node does not vote yet: {error:#}{room_hint}");
                }
            }
            sleep(PROMOTE_RETRY_DELAY).await;
        }
    }

    /// An operator's client for the other nodes.
    pub(super) async fn client(&self) -> anyhow::Result<Client> {
        let read_files = self.spawn_io(|this| {
            let identity = this.config.identity.operator(&this.operator)?;
            anyhow::Ok((identity, hosts_listed_in(&this.operator)))
        });
        let ((identity, listed_hosts), config) = (read_files.await?, &self.config);
        // Either source may be stale, so try the addresses from both.
        let hosts = listed_hosts.into_iter().chain(config.others());
        let hosts: BTreeSet<_> = hosts.filter(|(node, _)| *node != NodeId(config.node)).collect();
        anyhow::ensure!(
            !hosts.is_empty(),
            "only other nodes can readmit node {}, and neither its file nor those in {} list any: \
             put its data directory back, or create a new cluster from a backup with `restore`",
            config.node,
            self.operator.display()
        );
        let initial_hosts = hosts.iter().cloned().collect();
        let client = Client::connect_to(initial_hosts, &identity, Limits::default(), None)?;
        for (node, host) in hosts {
            client.add_host(node, host);
        }
        Ok(client)
    }

    /// Checks that the file can be edited and that the node is stopped. Later the old directory is
    /// gone, and the group expects the new disk. Returns the data directory without symlinks.
    fn check_files(&self) -> anyhow::Result<OfflineDirectory> {
        let placeholder_peer = Peer { node: 0, address: String::new(), disk: None };
        let placeholder_peers = match self.config.lists_others() {
            true => &[][..],
            false => &[placeholder_peer],
        };
        config::check_editable(&self.file, &["joins", "disk"], placeholder_peers)
            .with_context(|| format!("cannot write {}", self.file.display()))?;
        let data_dir = OfflineDirectory::resolve(&self.config.data)?;
        drop(data_dir.lock()?);
        Ok(data_dir)
    }

    async fn spawn_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let this = self.clone();
        run_blocking(move || work(&this)).await
    }
}

impl PlacedVisitor for Rejoin {
    fn visit<A: Runnable>(&mut self, options: A::Options) {
        self.verify::<A>(&options);
    }
}

/// Takes `pending_rejoin` and begins its promotion, unless `node` may still run on an old copy. The
/// groups list a copy as a voter already, so its promotion would succeed.
///
/// # Errors
/// A refusal if the directory's history conflicts with that of a peer.
pub(super) fn promote_if_accepted<A: Runnable>(
    pending_rejoin: &mut Option<Rejoin>,
    node: &RunningNode<A>,
) -> anyhow::Result<()> {
    let Some(rejoin) = pending_rejoin.as_ref() else {
        return Ok(());
    };
    let to_refusal = |conflict: String| {
        refusal(format!(
            "cannot rejoin: {conflict}. If the other nodes serve the newest data, move {} away and \
             repeat the command",
            rejoin.config.data.display()
        ))
    };
    let is_new_disk = node.boot() == Boot(1) || !is_persistent(&rejoin.config);
    let is_accepted = is_new_disk || node.is_directory_accepted().map_err(to_refusal)?;
    if let Some(rejoin) = pending_rejoin.take_if(|_| is_accepted) {
        tokio::spawn(async move {
            if let Err(error) = rejoin.promote().await {
                tracing::error!("cannot promote this node: {error:#}");
            }
        });
    }
    Ok(())
}

/// `[[peer]]` entries for members that the file does not list.
///
/// # Errors
/// An error message when there are none.
fn peer_entries(members: Vec<(NodeId, HostAddress)>) -> Result<Vec<Peer>, String> {
    if members.is_empty() {
        let reason = "the file lists no other node, and the group reports no address for one: add a \
             [[peer]] for a voter";
        return Err(reason.to_owned());
    }
    let members = members.into_iter();
    let peers = members.map(|(node, address)| Peer {
        node: node.0,
        address: address.to_string(),
        disk: None,
    });
    Ok(peers.collect())
}

/// The file that saves a node's address between its removal from the group and its addition.
fn address_file(config_path: &Path) -> PathBuf {
    let mut name = config_path.as_os_str().to_owned();
    name.push(".address");
    name.into()
}

/// Saves and returns the address that the groups report. If they report none, returns the one that
/// an interrupted command saved.
fn save_or_load_address(
    config_path: &Path,
    known_address: Option<HostAddress>,
) -> Option<HostAddress> {
    let Some(known_address) = known_address else {
        return fs::read_to_string(address_file(config_path)).ok()?.parse().ok();
    };
    // Best effort: the file is needed only if this command is interrupted.
    let _ = fs::write(address_file(config_path), known_address.to_string());
    Some(known_address)
}

/// The address of a node that joined later. The groups' record takes precedence, because
/// `members --move` changes only that, and the listen address may differ.
///
/// # Errors
/// A message if the groups have no address, and the listen address is not one that nodes can
/// connect to.
fn added_node_address(
    config: &Config,
    known_address: Option<HostAddress>,
) -> Result<HostAddress, String> {
    known_address.map_or_else(|| config.announced(), Ok)
}

/// Suggests `members --move` if the group's address for this node differs from its listen address.
fn warn_of_move(config: &Config, known_address: &HostAddress) {
    let node = config.node;
    if let Ok(announced_address) = config.announced()
        && known_address.socket().is_some()
        && *known_address != announced_address
    {
        tracing::warn!(
            "node {node} listens at {announced_address}, but its group still advertises {known_address}: if that is its old address, \
             run `{} members --config FILE --move {node}={announced_address}`",
            crate::program::name()
        );
    }
}

/// The error for a failed readmission. Gives the data directory's new name if it has been renamed.
fn failed_readmission_message(error: &anyhow::Error, data_dir: &Path) -> String {
    let error = one_line(error);
    match archived_directories(data_dir).last() {
        Some(directory) => format!(
            "{error}. Repeat the command to resume; the node's old data is in {}",
            directory.display()
        ),
        None => error,
    }
}

/// Instructions for when the group has readmitted the node but its file could not be updated.
fn failed_config_update_message(
    node: u16,
    error: &anyhow::Error,
    values: &[(&str, String)],
    unlisted_peers: &[Peer],
) -> String {
    let lines = values.iter().map(|(key, value)| format!("`{key} = {value}`"));
    let peer_instructions = unlisted_peers
        .iter()
        .map(|peer| format!("add a [[peer]] for node {} at {}, ", peer.node, peer.address));
    format!(
        "{error:#}. The group has readmitted node {node}: write {} at the top of the file, replacing any existing values, \
         {}start the node without `--rejoin`, and let it vote with `members --promote {node}`",
        lines.collect::<Vec<_>>().join(" and "),
        peer_instructions.collect::<String>()
    )
}

/// Sets values in the node's file, appends `unlisted_peers` to its peers, and clears `unlisted_peers`.
fn update_config_file(
    file: &Path,
    values: &[(&str, String)],
    unlisted_peers: &mut Vec<Peer>,
) -> anyhow::Result<()> {
    config::set_values_and_add_peers(file, values, unlisted_peers)
        .with_context(|| format!("cannot write {}", file.display()))
        .map_err(refused)?;
    unlisted_peers.clear();
    Ok(())
}

/// The value of `joins` in TOML syntax.
pub(super) fn joins_to_toml(joins: Joins) -> String {
    match joins {
        Joins::Founds => "\"founds\"".to_owned(),
        Joins::New => "\"new\"".to_owned(),
        Joins::Again(index) => format!("{{ again = {index} }}"),
    }
}

/// Names the old data directories, which may take the space that the node needs to catch up.
fn room_hint(data_dir: &Path) -> String {
    let directory = OfflineDirectory::resolve(data_dir).ok();
    let advice = directory.and_then(|directory| directory.archive_advice());
    advice.map_or_else(String::new, |advice| format!("; {advice}"))
}

/// Lists the old data directories, which the operator can delete once the node votes again.
fn old_data_hint(data_dir: &Path) -> String {
    let directories =
        archived_directories(data_dir).map(|directory| directory.display().to_string());
    let directories: Vec<_> = directories.collect();
    match directories.is_empty() {
        true => String::new(),
        false => {
            format!("; its old data is no longer needed: delete {}", directories.join(" and "))
        }
    }
}

/// The nodes listed in all configuration files in a directory. The node's own file lists only the
/// initial members, which may all have been replaced.
fn hosts_listed_in(directory: &Path) -> BTreeSet<(NodeId, HostAddress)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.map(|entry| entry.path());
    let files = files.filter(|file| file.extension().is_some_and(|extension| extension == "toml"));
    // An unreadable file may belong to another program.
    let configs = files.filter_map(|file| Config::read(&file).ok());
    configs.flat_map(|config| config.hosts()).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::new_disk::renew, *};
    use crate::{exit_status::DONE, node::new_disk::tests::TestDir};
    use consensus_core::{kv::store::KeyValue, storage::wal};
    use consensus_node_core::{compiled, registry::Shipped};
    use net_quic::{node::ReplicaSettings, processes::free_addresses};
    use raft::Raft;
    use tokio::sync::Notify;

    #[test]
    fn the_error_lists_the_values_that_could_not_be_written() {
        let error = anyhow::anyhow!("cannot write 1.toml");
        let values = [("joins", joins_to_toml(Joins::Again(7)))];
        let node_2 = (NodeId(2), "db2:4700".parse().expect("it is a name"));
        let unlisted_peers = peer_entries(vec![node_2]).expect("there is one");
        let message = failed_config_update_message(1, &error, &values, &unlisted_peers);
        assert!(message.contains("`joins = { again = 7 }`"), "{message}");
        assert!(message.contains("for node 2 at db2:4700"), "{message}");
        assert!(message.contains("--promote 1"), "{message}");
    }

    /// Between its removal and its addition, no member knows the node's address.
    #[test]
    fn an_interrupted_rejoin_resumes_with_the_address_that_the_group_knew() {
        let (directory, _, mut config) = TestDir::new("address", &free_addresses(1));
        let file = directory.0.join("node-1.toml");
        // `members --add` writes this configuration for a node with a host name.
        config.peers.clear();
        config.listen = ([0, 0, 0, 0], 4700).into();
        let error = added_node_address(&config, save_or_load_address(&file, None))
            .expect_err("none knows it");
        assert!(error.contains("listen"), "{error}");
        let host_name: HostAddress = "node-1.example.org:4700".parse().expect("it is a name");
        for known_address in [Some(host_name.clone()), None] {
            let address = added_node_address(&config, save_or_load_address(&file, known_address));
            assert_eq!(address.as_ref(), Ok(&host_name));
        }
    }

    /// With several groups, the first write would already stop the node from voting.
    #[tokio::test]
    async fn a_wrong_directory_for_the_operator_changes_nothing() {
        let (directory, _, mut config) = TestDir::new("nobody", &free_addresses(1));
        config.groups = 2;
        let (file, identity_file) =
            (directory.0.join("node-1.toml"), directory.0.join("data-1/identity"));
        let read = |file| fs::read(file).expect("it was not moved");
        let contents_before = (read(&file), read(&identity_file));
        let wrong_path = directory.0.join("typo");
        let error = Rejoin::new(&file, config, &wrong_path)
            .readmit(&|_| {})
            .await
            .expect_err("there is no certificate");
        assert!(format!("{error:#}").contains("typo/operator"), "{error:#}");
        assert_eq!((read(&file), read(&identity_file)), contents_before);
    }

    /// Otherwise a normal start would let the empty disk vote in the groups that have not
    /// readmitted the node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_interrupted_rejoin_of_several_groups_leaves_no_initial_member() {
        let (directory, cluster, _) = TestDir::new("cut-off", &free_addresses(3));
        let file = directory.0.join("node-1.toml");
        let text = fs::read_to_string(&file).expect("it is there");
        fs::write(&file, format!("groups = 2\n{text}")).expect("the test directory is writable");
        let mut config = Config::read(&file).expect("it is good");
        let mut replicas = Vec::new();
        for node in [2, 3].map(NodeId) {
            let settings = cluster.host_settings(node).expect("it has a certificate");
            let host = cluster.start_host(settings).await.expect("it starts");
            for group in config.group_ids() {
                let settings = ReplicaSettings::<Raft>::new(group, config.founders());
                replicas.push(compiled::start_replica(&host, settings).await.expect("it starts"));
            }
        }
        // Stop as soon as the first group is contacted.
        let (rejoin, contacted) = (Rejoin::new(&file, config.clone(), &directory.0), Notify::new());
        let progress = |_| contacted.notify_one();
        tokio::select! {
            biased;
            () = contacted.notified() => {}
            result = rejoin.readmit(&progress) => panic!("{result:?}"),
        }
        crate::node::data_directory::load_stored_joins(&mut config);
        let (_, disk) = wal::whose(&config.data).expect("it is formatted");
        assert_eq!((config.joins, config.disk), (Joins::New, Some(Disk(disk))));
        let check_result = crate::node::check::run::<Shipped>(&file);
        assert_eq!(check_result.expect("it can be read"), DONE);
    }

    #[test]
    fn a_failed_readmission_names_the_renamed_directory() {
        let (directory, _, config) = TestDir::new("unfinished", &free_addresses(1));
        let error = anyhow::anyhow!("no answer");
        assert_eq!(failed_readmission_message(&error, &config.data), "no answer");
        let data_dir = config.data.clone();
        // The second attempt moves nothing.
        for _ in 0..2 {
            renew(&config).expect("nothing is in its way");
            let message = failed_readmission_message(&error, &data_dir);
            let archive_dir = directory.0.join("data-1.damaged-1");
            assert!(message.ends_with(&archive_dir.display().to_string()), "{message}");
        }
    }

    #[test]
    fn an_operator_learns_which_directories_are_not_needed_any_more() {
        let (directory, _, config) = TestDir::new("unneeded", &free_addresses(1));
        assert_eq!(old_data_hint(&config.data), "");
        renew(&config).expect("nothing is in its way");
        let message = old_data_hint(&config.data);
        let archive_dir = directory.0.join("data-1.damaged-1");
        assert!(message.ends_with(&archive_dir.display().to_string()), "{message}");
    }

    #[test]
    fn a_node_that_does_not_catch_up_names_the_directory_in_its_way() {
        let (_directory, _, config) = TestDir::new("in-the-way", &free_addresses(1));
        assert_eq!(room_hint(&config.data), "");
        renew(&config).expect("nothing is in its way");
        let hint = room_hint(&config.data);
        assert!(hint.contains("data-1.damaged-1 to another volume"), "{hint}");
    }

    /// Either the node's file or the operator's directory may be a stale copy.
    #[tokio::test]
    async fn other_nodes_are_found_by_the_newer_of_two_files() {
        let addresses = free_addresses(3);
        let (directory, cluster, current_config) = TestDir::new("stale", &addresses[..2]);
        let start_future = cluster.start::<Raft, _>(NodeId(2), KeyValue::default());
        let _node_2 = start_future.await.expect("it starts");
        let mut stale_config = current_config.clone();
        stale_config.peers[1].address = addresses[2].to_string();
        let operator_dir = directory.0.join("operator");
        fs::create_dir(&operator_dir).expect("the test directory is writable");
        for name in ["ca.pem", "operator.pem", "operator.key"] {
            fs::copy(directory.0.join(name), operator_dir.join(name)).expect("it is there");
        }
        for (own_config, operator_config) in
            [(&stale_config, &current_config), (&current_config, &stale_config)]
        {
            let text = toml::to_string(operator_config).expect("it can be written");
            fs::write(operator_dir.join("node-1.toml"), text)
                .expect("the test directory is writable");
            let rejoin =
                Rejoin::new(&directory.0.join("node-1.toml"), own_config.clone(), &operator_dir);
            let client = rejoin.client().await.expect("its certificate is there");
            let status = client.inspect(NodeId(2), Duration::from_secs(20)).await;
            assert!(status.is_ok(), "{status:?}");
        }
    }

    /// Without this check the data directory would be renamed needlessly.
    #[tokio::test]
    async fn a_rejoin_needs_a_leader() {
        let (directory, cluster, config) = TestDir::new("no-leader", &free_addresses(3));
        // One node of three cannot elect a leader.
        let start_future = cluster.start::<Raft, _>(NodeId(2), KeyValue::default());
        let _node_2 = start_future.await.expect("it starts");
        let rejoin = Rejoin::new(&directory.0.join("node-1.toml"), config, &directory.0);
        let client = rejoin.client().await.expect("its certificate is there");
        let options = ChangeOptions::default().with_timeout(Duration::ZERO);
        let replacement = DiskReplacement::prepare(&client, NodeId(1), &options).await;
        let error = replacement.expect_err("node 3 does not run").to_string();
        assert!(error.contains("no other node shows a leader"), "{error}");
    }

    /// An operator may have promoted the node first, or the response to the last attempt was lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn promoting_a_voter_succeeds() {
        let (directory, cluster, config) = TestDir::new("votes", &free_addresses(2));
        let start = |node| cluster.start::<Raft, _>(NodeId(node), KeyValue::default());
        let (node_1, node_2) = tokio::join!(start(1), start(2));
        let (node_1, node_2) = (node_1.expect("it starts"), node_2.expect("it starts"));
        let ready_results = (node_1.wait_until_ready().await, node_2.wait_until_ready().await);
        assert!(ready_results.0.is_some() && ready_results.1.is_some());
        let rejoin = Rejoin::new(&directory.0.join("node-1.toml"), config, &directory.0);
        let promote_result = tokio::time::timeout(Duration::from_secs(60), rejoin.promote()).await;
        assert!(matches!(promote_result, Ok(Ok(()))), "{promote_result:?}");
    }
}
