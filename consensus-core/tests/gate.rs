//! Compares the gate with a simple model of the persistence rule. For any order of writes,
//! messages, events and disk reports, no output is delivered too early, too late or out of order.

use consensus_core::{
    Boot, Early, Effects, Gate, Input, Lsn, NodeId, Outlet, Protocol, RecoverError, Time, codec,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use std::hash::{DefaultHasher, Hash, Hasher};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Number {
    Is { id: u64 },
}
codec! { Number version 1 { 1 since 1 Log => Is { id } } }

/// Never run: it only provides the types.
#[derive(Debug)]
enum NullProtocol {}

impl Protocol for NullProtocol {
    type Config = ();
    type Message = Number;
    type Record = Number;
    type Request = ();
    type Event = u64;
    type Timer = ();
    type Status = ();
    fn recover(
        (): (),
        _: Boot,
        _: impl IntoIterator<Item = (Lsn, Number)>,
    ) -> Result<Self, RecoverError> {
        Err(RecoverError { lsn: Lsn::ZERO, reason: "there is nothing to recover" })
    }
    fn handle(&mut self, _: Time, _: Input<Self>, _: &mut Effects<Self>) {}
    fn flush(&mut self, _: Time, _: &mut Effects<Self>) {}
    fn status(&self) {}
}

/// The output, by kind. Items are numbered in the order of the calls.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct GateOutput {
    early_messages: Vec<u64>,
    messages: Vec<u64>,
    events: Vec<u64>,
    releases: Vec<Lsn>,
}

impl Outlet<Number, u64> for GateOutput {
    fn message(&mut self, _: NodeId, Number::Is { id }: Number) {
        self.messages.push(id);
    }
    fn early_message(&mut self, _: NodeId, Number::Is { id }: Number, _: Early) {
        self.early_messages.push(id);
    }
    fn event(&mut self, event: u64) {
        self.events.push(event);
    }
    fn release(&mut self, before_lsn: Lsn) {
        self.releases.push(before_lsn);
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Persist,
    PersistLazily,
    Send,
    SendEarly,
    Emit,
    EmitEarly,
    Release,
}

/// A batch, optionally followed by a sync of some eighths of the unsynced records.
#[derive(Clone, Debug)]
struct Batch {
    actions: Vec<Action>,
    synced_eighths: Option<u64>,
}

fn batches() -> impl Strategy<Value = Vec<Batch>> {
    let action = prop_oneof![
        3 => Just(Action::Persist),
        2 => Just(Action::PersistLazily),
        3 => Just(Action::Send),
        1 => Just(Action::SendEarly),
        3 => Just(Action::Emit),
        3 => Just(Action::EmitEarly),
        1 => Just(Action::Release),
    ];
    let batch = (proptest::collection::vec(action, 0..5), proptest::option::of(0..=8u64))
        .prop_map(|(actions, synced_eighths)| Batch { actions, synced_eighths });
    proptest::collection::vec(batch, 1..12)
}

/// A simple model of the rule: each item with the record that it waits for, in the order of the calls.
#[derive(Default)]
struct ModelGate {
    last_lsn: u64,
    forced_lsn: u64,
    durable_lsn: u64,
    messages: Vec<(u64, u64)>,
    events: Vec<(u64, u64)>,
    releases: Vec<(u64, Lsn)>,
}

impl ModelGate {
    fn run_batch(&mut self, actions: &[(Action, u64)], base_lsn: Lsn) -> GateOutput {
        let mut output = GateOutput::default();
        let mut release_before = None;
        for (action, _) in actions {
            match action {
                Action::Persist => {
                    self.last_lsn += 1;
                    self.forced_lsn = self.last_lsn;
                }
                Action::PersistLazily => self.last_lsn += 1,
                _ => {}
            }
        }
        for (action, item_id) in actions {
            match action {
                Action::Send => self.messages.push((self.forced_lsn, *item_id)),
                Action::SendEarly => output.early_messages.push(*item_id),
                Action::Emit => self.events.push((self.forced_lsn, *item_id)),
                Action::EmitEarly => self.events.push((0, *item_id)),
                Action::Release => {
                    release_before = release_before.max(Some(Lsn(base_lsn.0 + item_id)))
                }
                _ => {}
            }
        }
        self.releases.extend(release_before.map(|before_lsn| (self.last_lsn, before_lsn)));
        self.release_ready(&mut output);
        output
    }

    /// Delivers the items of each kind, up to the first that must still wait.
    fn release_ready(&mut self, output: &mut GateOutput) {
        fn drain_ready<T: Copy>(
            waiting_items: &mut Vec<(u64, T)>,
            durable_lsn: u64,
            released_items: &mut Vec<T>,
        ) {
            let ready_items =
                waiting_items.iter().take_while(|(required_lsn, _)| *required_lsn <= durable_lsn);
            let ready_count = ready_items.count();
            released_items.extend(waiting_items.drain(..ready_count).map(|(_, item)| item));
        }
        drain_ready(&mut self.messages, self.durable_lsn, &mut output.messages);
        drain_ready(&mut self.events, self.durable_lsn, &mut output.events);
        drain_ready(&mut self.releases, self.durable_lsn, &mut output.releases);
    }

