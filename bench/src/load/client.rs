//! One client of the load: its identity and its next operation.

use super::{
    Caller, Load, Participants,
    backoff::Backoff,
    store::{self, Accounts, Generations, Transaction},
};
use crate::{
    app::{bank, kv as app},
    recorder::{Kind, Outcome},
    workload::{Operations, RngStream, Workload, WorkloadError, seeded_rng},
};
use bytes::Bytes;
use consensus_core::{ClientId, Contract, Sequence, kv, service::Answer};
use net_quic::Session;
use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

/// One operation to send.
pub struct Question {
    /// Whether the operation reads or writes.
    pub kind: Kind,
    /// Its encoded body.
    pub body: Bytes,
    /// The operation for the linearizability checker, if the contract has one.
    pub operation: Option<kv::Operation>,
    /// The transaction for the serializability checker, if there are shards.
    pub transaction: Option<Transaction>,
    /// The account number, if the operation is a transfer.
    pub account: Option<u64>,
}

/// A client's sessions by group. The first is inline, which saves a cache miss in every operation.
#[derive(Default)]
pub(super) struct Sessions {
    first: Option<Session>,
    others: Vec<Option<Session>>,
}

impl Sessions {
    pub(super) fn of_group(&mut self, group: usize) -> &mut Option<Session> {
        if group == 0 {
            return &mut self.first;
        }
        if self.others.len() < group {
            self.others.resize_with(group, || None);
        }
        &mut self.others[group - 1]
    }
}

/// One client.
pub struct LoadClient {
    /// Its index among the clients.
    pub number: u32,
    /// The client ID for calls to a given node. Its sessions have their own.
    pub id: ClientId,
    /// Overrides the timeout of the measured clients.
    pub timeout: Option<Duration>,
    /// Whether its sessions are open.
    pub is_open: bool,
    /// The kind of its newest operation, which decides where that is sent.
    pub(super) kind: Kind,
    /// The priority of its next transfer under wait-die and wound-wait; lower wins. An abort leaves
    /// it unchanged, as both policies require to prevent starvation.
    pub(super) age: u64,
    pub(super) backoff: Backoff,
    /// Its session in each group. A session stays consistent if a call is abandoned at any point.
    pub(super) sessions: AssertUnwindSafe<Sessions>,
    participants: Participants,
    contract: Contract,
    node_count: u16,
    shard_count: Option<u16>,
    /// Present if it appends to accounts on shards, for the checker.
    generations: Option<Arc<Generations>>,
    key_count: u64,
    sequence: u64,
    operations: Operations,
}

impl LoadClient {
    /// Creates a client with a new ID.
    ///
    /// # Errors
    /// When the workload is invalid.
    pub fn new(
        client_number: u32,
        contract: Contract,
        node_count: u16,
        shard_count: Option<u16>,
        workload: &Workload,
    ) -> Result<Self, WorkloadError> {
        let mut workload = *workload;
        if contract == Contract::AtomicCommit && shard_count.is_none() {
            // Transfers cannot read. A generated read would become a transfer without the payload.
            workload.read_ratio = 0.0;
        }
        Ok(Self {
            number: client_number,
            id: ClientId(rand::random()),
            timeout: None,
            is_open: false,
            kind: Kind::Write,
            age: 1,
            backoff: Backoff::new(seeded_rng(workload.seed, RngStream::Backoff, client_number)),
            sessions: AssertUnwindSafe(Sessions::default()),
            participants: Participants::new(node_count, None),
            contract,
            node_count,
            shard_count,
            generations: None,
            key_count: workload.keys,
            sequence: 0,
            operations: workload.client(client_number)?,
        })
    }

    /// The sequence number of the latest operation.
    pub const fn sequence(&self) -> Sequence {
        Sequence(self.sequence)
    }

    /// Whether the nodes deduplicate retries, which requires a session.
    pub const fn keeps_session(&self) -> bool {
        matches!(self.contract, Contract::ReplicatedLog) || self.shard_count.is_some()
    }

    /// The next operation.
    pub fn question(&mut self) -> Question {
        let (kind, mut operation) = self.operations.next().expect("a workload has no end");
        if self.generations.is_some() {
            let (key, value) = key_number_and_value(operation);
            let key = app::key(self.account_number(key, kind));
            operation = match kind {
                Kind::Write => kv::Operation::Put { key, value },
                Kind::Read => kv::Operation::Get { key },
            };
        }
        self.build_request(kind, operation)
    }

    /// The number of the accounts that an operation on this key of the workload uses.
    fn account_number(&self, key: u64, kind: Kind) -> u64 {
        self.generations.as_ref().map_or(key, |generations| {
            generations.account_number(key, self.key_count, kind == Kind::Write)
        })
    }

