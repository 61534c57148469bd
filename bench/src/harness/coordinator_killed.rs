//! Kills the coordinator at each step of a transaction in which all participants vote yes, under
//! each protocol. Measures the outcome, how long participants block, and how many keep their locks.
//! Runs in virtual time, so results are exact and the same on every machine.
//!
//! The participants are nodes 1 to 3, and the coordinator is another node. A message takes 1 ms and
//! a sync 0.1 ms. In a half-done step, only the first participant has received the message.

use crate::replicated::OverRaft;
use bytes::Bytes;
use comfy_table::{Table, presets};
use consensus_core::{
    Algorithm, Input, NodeId, Time, Token,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Vote},
    replicated,
    sim::{Step as WorldStep, World, measure::Laboratory},
    sorted::SortedMap,
};
use std::{fmt, time::Duration};
use threephase::{Mode, ThreePhase};
use twophase::TwoPhase;

const PARTICIPANTS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Participants that do not receive the message of a half-done step.
const UNREACHED_PARTICIPANTS: [NodeId; 2] = [NodeId(2), NodeId(3)];
const MESSAGE_DELAY: Duration = Duration::from_millis(1);
const SYNC_TIME: Duration = Duration::from_micros(100);
/// Longer than any election with default options.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// A participant that is blocked for this long stays blocked until the failure is repaired.
pub const WATCHED: Duration = Duration::from_secs(60);

/// The step at which the coordinator is killed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// Only the first participant has received the request to vote.
    OneAsked,
    /// All have received it.
    AllAsked,
    /// All have voted, and the coordinator has not received the votes.
    AllVoted,
    /// Only the first participant has received the pre-commit.
    OnePreCommitted,
    /// All have received it.
    AllPreCommitted,
    /// The coordinator has decided, and no participant knows the decision.
    Decided,
    /// Only the first participant has received the decision.
    OneTold,
    /// All have received it.
    AllTold,
}

impl Step {
    /// All steps, in order.
    pub const ALL: [Self; 8] = [
        Self::OneAsked,
        Self::AllAsked,
        Self::AllVoted,
        Self::OnePreCommitted,
        Self::AllPreCommitted,
        Self::Decided,
        Self::OneTold,
        Self::AllTold,
    ];

    const fn description(self) -> &'static str {
        match self {
            Self::OneAsked => "one was asked",
            Self::AllAsked => "all were asked",
            Self::AllVoted => "all have voted",
            Self::OnePreCommitted => "one was pre-committed",
            Self::AllPreCommitted => "all were pre-committed",
            Self::Decided => "decided, nobody told",
            Self::OneTold => "one was told",
            Self::AllTold => "all were told",
        }
    }

    const fn drops_messages(self) -> bool {
        matches!(self, Self::OneAsked | Self::OnePreCommitted | Self::OneTold | Self::Decided)
    }
}

/// How the transaction ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// All involved participants reached the same outcome.
    Ended(Outcome),
    /// Blocked until the failure was repaired, then reached the same outcome everywhere.
    Blocked(Outcome),
    /// Participants reached different outcomes.
    Diverged,
}

/// The result of one protocol at one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cell {
    /// How the transaction ended.
    pub ending: Ending,
    /// Time from the kill until the last participant that voted learned the outcome, at most
    /// [`WATCHED`].
    pub blocked: Duration,
    /// The number of participants that still held locks after that time.
    pub locks: usize,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome_name = |outcome: &Outcome| match outcome {
            Outcome::Commit => "commit",
            Outcome::Abort => "abort",
        };
        let blocked_ms = self.blocked.as_secs_f64() * 1000.0;
        match &self.ending {
            Ending::Ended(outcome) => {
                write!(f, "{} after {blocked_ms:.1} ms", outcome_name(outcome))
            }
            Ending::Blocked(outcome) => {
                write!(f, "blocks, {} hold locks; then {}", self.locks, outcome_name(outcome))
            }
            Ending::Diverged => f.write_str("diverges"),
        }
    }
}

