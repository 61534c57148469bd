//! An application whose state survives a crash is ahead of the replayed log, or of the stored one.

use crate::{
    applications::{Log, decode, encode},
    cluster::{Application, SyncMode, TestStore},
    crashes::check_sync_mode,
    lone_node::{ID, log_contents, reopen, run},
    saved_states::append,
};
use consensus_core::{
    Index, NodeId, Token,
    node::{LogEvent, Node},
};
use std::collections::BTreeMap;

/// Follows the guide. It saves its state at any event, even before the replay has begun.
#[derive(Default)]
struct Database {
    id: NodeId,
}

#[derive(Default)]
struct Disks {
    /// Each node's applied index and commands.
    states: BTreeMap<NodeId, (Index, Vec<u64>)>,
    commands: Vec<u64>,
    acknowledged_count: usize,
}

impl<P: Log> Application<P> for Database {
    type History = Disks;

    fn submit(&mut self, node: &mut Node<P, TestStore>, submission_id: u64, _: &mut Disks) {
        node.propose(Token(submission_id), &encode(&submission_id));
    }

    fn handle(&mut self, node: &mut Node<P, TestStore>, event: LogEvent, disks: &mut Disks) {
        let is_first_event = std::mem::replace(&mut self.id, node.id()) != node.id();
        let (applied, state) = disks.states.entry(node.id()).or_default();
        if event == LogEvent::SnapshotDue || (is_first_event && !state.is_empty()) {
            node.snapshot_at(*applied, encode(state)).unwrap();
        }
        match event {
            LogEvent::Committed { commands, token } => {
                if let Some(commands) = commands.cut(applied.next()..commands.last().next()) {
                    state.extend(commands.iter().map(decode::<u64>));
                    *applied = commands.last();
                }
                disks.acknowledged_count += usize::from(token.is_some());
            }
            LogEvent::Restore { index, state: restored } => {
                let restored: Vec<u64> = decode(&restored);
                assert!(disks.commands.starts_with(&restored));
                if index > *applied {
                    (*applied, *state) = (index, restored);
                }
            }
            _ => {}
        }
        if state.starts_with(&disks.commands) {
            disks.commands.clone_from(state);
        }
        assert!(disks.commands.starts_with(state));
    }

    fn success_count(disks: &Disks) -> usize {
        disks.acknowledged_count
    }

    fn has_caught_up(&self, disks: &Disks) -> bool {
        disks.states.get(&self.id).is_some_and(|(_, state)| *state == disks.commands)
    }
}

fn a_state_on_disk_survives_every_crash<P: Log>() {
    check_sync_mode::<P, Database>(P::without_retention(), SyncMode::Immediate);
    check_sync_mode::<P, Database>(P::without_retention(), SyncMode::Late);
}

fn a_state_that_is_ahead_is_saved_after_the_replay<P: Log>() {
    let mut node =
        Node::<P, _>::create(ID, &[ID], TestStore::default(), P::Options::default()).unwrap();
    run(&mut node);
    let [_, b, _] = ["a", "b", "c"].map(|command| append(&mut node, command));
    node = reopen(node);
    node.snapshot_at(b, "ab").unwrap();
    assert_eq!(log_contents(run(&mut node)), ["a", "b", "c"]);
    assert_eq!(log_contents(run(&mut reopen(node))), ["ab", "c"]);
}

for_both_logs!(
    #[ignore = "long tier: exhaustive search"]
    a_state_on_disk_survives_every_crash,
    a_state_that_is_ahead_is_saved_after_the_replay
);
