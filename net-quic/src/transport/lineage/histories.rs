//! Checks the rule in every short history of copying, starting, writing and connecting three nodes.
//!
//! Each node has two directories, and runs on at most one of them at a time. The checks use only
//! what really happened: which records each directory holds, and who has seen them. Every process ends
//! in a crash, which forgets what was not stored. The periodic write never comes in time.
#![allow(clippy::disallowed_types, reason = "the set of visited states is never iterated")]

use super::{
    Lineage, Start,
    partners::{Partner, find_fork},
    standing::Standing,
    verdict::Verdict,
    witness::{Contacts, Partnerships, PeerDisk, Positions, Witness, catch_up},
};
use consensus_core::{Boot, DiskId, NodeId};
use std::collections::HashSet;

const NODES: [usize; 3] = [0, 1, 2];
/// The number of arbitrary steps after each prefix. `LINEAGE_STEPS` overrides it.
const STEPS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Copies the node's first directory to its second.
    Copy(usize),
    /// Kills the node's process, and starts another on one of its directories.
    Start(usize, usize),
    /// Loses the unsynced writes to the node's directory, and starts another process on it.
    PowerLoss(usize),
    /// Writes a record, and announces it to the connected peers.
    Write(usize),
    Connect(usize, usize),
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Directory {
    lineage: Lineage,
    /// In memory.
    peers: Vec<(PeerDisk, Lineage)>,
    synced_peers: Vec<(PeerDisk, Lineage)>,
    unsynced_positions: Positions,
    contacts: Contacts,
    partnerships: Partnerships,
    standing: Standing,
    is_marked: bool,
    /// One bit for each record. The rule sees neither this field nor those below.
    records: u64,
    seen_records: [u64; 3],
    /// The records that were seen at the last sync. Only these must be known after a power loss.
    synced_seen_records: [u64; 3],
    /// The peers that have written since they last connected.
    has_advanced: [bool; 3],
    has_started_since_copy: bool,
    /// One bit for each directory of each peer that has connected to such a start.
    partners: [u8; 3],
    /// The peers that have rejected the current start.
    rejected_by: [bool; 3],
    /// Whether any peer has accepted the current start.
    was_accepted: bool,
    /// The peers with which this node has written during their last connection.
    has_written_with: [bool; 3],
    /// The records that were seen by the end of the last such connection.
    joint_records: [u64; 3],
    has_written_with_copy: [bool; 3],
    /// The peers with which this node has written since it was last connected to the third node.
    has_written_alone_with: [bool; 3],
}

impl Directory {
    fn witness(&self) -> Witness {
        let witness = Witness::default();
        witness.start(self.lineage.clone(), self.peers.clone(), &self.contacts, &self.partnerships);
        witness.lock_standing().clone_from(&self.standing);
        witness
    }

