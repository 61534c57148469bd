//! Steps and expectations of scenarios for a replicated log.

mod expect;

use super::{
    play::Words,
    step::{parse_node, usage_error},
};
use crate::{
    Algorithm, DiskId, Epoch, Index, NodeId, Token,
    contract::replicated_log::{
        Event, Manifest, Member, MemberChange, Membership, Reason, Request, SnapshotId,
    },
    log::{Commands, EntryKind, Run},
    sorted::SortedMap,
};
use alloc::{
    boxed::Box,
    format,
    string::{String, ToString},
    vec::Vec,
};
use bytes::Bytes;

/// `leader` stands for the node that leads under the highest epoch, by its own last report. A node's name is
/// never a number, so `3` is an index of the log.
///
/// | step | what it does |
/// |---|---|
/// | `propose a X [Y …]` | a's application proposes X, and Y with it |
/// | `read a` | a's application asks for a read |
/// | `change a add d, promote d, demote b, remove c` | a's application changes the members in one step; `add` is a learner |
/// | `transfer a [b]` | a's application transfers leadership, to b |
/// | `snapshot a` | a's application takes a snapshot of everything committed there |
/// | `receive b a` | a's newest snapshot has arrived complete at b |
/// | `failed a b` | the transfer of a's snapshot to b has failed |
/// | `expect committed 3 X [at b]` | X is entry 3 at every node that has committed entry 3, and at least one node, or b, has; no-ops are `noop`, memberships `members` |
/// | `expect nothing committed at 3 [at b]` | no node, or not b, has committed entry 3 |
/// | `expect told X [at b]`, `expect not told X [at b]` | some node, or b, has committed X since it started, anywhere in the log; no node, or not b, has |
/// | `expect leader a [at b]` | every node that runs, and at least one, or b, reported a as its leader last; `nobody` when it knows of none, `not a` when another node leads |
/// | `expect agreed` | all running nodes reported the same leader last |
/// | `expect read 5 at a` | a's last read may be answered once entry 5 is applied |
/// | `expect read X at a` | a's last read covers X |
/// | `expect restored 5 at a` | the last snapshot that a had to restore ends at entry 5 |
/// | `expect members a b c [+ a d] (e) at a` | these are the voters of the last membership that a reported; after `+` the outgoing voters of a joint change; learners in brackets |
/// | `expect rejected REASON at a` | the reason of the last rejected request at a begins with REASON |
/// | `expect sending a b 5` | the last snapshot that a had to send to b ends at entry 5 |
/// | `expect waiting at a`, `expect answered [at a]` | a request of a's application waits for an answer; none does, at a or at any node |
#[derive(Clone, Debug, Default)]
pub struct LogWords {
    last_token: u64,
    pending_requests: SortedMap<Token, NodeId>,
    /// Proposals with a known index. They wait until an entry commits there.
    proposal_indexes: SortedMap<Token, Index>,
    committed_texts: SortedMap<(Index, NodeId), String>,
    last_committed_runs: SortedMap<NodeId, Run>,
    reported_leaders: SortedMap<NodeId, (Epoch, Option<NodeId>)>,
    /// The newest read of each node, and below, its result. An older read may complete later.
    read_tokens: SortedMap<NodeId, Token>,
    read_indexes: SortedMap<NodeId, Index>,
    restored_indexes: SortedMap<NodeId, Index>,
    /// The membership that each node reported last, committed or not.
    reported_members: SortedMap<NodeId, Membership>,
    /// The membership at the last committed entry of each node.
    committed_members: SortedMap<NodeId, Membership>,
    snapshots: SortedMap<NodeId, Manifest>,
    rejection_reasons: SortedMap<NodeId, String>,
    snapshots_to_send: SortedMap<(NodeId, NodeId), Index>,
}

/// An example of each step and expectation.
const EXAMPLES: &[&str] = &[
    "propose a X",
    "read a",
    "change a add d",
    "transfer a b",
    "snapshot a",
    "receive b a",
    "failed a b",
    "expect committed 3 X",
    "expect nothing committed at 3",
    "expect told X",
    "expect not told X",
    "expect leader a",
    "expect agreed",
    "expect read X at a",
    "expect restored 5 at a",
    "expect members a b c at a",
    "expect rejected NotLeader at a",
    "expect sending a b 5",
    "expect waiting at a",
    "expect answered at a",
];

fn node_name(node: NodeId) -> String {
    super::super::trace::name(node)
}

