//! A shard remembers the version of a deleted key for as long as a call may take, unless its leader
//! changes. A read of several keys relies on that, but goes wrong only in very rare orders of events.
//! So the random runs check the promise itself.

use bytes::Bytes;
use consensus_core::{
    Time, Violation, Wire as _,
    contract::atomic_commit::Transaction,
    service::Answer,
    sharded::store::{Limits, Operation, Outcome, Step},
    sim::{Chance, ListAppend, Workload},
};
use std::collections::BTreeMap;

/// The usual workload. It watches the first key of each deletion, whose shard coordinates it.
#[derive(Default)]
pub(super) struct WatchedDeletions {
    history: ListAppend,
    open_calls: BTreeMap<u32, (Time, Operation)>,
    /// The committed transactions, each with the key of its first step.
    commits: Vec<Commit>,
    /// The reads that found no version of a key: the key, the invocation and the response.
    unversioned_reads: Vec<(Bytes, Time, Time)>,
}

struct Commit {
    key: Bytes,
    is_deletion: bool,
    invoked: Time,
    returned: Time,
    transaction: Transaction,
}

impl WatchedDeletions {
    /// A recent deletion that the read has missed, although a later transaction shows that the shard
    /// has kept its leader.
    fn find_forgotten(
        &self,
        (key, invoked, returned): &(Bytes, Time, Time),
    ) -> Option<Transaction> {
        // The clocks of machines may run fast.
        let period = Limits::default().timeout / 2;
        let commits = || self.commits.iter().filter(|commit| commit.key == key);
        let later_commit = commits().find(|commit| commit.invoked > *returned)?;
        let deletion = commits().find(|commit| {
            commit.is_deletion
                && commit.returned < *invoked
                && returned.since(commit.invoked) < period
                && commit.transaction.boot == later_commit.transaction.boot
        })?;
        Some(deletion.transaction)
    }
}

impl Workload for WatchedDeletions {
    fn next(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes {
        let body = self.history.next(client, now, rng);
        let operation = Operation::decode(body.clone()).expect("the workload has encoded it");
        self.open_calls.insert(client, (now, operation));
        body
    }

    fn answered(&mut self, client: u32, now: Time, response: &Answer) {
        self.history.answered(client, now, response);
        let (Some((invoked, operation)), Answer::Done(body)) =
            (self.open_calls.remove(&client), response)
        else {
            return;
        };
        match (operation, Outcome::decode(body.clone())) {
            (Operation::Transact { steps }, Ok(Outcome::Committed { transaction })) => {
                let key = steps[0].key().clone();
                let is_deletion = matches!(steps[0], Step::Delete { .. });
                self.commits.push(Commit { key, is_deletion, invoked, returned: now, transaction });
            }
            (Operation::Read { keys }, Ok(Outcome::Values { items })) => {
                let reads = keys.into_iter().zip(items).filter(|(_, item)| item.version.is_none());
                self.unversioned_reads.extend(reads.map(|(key, _)| (key, invoked, now)));
            }
            _ => {}
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        self.history.closing()
    }

    fn ask(&mut self, client: u32, now: Time, body: Bytes) {
        self.open_calls.remove(&client);
        self.history.ask(client, now, body);
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        for read in &self.unversioned_reads {
            if let Some(deletion) = self.find_forgotten(read) {
                let detail = format!("the read {read:?} found no trace of deletion {deletion:?}");
                return Err(Violation { property: "deletions_are_remembered", detail });
            }
        }
        self.history.judge()
    }
}
