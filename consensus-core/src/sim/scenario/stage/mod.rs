//! The cluster of a scenario, and the dispatch of its steps.

mod expect;
mod message_steps;
mod process;
mod time;

use super::{
    play::{Configure, Transcript, Words},
    step::{self, Expect, MessagePattern, NodeSelector, Step},
};
use crate::{
    Algorithm, Input, Lsn, Members, NodeId, Wire as _,
    sim::{
        chance::Chance,
        trace::{self, What},
        world::{AnyWorld as _, HookedWorld, Watch, World, WorldConfig},
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::time::Duration;
use time::Timing;

/// The virtual time within which a freely running cluster must converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The same limit in messages, for protocols that duel.
const STEPS_MAX: usize = 20_000;

pub(super) struct ScenarioCluster<A: Algorithm, W> {
    world: HookedWorld<A>,
    vocabulary: W,
    /// Sync durations and message delays while time passes.
    timing: Timing,
    /// Patterns of held messages, which move only in steps that name them.
    held_patterns: Vec<MessagePattern>,
    /// IDs of individually held messages.
    held_ids: Vec<u64>,
    /// The ID and release time of messages that were held.
    release_times: Vec<(u64, u64)>,
    rng: Chance,
    /// Whether syncs take their configured time. False while the cluster runs freely.
    syncs_take_time: bool,
    /// Whether a valid final step has run, followed only by expectations.
    pub(super) is_ended: bool,
}

/// Checks that a line parses, without running anything.
pub(super) fn validate_line<A: Algorithm, W: Words<A>>(
    line: &str,
    configure: &Configure<'_, A::Options>,
) -> Result<(), String> {
    if line.is_empty() {
        return Ok(());
    }
    match step::parse(line)? {
        Step::Algorithm(algorithm_names) if !algorithm_names.iter().any(|name| name == A::NAME) => {
            Err(format!("this is not {}", A::NAME))
        }
        Step::Nodes { options, .. } => {
            let mut algorithm_options = A::Options::default();
            let mut assignments = options.iter();
            assignments.try_for_each(|(name, value)| match name.as_str() {
                QUIESCE_OPTION => parse_quiesce_after(value).map(|_| ()),
                _ => configure(&mut algorithm_options, name, value),
            })
        }
        Step::Message(_, pattern) | Step::Expect(Expect::Sent(pattern)) => {
            validate_kind::<A>(pattern.kind.as_deref())
        }
        Step::Expect(Expect::NoMessage { kind, .. }) => validate_kind::<A>(kind.as_deref()),
        Step::Expect(Expect::Contract(words)) | Step::Until(Expect::Contract(words)) => {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let is_expectation = W::default().expect(&words).is_some();
            is_expectation
                .then_some(())
                .ok_or_else(|| step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES))
        }
        Step::Contract(words) => {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let is_request = W::default().request(&words).is_some();
            is_request
                .then_some(())
                .ok_or_else(|| step::unknown_step(&words, W::STEPS, W::EXAMPLES))
        }
        _ => Ok(()),
    }
}

/// Checks that the message kind exists. An unknown kind is never in flight, so a mistyped step
/// could pass unnoticed.
fn validate_kind<A: Algorithm>(kind: Option<&str>) -> Result<(), String> {
    let known_kinds = A::Message::KINDS;
    match kind {
        Some(kind) if !known_kinds.is_empty() && !known_kinds.contains(&kind) => Err(format!(
            "`{kind}` is not a message type of {}; choose from {}",
            A::NAME,
            known_kinds.join(", ")
        )),
        _ => Ok(()),
    }
}

/// The option that enables quiescence, for any algorithm.
const QUIESCE_OPTION: &str = "rest";

fn parse_quiesce_after(heartbeat_count: &str) -> Result<u8, String> {
    let heartbeat_count = heartbeat_count.parse();
    heartbeat_count
        .map_err(|_| format!("`{QUIESCE_OPTION}` is a number of heartbeats up to {}", u8::MAX))
}

impl<A: Algorithm, W: Words<A>> ScenarioCluster<A, W> {
    pub(super) fn new(
        node_count: u16,
        options: &[(String, String)],
        configure: &Configure<'_, A::Options>,
        line: &str,
        watch: Option<Watch<A>>,
    ) -> Result<Self, String> {
        let members = Members::new((1..=node_count).map(NodeId)).map_err(|e| e.to_string())?;
        let (mut algorithm_options, mut quiesce_after) = (A::Options::default(), None);
        for (name, value) in options {
            if name == QUIESCE_OPTION {
                quiesce_after = Some(parse_quiesce_after(value)?);
            } else {
                configure(&mut algorithm_options, name, value)?;
            }
        }
        let config = WorldConfig::constant(Duration::from_millis(1), Duration::ZERO);
        let mut world = HookedWorld::new(World::new(1, members, algorithm_options, config)?);
        world.is_manual = true;
        world.typed.observe();
        world.trace = Some(Vec::new());
        world.hooks.watch = watch;
        world.quiesce_after = quiesce_after;
        world.trace_event(None, || What::Note(line.to_string()));
        let mut cluster = Self {
            world,
            vocabulary: W::default(),
            timing: Timing::new(usize::from(node_count)),
            held_patterns: Vec::new(),
            held_ids: Vec::new(),
            release_times: Vec::new(),
            rng: Chance::new(1, 1),
            syncs_take_time: false,
            is_ended: false,
        };
        for node_index in 0..usize::from(node_count) {
            cluster.world.start(node_index).map_err(|e| e.to_string())?;
        }
        cluster.settle()?;
        Ok(cluster)
    }

    pub(super) fn transcript(&self, title: &str) -> Transcript {
        Transcript {
            title: title.to_string(),
            nodes: self.timing.sync_modes.len() as u16,
            happenings: self.world.trace.clone().unwrap_or_default(),
        }
    }

    fn node_index(&self, node: NodeId) -> Result<usize, String> {
        self.world.members.position(node).ok_or_else(|| {
            let node_names = self.world.members.iter().map(trace::name);
            let node_names = node_names.collect::<Vec<_>>().join(", ");
            format!("there is no node {}; there are {node_names}", trace::name(node))
        })
    }

    fn node_indexes(&self, targets: NodeSelector) -> Result<Vec<usize>, String> {
        match targets {
            NodeSelector::One(node) => Ok(vec![self.node_index(node)?]),
            NodeSelector::All => Ok((0..self.timing.sync_modes.len()).collect()),
        }
    }

    pub(super) fn execute_step(&mut self, step: Step, line: &str) -> Result<(), String> {
        match &step {
            Step::Breaks(..) => {}
            // Use the same text as when the time passes in several small steps.
            Step::Pass(duration) => {
                self.world.trace_event(None, || What::Note(format!("pass {duration:?}")))
            }
            _ => self.world.trace_event(None, || What::Note(line.to_string())),
        }
        if !matches!(step, Step::Pass(_)) {
            self.world.now += 1_000_000;
        }
        self.syncs_take_time = !step.runs_freely();
        if !matches!(step, Step::Expect(_)) {
            self.is_ended = false;
        }
        match step {
            Step::Nodes { .. } | Step::Algorithm(_) => {
                return Err("there are nodes already".to_string());
            }
            Step::Disk { targets: selector, sync_mode } => {
                for node_index in self.node_indexes(selector)? {
                    self.timing.sync_modes[node_index] = sync_mode;
                }
            }
            Step::Seed(seed) => self.reseed(seed),
            Step::Pass(duration) => {
                self.pass_time(duration)?;
                self.is_ended = true;
            }
            Step::Delay(link, duration) => self.set_delay(&link, duration)?,
            Step::Lose(link, rate) => self.set_loss_rate(&link, rate)?,
            Step::Cut(links) => self.cut(&links)?,
            Step::Mend(links) => self.heal_link(&links)?,
            Step::Pause(targets) => self.pause(targets)?,
            Step::Resume(targets) => self.resume(targets)?,
            Step::MessageById(action, id) => self.act_on_message(action, id)?,
            Step::Message(action, pattern) => self.act_on_matching(action, &pattern)?,
            Step::DeliverAll => self.deliver_all()?,
            Step::Inject { from, to, bytes } => self.inject(from, to, bytes)?,
            Step::Sync(targets) => {
                let mut has_synced = false;
                for node_index in self.node_indexes(targets)? {
                    has_synced |= self.sync(node_index)?;
                }
                if !has_synced {
                    return Err("there is nothing to sync".to_string());
                }
            }
            Step::SyncUpTo(node, lsn) => self.sync_up_to(node, Lsn(lsn))?,
            Step::FailSync(node) => self.fail_sync(node)?,
            Step::Crash(targets, keep) => self.crash(targets, keep)?,
            Step::Restart(targets) => self.restart(targets)?,
            Step::Wipe(node) => {
                let node_index = self.node_index(node)?;
                self.world.nodes[node_index].disk.damage = Some(crate::fault::FaultKind::Wipe);
                let text = "its disk is emptied".to_string();
                self.world.trace_event(Some(node_index), || What::Fault(text));
                self.forget_node_if_wiped(node_index);
            }
            Step::Reclaim(node) => {
                let node_index = self.node_index(node)?;
                let reclaim_before = self.world.nodes[node_index].disk.last_lsn().next();
                self.input(node_index, Input::Reclaim(reclaim_before))?;
            }
            Step::ReportUnreachable { unreachable_node, observer } => {
                self.node_index(unreachable_node)?;
                self.input(self.node_index(observer)?, Input::Unreachable(unreachable_node))?;
            }
            Step::Tick { timer, node } => self.tick(&timer, node)?,
            Step::Advance(duration) => self.advance(duration)?,
            Step::Heal => self.heal()?,
            Step::UntilConverged => {
                if !self.run_until_converged()? {
                    return Err(self.describe_pending_work());
                }
                self.is_ended = true;
            }
            Step::Until(expectation) => self.run_until_expected(&expectation)?,
            Step::Run(duration) => self.run_for(duration)?,
            Step::Elect(node) => self.elect(node)?,
            Step::Expect(expectation) => return self.check_expectation(&expectation),
            Step::Breaks(property, step) => return self.expect_violation(&property, *step, line),
            Step::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let (node, request) = self
                    .vocabulary
                    .request(&words)
                    .ok_or_else(|| step::unknown_step(&words, W::STEPS, W::EXAMPLES))??;
                let node_index = self.node_index(node)?;
                self.input(node_index, Input::Request(request))?;
            }
        }
        self.settle()
    }

    fn input(&mut self, node_index: usize, input: Input<A>) -> Result<(), String> {
        match self.world.driver().input(node_index, input) {
            Ok(true) => self.settle(),
            Ok(false) => Err(format!("{} is down", trace::name(self.world.nodes[node_index].id))),
            Err(violation) => Err(violation.to_string()),
        }
    }

    /// Runs a step that must violate `property`, which the algorithm does not guarantee.
    fn expect_violation(&mut self, property: &str, step: Step, line: &str) -> Result<(), String> {
        if !A::EXPECTED.contains(&property) {
            return Err(format!(
                "{} always promises `{property}`; it may break {:?}",
                A::NAME,
                A::EXPECTED
            ));
        }
        match self.execute_step(step, line) {
            Ok(()) => Err("everything still holds".to_string()),
            Err(violation) if violation.starts_with(property) => {
                self.world.trace_event(None, || What::Fault(format!("expected: {violation}")));
                self.is_ended = true;
                Ok(())
            }
            Err(other_error) => Err(other_error),
        }
    }

    /// Syncs the disks that sync on their own, and passes new events to the contract.
    fn settle(&mut self) -> Result<(), String> {
        loop {
            for (node, event) in
                self.world.typed.recorded_events.iter_mut().flat_map(|events| events.drain(..))
            {
                self.vocabulary.told(node, &event);
            }
            for (node, request) in self.vocabulary.replies() {
                let node_index = self.node_index(node)?;
                let input = Input::Request(request);
                self.world.driver().input(node_index, input).map_err(|e| e.to_string())?;
            }
            if self.world.typed.recorded_events.as_ref().is_some_and(|events| !events.is_empty()) {
                continue;
            }
            let Some(node_index) = self.next_automatic_sync() else {
                return Ok(());
            };
            self.sync_automatically(node_index)?;
        }
    }

    fn sync(&mut self, node_index: usize) -> Result<bool, String> {
        let node = &mut self.world.nodes[node_index];
        if !node.is_up || !node.disk.is_dirty() {
            return Ok(false);
        }
        let target_lsn = node.disk.start_sync();
        self.world.driver().on_sync_finished(node_index, target_lsn).map_err(|e| e.to_string())?;
        Ok(true)
    }

    fn sync_up_to(&mut self, node: NodeId, lsn: Lsn) -> Result<(), String> {
        let node_index = self.node_index(node)?;
        let disk = &mut self.world.nodes[node_index].disk;
        if lsn <= disk.synced_lsn() || lsn > disk.last_lsn() {
            return Err(format!(
                "records {} to {} wait for the disk",
                disk.synced_lsn().next(),
                disk.last_lsn()
            ));
        }
        let target_lsn = disk.start_sync_up_to(lsn);
        let result = self.world.driver().on_sync_finished(node_index, target_lsn);
        result.map_err(|e| e.to_string())
    }

    fn fail_sync(&mut self, node: NodeId) -> Result<(), String> {
        let node_index = self.node_index(node)?;
        let node = &mut self.world.nodes[node_index];
        if !node.is_up || !node.disk.is_dirty() {
            return Err("there is nothing to sync".to_string());
        }
        node.disk.fails_next_sync = true;
        // Take the harder case, in which no unsynced record survives.
        self.world.crash_may_lose_and_tear = (true, false);
        let target_lsn = self.world.nodes[node_index].disk.start_sync();
        self.world.driver().on_sync_finished(node_index, target_lsn).map_err(|e| e.to_string())?;
        self.on_stopped(node_index);
        Ok(())
    }
}