fn parse_index(text: &str) -> Result<Index, String> {
    let parsed_index = text.parse().map(Index);
    parsed_index.map_err(|_| format!("`{text}` is not a log position"))
}

fn parse_change(text: &str) -> Result<MemberChange, String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    Ok(match words.as_slice() {
        ["add", node] => MemberChange::AddLearner(Member {
            node: parse_node(node)?,
            disk: DiskId::default(),
            context: Bytes::new(),
        }),
        ["promote", node] => MemberChange::Promote(parse_node(node)?),
        ["demote", node] => MemberChange::Demote(parse_node(node)?),
        ["remove", node] => MemberChange::Remove(parse_node(node)?),
        _ => {
            return Err(format!(
                "`{text}` is not a membership change; add, promote, demote or remove a node"
            ));
        }
    })
}

/// The entries of a run as texts.
fn entry_texts(entries: &Run) -> impl Iterator<Item = (Index, String)> + '_ {
    entries.iter().enumerate().map(|(offset, payload)| {
        let text = match entries.kind() {
            EntryKind::Command => payload.escape_ascii().to_string(),
            EntryKind::Noop => "noop".to_string(),
            EntryKind::Membership => "members".to_string(),
        };
        (Index(entries.first().0 + offset as u64), text)
    })
}

impl LogWords {
    fn new_token(&mut self, node: NodeId) -> Token {
        self.last_token += 1;
        self.pending_requests.insert(Token(self.last_token), node);
        Token(self.last_token)
    }

    /// Completes the proposals at `node` whose index is at most `last_index`, which is decided.
    fn complete_proposals(&mut self, node: NodeId, last_index: Index) {
        let pending_requests = &mut self.pending_requests;
        self.proposal_indexes.retain(|token, index| {
            let is_decided = *index <= last_index && pending_requests.get(token) == Some(&node);
            if is_decided {
                pending_requests.remove(token);
            }
            !is_decided
        });
    }

    /// Resolves a node's name. `leader` is the node that leads under the highest epoch, by its own last report.
    fn resolve_node(&self, word: &str) -> Result<NodeId, String> {
        if word != "leader" {
            return parse_node(word);
        }
        let leadership_claim = |(node, (epoch, leader)): (&NodeId, &(Epoch, Option<NodeId>))| {
            (*leader == Some(*node)).then_some((*epoch, *node))
        };
        let newest_claim = self.reported_leaders.iter().filter_map(leadership_claim).max();
        newest_claim
            .map(|(_, node)| node)
            .ok_or_else(|| "nobody was told that it leads".to_string())
    }

    fn parse_request(
        &mut self,
        verb: &str,
        node: NodeId,
        arguments: &[&str],
    ) -> Result<Request, String> {
        Ok(match (verb, arguments) {
            ("propose", [_, ..]) => {
                let mut commands = Commands::default();
                arguments.iter().for_each(|word| commands.push(word.as_bytes()));
                let token = Some(self.new_token(node));
                Request::Propose { token, commands }
            }
            ("read", []) => {
                let token = self.new_token(node);
                self.read_tokens.insert(node, token);
                self.read_indexes.remove(&node);
                Request::Read { token }
            }
            ("change", [_, ..]) => Request::ChangeMembers {
                changes: arguments
                    .join(" ")
                    .split(',')
                    .map(parse_change)
                    .collect::<Result<_, _>>()?,
                token: Token(0),
            },
            ("transfer", to) if to.len() < 2 => Request::TransferLeadership {
                to: to.first().map(|to| parse_node(to)).transpose()?,
                token: Token(0),
            },
            ("snapshot", []) => Request::SnapshotTaken(Box::new(self.take_snapshot(node)?)),
            ("receive", [from]) => {
                let from = parse_node(from)?;
                let manifest = self.snapshots.get(&from).cloned();
                let manifest = manifest.ok_or("it has no snapshot")?;
                Request::SnapshotReceived { from, manifest: Box::new(manifest) }
            }
            ("failed", [to]) => {
                let id = self.snapshots.get(&node).ok_or("it has no snapshot")?.id;
                Request::SnapshotFailed { peer: parse_node(to)?, id }
            }
            _ => return Err(usage_error(verb, EXAMPLES)),
        })
    }

