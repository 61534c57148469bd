//! The cluster of a scenario, and the dispatch of its steps.

mod expect;
mod mail;
mod process;
mod time;

use super::{
    play::{Configure, Transcript, Words},
    step::{self, Choice, Expect, Step, Who},
};
use crate::{
    Algorithm, Input, Lsn, Members, NodeId, Wire as _,
    sim::{
        chance::Chance,
        trace::{self, What},
        world::{AnyWorld as _, Hooked, Watch, World, WorldConfig},
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::time::Duration;
use time::Pace;

/// The virtual time within which a freely running cluster must converge.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The same limit in messages, for protocols that duel.
const STEPS: usize = 20_000;

pub(super) struct Stage<A: Algorithm, W> {
    world: Hooked<A>,
    words: W,
    /// Sync durations and message delays while time passes.
    pace: Pace,
    /// Patterns of held messages, which move only in steps that name them.
    held: Vec<Choice>,
    /// IDs of individually held messages.
    waiting: Vec<u64>,
    /// The ID and release time of messages that were held.
    resent: Vec<(u64, u64)>,
    chance: Chance,
    /// Whether syncs take their configured time. False while the cluster runs freely.
    is_timed: bool,
    /// Whether a valid final step has run, followed only by expectations.
    pub(super) is_ended: bool,
}

/// Checks that a line parses, without running anything.
pub(super) fn read<A: Algorithm, W: Words<A>>(
    line: &str,
    configure: &Configure<'_, A::Options>,
) -> Result<(), String> {
    if line.is_empty() {
        return Ok(());
    }
    match step::read(line)? {
        Step::Algorithm(names) if !names.iter().any(|name| name == A::NAME) => {
            Err(format!("this is not {}", A::NAME))
        }
        Step::Nodes { options, .. } => {
            let mut chosen = A::Options::default();
            let mut set = options.iter();
            set.try_for_each(|(name, value)| match name.as_str() {
                REST => rest(value).map(|_| ()),
                _ => configure(&mut chosen, name, value),
            })
        }
        Step::Message(_, choice) | Step::Expect(Expect::Sent(choice)) => {
            is_kind::<A>(choice.kind.as_deref())
        }
        Step::Expect(Expect::NoMessage { kind, .. }) => is_kind::<A>(kind.as_deref()),
        Step::Expect(Expect::Contract(words)) | Step::Until(Expect::Contract(words)) => {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let judged = W::default().expect(&words).is_some();
            judged
                .then_some(())
                .ok_or_else(|| step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES))
        }
        Step::Contract(words) => {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let asked = W::default().request(&words).is_some();
            asked
                .then_some(())
                .ok_or_else(|| step::unknown(&words, W::STEPS, W::EXAMPLES))
        }
        _ => Ok(()),
    }
}

/// Checks that the message kind exists. An unknown kind is never in flight, so a mistyped step
/// could pass unnoticed.
fn is_kind<A: Algorithm>(kind: Option<&str>) -> Result<(), String> {
    let known = A::Message::KINDS;
    match kind {
        Some(kind) if !known.is_empty() && !known.contains(&kind) => Err(format!(
            "`{kind}` is not a message type of {}; choose from {}",
            A::NAME,
            known.join(", ")
        )),
        _ => Ok(()),
    }
}

/// The option that enables quiescence, for any algorithm.
const REST: &str = "rest";

fn rest(after: &str) -> Result<u8, String> {
    let after = after.parse();
    after.map_err(|_| format!("`{REST}` is a number of heartbeats up to {}", u8::MAX))
}

impl<A: Algorithm, W: Words<A>> Stage<A, W> {
    pub(super) fn set(
        count: u16,
        options: &[(String, String)],
        configure: &Configure<'_, A::Options>,
        line: &str,
        watch: Option<Watch<A>>,
    ) -> Result<Self, String> {
        let members = Members::new((1..=count).map(NodeId)).map_err(|e| e.to_string())?;
        let (mut chosen, mut quiesce_after) = (A::Options::default(), None);
        for (name, value) in options {
            if name == REST {
                quiesce_after = Some(rest(value)?);
            } else {
                configure(&mut chosen, name, value)?;
            }
        }
        let config = WorldConfig::constant(Duration::from_millis(1), Duration::ZERO);
        let mut world = Hooked::new(World::new(1, members, chosen, config)?);
        world.by_hand = true;
        world.typed.observe();
        world.trace = Some(Vec::new());
        world.hooks.watch = watch;
        world.quiesce_after = quiesce_after;
        world.note(None, || What::Note(line.to_string()));
        let mut stage = Self {
            world,
            words: W::default(),
            pace: Pace::new(usize::from(count)),
            held: Vec::new(),
            waiting: Vec::new(),
            resent: Vec::new(),
            chance: Chance::new(1, 1),
            is_timed: false,
            is_ended: false,
        };
        for place in 0..usize::from(count) {
            stage.world.start(place).map_err(|e| e.to_string())?;
        }
        stage.settle()?;
        Ok(stage)
    }

    pub(super) fn transcript(&self, title: &str) -> Transcript {
        Transcript {
            title: title.to_string(),
            nodes: self.pace.disks.len() as u16,
            happenings: self.world.trace.clone().unwrap_or_default(),
        }
    }

    fn place(&self, node: NodeId) -> Result<usize, String> {
        self.world.members.position(node).ok_or_else(|| {
            let known = self.world.members.iter().map(trace::name);
            let known = known.collect::<Vec<_>>().join(", ");
            format!("there is no node {}; there are {known}", trace::name(node))
        })
    }

    fn places(&self, who: Who) -> Result<Vec<usize>, String> {
        match who {
            Who::One(node) => Ok(vec![self.place(node)?]),
            Who::All => Ok((0..self.pace.disks.len()).collect()),
        }
    }

    pub(super) fn play(&mut self, step: Step, line: &str) -> Result<(), String> {
        match &step {
            Step::Breaks(..) => {}
            // Use the same text as when the time passes in several small steps.
            Step::Pass(span) => self
                .world
                .note(None, || What::Note(format!("pass {span:?}"))),
            _ => self.world.note(None, || What::Note(line.to_string())),
        }
        if !matches!(step, Step::Pass(_)) {
            self.world.now += 1_000_000;
        }
        self.is_timed = !step.is_free();
        if !matches!(step, Step::Expect(_)) {
            self.is_ended = false;
        }
        match step {
            Step::Nodes { .. } | Step::Algorithm(_) => {
                return Err("there are nodes already".to_string());
            }
            Step::Disk { who, syncs } => {
                for place in self.places(who)? {
                    self.pace.disks[place] = syncs;
                }
            }
            Step::Seed(seed) => self.seed(seed),
            Step::Pass(span) => {
                self.pass(span)?;
                self.is_ended = true;
            }
            Step::Delay(link, span) => self.delay(&link, span)?,
            Step::Lose(link, rate) => self.lose_share(&link, rate)?,
            Step::Cut(links) => self.cut(&links)?,
            Step::Mend(links) => self.mend(&links)?,
            Step::Pause(who) => self.pause(who)?,
            Step::Resume(who) => self.resume(who)?,
            Step::OneMessage(verb, id) => self.one_message(verb, id)?,
            Step::Message(verb, choice) => self.message(verb, &choice)?,
            Step::DeliverAll => self.deliver_all()?,
            Step::Inject { from, to, bytes } => self.inject(from, to, bytes)?,
            Step::Sync(who) => {
                let mut any = false;
                for place in self.places(who)? {
                    any |= self.sync(place)?;
                }
                if !any {
                    return Err("there is nothing to sync".to_string());
                }
            }
            Step::SyncUpTo(node, record) => self.sync_up_to(node, Lsn(record))?,
            Step::FailSync(node) => self.fail_sync(node)?,
            Step::Crash(who, keep) => self.crash(who, keep)?,
            Step::Restart(who) => self.restart(who)?,
            Step::Wipe(node) => {
                let place = self.place(node)?;
                self.world.nodes[place].disk.damage = Some(crate::fault::FaultKind::Wipe);
                let text = "its disk is emptied".to_string();
                self.world.note(Some(place), || What::Fault(text));
                self.forget_wiped(place);
            }
            Step::Reclaim(node) => {
                let place = self.place(node)?;
                let before = self.world.nodes[place].disk.last().next();
                self.input(place, Input::Reclaim(before))?;
            }
            Step::Report { lost, at } => {
                self.place(lost)?;
                self.input(self.place(at)?, Input::Unreachable(lost))?;
            }
            Step::Tick { timer, node } => self.tick(&timer, node)?,
            Step::Advance(span) => self.advance(span)?,
            Step::Heal => self.heal()?,
            Step::UntilConverged => {
                if !self.free()? {
                    return Err(self.unfinished());
                }
                self.is_ended = true;
            }
            Step::Until(expect) => self.until(&expect)?,
            Step::Run(span) => self.run(span)?,
            Step::Elect(node) => self.elect(node)?,
            Step::Expect(expect) => return self.expect(&expect),
            Step::Breaks(property, step) => return self.breaks(&property, *step, line),
            Step::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let (node, request) = self
                    .words
                    .request(&words)
                    .ok_or_else(|| step::unknown(&words, W::STEPS, W::EXAMPLES))??;
                let place = self.place(node)?;
                self.input(place, Input::Request(request))?;
            }
        }
        self.settle()
    }

    fn input(&mut self, place: usize, input: Input<A>) -> Result<(), String> {
        match self.world.driver().input(place, input) {
            Ok(true) => self.settle(),
            Ok(false) => Err(format!(
                "{} is down",
                trace::name(self.world.nodes[place].id)
            )),
            Err(violation) => Err(violation.to_string()),
        }
    }

    /// Runs a step that must violate `property`, which the algorithm does not guarantee.
    fn breaks(&mut self, property: &str, step: Step, line: &str) -> Result<(), String> {
        if !A::EXPECTED.contains(&property) {
            return Err(format!(
                "{} always promises `{property}`; it may break {:?}",
                A::NAME,
                A::EXPECTED
            ));
        }
        match self.play(step, line) {
            Ok(()) => Err("everything still holds".to_string()),
            Err(violation) if violation.starts_with(property) => {
                self.world
                    .note(None, || What::Fault(format!("expected: {violation}")));
                self.is_ended = true;
                Ok(())
            }
            Err(other) => Err(other),
        }
    }

    /// Syncs the disks that sync on their own, and passes new events to the contract.
    fn settle(&mut self) -> Result<(), String> {
        loop {
            for (node, event) in self
                .world
                .typed
                .told
                .iter_mut()
                .flat_map(|told| told.drain(..))
            {
                self.words.told(node, &event);
            }
            for (node, request) in self.words.replies() {
                let place = self.place(node)?;
                let input = Input::Request(request);
                self.world
                    .driver()
                    .input(place, input)
                    .map_err(|e| e.to_string())?;
            }
            if self
                .world
                .typed
                .told
                .as_ref()
                .is_some_and(|told| !told.is_empty())
            {
                continue;
            }
            let Some(place) = self.next_automatic_sync() else {
                return Ok(());
            };
            self.sync_automatically(place)?;
        }
    }

    fn sync(&mut self, place: usize) -> Result<bool, String> {
        let node = &mut self.world.nodes[place];
        if !node.is_up || !node.disk.is_dirty() {
            return Ok(false);
        }
        let upto = node.disk.start_sync();
        self.world
            .driver()
            .sync_ended(place, upto)
            .map_err(|e| e.to_string())?;
        Ok(true)
    }

    fn sync_up_to(&mut self, node: NodeId, record: Lsn) -> Result<(), String> {
        let place = self.place(node)?;
        let disk = &mut self.world.nodes[place].disk;
        if record <= disk.synced() || record > disk.last() {
            return Err(format!(
                "records {} to {} wait for the disk",
                disk.synced().next(),
                disk.last()
            ));
        }
        let upto = disk.start_sync_up_to(record);
        let ended = self.world.driver().sync_ended(place, upto);
        ended.map_err(|e| e.to_string())
    }

    fn fail_sync(&mut self, node: NodeId) -> Result<(), String> {
        let place = self.place(node)?;
        let node = &mut self.world.nodes[place];
        if !node.is_up || !node.disk.is_dirty() {
            return Err("there is nothing to sync".to_string());
        }
        node.disk.fails = true;
        // Take the harder case, in which no unsynced record survives.
        self.world.loses = (true, false);
        let upto = self.world.nodes[place].disk.start_sync();
        self.world
            .driver()
            .sync_ended(place, upto)
            .map_err(|e| e.to_string())?;
        self.words.crashed(self.world.nodes[place].id);
        self.forget_wiped(place);
        Ok(())
    }
}