    fn is_waiting(&self) -> bool {
        !(self.messages.is_empty() && self.events.is_empty() && self.releases.is_empty())
    }
}

/// A gate with its effects, which started after `base_lsn`.
struct RealGate {
    base_lsn: Lsn,
    effects: Effects<NullProtocol>,
    gate: Gate,
}

impl RealGate {
    fn new(base_lsn: Lsn) -> Self {
        Self { base_lsn, effects: Effects::new(base_lsn), gate: Gate::new(base_lsn) }
    }

    fn run_batch(&mut self, actions: &[(Action, u64)]) -> GateOutput {
        let mut output = GateOutput::default();
        let to = NodeId(1);
        let mut record_count = 0;
        for (action, item_id) in actions.iter().copied() {
            let message = Number::Is { id: item_id };
            match action {
                Action::Persist | Action::PersistLazily => {
                    let expected_lsn = self.effects.last().next();
                    let lsn = match action {
                        Action::Persist => self.effects.persist(message),
                        _ => self.effects.persist_lazily(message),
                    };
                    assert_eq!(lsn, expected_lsn);
                    record_count += 1;
                }
                Action::Send => self.effects.send(to, message),
                Action::SendEarly => self.effects.send_early(to, message, Early::Campaign),
                Action::Emit => self.effects.emit(item_id),
                Action::EmitEarly => self.effects.emit_early(item_id, Early::QuorumHolds),
                Action::Release => self.effects.release(Lsn(self.base_lsn.0 + item_id)),
            }
        }
        self.gate.admit(&mut self.effects, &mut output);
        let (last_lsn, _, persisted_records) = self.effects.take_records();
        assert_eq!(persisted_records.count(), record_count);
        assert_eq!(last_lsn, self.effects.last());
        output
    }

    fn open(&mut self, durable_lsn: u64) -> GateOutput {
        let mut output = GateOutput::default();
        let durable_lsn = Lsn(self.base_lsn.0 + durable_lsn);
        self.gate.open(durable_lsn, &mut self.effects, &mut output);
        assert_eq!((self.gate.durable(), self.effects.durable()), (durable_lsn, durable_lsn));
        output
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.effects, &self.gate).hash(&mut hasher);
        hasher.finish()
    }
}

fn number_actions(
    batches: &[Batch],
) -> impl Iterator<Item = (Vec<(Action, u64)>, Option<u64>)> + '_ {
    let mut item_id = 0;
    batches.iter().map(move |batch| {
        let actions = batch.actions.iter().map(|action| {
            item_id += 1;
            (*action, item_id)
        });
        (actions.collect(), batch.synced_eighths)
    })
}

