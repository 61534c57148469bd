//! `node --rejoin`: a node whose disk is lost or damaged comes back with an empty one.
//!
//! The order is essential: the group first removes the node, then adds it again as a learner with its new
//! disk, and only then does the node start. The node has forgotten its promises. If it started earlier, a
//! former leader could count its answers.
//!
//! The old folder stays where it is until other nodes show a leader, without which no group readmits a node.

use super::{
    config::{self, Config, Disk, Joins, Peer},
    data_folder::moved_aside,
    renewal::{behind_links, lock, move_aside, renew_at},
};
use crate::{
    exit_status::{one_line, refusal, refused},
    operate::every_group::{Change, ensure_in_each, in_each, known_address, other_voters},
};
use anyhow::Context as _;
use consensus_core::{DiskId, GroupId, Index, NodeId};
use net_quic::{Client, HostAddress, Limits};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    runtime::Runtime,
    task::JoinSet,
    time::{Instant, sleep},
};

/// Time limit for finding the leaders of the node's groups: they may be electing one.
const LED_WITHIN: Duration = Duration::from_secs(30);
/// Time limit for the status of a node.
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);
/// Time limit for removing the node from the group and adding it again.
const READMITTED_WITHIN: Duration = Duration::from_secs(30);
/// Time limit for one attempt to make it a voter. Attempts are repeated until one succeeds.
const PROMOTED_WITHIN: Duration = Duration::from_secs(10);
/// Before the next attempt: some fail at once.
const PAUSE: Duration = Duration::from_secs(1);

/// Has the group readmit this node with a new disk, and writes the disk into its configuration.
///
/// # Errors
/// A refusal when the group does not. If the old folder has been renamed by then, the refusal names it.
pub(crate) fn readmit(file: &Path, config: &mut Config, operator: &Path) -> anyhow::Result<()> {
    let wrong = |why: String| refusal(format!("{}: {why}", file.display()));
    // Checked before anything is changed: a group without an address of this node would remove it for good.
    let listed = config.is_listed().then(|| config.announced());
    let listed = listed.transpose().map_err(wrong)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let client = runtime.block_on(async { client(config, operator) });
    let client = client.map_err(refused)?;
    // Later the old folder has gone, and the group counts on the new disk.
    let other = Peer {
        node: 0,
        address: String::new(),
        disk: None,
    };
    let others = match config.lists_others() {
        true => &[][..],
        false => &[other],
    };
    config::rewrite(file, &["joins", "disk"], others)
        .with_context(|| format!("cannot write {}", file.display()))
        .map_err(refused)?;
    let data = behind_links(&config.data).map_err(refused)?;
    if data.exists() {
        // A node that runs is named at once.
        drop(lock(&data).map_err(refused)?);
    }
    let groups: Vec<_> = config.group_ids().collect();
    let led = find_leaders(&client, NodeId(config.node), &groups, LED_WITHIN);
    runtime.block_on(led).map_err(refused)?;
    let address = match listed {
        Some(address) => address,
        None => {
            let known = runtime.block_on(known_address(&client, &groups, NodeId(config.node)));
            address_of_added(config, remembered(file, known)).map_err(wrong)?
        }
    };
    // A node that founded its group alone lists no other, and cannot join with itself.
    let mut unlisted = match config.lists_others() {
        true => Vec::new(),
        false => {
            let others = runtime.block_on(other_voters(&client, &groups, NodeId(config.node)));
            peers(others).map_err(wrong)?
        }
    };
    config.peers.extend_from_slice(&unlisted);
    let replaced = replace(file, config, &data, &mut unlisted).and_then(|disk| {
        let member = net_quic::member_at(NodeId(config.node), disk, &address);
        let index = take_in(&runtime, &client, &groups, Change::Readmit(member))?;
        Ok((disk, index))
    });
    let (disk, index) = replaced.map_err(|error| refusal(unfinished(&error, &data)))?;
    // Not before: the group names this address from now on, whatever it was told meanwhile.
    warn_of_move(config, &address);
    let _ = fs::remove_file(note(file));
    config.disk = Some(Disk(disk));
    config.joins = config.readmitted(index);
    let values = [
        ("joins", joins(config.joins)),
        ("disk", format!("\"{disk}\"")),
    ];
    let written = write(file, &values, &mut unlisted);
    written.map_err(|error| refusal(unwritten(config.node, &error, &values, &unlisted)))
}