/// The results of all protocols at one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    /// The step at which the coordinator was killed.
    pub step: Step,
    /// Whether the first participant is partitioned from the others at the same moment.
    pub partition: bool,
    /// In the order of [`PROTOCOLS`]. `None` if the protocol has no such step.
    pub cells: [Option<Cell>; 4],
}

/// Columns of the table.
pub const PROTOCOLS: [&str; 4] =
    ["2PC", "3PC", "3PC, quorum (E3PC)", "2PC, coordinator replicated"];

/// A protocol's cluster configuration and message names.
struct ProtocolSetup<O> {
    node_count: usize,
    options: O,
    prepare_message: &'static str,
    pre_commit_message: Option<&'static str>,
    decision_message: &'static str,
}

/// Measures all rows: every step without a partition, then with one.
///
/// # Errors
/// If a run does not reach its step, or violates a property other than atomicity.
pub fn rows() -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for is_partitioned in [false, true] {
        for step in Step::ALL {
            let three_phase = |mode| ProtocolSetup {
                node_count: 4,
                options: threephase::Options {
                    mode,
                    coordinator: Some(NodeId(4)),
                    ..Default::default()
                },
                prepare_message: "CanCommit",
                pre_commit_message: Some("PreCommit"),
                decision_message: "DoCommit",
            };
            let two_phase = ProtocolSetup {
                node_count: 4,
                options: twophase::Options { coordinator: Some(NodeId(4)), ..Default::default() },
                prepare_message: "Prepare",
                pre_commit_message: None,
                decision_message: "Decision",
            };
            let replicated = ProtocolSetup {
                node_count: 6,
                options: replicated::Options { replicas: Some(3), ..Default::default() },
                prepare_message: two_phase.prepare_message,
                pre_commit_message: None,
                decision_message: two_phase.decision_message,
            };
            let cells = [
                run_trial::<TwoPhase>(&two_phase, step, is_partitioned),
                run_trial::<ThreePhase>(&three_phase(Mode::Classic), step, is_partitioned),
                run_trial::<ThreePhase>(&three_phase(Mode::Quorum), step, is_partitioned),
                run_trial::<OverRaft>(&replicated, step, is_partitioned),
            ];
            let [a, b, c, d] = cells;
            rows.push(Row { step, partition: is_partitioned, cells: [a?, b?, c?, d?] });
        }
    }
    Ok(rows)
}

/// The table as text, for a terminal or a page.
#[must_use]
pub fn render(rows: &[Row]) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    let header = ["killed when", "network"].into_iter().chain(PROTOCOLS);
    table.set_header(header);
    for row in rows {
        let network = match row.partition {
            true => "1 / 2 3",
            false => "whole",
        };
        let cells = row.cells.iter();
        let cells = cells.map(|cell| cell.map_or_else(|| "–".to_owned(), |cell| cell.to_string()));
        let mut line = vec![row.step.description().to_owned(), network.to_owned()];
        line.extend(cells);
        table.add_row(line);
    }
    table.to_string()
}

/// One run.
struct KillTrial<A: Algorithm> {
    world: World<A>,
    coordinator: NodeId,
    /// When each participant voted yes, and when it received the outcome.
    voted_at: SortedMap<NodeId, Time>,
    outcomes: SortedMap<NodeId, (Time, Outcome)>,
    has_diverged: bool,
    /// Messages sent of each kind before the transaction.
    sent_before: SortedMap<&'static str, u64>,
}

