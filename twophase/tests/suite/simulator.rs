//! The simulator with a user's algorithm: two-phase commit without its optional declarations.

use consensus_core::{
    Algorithm, Boot, Contract, Effects, Input, Invariants, Lsn, Members, NodeId, Outlet, Protocol,
    RecoverError, Stepper, Time, Violation,
    contract::atomic_commit::{Event, Request},
    fault::FaultKind,
    service::atomic_commit::CommitService,
    sim::{KINDS, Settings, hold, minimise, run},
};
use std::{ops::RangeInclusive, panic::catch_unwind, time::Duration};
use twophase::{Config, Message, Options, Record, Status, Timer, TwoPhase};

/// `BROKEN`: whether the safety property fails after a few events.
#[derive(Clone, Debug)]
struct MinimalAlgorithm<const BROKEN: bool> {
    protocol: TwoPhase,
    /// None until the first input.
    stepper: Option<Stepper<TwoPhase>>,
}

/// Forwards the effects of one protocol step to its own driver.
struct ForwardingOutlet<'a, const BROKEN: bool>(&'a mut Effects<MinimalAlgorithm<BROKEN>>);

impl<const BROKEN: bool> Outlet<Message, Event> for ForwardingOutlet<'_, BROKEN> {
    fn message(&mut self, to: NodeId, message: Message) {
        self.0.send(to, message);
    }
    fn event(&mut self, event: Event) {
        self.0.emit(event);
    }
    fn release(&mut self, before: Lsn) {
        self.0.release(before);
    }
}

impl<const BROKEN: bool> Protocol for MinimalAlgorithm<BROKEN> {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Request = Request;
    type Event = Event;
    type Timer = Timer;
    type Status = Status;

    fn recover(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        Ok(Self { protocol: TwoPhase::recover(config, boot, records)?, stepper: None })
    }

    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        let input = match input {
            Input::Start => Input::Start,
            Input::Receive { from, message } => Input::Receive { from, message },
            Input::Request(request) => Input::Request(request),
            Input::Timer(timer) => Input::Timer(timer),
            Input::Durable(lsn) => Input::Durable(lsn),
            Input::Unreachable(node) => Input::Unreachable(node),
            Input::Reclaim(before) => Input::Reclaim(before),
        };
        let durable_lsn = effects.durable();
        let stepper = self.stepper.get_or_insert_with(|| Stepper::new(durable_lsn));
        stepper.step(&mut self.protocol, now, [input], &mut ForwardingOutlet(effects));
        let (_, is_forced, records) = stepper.take_records();
        for record in records {
            match is_forced {
                true => effects.persist(record),
                false => effects.persist_lazily(record),
            };
        }
        for (timer, delay) in stepper.take_timers() {
            match delay {
                Some(delay) => effects.set_timer(timer, delay),
                None => effects.cancel_timer(timer),
            }
        }
    }

    fn flush(&mut self, _: Time, _: &mut Effects<Self>) {}

    fn status(&self) -> Status {
        self.protocol.status()
    }
}

#[derive(Clone)]
struct EventLimitInvariants(u64);

impl<const BROKEN: bool> Invariants<MinimalAlgorithm<BROKEN>> for EventLimitInvariants {
    const PROPERTIES: &'static [&'static str] = &["few events"];

    fn new(_: &Config) -> Self {
        Self(0)
    }
    fn durable(&mut self, _: NodeId, _: &Record) -> Result<(), Violation> {
        Ok(())
    }
    fn sent(&mut self, _: NodeId, _: &Message) -> Result<(), Violation> {
        Ok(())
    }
    fn told(&mut self, _: NodeId, _: &Event) -> Result<(), Violation> {
        self.0 += 1;
        match BROKEN && self.0 > 50 {
            false => Ok(()),
            true => Err(Violation { property: "few events", detail: "a bug is planted".into() }),
        }
    }
    fn stepped(&mut self, _: NodeId, _: &MinimalAlgorithm<BROKEN>) -> Result<(), Violation> {
        Ok(())
    }
    fn judged(&self) -> &[u64] {
        std::slice::from_ref(&self.0)
    }
}

/// `needed` is left at its default, a majority.
impl<const BROKEN: bool> Algorithm for MinimalAlgorithm<BROKEN> {
    const NAME: &'static str = "plain";
    const CONTRACT: Contract = Contract::AtomicCommit;
    type Options = Options;
    type Service = CommitService;
    type Invariants = EventLimitInvariants;

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        TwoPhase::config(options, members, node)
    }
    fn service(options: &Options, members: &Members, node: NodeId, boot: Boot) -> CommitService {
        TwoPhase::service(options, members, node, boot)
    }
    fn draw(members: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options {
        TwoPhase::draw(members, rng)
    }
    fn outside(_: &Options) -> &'static [FaultKind] {
        &[FaultKind::Cut, FaultKind::Pause]
    }
    fn leader(&self) -> Option<NodeId> {
        self.protocol.leader()
    }
}

/// The simulator's transfers involve every node, however many nodes the algorithm declares as
/// needed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_algorithm_for_atomic_commit_may_leave_needed_at_its_default() {
    let no_faults = Settings { faults: Vec::new(), ..Settings::default() };
    hold::<MinimalAlgorithm<false>>(0..20, &no_faults, &|_| {});
}

#[test]
fn a_minimised_run_has_no_fault_that_the_algorithm_does_not_tolerate() {
    let is_untolerated = |kind: &FaultKind| [FaultKind::Cut, FaultKind::Pause].contains(kind);
    for seed in 0..20 {
        let rerun = |settings: &Settings| {
            // The default fault list excludes these faults. Any other list may include them.
            let is_default = settings.faults == KINDS;
            assert!(is_default || !settings.faults.iter().any(is_untolerated));
            run::<MinimalAlgorithm<true>>(seed, settings)
        };
        let minimal = minimise(&Settings::default(), &rerun).expect("a bug is planted");
        assert!(!minimal.outcome.faults.keys().any(is_untolerated));
    }
}

/// The failure message of a test with these settings and option changes.
fn failure_message(settings: &Settings, adjust_options: fn(&mut Options)) -> String {
    let result = catch_unwind(|| hold::<MinimalAlgorithm<true>>(7..8, settings, &adjust_options));
    let panic_payload = result.expect_err("a bug is planted");
    *panic_payload.downcast().expect("a text")
}

#[test]
fn a_failing_seed_is_replayed_under_the_options_of_its_test() {
    let defaults = Settings::default();
    let default_message = failure_message(&defaults, |_| {});
    let command = "replay with: cargo xtask sim --algorithm plain --seed 7";
    assert!(default_message.contains(command), "{default_message}");
    let short_liveness_settings =
        Settings { liveness: Duration::from_secs(5), ..Settings::default() };
    for message in [
        failure_message(&defaults, |options| options.resend *= 2),
        failure_message(&short_liveness_settings, |_| {}),
    ] {
        assert!(!message.contains("cargo xtask"), "{message}");
        assert!(message.contains("run_with::<"), "{message}");
        assert!(message.contains(">(7, &settings"), "{message}");
    }
}