fn config() -> Config {
    Config {
        cases: 4_000,
        rng_seed: RngSeed::Fixed(11),
        failure_persistence: None,
        ..Config::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn gate_releases_output_exactly_when_the_model_does(batches in batches()) {
        let mut model = ModelGate::default();
        let mut real_gate = RealGate::new(Lsn::ZERO);
        for (actions, synced_eighths) in number_actions(&batches) {
            prop_assert_eq!(real_gate.run_batch(&actions), model.run_batch(&actions, Lsn::ZERO), "{:?}", actions);
            prop_assert_eq!(real_gate.gate.is_waiting(), model.is_waiting());
            if let Some(eighths) = synced_eighths {
                model.durable_lsn += (model.last_lsn - model.durable_lsn) * eighths / 8;
                let mut expected_output = GateOutput::default();
                model.release_ready(&mut expected_output);
                prop_assert_eq!(real_gate.open(model.durable_lsn), expected_output, "open {}", model.durable_lsn);
                prop_assert_eq!(real_gate.gate.is_waiting(), model.is_waiting());
            }
        }
        let output = real_gate.open(model.last_lsn);
        model.durable_lsn = model.last_lsn;
        let mut expected = GateOutput::default();
        model.release_ready(&mut expected);
        prop_assert_eq!(output, expected);
        prop_assert!(!real_gate.gate.is_waiting(), "nothing waits for a disk that has everything");
    }

    /// Model checking and replays depend on this: only the distance to the last durable record counts.
    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn record_numbers_make_no_difference_to_equality(batches in batches()) {
        let mut gate_from_zero = RealGate::new(Lsn::ZERO);
        let mut gate_from_1000 = RealGate::new(Lsn(1_000));
        let mut durable_lsn = 0;
        for (actions, synced_eighths) in number_actions(&batches) {
            // A release names a record, so it is only equal for the same record number.
            let actions: Vec<_> = actions
                .into_iter()
                .filter(|(action, _)| !matches!(action, Action::Release))
                .collect();
            prop_assert_eq!(gate_from_zero.run_batch(&actions), gate_from_1000.run_batch(&actions));
            if let Some(eighths) = synced_eighths {
                durable_lsn += (gate_from_zero.effects.last().0 - durable_lsn) * eighths / 8;
                prop_assert_eq!(gate_from_zero.open(durable_lsn), gate_from_1000.open(durable_lsn));
            }
            prop_assert!(gate_from_zero.effects == gate_from_1000.effects && gate_from_zero.gate == gate_from_1000.gate);
            prop_assert_eq!(gate_from_zero.fingerprint(), gate_from_1000.fingerprint());
        }
    }
}

#[test]
fn a_message_queued_before_a_record_of_its_batch_still_waits_for_it() {
    let mut real_gate = RealGate::new(Lsn::ZERO);
    let output = real_gate.run_batch(&[(Action::Send, 1), (Action::Emit, 2), (Action::Persist, 3)]);
    assert_eq!(output, GateOutput::default());
    let output = real_gate.open(1);
    assert_eq!((output.messages, output.events), (vec![1], vec![2]));
}

#[test]
fn a_lazy_record_holds_back_a_release_and_nothing_else() {
    let mut real_gate = RealGate::new(Lsn::ZERO);
    let output =
        real_gate.run_batch(&[(Action::PersistLazily, 1), (Action::Send, 2), (Action::Release, 1)]);
    assert_eq!((output.messages, output.releases), (vec![2], vec![]));
    assert_eq!(real_gate.open(1).releases, [Lsn(1)]);
}

#[test]
fn the_disk_is_told_whether_a_write_is_forced() {
    let mut effects = Effects::<NullProtocol>::new(Lsn(4));
    effects.persist_lazily(Number::Is { id: 1 });
    let (last_lsn, is_forced, _) = effects.take_records();
    assert_eq!((last_lsn, is_forced), (Lsn(5), false));
    effects.persist(Number::Is { id: 2 });
    let (last_lsn, is_forced, records) = effects.take_records();
    assert_eq!((last_lsn, is_forced, records.count()), (Lsn(6), true, 1));
    // Nothing new, but the forced one is still not on disk.
    assert!(effects.take_records().1);
    let mut output = GateOutput::default();
    Gate::new(Lsn(4)).open(Lsn(6), &mut effects, &mut output);
    assert!(!effects.take_records().1);
}

#[test]
fn authority_on_disk_may_overtake_later_writes() {
    let mut real_gate = RealGate::new(Lsn::ZERO);
    real_gate.run_batch(&[(Action::Persist, 1)]);
    real_gate.open(1);
    let term_lsn = real_gate.effects.durable();
    real_gate.effects.persist(Number::Is { id: 2 });
    let (to, message) = (NodeId(1), Number::Is { id: 3 });
    real_gate.effects.send_early(to, message, Early::Authority(term_lsn));
    real_gate.effects.emit_early(4, Early::Authority(term_lsn));
    // Bypass `run_batch`, which expects only the records that it wrote itself.
    let mut output = GateOutput::default();
    real_gate.gate.admit(&mut real_gate.effects, &mut output);
    assert_eq!((output.early_messages, output.events), (vec![3], vec![4]));
}

#[test]
#[should_panic(expected = "authority claimed before its record 1 is on disk")]
fn a_message_under_authority_not_on_disk_panics() {
    let mut effects = Effects::<NullProtocol>::new(Lsn::ZERO);
    let term_lsn = effects.persist(Number::Is { id: 1 });
    effects.send_early(NodeId(2), Number::Is { id: 2 }, Early::Authority(term_lsn));
}

#[test]
#[should_panic(expected = "authority claimed before its record 1 is on disk")]
fn an_event_under_authority_not_on_disk_panics() {
    let mut effects = Effects::<NullProtocol>::new(Lsn::ZERO);
    let term_lsn = effects.persist(Number::Is { id: 1 });
    effects.emit_early(2, Early::Authority(term_lsn));
}

#[test]
#[should_panic(expected = "the disk went back from 3 to 2")]
fn a_decreasing_durable_lsn_panics() {
    let mut real_gate = RealGate::new(Lsn::ZERO);
    real_gate.run_batch(&[(Action::Persist, 1), (Action::Persist, 2), (Action::Persist, 3)]);
    real_gate.open(3);
    real_gate.open(2);
}

#[test]
fn timers_are_returned_in_call_order() {
    let mut effects = Effects::<NullProtocol>::new(Lsn::ZERO);
    let one_second = std::time::Duration::from_secs(1);
    effects.set_timer((), one_second..=one_second);
    effects.cancel_timer(());
    let timers: Vec<_> = effects.take_timers().collect();
    assert_eq!(timers, [((), Some(one_second..=one_second)), ((), None)]);
    assert_eq!(effects.take_timers().count(), 0);
}