fn run_trial<A>(
    setup: &ProtocolSetup<A::Options>,
    step: Step,
    is_partitioned: bool,
) -> Result<Option<Cell>, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let is_pre_commit_step = matches!(step, Step::OnePreCommitted | Step::AllPreCommitted);
    if is_pre_commit_step && setup.pre_commit_message.is_none() {
        return Ok(None);
    }
    let laboratory = Laboratory {
        nodes: setup.node_count,
        options: setup.options.clone(),
        delay: MESSAGE_DELAY,
        sync: SYNC_TIME,
        settle: SETTLE_TIME,
        ..Laboratory::default()
    };
    let world = laboratory.world::<A>()?;
    let leader = world.protocol(NodeId(4)).and_then(A::leader);
    let coordinator = leader.ok_or("nobody coordinates")?;
    let mut trial = KillTrial {
        world,
        coordinator,
        voted_at: SortedMap::new(),
        outcomes: SortedMap::new(),
        has_diverged: false,
        sent_before: SortedMap::new(),
    };
    trial.warm_up(setup)?;
    trial.run_to_step(setup, step)?;
    let killed_at = trial.world.now();
    trial.world.crash(index_of(coordinator), None);
    if is_partitioned {
        trial.set_partitioned(true);
    }
    trial.run_until(killed_at + WATCHED)?;
    let lock_holder_count = trial.in_doubt_count();
    let blocked_time = match lock_holder_count {
        0 => {
            let last_outcome_at = trial.outcomes.values().map(|(time, _)| *time).max();
            last_outcome_at.unwrap_or(killed_at).since(killed_at)
        }
        _ => WATCHED,
    };
    // After the repair every participant must end with the same outcome.
    trial.set_partitioned(false);
    trial.set_coordinator_links_cut(false, &PARTICIPANTS);
    trial.restart_coordinator()?;
    trial.run_until(killed_at + WATCHED * 2)?;
    let ending = trial.final_state(lock_holder_count)?;
    Ok(Some(Cell { ending, blocked: blocked_time, locks: lock_holder_count }))
}

