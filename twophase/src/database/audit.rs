//! Audit after a failover: determines which remembered commits must be verified on the new server,
//! and which it lacks.

use super::commits::Commits;
use consensus_core::contract::atomic_commit::Transaction;
use std::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

/// A snapshot of the remembered commits, taken when a survey begins.
#[derive(Clone, Debug)]
pub(super) struct CommitsSnapshot {
    /// The history of the server that has all `commits`, except those in `on_other_servers`.
    history: String,
    /// Oldest first, excluding commits that are known to be missing.
    commits: Vec<Transaction>,
    on_other_servers: BTreeMap<Transaction, String>,
    misses_any: bool,
    has_forgotten: bool,
}

/// The remembered commits that need action on the current server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct AuditFindings {
    /// Confirmed by this server before it had a marker table. Their rows must be written.
    pub(super) without_row: Vec<Transaction>,
    /// Confirmed under a different history. They must be verified.
    pub(super) in_question: Vec<Transaction>,
}

/// Whether the two histories differ only in that the server now has a marker table. If so, no
/// commit is in question, and only the rows are missing.
fn has_new_table(before: &str, now: &str) -> bool {
    before.ends_with(' ') && now.starts_with(before)
}

impl CommitsSnapshot {
    pub(super) const fn misses_any(&self) -> bool {
        self.misses_any
    }

    /// Classifies the commits against a server with this history.
    pub(super) fn compare(&self, history: &str) -> AuditFindings {
        let mut compared = AuditFindings::default();
        for transaction in &self.commits {
            let server = self
                .on_other_servers
                .get(transaction)
                .unwrap_or(&self.history);
            if server.is_empty() || server == history {
                continue;
            }
            match has_new_table(server, history) {
                true => compared.without_row.push(*transaction),
                false => compared.in_question.push(*transaction),
            }
        }
        compared
    }
}

impl Commits {
    pub(super) fn remembered(&self) -> CommitsSnapshot {
        let commits = self.iter().filter(|t| !self.lost.contains_key(t));
        // A commit that is about to be added is left to the next survey.
        let on_other_servers = self
            .on_other_servers
            .iter()
            .filter(|(t, _)| self.is_newest(**t));
        CommitsSnapshot {
            history: self.history().into(),
            commits: commits.collect(),
            on_other_servers: on_other_servers
                .map(|(t, server)| (*t, server.clone()))
                .collect(),
            misses_any: !self.lost.is_empty(),
            has_forgotten: self.has_forgotten(),
        }
    }

    /// Records that the server with `history` has all `remembered` commits except the `missing`
    /// ones. `present` holds the commits that it provably has, which may include previously missing
    /// ones.
    pub(super) fn audited(
        &mut self,
        remembered: &CommitsSnapshot,
        history: String,
        missing: &[Transaction],
        present: &BTreeSet<Transaction>,
    ) {
        // A checkpoint was restored during the survey, and its commits have not been audited.
        if self.history() != remembered.history {
            return;
        }
        for transaction in remembered.on_other_servers.keys() {
            self.on_other_servers.remove(transaction);
        }
        if history != remembered.history {
            self.defer_to_next_survey(remembered);
            // Save the newest server for a restart. The first audit is exempt, because it precedes
            // the restore.
            self.needs_checkpoint |= !remembered.history.is_empty();
        }
        self.set_history(history);
        let lost_before = self.lost.len();
        self.lost
            .retain(|transaction, _| !present.contains(transaction));
        self.needs_checkpoint |= self.lost.len() < lost_before || !missing.is_empty();
        let oldest = remembered.commits.first();
        for transaction in missing {
            let is_oldest = remembered.has_forgotten && Some(transaction) == oldest;
            self.lost.insert(*transaction, is_oldest);
        }
    }

    /// Leaves the commits made since the snapshot to the next survey. The previous server may have
    /// confirmed them, or this one on a connection that predates its marker table.
    fn defer_to_next_survey(&mut self, remembered: &CommitsSnapshot) {
        if remembered.history.is_empty() {
            return;
        }
        let compared: BTreeSet<_> = remembered.commits.iter().collect();
        let newer = self
            .iter()
            .filter(|t| !compared.contains(t) && !self.lost.contains_key(t));
        for transaction in newer.collect::<Vec<_>>() {
            let server = self.on_other_servers.entry(transaction);
            server.or_insert_with(|| remembered.history.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{Boot, NodeId};
    use std::vec;

    fn t(sequence: u64) -> Transaction {
        Transaction {
            coordinator: NodeId(1),
            boot: Boot(1),
            sequence,
        }
    }

    /// Without a marker table, only the server that confirmed a commit is known to have it.
    #[test]
    fn a_commit_without_a_row_is_in_question_at_any_other_server() {
        let mut commits = Commits::default();
        commits.set_history("server 1 ".into());
        for (sequence, server) in [(1, "server 1 "), (2, "server 2 ")] {
            commits.confirmed_by(t(sequence), server.into());
            commits.add(t(sequence));
        }
        for (history, without_row, in_question) in [
            ("server 1 ", vec![], vec![t(2)]),
            ("server 2 ", vec![], vec![t(1)]),
            ("server 3 ", vec![], vec![t(1), t(2)]),
            ("server 1 table", vec![t(1)], vec![t(2)]),
            ("server 2 table", vec![t(2)], vec![t(1)]),
        ] {
            let compared = commits.remembered().compare(history);
            let expected = AuditFindings {
                without_row,
                in_question,
            };
            assert_eq!(compared, expected, "{history}");
        }
        let remembered = commits.remembered();
        let present = BTreeSet::new();
        commits.audited(&remembered, "server 2 ".into(), &[t(1)], &present);
        assert_eq!(
            commits.remembered().compare("server 2 "),
            AuditFindings::default()
        );
        assert_eq!(
            commits.remembered().compare("server 3 ").in_question,
            [t(2)]
        );
    }

    /// Otherwise a restart could go back to a server that was replaced.
    #[test]
    fn another_server_is_news() {
        let mut commits = Commits::default();
        for (history, is_news) in [
            ("1 1", false),
            ("1 1", false),
            ("1 2", true),
            ("1 2", false),
        ] {
            let remembered = commits.remembered();
            commits.audited(&remembered, history.into(), &[], &BTreeSet::new());
            assert_eq!(commits.needs_checkpoint, is_news, "{history}");
            commits.save();
        }
    }

    #[test]
    fn commit_during_a_survey_is_compared_by_the_next() {
        for (before, now, without_row, in_question) in [
            // Confirmed on a connection that predates the table.
            ("server 1 ", "server 1 table", vec![t(2)], vec![]),
            ("server 1 table", "server 2 table", vec![], vec![t(2)]),
            ("server 1 table", "server 1 table", vec![], vec![]),
            // A participant's first audit.
            ("", "server 1 table", vec![], vec![]),
        ] {
            let mut commits = Commits::default();
            commits.set_history(before.into());
            commits.add(t(1));
            let remembered = commits.remembered();
            if before.ends_with(' ') {
                commits.confirmed_by(t(2), before.into());
            }
            commits.add(t(2));
            commits.audited(&remembered, now.into(), &[], &BTreeSet::new());
            let expected = AuditFindings {
                without_row,
                in_question,
            };
            assert_eq!(commits.remembered().compare(now), expected, "{before}");
            let remembered = commits.remembered();
            commits.audited(&remembered, now.into(), &[], &BTreeSet::new());
            let compared = commits.remembered().compare(now);
            assert_eq!(compared, AuditFindings::default(), "{before}");
        }
    }
}