    fn sync(&mut self) {
        self.synced_peers.clone_from(&self.peers);
        self.synced_seen_records = self.seen_records;
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Cluster {
    directories: [Vec<Directory>; 3],
    /// The directory of each node's last start.
    active: [usize; 3],
    is_connected: [[bool; 3]; 3],
}

type StopRule = fn(&Witness, NodeId, &Verdict, &Verdict) -> bool;
type ForkRule = fn(&[Partner], &[Partner]) -> bool;

#[derive(Clone, Copy)]
struct Rules {
    must_stop: StopRule,
    must_separate: ForkRule,
    keeps_positions: bool,
}

const RULES: Rules = Rules {
    must_stop: Witness::must_stop,
    must_separate: |ours, theirs| find_fork(ours, theirs).is_some(),
    keeps_positions: true,
};

fn disk(node: usize) -> PeerDisk {
    (NodeId(node as u16 + 1), DiskId(1))
}

impl Cluster {
    fn new() -> Self {
        let directory = Directory {
            lineage: Lineage::new(Start { boot: Boot(1), nonce: 0, position: 0 }),
            peers: Vec::new(),
            synced_peers: Vec::new(),
            unsynced_positions: Vec::new(),
            contacts: Vec::new(),
            partnerships: Vec::new(),
            standing: Standing::default(),
            is_marked: false,
            records: 0,
            seen_records: [0; 3],
            synced_seen_records: [0; 3],
            has_advanced: [false; 3],
            has_started_since_copy: false,
            partners: [0; 3],
            rejected_by: [false; 3],
            was_accepted: false,
            has_written_with: [false; 3],
            joint_records: [0; 3],
            has_written_with_copy: [false; 3],
            has_written_alone_with: [false; 3],
        };
        Self {
            directories: NODES.map(|_| vec![directory.clone()]),
            active: [0; 3],
            is_connected: [[false; 3]; 3],
        }
    }

    fn directory(&mut self, node: usize) -> &mut Directory {
        &mut self.directories[node][self.active[node]]
    }

    fn is_enabled(&self, step: Step) -> bool {
        let can_run = |node: usize, index: usize| {
            self.directories[node].get(index).is_some_and(|directory| !directory.is_marked)
        };
        let runs = |node: usize| can_run(node, self.active[node]);
        match step {
            Step::Copy(node) => self.directories[node].len() == 1,
            Step::Start(node, index) => can_run(node, index),
            Step::Write(node) => runs(node),
            // Otherwise it is the same as a start.
            Step::PowerLoss(node) => {
                let directory = &self.directories[node][self.active[node]];
                runs(node) && directory.peers != directory.synced_peers
            }
            Step::Connect(a, b) => runs(a) && runs(b) && !self.is_connected[a][b],
        }
    }

    fn apply(&mut self, step: Step, rules: Rules) -> Result<(), &'static str> {
        match step {
            Step::Copy(node) => {
                let original = self.directory(node);
                original.has_started_since_copy = false;
                original.partners = [0; 3];
                let copy = original.clone();
                self.directories[node].push(copy);
            }
            Step::Start(node, index) => {
                self.disconnect(node);
                self.active[node] = index;
                let directory = self.directory(node);
                directory.peers.clone_from(&directory.synced_peers);
                if rules.keeps_positions {
                    catch_up(&mut directory.peers, &directory.unsynced_positions);
                }
                directory.sync();
                directory.has_started_since_copy = true;
                directory.standing = Standing::default();
                directory.rejected_by = [false; 3];
                directory.was_accepted = false;
                directory.lineage = directory.lineage.followed_by(Start {
                    boot: Boot(directory.lineage.current_start.boot.0 + 1),
                    nonce: index as u64,
                    position: directory.lineage.position,
                });
            }
            Step::PowerLoss(node) => {
                let directory = self.directory(node);
                directory.unsynced_positions.clear();
                directory.seen_records = directory.synced_seen_records;
                for peer in NODES {
                    directory.joint_records[peer] &= directory.seen_records[peer];
                }
                self.apply(Step::Start(node, self.active[node]), rules)?;
            }
            Step::Write(node) => {
                let index = self.active[node] as u64;
                self.record_joint_write(node);
                let directory = self.directory(node);
                directory.records |= 1 << (2 * directory.lineage.position + index);
                directory.lineage.position += 1;
                for peer in NODES {
                    if self.is_connected[node][peer] {
                        self.admit(peer, node)?;
                        let directory = self.directory(peer);
                        directory.unsynced_positions = directory.witness().positions();
                        if !std::mem::replace(&mut directory.has_advanced[node], true) {
                            directory.sync();
                        }
                    }
                }
            }
            Step::Connect(a, b) => self.connect(a, b, rules)?,
        }
        Ok(())
    }

    /// Stores the open connections of a node that is about to write. The next [`Directory::witness`]
    /// ends them after that record, as a restart does.
    fn record_joint_write(&mut self, node: usize) {
        let is_connected = self.is_connected[node];
        let active = self.active;
        let directory = self.directory(node);
        let witness = directory.witness();
        let mut connections = Vec::new();
        for peer in NODES.into_iter().filter(|peer| is_connected[*peer]) {
            connections.push(witness.open_connection(disk(peer)));
            directory.has_written_with[peer] = true;
            directory.joint_records[peer] = directory.seen_records[peer];
            directory.has_written_with_copy[peer] |= active[peer] == 1;
            directory.has_written_alone_with[peer] |= !is_connected[3 - node - peer];
        }
        directory.partnerships = witness.partnerships();
    }

    /// Whether `a` and `b` reject each other because of what they have seen of the third node.
    fn separates(&mut self, a: usize, b: usize, rule: ForkRule) -> Result<bool, &'static str> {
        let third = 3 - a - b;
        let [ours, theirs] = [(a, b), (b, a)].map(|(node, peer)| {
            let boot = self.directory(peer).lineage.current_start.boot;
            self.directory(node).witness().partners_for(disk(peer), boot)
        });
        let is_separated = rule(&ours, &theirs);
        if is_separated != rule(&theirs, &ours) {
            return Err("the two ends disagree");
        }
        let ends = [a, b].map(|node| &self.directories[node][self.active[node]]);
        let is_fork = |[ours, theirs]: [u64; 2]| ours & !theirs != 0 && theirs & !ours != 0;
        let has_seen_fork = is_fork(ends.map(|directory| directory.seen_records[third]));
        let has_two_quorums = is_fork(ends.map(|directory| directory.joint_records[third]));
        let has_used_copy = ends.iter().any(|directory| directory.has_written_with_copy[third]);
        let was_alone = ends.iter().any(|directory| directory.has_written_alone_with[third]);
        if !is_separated && has_two_quorums && was_alone {
            return Err("the partner of a copy merges with the partner of its original");
        }
        if is_separated && !(has_seen_fork && has_used_copy && was_alone) {
            return Err("two nodes are separated although they hold one history");
        }
        Ok(is_separated)
    }