const fn index_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl<A> KillTrial<A>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    /// Runs a warm-up transaction, from which the coordinator learns which nodes are up.
    fn warm_up(&mut self, setup: &ProtocolSetup<A::Options>) -> Result<(), String> {
        self.begin(Token(1))?;
        self.run_until(self.world.now() + SETTLE_TIME)?;
        (self.voted_at, self.outcomes) = Default::default();
        let message_kinds = [
            Some(setup.prepare_message),
            Some("Vote"),
            setup.pre_commit_message,
            Some("Attempted"),
            Some(setup.decision_message),
        ];
        let kind_and_sent_count = |kind: &'static str| (kind, self.world.sent_of(kind));
        self.sent_before = message_kinds.into_iter().flatten().map(kind_and_sent_count).collect();
        Ok(())
    }

    fn begin(&mut self, token: Token) -> Result<(), String> {
        let work = Bytes::from_static(b"work");
        let work = PARTICIPANTS.map(|node| (node, work.clone())).to_vec();
        self.submit_request(self.coordinator, Request::Begin { token, work })
    }

    /// Runs until `step` is reached, first disconnecting the participants that the step excludes.
    fn run_to_step(&mut self, setup: &ProtocolSetup<A::Options>, step: Step) -> Result<(), String> {
        if step == Step::OneAsked {
            self.set_coordinator_links_cut(true, &UNREACHED_PARTICIPANTS);
        }
        self.begin(Token(2))?;
        self.run_until_sent(setup.prepare_message, 1)?;
        if matches!(step, Step::OneAsked | Step::AllAsked) {
            return Ok(());
        }
        self.run_until_sent("Vote", PARTICIPANTS.len() as u64)?;
        if step == Step::AllVoted {
            return Ok(());
        }
        if let Some(pre_commit_message) = setup.pre_commit_message {
            if step == Step::OnePreCommitted {
                self.set_coordinator_links_cut(true, &UNREACHED_PARTICIPANTS);
            }
            self.run_until_sent(pre_commit_message, 1)?;
            if matches!(step, Step::OnePreCommitted | Step::AllPreCommitted) {
                return Ok(());
            }
            self.run_until_sent("Attempted", PARTICIPANTS.len() as u64)?;
        }
        match step {
            Step::Decided => self.set_coordinator_links_cut(true, &PARTICIPANTS),
            step if step.drops_messages() => {
                self.set_coordinator_links_cut(true, &UNREACHED_PARTICIPANTS)
            }
            _ => {}
        }
        self.run_until_sent(setup.decision_message, 1)
    }

    fn set_coordinator_links_cut(&mut self, is_cut: bool, peers: &[NodeId]) {
        for node in peers {
            match is_cut {
                true => self.world.cut(self.coordinator, *node),
                false => self.world.mend(self.coordinator, *node),
            }
        }
    }

    /// Partitions the first participant from all other nodes, or reconnects it.
    fn set_partitioned(&mut self, is_partitioned: bool) {
        let first_participant = PARTICIPANTS[0];
        for node in (2..=6).map(NodeId) {
            for (from, to) in [(first_participant, node), (node, first_participant)] {
                match is_partitioned {
                    true => self.world.cut(from, to),
                    false => self.world.mend(from, to),
                }
            }
        }
    }

    fn restart_coordinator(&mut self) -> Result<(), String> {
        let start_result = self.world.start(index_of(self.coordinator));
        self.record_divergence(start_result.map(drop))
    }

    /// Records divergence as a result. Any other violation is an error.
    fn record_divergence(
        &mut self,
        result: Result<(), consensus_core::Violation>,
    ) -> Result<(), String> {
        match result {
            Err(violation) if violation.property == "ac1_agreement" => {
                self.has_diverged = true;
                Ok(())
            }
            result => result.map_err(|violation| violation.to_string()),
        }
    }

    fn submit_request(&mut self, node: NodeId, request: Request) -> Result<(), String> {
        let input_result = self.world.input(index_of(node), Input::Request(request));
        self.record_divergence(input_result.map(drop))?;
        self.run_participants()
    }

    /// Plays the participants, which vote yes and apply each outcome immediately.
    fn run_participants(&mut self) -> Result<(), String> {
        loop {
            let events = self.world.take_told();
            if events.is_empty() {
                return Ok(());
            }
            let now = self.world.now();
            for (node, event) in events {
                let outcome_storage = Kept::Resource;
                let request = match event {
                    Event::Prepare { transaction, work } => {
                        self.voted_at.insert(node, now);
                        let vote = Vote::Yes { redo: work };
                        Request::Vote { transaction, vote }
                    }
                    Event::Commit { transaction, .. } => {
                        self.outcomes.entry(node).or_insert((now, Outcome::Commit));
                        Request::Done { transaction, kept: outcome_storage }
                    }
                    Event::Abort { transaction } => {
                        self.outcomes.entry(node).or_insert((now, Outcome::Abort));
                        Request::Done { transaction, kept: outcome_storage }
                    }
                    _ => continue,
                };
                let input_result = self.world.input(index_of(node), Input::Request(request));
                self.record_divergence(input_result.map(drop))?;
            }
        }
    }

    fn step(&mut self) -> Result<bool, String> {
        let step_result = self.world.step();
        let is_idle = matches!(step_result, Ok(WorldStep::Idle));
        self.record_divergence(step_result.map(drop))?;
        self.run_participants()?;
        Ok(!is_idle && !self.has_diverged)
    }

    /// Runs until `count` messages of a kind have been sent.
    fn run_until_sent(&mut self, kind: &str, count: u64) -> Result<(), String> {
        let deadline = self.world.now() + WATCHED;
        let count = count + self.sent_before.get(kind).copied().unwrap_or_default();
        while self.world.sent_of(kind) < count {
            if self.world.now() > deadline || !self.step()? {
                return Err(format!("{}: {count} {kind} were never sent", A::NAME));
            }
        }
        Ok(())
    }

    fn run_until(&mut self, deadline: Time) -> Result<(), String> {
        while self.world.next().is_some_and(|next| next <= deadline) && self.step()? {}
        Ok(())
    }

    /// How many participants have voted and do not know the outcome.
    fn in_doubt_count(&self) -> usize {
        let in_doubt = self.voted_at.keys().filter(|node| !self.outcomes.contains_key(node));
        in_doubt.count()
    }

    fn final_state(&self, lock_holder_count: usize) -> Result<Ending, String> {
        let mut outcomes = self.outcomes.values().map(|(_, outcome)| *outcome);
        let Some(first_outcome) = outcomes.next() else {
            return Err(format!("{}: no node learned an outcome", A::NAME));
        };
        if self.has_diverged || outcomes.any(|outcome| outcome != first_outcome) {
            return Ok(Ending::Diverged);
        }
        if self.in_doubt_count() > 0 {
            return Err(format!("{}: still blocked after every fault was healed", A::NAME));
        }
        Ok(match lock_holder_count {
            0 => Ending::Ended(first_outcome),
            _ => Ending::Blocked(first_outcome),
        })
    }
}