    /// A write to a key or to accounts that no other client uses, in one part of the data; see
    /// [`Groups::parts`](super::Groups::parts).
    pub fn probe(&mut self, partition: usize) -> Question {
        let operation = kv::Operation::Put {
            key: app::key(u64::MAX),
            value: Bytes::copy_from_slice(&self.id.0.to_be_bytes()),
        };
        match self.shard_count {
            None => self.build_request(Kind::Write, operation),
            Some(shard_count) => {
                self.sequence += 1;
                Question {
                    kind: Kind::Write,
                    body: store::probe(partition, shard_count, self.id.0 as u32),
                    operation: None,
                    transaction: None,
                    account: None,
                }
            }
        }
    }

    /// Draws the next operation, and returns only its key number.
    pub fn next_number(&mut self) -> u64 {
        let next = self.operations.next();
        let key = next.map_or(0, |(_, operation)| key_number_and_value(operation).0);
        self.account_number(key, Kind::Read)
    }

    /// A read of accounts on shards.
    pub fn read(&mut self, account_number: u64) -> Question {
        self.get(app::key(account_number))
    }

    /// A read of a key.
    pub fn get(&mut self, key: Bytes) -> Question {
        self.build_request(Kind::Read, kv::Operation::Get { key })
    }

    /// A write to the key or the accounts of this number, with the run's payload size.
    pub fn write_to(&mut self, key_number: u64) -> Question {
        let operation = self.operations.put(key_number);
        self.build_request(Kind::Write, operation)
    }

    fn build_request(&mut self, kind: Kind, operation: kv::Operation) -> Question {
        self.sequence += 1;
        self.kind = kind;
        if let Some(shard_count) = self.shard_count {
            return self.build_sharded_request(kind, operation, shard_count);
        }
        match self.contract {
            Contract::Register | Contract::ReplicatedLog => Question {
                kind,
                body: self.operations.encode(&operation),
                operation: Some(operation),
                transaction: None,
                account: None,
            },
            Contract::AtomicCommit => {
                let (account, note) = key_number_and_value(operation);
                let transfer = self.participants.transfer(account, self.age, note);
                Question {
                    kind: Kind::Write,
                    body: bank::body(&transfer),
                    operation: None,
                    transaction: None,
                    account: Some(account),
                }
            }
        }
    }

    /// A transaction on shards over the same accounts as a transfer.
    fn build_sharded_request(
        &self,
        kind: Kind,
        operation: kv::Operation,
        shard_count: u16,
    ) -> Question {
        let (account_number, note) = key_number_and_value(operation);
        let accounts =
            Accounts { number: account_number, bank_count: self.node_count, shard_count };
        let transaction_id = (u64::from(self.number) << 32) | (self.sequence & u64::from(u32::MAX));
        let (transaction, body) = match kind {
            Kind::Write => {
                accounts.write_transaction(transaction_id, note, self.generations.is_some())
            }
            Kind::Read => accounts.read_transaction(transaction_id),
        };
        Question { kind, body, operation: None, transaction: Some(transaction), account: None }
    }

    /// Classifies a response.
    pub fn outcome(&self, response: &Answer) -> Outcome {
        match self.contract {
            _ if self.shard_count.is_some() => store::outcome(response),
            Contract::Register | Contract::ReplicatedLog => app::outcome(response),
            Contract::AtomicCommit => bank::outcome(response),
        }
    }
}

/// The number of an operation's key, and its value.
fn key_number_and_value(operation: kv::Operation) -> (u64, Bytes) {
    let (key, value) = match operation {
        kv::Operation::Put { key, value } => (key, value),
        kv::Operation::Get { key } => (key, Bytes::new()),
        _ => (Bytes::new(), Bytes::new()),
    };
    let key_number = key.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    (key_number, value)
}

impl<C> Load<C> {
    /// A client of this load.
    ///
    /// # Errors
    /// When the workload is invalid.
    pub fn client(&self, client_number: u32) -> Result<LoadClient, WorkloadError> {
        let shard_count = self.groups.shards();
        let mut client =
            LoadClient::new(client_number, self.contract, self.nodes, shard_count, &self.workload)?;
        client.generations = shard_count.and_then(|_| self.records.generations.clone());
        Ok(client)
    }
}

impl<C: Caller> Load<C> {
    /// A client that follows the load's options.
    pub(super) fn measured_client(&self, client_number: u32) -> Result<LoadClient, WorkloadError> {
        let (mut client, options) = (self.client(client_number)?, self.caller.options());
        client.participants = Participants::new(self.nodes, options.participants);
        if let Some(site) = self.groups.site_of(client_number) {
            let site_count = self.groups.sites().len();
            client.operations.set_site(&self.workload, site, site_count, options.site_keys);
        }
        if let Some(share) = options.conflicts {
            client.operations.set_conflicts(&self.workload, self.clients, share);
        }
        Ok(client)
    }
}