    fn take_snapshot(&mut self, node: NodeId) -> Result<Manifest, String> {
        let last_entries = self.last_committed_runs.get(&node).ok_or("it was told nothing")?;
        let members = self.committed_members.get(&node).cloned();
        let manifest = Manifest {
            id: SnapshotId(u128::from(node.0) << 64 | u128::from(last_entries.last().0)),
            index: last_entries.last(),
            epoch: last_entries.epoch(),
            members: members.unwrap_or_default(),
            coming: Vec::new(),
            size: 0,
        };
        self.snapshots.insert(node, manifest.clone());
        Ok(manifest)
    }
}

impl<A> Words<A> for LogWords
where
    A: Algorithm<Request = Request, Event = Event>,
{
    const STEPS: &'static str = "propose, read, change, transfer, snapshot, receive, failed";
    const EXPECTATIONS: &'static str = "committed, nothing committed, told, not told, leader, agreed, read, restored, \
        members, rejected, sending, waiting, answered";
    const EXAMPLES: &'static [&'static str] = EXAMPLES;

    fn request(&mut self, words: &[&str]) -> Option<Result<(NodeId, A::Request), String>> {
        let [verb, node, arguments @ ..] = words else {
            return None;
        };
        let verbs = ["propose", "read", "change", "transfer", "snapshot", "receive", "failed"];
        verbs.contains(verb).then(|| {
            let node = self.resolve_node(node)?;
            Ok((node, self.parse_request(verb, node, arguments)?))
        })
    }

    fn told(&mut self, node: NodeId, event: &Event) {
        let mut completed_token = None;
        match event {
            Event::Committed(committed_entries) => {
                let entries =
                    entry_texts(committed_entries).map(|(index, text)| ((index, node), text));
                self.committed_texts.extend(entries);
                if committed_entries.kind() == EntryKind::Membership
                    && let Some(members) =
                        committed_entries.iter().last().and_then(Membership::from_entry)
                {
                    self.committed_members.insert(node, members);
                }
                self.last_committed_runs.insert(node, committed_entries.clone());
                self.complete_proposals(node, committed_entries.last());
            }
            Event::Appended { token, first, .. } => {
                self.proposal_indexes.insert(*token, *first);
            }
            Event::ReadReady { token, index } => {
                completed_token = Some(*token);
                if self.read_tokens.get(&node) == Some(token) {
                    self.read_indexes.insert(node, *index);
                }
            }
            Event::LeaderChanged { epoch, leader } => {
                self.reported_leaders.insert(node, (*epoch, *leader));
            }
            Event::MembersChanged { index, members } => {
                if *index == Index::ZERO {
                    // The initial membership is in no entry.
                    self.committed_members.insert(node, (**members).clone());
                }
                self.reported_members.insert(node, (**members).clone());
            }
            Event::Restore(manifest) => {
                self.restored_indexes.insert(node, manifest.index);
                // The state is replaced: entries beyond the snapshot are gone with the old one.
                let snapshot_index = manifest.index;
                self.committed_texts
                    .retain(|(index, reporter), _| *reporter != node || *index <= snapshot_index);
                self.snapshots.insert(node, (**manifest).clone());
                let (_, members) = manifest.newest();
                self.committed_members.insert(node, members.clone());
                self.complete_proposals(node, manifest.index);
            }
            Event::SendSnapshot { to, manifest } => {
                self.snapshots_to_send.insert((node, *to), manifest.index);
                // A driver sends the manifest as the protocol has completed it.
                let stored_manifest = self.snapshots.get_mut(&node);
                if let Some(stored_manifest) =
                    stored_manifest.filter(|stored_manifest| stored_manifest.id == manifest.id)
                {
                    stored_manifest.clone_from(manifest);
                }
            }
            Event::Rejected { token, reason } => {
                completed_token = *token;
                let reason: &Reason = reason;
                self.rejection_reasons.insert(node, format!("{reason:?}"));
            }
        }
        if let Some(token) = completed_token {
            self.pending_requests.remove(&token);
        }
    }

    fn crashed(&mut self, node: NodeId) {
        self.pending_requests.retain(|_, at_node| *at_node != node);
        self.reported_leaders.remove(&node);
        self.last_committed_runs.remove(&node);
        self.read_indexes.remove(&node);
        self.committed_texts.retain(|(_, reporter), _| *reporter != node);
    }

    fn expect(&self, words: &[&str]) -> Option<Result<(), String>> {
        self.check(words)
    }

    fn waiting(&self) -> usize {
        self.pending_requests.len()
    }
}