    fn disconnect(&mut self, node: usize) {
        self.is_connected[node] = [false; 3];
        self.is_connected.iter_mut().for_each(|row| row[node] = false);
    }

    fn judge(&mut self, node: usize, peer: usize) -> Verdict {
        let connected = NODES.into_iter().filter(|other| self.is_connected[node][*other]);
        let connected: Vec<_> = connected.map(disk).collect();
        let witness = self.directory(node).witness();
        let verdict = witness.judge(disk(peer), &self.directory(peer).lineage, None, &connected);
        match (verdict, witness.blocking_accuser(disk(peer), 2)) {
            (Verdict::Accepted, Some(accuser)) => Verdict::Withheld { accuser },
            (verdict, _) => verdict,
        }
    }

    fn connect(&mut self, a: usize, b: usize, rules: Rules) -> Result<(), &'static str> {
        let rule = rules.must_stop;
        let from_a = self.judge(a, b);
        let from_b = self.judge(b, a);
        if from_a == Verdict::Accepted && from_b == Verdict::Accepted {
            if self.separates(a, b, rules.must_separate)? {
                return Ok(());
            }
            for (node, peer) in [(a, b), (b, a)] {
                self.directory(node).has_written_with[peer] = false;
                self.directory(node).has_written_alone_with[3 - a - b] = false;
                self.directory(node).has_advanced[peer] = false;
                self.admit(node, peer)?;
                self.directory(node).sync();
            }
            return Ok(());
        }
        let third = 3 - a - b;
        for (node, peer, sent, received) in [(a, b, &from_a, &from_b), (b, a, &from_b, &from_a)] {
            let directory = self.directory(node);
            if matches!(sent, Verdict::Withheld { .. }) && directory.partners[peer] != 0 {
                return Err("a minority separates the members of a majority");
            }
            let witness = directory.witness();
            witness.record_verdict(disk(peer).0, received);
            directory.standing.clone_from(&witness.lock_standing());
            directory.rejected_by[peer] |= received.objection().is_some();
            if received.objection().is_some() && self.directories[node].len() == 1 {
                return Err("a directory that was never copied is rejected");
            }
            let partners = self.directory(node).partners[third];
            let is_outvoted =
                self.is_connected[peer][third] && partners & (1 << self.active[third]) != 0;
            if rule(&self.directory(node).witness(), disk(peer).0, sent, received) {
                if partners != 0 && !is_outvoted {
                    return Err("a minority stops a member of a majority");
                }
                self.directory(node).is_marked = true;
                self.disconnect(node);
            } else if partners == 0
                && self.active[node] == 1
                && self.directories[peer].len() == 1
                && self.directory(peer).seen_records[node] & !self.directory(node).records != 0
            {
                return Err("a lone copy keeps running after it has met its witness");
            }
        }
        Ok(())
    }

    fn admit(&mut self, node: usize, peer: usize) -> Result<(), &'static str> {
        let Directory { lineage, records, .. } = self.directory(peer).clone();
        let is_copy = self.active[node] == 1;
        let peer_index = self.active[peer];
        self.is_connected[node][peer] = true;
        let directory = self.directory(node);
        if directory.seen_records[peer] & !records != 0 {
            return Err("a witness admits a directory that lacks records");
        }
        let is_in_doubt = directory.rejected_by[3 - node - peer] && !directory.was_accepted;
        if is_copy && is_in_doubt && !directory.rejected_by[peer] && directory.partners[peer] == 0 {
            return Err("an accused copy forms a quorum with a node that has missed the fork");
        }
        directory.was_accepted = true;
        directory.seen_records[peer] = records;
        if directory.has_written_with[peer] {
            directory.joint_records[peer] = records;
        }
        directory.partners[peer] |= u8::from(directory.has_started_since_copy) << peer_index;
        let witness = directory.witness();
        witness.observe(disk(peer), lineage, |_| Ok::<_, &str>(()))?;
        witness.record_acceptance(disk(peer).0);
        directory.standing.clone_from(&witness.lock_standing());
        directory.peers = witness.peers();
        directory.peers.sort_by_key(|(disk, _)| *disk);
        directory.contacts = witness.contacts();
        directory.partnerships = witness.partnerships();
        Ok(())
    }
}

