//! Steps that control processes and timers, or let the cluster run freely.

use super::{STEPS, Stage, TIMEOUT};
use crate::{
    Algorithm, Input, NodeId, Time,
    sim::{
        disk::Keep,
        scenario::{
            play::Words,
            step::{Expect, Link, Who},
        },
        trace::{self, What},
        world::AnyWorld as _,
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::time::Duration;

impl<A: Algorithm, W: Words<A>> Stage<A, W> {
    pub(super) fn crash(&mut self, who: Who, keep: Keep) -> Result<(), String> {
        for place in self.places(who)? {
            let crashed = self.world.crash(place, Some(keep));
            if !crashed && who != Who::All {
                return Err("it is already down".to_string());
            }
            self.world.nodes[place].paused = 0;
            self.pace.syncing[place] = None;
            self.words.crashed(self.world.nodes[place].id);
            self.forget_wiped(place);
        }
        Ok(())
    }

    /// Makes the contract forget a node's state once both its process and its disk are gone.
    pub(super) fn forget_wiped(&mut self, place: usize) {
        let node = &self.world.nodes[place];
        if !node.is_up && node.disk.damage.is_some() {
            self.words.wiped(node.id);
        }
    }

    /// Starts a node. Returns whether it was down and is now running.
    fn start(&mut self, place: usize) -> Result<bool, String> {
        let started = self.world.start(place).map_err(|e| e.to_string())?;
        if started {
            self.words.restarted(self.world.nodes[place].id);
        }
        Ok(started)
    }

    pub(super) fn restart(&mut self, who: Who) -> Result<(), String> {
        for place in self.places(who)? {
            let damage = self.world.nodes[place].disk.damage;
            let started = self.start(place)?;
            match damage {
                Some(kind) => {
                    let text = format!("does not start: {kind}");
                    self.world.note(Some(place), || What::Fault(text));
                }
                None if !started && who != Who::All => {
                    return Err("it is already running".to_string());
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn tick(&mut self, timer: &str, node: NodeId) -> Result<(), String> {
        let place = self.place(node)?;
        let Some(process) = &mut self.world.typed.processes[place] else {
            return Err("it is down".to_string());
        };
        let set: Vec<_> = process.timers.iter().map(|(_, timer)| timer).collect();
        let found = set
            .iter()
            .find(|set| format!("{set:?}").starts_with(timer))
            .copied();
        let Some(found) = found else {
            return Err(format!("no such timer is set; the timers are {set:?}"));
        };
        process.timers.cancel(found);
        self.input(place, Input::Timer(found))
    }

    /// The earliest timer deadline in the cluster, and its node.
    pub(super) fn next_timer(&self) -> Option<(Time, usize)> {
        let nodes = self.world.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| node.paused == 0)
            .filter_map(|(place, _)| Some((self.world.next_wake(place)?, place)))
            .min()
    }

    pub(super) fn advance(&mut self, span: Duration) -> Result<(), String> {
        let end = self.world.now() + span;
        while let Some((at, place)) = self.next_timer()
            && at <= end
        {
            self.expire(at, place)?;
        }
        self.world.now = end.as_nanos();
        Ok(())
    }

    pub(super) fn expire(&mut self, at: Time, place: usize) -> Result<(), String> {
        self.world.now = self.world.now.max(at.as_nanos());
        let now = self.world.now();
        let Some(process) = &mut self.world.typed.processes[place] else {
            return Ok(());
        };
        match process.timers.pop(now) {
            Some(timer) => self.input(place, Input::Timer(timer)),
            None => Ok(()),
        }
    }

    pub(super) fn heal(&mut self) -> Result<(), String> {
        self.held.clear();
        self.waiting.clear();
        self.pace.heal();
        self.mend(&Link::ALL)?;
        for place in 0..self.pace.disks.len() {
            self.start(place)?;
            if self.world.nodes[place].paused > 0 {
                self.world.resume(place).map_err(|e| e.to_string())?;
            }
        }
        self.settle()
    }

    /// Runs freely. Returns true once no request is pending and nothing is in flight.
    pub(super) fn free(&mut self) -> Result<bool, String> {
        self.move_until(|stage| stage.words.waiting() == 0 && stage.next_free().is_empty())
    }

    /// Runs freely until the expectation holds.
    pub(super) fn until(&mut self, expect: &Expect) -> Result<(), String> {
        self.is_judged(expect)?;
        if self.move_until(|stage| stage.expect(expect).is_ok())? {
            return Ok(());
        }
        let reason = self.expect(expect).err().unwrap_or_default();
        Err(format!("{reason}; {}", self.unfinished()))
    }

    /// Runs freely for `span`.
    pub(super) fn run(&mut self, span: Duration) -> Result<(), String> {
        let end = self.world.now() + span;
        let passed = |stage: &mut Self| {
            let next = stage.next_timer().map(|(at, _)| at);
            stage.next_free().is_empty() && next.is_none_or(|at| at > end)
        };
        if !self.move_until(passed)? {
            return Err(self.unfinished());
        }
        self.world.now = self.world.now.max(end.as_nanos());
        Ok(())
    }

    /// Delivers messages in random order, and fires timers when nothing is in flight. Returns
    /// whether `done` became true in time.
    fn move_until(&mut self, done: impl Fn(&mut Self) -> bool) -> Result<bool, String> {
        let end = self.world.now() + TIMEOUT;
        for _ in 0..STEPS {
            if done(self) {
                return Ok(true);
            }
            let free = self.next_free();
            match (self.chance.pick(&free), self.next_timer()) {
                (Some(place), _) => self.carry(place)?,
                (None, Some((at, place))) if at <= end => self.expire(at, place)?,
                (None, _) => return Ok(false),
            }
            self.settle()?;
        }
        Ok(false)
    }

    /// Delivers messages in order and fires only the timers of `node`, until it leads.
    pub(super) fn elect(&mut self, node: NodeId) -> Result<(), String> {
        let place = self.place(node)?;
        let end = self.world.now() + TIMEOUT;
        for _ in 0..STEPS {
            let process = self.world.typed.processes[place].as_ref();
            let process = process.ok_or("it is down")?;
            if process.protocol.leader() == Some(node) {
                return Ok(());
            }
            let timer = self.world.next_wake(place);
            match (self.next_free().first(), timer) {
                (Some(flight), _) => self.carry(*flight)?,
                (None, Some(at)) if at <= end => self.expire(at, place)?,
                (None, _) => break,
            }
        }
        Err(format!("{} is not elected", trace::name(node)))
    }

    pub(super) fn unfinished(&self) -> String {
        format!(
            "{} requests have no response and {} messages are in flight after {} messages or {TIMEOUT:?}",
            self.words.waiting(),
            self.next_free().len(),
            STEPS
        )
    }
}