/// The entries for members that the file does not list.
///
/// # Errors
/// An error message when there are none.
fn peers(members: Vec<(NodeId, HostAddress)>) -> Result<Vec<Peer>, String> {
    if members.is_empty() {
        let why = "the file lists no other node, and the group names no address of one: add a [[peer]] for a node that votes";
        return Err(why.to_owned());
    }
    let members = members.into_iter();
    let peers = members.map(|(node, address)| Peer {
        node: node.0,
        address: address.to_string(),
        disk: None,
    });
    Ok(peers.collect())
}

/// Has the address of a node while its group has removed it, and not added it again yet.
fn note(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".address");
    name.into()
}

/// The address that the groups know, or knew before an earlier command was cut off.
fn remembered(file: &Path, known: Option<HostAddress>) -> Option<HostAddress> {
    let Some(known) = known else {
        return fs::read_to_string(note(file)).ok()?.parse().ok();
    };
    // Where it cannot be written, only a command that is cut off forgets the address.
    let _ = fs::write(note(file), known.to_string());
    Some(known)
}

/// Where others reach a node that came later. Its groups know: it moves by a command to them, and may listen elsewhere.
///
/// # Errors
/// An error message when they do not, and none can be reached where it listens.
fn address_of_added(config: &Config, known: Option<HostAddress>) -> Result<HostAddress, String> {
    known.map_or_else(|| config.announced(), Ok)
}

/// Names the command for a node that has moved, when its group may still know the old address.
fn warn_of_move(config: &Config, known: &HostAddress) {
    let node = config.node;
    if let Ok(listens) = config.announced()
        && known.socket().is_some()
        && *known != listens
    {
        tracing::warn!(
            "node {node} listens at {listens}, and its group goes on naming {known} to others: if that is its old address, \
             run `{} members --config FILE --move {node}={listens}`",
            crate::program::name()
        );
    }
}

/// Puts an empty disk in the place of the data folder.
fn replace(
    file: &Path,
    config: &mut Config,
    data: &Path,
    unlisted: &mut Vec<Peer>,
) -> anyhow::Result<DiskId> {
    if config.groups > 1 {
        // The groups readmit the node one after another. Were this cut off after the first, a start as a founder would
        // let the empty disk vote in the others. So the file says `new` before there is such a disk.
        move_aside(data)?;
        config.joins = Joins::New;
        write(file, &[("joins", joins(config.joins))], unlisted)?;
    }
    let disk = renew_at(config, data.to_owned())?;
    if config.groups > 1 {
        write(file, &[("disk", format!("\"{disk}\""))], unlisted)?;
    }
    Ok(disk)
}

fn take_in(
    runtime: &Runtime,
    client: &Client,
    groups: &[GroupId],
    change: Change,
) -> anyhow::Result<Index> {
    runtime
        .block_on(in_each(client, groups, &change, READMITTED_WITHIN))
        .context("the group does not take this node in again")
}

