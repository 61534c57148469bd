//! Three machines that host three shards, for tests that proceed step by step.

use super::{ShardOptions, Shards};
use bytes::Bytes;
use consensus_core::{
    ClientId, Members, NodeId, Protocol as _, Sequence, Time, Wire as _,
    contract::atomic_commit::Transaction,
    kv::encode,
    service::{Answer, Call, CallId},
    sharded::store::{Operation, Outcome, Step, shard_of},
    sim::{World, WorldConfig},
};
use std::{collections::BTreeMap, time::Duration};

pub(super) const MESSAGE_DELAY: Duration = Duration::from_millis(1);
/// Short enough not to reorder events.
const SYNC_LATENCY: Duration = Duration::from_micros(1);

/// Three machines with no faults except those that a test injects.
pub(super) struct Cluster {
    pub(super) world: World<Shards>,
    call_count: u64,
    /// The client that makes the next call.
    pub(super) client: ClientId,
    pub(super) responses: BTreeMap<CallId, (Time, Outcome)>,
}

impl Cluster {
    pub(super) fn new(seed: u64, options: ShardOptions, settle_time: Duration) -> Self {
        Self::with_quiescence_setup(seed, options, settle_time, None)
    }

    /// With `configure_machine`, hosts keep the promises of `Protocol::may_rest`, and it is called with each machine.
    pub(super) fn with_quiescence_setup(
        seed: u64,
        options: ShardOptions,
        settle_time: Duration,
        configure_machine: Option<fn(&mut Shards)>,
    ) -> Self {
        let members = Members::new((1..=3).map(NodeId)).expect("three machines");
        let mut config = WorldConfig::constant(MESSAGE_DELAY, SYNC_LATENCY);
        // A link that has become shorter lets messages overtake.
        config.weather.ordered = false;
        let mut world = World::new(seed, members, options, config).expect("the options fit");
        if let Some(configure_machine) = configure_machine {
            world.host(configure_machine);
        }
        for node_index in 0..3 {
            world.start(node_index).expect("an empty disk");
        }
        let mut cluster =
            Self { world, call_count: 0, client: ClientId(1), responses: BTreeMap::new() };
        cluster.run_for(settle_time);
        cluster
    }

    pub(super) fn step(&mut self) {
        self.world.step().expect("every property holds");
        for (_, id, response) in self.world.take_answers() {
            let Answer::Done(body) = response else {
                panic!("call {id:?} has no result: {response:?}");
            };
            let outcome = Outcome::decode(body).expect("an outcome");
            self.responses.insert(id, (self.world.now(), outcome));
        }
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let deadline = self.world.now() + duration;
        while self.world.next().is_some_and(|next_event_at| next_event_at <= deadline) {
            self.step();
        }
    }

    pub(super) fn call(
        &mut self,
        node_index: usize,
        sequence: u64,
        operation: &Operation,
    ) -> CallId {
        self.call_count += 1;
        let id = CallId(self.call_count);
        let call =
            Call { id, client: self.client, sequence: Sequence(sequence), body: encode(operation) };
        self.world.call(node_index, call).expect("every property holds");
        id
    }

    /// Steps until the call has a response.
    pub(super) fn await_response(&mut self, id: CallId) -> (Time, Outcome) {
        let deadline = self.world.now() + Duration::from_secs(20);
        while !self.responses.contains_key(&id) {
            assert!(self.world.now() < deadline, "no response in 20 s");
            self.step();
        }
        self.responses[&id].clone()
    }

    /// The values that a read has found, once it has its response.
    pub(super) fn read_values(&mut self, read_call: CallId) -> Vec<i64> {
        let (_, Outcome::Values { items }) = self.await_response(read_call) else {
            panic!("no values");
        };
        let values = items.iter().map(|item| parse_balance(item.value.as_ref()));
        values.collect()
    }

    /// The machine that hosts each shard, and the transactions in doubt there.
    pub(super) fn hosts(&self) -> BTreeMap<NodeId, (usize, Vec<Transaction>)> {
        let mut hosts = BTreeMap::new();
        for node_index in 0..3 {
            let node = self.world.protocol(NodeId(node_index as u16 + 1));
            for shard in node.iter().flat_map(|node| node.status()) {
                if let Some(hosted) = shard.node {
                    let in_doubt = hosted.in_doubt.into_iter().map(|(id, _)| id);
                    hosts.insert(shard.shard, (node_index, in_doubt.collect()));
                }
            }
        }
        hosts
    }
}

fn parse_balance(value: Option<&Bytes>) -> i64 {
    let text = value.map_or("0".into(), |value| String::from_utf8_lossy(value));
    text.parse().expect("accounts hold numbers")
}

/// A key of each shard.
pub(super) fn one_key_per_shard() -> [Bytes; 3] {
    [1, 2, 3].map(|shard| {
        let keys = (0..).map(|number| Bytes::from(format!("key {number}")));
        let mut keys = keys.filter(|key| shard_of(key, 3) == NodeId(shard));
        keys.next().expect("every shard has keys")
    })
}

pub(super) fn add_operation(changes: &[(&Bytes, i64)]) -> Operation {
    let steps =
        changes.iter().map(|(key, amount)| Step::Add { key: (*key).clone(), amount: *amount });
    Operation::Transact { steps: steps.collect() }
}