/// Starts `nodes` on their directories with `index`, connects them, and lets each write.
fn run_together(nodes: &[usize], index: usize) -> Vec<Step> {
    let mut steps: Vec<_> = nodes.iter().map(|node| Step::Start(*node, index)).collect();
    for a in nodes {
        steps.extend(nodes.iter().filter(|b| a < b).map(|b| Step::Connect(*a, *b)));
    }
    steps.extend(nodes.iter().map(|node| Step::Write(*node)));
    steps
}

/// Returns the number of states, or the first violation with its history.
fn explore(rules: Rules) -> Result<usize, String> {
    // Forks take many steps to set up, so the search also begins after the common ones.
    let running = run_together(&NODES, 0);
    let copied = [&running[..], &NODES.map(Step::Copy)].concat();
    let mut prefixes = vec![Vec::new(), running, copied.clone()];
    for drill in [&NODES[..], &[0, 1]] {
        for real in [&NODES[..], &[0, 1], &[1, 2], &[]] {
            prefixes.push([copied.clone(), run_together(drill, 1), run_together(real, 0)].concat());
        }
    }
    // Node 2 misses records of node 1, with or without a restart of that node, and then meets its copy.
    let meets_copy = vec![Step::Start(1, 1), Step::Connect(1, 2)];
    for missed in
        [run_together(&[0, 1], 0), vec![Step::Start(2, 0), Step::Write(0), Step::Write(1)]]
    {
        prefixes.push([copied.clone(), missed, meets_copy.clone()].concat());
    }
    prefixes.push([copied, NODES.map(Step::Write).into(), run_together(&NODES, 1)].concat());
    let mut frontier = Vec::new();
    for prefix in prefixes {
        let mut cluster = Cluster::new();
        prefix.iter().try_for_each(|step| cluster.apply(*step, rules))?;
        frontier.push((cluster, prefix));
    }
    let steps = NODES.map(|node| {
        let connect = Step::Connect(node, (node + 1) % 3);
        let starts = [Step::Start(node, 0), Step::Start(node, 1), Step::PowerLoss(node)];
        [starts, [Step::Copy(node), Step::Write(node), connect]].concat()
    });
    let mut visited = HashSet::new();
    for _ in 0..std::env::var("LINEAGE_STEPS").map_or(STEPS, |count| count.parse().unwrap()) {
        for (cluster, history) in std::mem::take(&mut frontier) {
            for step in steps.iter().flatten().copied().filter(|step| cluster.is_enabled(*step)) {
                let mut next = cluster.clone();
                let history = [&history[..], &[step]].concat();
                next.apply(step, rules).map_err(|violation| format!("{violation}: {history:?}"))?;
                if visited.insert(next.clone()) {
                    frontier.push((next, history));
                }
            }
        }
    }
    Ok(visited.len())
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn no_majority_is_stopped_and_no_witness_admits_a_copy_or_its_partner() {
    let state_count = explore(RULES).unwrap();
    println!("{state_count} states");
    assert!(state_count > 10_000);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn simpler_rules_fail() {
    let rules: [(StopRule, &str); 3] = [
        // Release 0.1.3 believes every accuser.
        (|_, _, _, received| matches!(received, Verdict::Accused { .. }), "a minority stops"),
        (
            |_, _, sent, received| {
                matches!((sent, received), (Verdict::Accepted, Verdict::Accused { .. }))
            },
            "a minority stops",
        ),
        (|_, _, _, _| false, "a lone copy keeps running"),
    ];
    for (must_stop, expected) in rules {
        let violation = explore(Rules { must_stop, ..RULES }).unwrap_err();
        assert!(violation.starts_with(expected), "{violation}");
    }
}

/// Release 0.1.5 stores positions only every five seconds.
#[test]
fn a_crash_must_not_lose_the_newest_positions() {
    let violation = explore(Rules { keeps_positions: false, ..RULES }).unwrap_err();
    assert!(
        violation.starts_with("a witness admits a directory that lacks records"),
        "{violation}"
    );
}

#[test]
fn simpler_comparisons_of_partners_fail() {
    let rules: [(ForkRule, &str); 2] = [
        // Release 0.1.4 compares nothing.
        (|_, _| false, "the partner of a copy merges"),
        // A node that has only met the copy counts as its partner.
        (
            |ours, theirs| {
                let widen = |partners: &[Partner]| -> Vec<_> {
                    let joint_boot = Boot(u32::MAX);
                    partners
                        .iter()
                        .map(|partner| Partner { joint_boot, ..partner.clone() })
                        .collect()
                };
                find_fork(&widen(ours), &widen(theirs)).is_some()
            },
            "two nodes are separated",
        ),
    ];
    for (must_separate, expected) in rules {
        let violation = explore(Rules { must_separate, ..RULES }).unwrap_err();
        println!("{violation}");
        assert!(violation.starts_with(expected), "{violation}");
    }
}
