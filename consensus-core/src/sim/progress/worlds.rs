//! Protocols with their services, as the runtime drives them: one world per group, on shared
//! machines and links.

use super::{Cluster, Ending, Operation, Profile, Replica, ReplicaStatus, Shape};
use crate::{
    ClientId, Contract, GroupId, NodeId, Sequence, Time, Violation, Wire as _, bank,
    contract::replicated_log::MemberChange,
    kv,
    service::{Answer, Call, CallId, Manage, Refusal},
    sharded::store,
    sim::{
        Chance, Outcome, Settings, TraceHash, What, WorldConfig,
        network::Network,
        subject::{Subject, WorldPlan},
        world::{AnyWorld, purpose, timeouts::AdaptiveTimeouts},
    },
};
use alloc::{
    boxed::Box,
    collections::BTreeMap,
    format,
    string::{String, ToString as _},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use core::{fmt, hash::Hasher as _, mem, time::Duration};

/// Runs one seed under pressure.
///
/// # Errors
/// If the algorithm does not support such runs, or its options are invalid.
pub(in crate::sim) fn run_worlds(
    seed: u64,
    settings: &Settings,
    group_count: Option<u16>,
    subject: &mut dyn Subject<'_>,
) -> Result<Outcome, String> {
    if group_count.is_some_and(|count| count == 0 || subject.contract() != Contract::ReplicatedLog)
    {
        return Err("a run needs at least one group, and groups must be replicated logs".into());
    }
    let mut rng = Chance::new(seed, purpose::SHAPE);
    let mut shape = Shape::draw(&mut rng, settings, group_count.map_or(1, usize::from))?;
    let mut profile = subject.draw_for_progress(seed, &shape.members)?;
    profile.fit(&mut shape);
    let config = WorldConfig {
        gather: rng.below(2) * 300_000,
        ..WorldConfig::constant(shape.delay, Duration::from_micros(rng.within(10..=3_000)))
    };
    let mut worlds = Vec::new();
    for group in 0..shape.group_count {
        let plan = WorldPlan {
            seed: rng.bits(),
            initial_members: &shape.members,
            members: shape.members.clone(),
            config: config.clone(),
            group: group_count.map(|_| GroupId(group as u32)),
        };
        let mut world = subject.create_world(plan, None)?;
        world.trace = settings.trace.then(Vec::new);
        let (choice, node_count) = (profile.round_trip_choice, shape.members.count());
        world.adaptive_timeouts = Some(AdaptiveTimeouts::new(profile.timeouts, choice, node_count));
        if shape.quiesces {
            world.quiesce_after = Some(rng.within(3..=10) as u8);
            world.start_probes(&profile.timeouts);
        }
        worlds.push(world);
    }
    let mut cluster = Worlds {
        profile: &profile,
        network: shape.network(seed),
        idle_sessions: vec![Vec::new(); worlds.len()],
        worlds,
        open_calls: BTreeMap::new(),
        endings: Vec::new(),
    };
    let mut outcome = super::run(seed, &mut cluster, &profile, &shape);
    let mut hash = TraceHash::default();
    for mut world in cluster.worlds {
        hash.write_u64(world.trace_hash());
        outcome.events += world.event_count;
        outcome.trace.extend(world.trace.take().unwrap_or_default());
    }
    outcome.trace.sort_by_key(|event| event.at);
    Ok(Outcome { trace_hash: hash.finish(), ..outcome })
}

/// A client, and the sequence number of its latest call.
type Session = (ClientId, Sequence);

struct OpenCall {
    replica: Replica,
    session: Session,
    body: Bytes,
}

struct Worlds<'a, 'w> {
    profile: &'a Profile,
    worlds: Vec<Box<dyn AnyWorld + 'w>>,
    /// Lent to the world whose turn it is.
    network: Network,
    /// By group.
    idle_sessions: Vec<Vec<Session>>,
    open_calls: BTreeMap<u64, OpenCall>,
    endings: Vec<(u64, Ending)>,
}

impl Worlds<'_, '_> {
    /// Acts on the world of `group`, and handles the responses that result.
    fn run_turn(
        &mut self,
        group: usize,
        action: impl FnOnce(&mut dyn AnyWorld) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let world = &mut *self.worlds[group];
        mem::swap(&mut world.network, &mut self.network);
        action(world)?;
        mem::swap(&mut world.network, &mut self.network);
        let responses = mem::take(&mut world.responses);
        responses.into_iter().try_for_each(|(_, id, response)| self.on_response(id.0, response))
    }

    /// Sends a call. With sequence zero, it only opens its session.
    fn send(&mut self, id: u64, open_call: OpenCall) -> Result<(), Violation> {
        let OpenCall { replica, session: (client, sequence), .. } = open_call;
        let body = if sequence.0 == 0 { Bytes::new() } else { open_call.body.clone() };
        self.open_calls.insert(id, open_call);
        let call = Call { id: CallId(id), client, sequence, body };
        self.run_turn(replica.group, |world| world.call(replica.node_index, call).map(drop))
    }

    fn on_response(&mut self, id: u64, response: Answer) -> Result<(), Violation> {
        let Some(call) = self.open_calls.remove(&id) else {
            return Ok(());
        };
        let (client, sequence) = call.session;
        let ending = match response {
            Answer::Done(_) if sequence.0 == 0 => {
                return self.send(id, OpenCall { session: (client, Sequence(1)), ..call });
            }
            Answer::Done(result) if self.is_success(&result) => Ending::Done,
            Answer::Refused(Refusal::NotLeader(hint)) => Ending::Rejected(hint),
            Answer::Done(_) | Answer::Refused(_) => Ending::Rejected(None),
            Answer::Unknown => Ending::Unknown,
        };
        if sequence.0 > 0 && ending != Ending::Unknown {
            self.idle_sessions[call.replica.group].push(call.session);
        }
        self.endings.push((id, ending));
        Ok(())
    }

    fn is_success(&self, result: &Bytes) -> bool {
        let result = result.clone();
        match self.profile.contract {
            Contract::Register | Contract::ReplicatedLog => kv::Outcome::decode(result).is_ok(),
            Contract::AtomicCommit if self.profile.has_shards => {
                matches!(store::Outcome::decode(result), Ok(store::Outcome::Committed { .. }))
            }
            Contract::AtomicCommit => {
                matches!(bank::Outcome::decode(result), Ok(bank::Outcome::Committed { .. }))
            }
        }
    }

    fn manage(&mut self, id: u64, replica: Replica, request: Manage) -> Result<(), Violation> {
        self.run_turn(replica.group, |world| world.manage(replica.node_index, CallId(id), request))
    }
}

impl Cluster for Worlds<'_, '_> {
    fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    fn run_until(&mut self, time: Time) -> Result<Vec<(u64, Ending)>, Violation> {
        loop {
            let worlds = self.worlds.iter().zip(0..);
            let events = worlds.filter_map(|(world, group)| Some((world.next_event_at()?, group)));
            let Some((_, group)) = events.min().filter(|(due_at, _)| *due_at <= time) else {
                break;
            };
            self.run_turn(group, |world| world.step().map(drop))?;
        }
        self.worlds.iter_mut().for_each(|world| world.now = time.as_nanos());
        Ok(mem::take(&mut self.endings))
    }

    fn start(&mut self, node_index: usize) -> Result<(), Violation> {
        let mut groups = 0..self.worlds.len();
        groups.try_for_each(|group| self.run_turn(group, |world| world.start(node_index).map(drop)))
    }

    fn crash(&mut self, node_index: usize) {
        for world in &mut self.worlds {
            world.crash(node_index, None);
        }
    }

    fn set_disk_hung(&mut self, node_index: usize, is_hung: bool) -> Result<(), Violation> {
        for world in &mut self.worlds {
            world.nodes[node_index].disk.is_hung = is_hung;
            world.resume_syncs(node_index);
        }
        Ok(())
    }

    fn report_unreachable(&mut self, node_index: usize, peer: NodeId) -> Result<(), Violation> {
        let mut groups = 0..self.worlds.len();
        groups.try_for_each(|group| {
            self.run_turn(group, |world| world.report_unreachable(node_index, peer))
        })
    }

    fn call(&mut self, id: u64, replica: Replica, operation: Operation) -> Result<(), Violation> {
        let contract = self.profile.contract;
        let body = match operation {
            Operation::TransferLeadership(node) => {
                return self.manage(id, replica, Manage::Transfer(Some(node)));
            }
            Operation::Remove(node) => {
                return self.manage(id, replica, Manage::Change(vec![MemberChange::Remove(node)]));
            }
            Operation::Read { key } => {
                kv::encode(&kv::Operation::Get { key: key.to_string().into() })
            }
            Operation::Write { key, value, .. } if self.profile.has_shards => {
                // The first key's shard coordinates, and may differ from that of the value.
                let steps = [("first", Bytes::new()), ("second", value)].map(|(name, value)| {
                    store::Step::Put { key: format!("{name} {key}").into(), value }
                });
                kv::encode(&store::Operation::Transact { steps: steps.into() })
            }
            Operation::Write { key, value, participants } if contract == Contract::AtomicCommit => {
                let deposit = |node| bank::Update { node, account: key, delta: 1 };
                let updates = participants.into_iter().map(deposit).collect();
                kv::encode(&bank::Operation::Transfer { age: key, updates, note: value })
            }
            Operation::Write { key, value, .. } => kv::put(key.to_string().as_bytes(), &value),
        };
        let session = match self.idle_sessions[replica.group].pop() {
            Some((client, sequence)) => (client, Sequence(sequence.0 + 1)),
            None => (ClientId(id.into()), Sequence((contract != Contract::ReplicatedLog).into())),
        };
        self.send(id, OpenCall { replica, session, body })
    }

    fn status(&self, replica: Replica) -> Option<ReplicaStatus> {
        self.worlds[replica.group].status_at(replica.node_index)
    }

    fn write_count(&self) -> u64 {
        self.worlds.iter().map(|world| world.counts.records + world.counts.snapshots.0).sum()
    }

    fn stretch(&self, replica: Replica) -> Option<f64> {
        let timeouts = self.worlds[replica.group].adaptive_timeouts.as_ref()?;
        timeouts.factors().get(replica.node_index).copied()
    }

    fn note(&mut self, text: fmt::Arguments<'_>) {
        self.worlds[0].trace_event(None, || What::Note(text.to_string()));
    }
}