/// Waits until another node shows a leader of every group, and its members.
async fn find_leaders(
    client: &Client,
    node: NodeId,
    groups: &[GroupId],
    within: Duration,
) -> anyhow::Result<()> {
    let until = Instant::now() + within;
    let name = |group: &GroupId| match groups {
        [_] => "the group".to_owned(),
        _ => format!("group {}", group.0),
    };
    for group in groups {
        while !is_led(&client.group(*group), node).await {
            anyhow::ensure!(
                Instant::now() < until,
                "no other node shows a leader of {}, so none can take node {node} in again: start the others first. The \
                 data folder is where it was",
                name(group)
            );
            sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Asks all nodes but this one at once: some may be down.
async fn is_led(group: &Client, node: NodeId) -> bool {
    let mut asked = JoinSet::new();
    for other in group.nodes().filter(|other| *other != node) {
        let group = group.clone();
        asked.spawn(async move {
            let text = group.inspect(other, ANSWERED_WITHIN).await.ok()?;
            let status: serde_json::Value = serde_json::from_str(&text).ok()?;
            let leader = status["leader"].as_u64()?;
            Some(leader != u64::from(node.0) && !status["members"].is_null())
        });
    }
    while let Some(answer) = asked.join_next().await {
        if matches!(answer, Ok(Some(true))) {
            return true;
        }
    }
    false
}

/// Instructions for an operator whose group has not readmitted the node, while its folder may have been renamed.
fn unfinished(error: &anyhow::Error, data: &Path) -> String {
    let error = one_line(error);
    match moved_aside(data).last() {
        Some(folder) => format!(
            "{error}. Repeat the command to go on; the node's earlier data is in {}",
            folder.display()
        ),
        None => error,
    }
}

/// Instructions for an operator whose group has readmitted the node, while its file does not say so.
fn unwritten(
    node: u16,
    error: &anyhow::Error,
    values: &[(&str, String)],
    unlisted: &[Peer],
) -> String {
    let lines = values
        .iter()
        .map(|(key, value)| format!("`{key} = {value}`"));
    let others = unlisted.iter().map(|peer| {
        format!(
            "add a [[peer]] for node {} at {}, ",
            peer.node, peer.address
        )
    });
    format!(
        "{error:#}. The group has readmitted node {node}: write {} at the top of the file, in place of older such lines, \
         {}start the node without `--rejoin`, and let it vote with `members --promote {node}`",
        lines.collect::<Vec<_>>().join(" and "),
        others.collect::<String>()
    )
}

/// Sets values of the node's file, and lists what it does not list yet; nothing is left of that then.
fn write(file: &Path, values: &[(&str, String)], unlisted: &mut Vec<Peer>) -> anyhow::Result<()> {
    config::set_and_list(file, values, unlisted)
        .with_context(|| format!("cannot write {}", file.display()))
        .map_err(refused)?;
    unlisted.clear();
    Ok(())
}

/// The value in the file.
pub(super) fn joins(joins: Joins) -> String {
    match joins {
        Joins::Founds => "\"founds\"".to_owned(),
        Joins::New => "\"new\"".to_owned(),
        Joins::Again(index) => format!("{{ again = {index} }}"),
    }
}

/// Makes the node a voter as soon as it has caught up. Ends when that is done, by this or by an operator.
pub(crate) async fn promote(config: Config, operator: PathBuf) {
    let client = match client(&config, &operator) {
        Ok(client) => client,
        Err(error) => return tracing::error!("nobody will let this node vote: {error:#}"),
    };
    let node = NodeId(config.node);
    let groups: Vec<_> = config.group_ids().collect();
    loop {
        let change = Change::Promote(node);
        match ensure_in_each(&client, &groups, &change, PROMOTED_WITHIN).await {
            Ok(index) => {
                let unneeded = unneeded(&config.data);
                return tracing::warn!(%index, "this node votes again{unneeded}");
            }
            Err(error) => tracing::warn!("this node does not vote yet: {error:#}"),
        }
        sleep(PAUSE).await;
    }
}

/// Names the folders that an operator may delete once the node votes again: they fill its disk.
fn unneeded(data: &Path) -> String {
    let data = behind_links(data).unwrap_or_else(|_| data.to_owned());
    let folders = moved_aside(&data).map(|folder| folder.display().to_string());
    let folders: Vec<_> = folders.collect();
    match folders.is_empty() {
        true => String::new(),
        false => format!(
            "; its earlier data is not needed any more: delete {}",
            folders.join(" and ")
        ),
    }
}

pub(super) fn client(config: &Config, operator: &Path) -> anyhow::Result<Client> {
    let identity = config.identity.operator(operator)?;
    // Either may be of long ago, so all addresses are tried.
    let hosts = listed_in(operator).into_iter().chain(config.others());
    let hosts: BTreeSet<_> = hosts
        .filter(|(node, _)| *node != NodeId(config.node))
        .collect();
    anyhow::ensure!(
        !hosts.is_empty(),
        "only other nodes can take node {} in again, and neither its file nor those in {} name one: put its data folder \
         back, or found a new cluster from a backup with `restore`",
        config.node,
        operator.display()
    );
    let first = hosts.iter().cloned().collect();
    let client = Client::connect_to(first, &identity, Limits::default(), None)?;
    for (node, host) in hosts {
        client.add_host(node, host);
    }
    Ok(client)
}

/// The nodes that the configurations in a folder name. A node's own file lists the founders, who may all have been
/// replaced since.
fn listed_in(folder: &Path) -> BTreeSet<(NodeId, HostAddress)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let files = entries.map(|entry| entry.path());
    let files = files.filter(|file| file.extension().is_some_and(|kind| kind == "toml"));
    // One that cannot be read may be of another program.
    let configs = files.filter_map(|file| Config::read(&file).ok());
    configs.flat_map(|config| config.hosts()).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::renewal::renew, *};
    use crate::{exit_status::DONE, node::renewal::tests::Folder};
    use consensus_core::kv::store::KeyValue;
    use consensus_node_core::registry::Shipped;
    use net_quic::processes::free_addresses;
    use raft::Raft;

    #[test]
    fn what_could_not_be_written_is_named_for_the_operator() {
        let error = anyhow::anyhow!("cannot write 1.toml");
        let values = [("joins", joins(Joins::Again(7)))];
        let two = (NodeId(2), "db2:4700".parse().expect("it is a name"));
        let unlisted = peers(vec![two]).expect("there is one");
        let said = unwritten(1, &error, &values, &unlisted);
        assert!(said.contains("`joins = { again = 7 }`"), "{said}");
        assert!(said.contains("for node 2 at db2:4700"), "{said}");
        assert!(said.contains("--promote 1"), "{said}");
    }

    /// Between the two steps of its readmission no member names it.
    #[test]
    fn a_rejoin_that_was_cut_off_goes_on_with_the_address_that_the_group_knew() {
        let (folder, _, mut config) = Folder::new("address", &free_addresses(1));
        let file = folder.0.join("node-1.toml");
        // As `members --add` writes the file of a node with a host name.
        config.peers.clear();
        config.listen = ([0, 0, 0, 0], 4700).into();
        let error = address_of_added(&config, remembered(&file, None)).expect_err("none knows it");
        assert!(error.contains("listen"), "{error}");
        let named: HostAddress = "node-1.example.org:4700".parse().expect("it is a name");
        for known in [Some(named.clone()), None] {
            let address = address_of_added(&config, remembered(&file, known));
            assert_eq!(address.as_ref(), Ok(&named));
        }
    }

    /// With several groups, what is written first costs the node its votes.
    #[test]
    fn a_wrong_folder_for_the_operator_changes_nothing() {
        let (folder, _, mut config) = Folder::new("nobody", &free_addresses(1));
        config.groups = 2;
        let (file, disk) = (
            folder.0.join("node-1.toml"),
            folder.0.join("data-1/identity"),
        );
        let read = |file| fs::read(file).expect("it was not moved");
        let before = (read(&file), read(&disk));
        let wrong = folder.0.join("typo");
        let error = readmit(&file, &mut config, &wrong).expect_err("there is no certificate");
        assert!(format!("{error:#}").contains("typo/operator"), "{error:#}");
        assert_eq!((read(&file), read(&disk)), before);
    }

    /// Otherwise a plain start after it would let the empty disk vote in the groups that have not readmitted the node.
    #[test]
    fn a_rejoin_of_several_groups_that_is_cut_off_leaves_no_founder() {
        let (folder, _, _) = Folder::new("cut-off", &free_addresses(3));
        let file = folder.0.join("node-1.toml");
        let text = fs::read_to_string(&file).expect("it is there");
        fs::write(&file, format!("groups = 2\n{text}")).expect("the folder is ours");
        let mut config = Config::read(&file).expect("it is good");
        let data = behind_links(&config.data).expect("it is there");
        // It ends before any group has been asked.
        let disk = replace(&file, &mut config, &data, &mut Vec::new());
        let disk = disk.expect("nothing is in its way");
        let config = Config::read(&file).expect("it is good");
        assert_eq!((config.joins, config.disk), (Joins::New, Some(Disk(disk))));
        let checked = crate::node::check::run::<Shipped>(&file);
        assert_eq!(checked.expect("it can be read"), DONE);
    }

    #[test]
    fn a_group_that_does_not_answer_leaves_the_name_of_the_moved_folder() {
        let (folder, _, config) = Folder::new("unfinished", &free_addresses(1));
        let error = anyhow::anyhow!("no answer");
        assert_eq!(unfinished(&error, &config.data), "no answer");
        let data = behind_links(&config.data).expect("it is there");
        // The second attempt moves nothing.
        for _ in 0..2 {
            renew(&config).expect("nothing is in its way");
            let said = unfinished(&error, &data);
            let aside = folder.0.join("data-1.damaged-1");
            assert!(said.ends_with(&aside.display().to_string()), "{said}");
        }
    }

    #[test]
    fn an_operator_learns_which_folders_are_not_needed_any_more() {
        let (folder, _, config) = Folder::new("unneeded", &free_addresses(1));
        assert_eq!(unneeded(&config.data), "");
        renew(&config).expect("nothing is in its way");
        let said = unneeded(&config.data);
        let aside = folder.0.join("data-1.damaged-1");
        assert!(said.ends_with(&aside.display().to_string()), "{said}");
    }

    /// The node's file may be an old copy that replaces a lost one, and the operator's folder may be as old.
    #[tokio::test]
    async fn other_nodes_are_found_by_the_newer_of_two_files() {
        let addresses = free_addresses(3);
        let (folder, cluster, new) = Folder::new("stale", &addresses[..2]);
        let start = cluster.start::<Raft, _>(NodeId(2), KeyValue::default());
        let _two = start.await.expect("it starts");
        let mut old = new.clone();
        old.peers[1].address = addresses[2].to_string();
        let operator = folder.0.join("operator");
        fs::create_dir(&operator).expect("the folder is ours");
        for name in ["ca.pem", "operator.pem", "operator.key"] {
            fs::copy(folder.0.join(name), operator.join(name)).expect("it is there");
        }
        for (own, other) in [(&old, &new), (&new, &old)] {
            let text = toml::to_string(other).expect("it can be written");
            fs::write(operator.join("node-1.toml"), text).expect("the folder is ours");
            let client = client(own, &operator).expect("its certificate is there");
            let seen = client.inspect(NodeId(2), Duration::from_secs(20)).await;
            assert!(seen.is_ok(), "{seen:?}");
        }
    }

    /// The data folder would have been moved for nothing.
    #[tokio::test]
    async fn without_a_leader_there_is_nobody_to_ask() {
        let (folder, cluster, config) = Folder::new("no-leader", &free_addresses(3));
        // One of three, which cannot lead.
        let start = cluster.start::<Raft, _>(NodeId(2), KeyValue::default());
        let _two = start.await.expect("it starts");
        let client = client(&config, &folder.0).expect("its certificate is there");
        let groups = [GroupId::default()];
        let found = find_leaders(&client, NodeId(1), &groups, Duration::ZERO).await;
        let error = found.expect_err("node 3 does not run").to_string();
        assert!(error.contains("no other node shows a leader"), "{error}");
    }

    /// An operator may have been faster, or the answer to the last attempt was lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_votes_already_is_asked_for_no_more() {
        let (folder, cluster, config) = Folder::new("votes", &free_addresses(2));
        let start = |node| cluster.start::<Raft, _>(NodeId(node), KeyValue::default());
        let (one, two) = tokio::join!(start(1), start(2));
        let (one, two) = (one.expect("it starts"), two.expect("it starts"));
        let ready = (one.wait_until_ready().await, two.wait_until_ready().await);
        assert!(ready.0.is_some() && ready.1.is_some());
        let promoted =
            tokio::time::timeout(Duration::from_secs(60), promote(config, folder.0.clone()));
        assert!(promoted.await.is_ok(), "it asks for ever");
    }
}
