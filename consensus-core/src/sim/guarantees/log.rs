//! The guarantees of a replicated log. Its service asserts the other two: entries arrive without
//! gaps, and epochs never decrease.

use super::CheckResults;
use crate::{
    Index, NodeId, Token,
    contract::replicated_log::{Event, Request},
    digest,
    log::{EntryKind, Run},
};
use alloc::{collections::BTreeMap, format};

#[derive(Default)]
pub(super) struct History {
    /// The digest of each committed entry, and the first node that reported it.
    digest_by_index: BTreeMap<Index, (u64, NodeId)>,
    /// By digest, how much more often a command was proposed than committed.
    uncommitted_counts: BTreeMap<u64, u64>,
    last_command_index: Index,
    /// The value of `last_command_index` when each read was requested.
    pending_reads: BTreeMap<(NodeId, Token), Index>,
}

impl History {
    pub(super) fn on_request(&mut self, node: NodeId, request: &Request) {
        match request {
            Request::Propose { commands, .. } => {
                for command in commands.iter() {
                    let entry_digest = digest(&(EntryKind::Command, command));
                    *self.uncommitted_counts.entry(entry_digest).or_default() += 1;
                }
            }
            Request::Read { token } => {
                self.pending_reads.insert((node, *token), self.last_command_index);
            }
            _ => {}
        }
    }

    pub(super) fn on_event(&mut self, node: NodeId, event: &Event, results: &mut CheckResults) {
        match event {
            Event::Committed(entries) => self.on_commit(node, entries, results),
            Event::ReadReady { token, index } => {
                if let Some(commit_index) = self.pending_reads.remove(&(node, *token)) {
                    results.check("contract_freshness", *index >= commit_index, || {
                        format!("node {node} reads at {index} after {commit_index} was committed")
                    });
                }
            }
            _ => {}
        }
    }

    fn on_commit(&mut self, node: NodeId, entries: &Run, results: &mut CheckResults) {
        for (index, payload) in (entries.first().0..).map(Index).zip(entries.iter()) {
            let entry_digest = digest(&(entries.kind(), payload));
            if let Some((known_digest, first_node)) = self.digest_by_index.get(&index) {
                results.check("contract_agreement", entry_digest == *known_digest, || {
                    format!(
                        "nodes {first_node} and {node} commit different entries at index {index}"
                    )
                });
                continue;
            }
            self.digest_by_index.insert(index, (entry_digest, node));
            if entries.kind() == EntryKind::Command {
                self.last_command_index = self.last_command_index.max(index);
                let uncommitted_count = self.uncommitted_counts.entry(entry_digest).or_default();
                results.check("contract_validity", *uncommitted_count > 0, || {
                    format!("the command at {index} is committed more often than it was proposed")
                });
                *uncommitted_count = uncommitted_count.saturating_sub(1);
            }
        }
    }
}
