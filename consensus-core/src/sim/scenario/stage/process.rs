//! Steps that control processes and timers, or let the cluster run freely.

use super::{STEPS, Stage, TIMEOUT};
use crate::{
    Algorithm, Input, NodeId, Time,
    sim::{
        disk::Keep,
        scenario::{
            play::Words,
            step::{Expect, Link, NodeSelector},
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
    pub(super) fn crash(&mut self, targets: NodeSelector, keep: Keep) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            let crashed = self.world.crash(node_index, Some(keep));
            if !crashed && targets != NodeSelector::All {
                return Err("it is already down".to_string());
            }
            self.world.nodes[node_index].paused = 0;
            self.pace.syncing[node_index] = None;
            self.vocabulary.crashed(self.world.nodes[node_index].id);
            self.forget_wiped(node_index);
        }
        Ok(())
    }

    /// Makes the contract forget a node's state once both its process and its disk are gone.
    pub(super) fn forget_wiped(&mut self, node_index: usize) {
        let node = &self.world.nodes[node_index];
        if !node.is_up && node.disk.damage.is_some() {
            self.vocabulary.wiped(node.id);
        }
    }

    /// Starts a node. Returns whether it was down and is now running.
    fn start(&mut self, node_index: usize) -> Result<bool, String> {
        let started = self.world.start(node_index).map_err(|e| e.to_string())?;
        if started {
            self.vocabulary.restarted(self.world.nodes[node_index].id);
        }
        Ok(started)
    }

    pub(super) fn restart(&mut self, targets: NodeSelector) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            let damage = self.world.nodes[node_index].disk.damage;
            let started = self.start(node_index)?;
            match damage {
                Some(kind) => {
                    let text = format!("does not start: {kind}");
                    self.world.note(Some(node_index), || What::Fault(text));
                }
                None if !started && targets != NodeSelector::All => {
                    return Err("it is already running".to_string());
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn tick(&mut self, timer: &str, node: NodeId) -> Result<(), String> {
        let node_index = self.node_index(node)?;
        let Some(process) = &mut self.world.typed.processes[node_index] else {
            return Err("it is down".to_string());
        };
        let set: Vec<_> = process.timers.iter().map(|(_, timer)| timer).collect();
        let matching = set
            .iter()
            .find(|set| format!("{set:?}").starts_with(timer))
            .copied();
        let Some(matching) = matching else {
            return Err(format!("no such timer is set; the timers are {set:?}"));
        };
        process.timers.cancel(matching);
        self.input(node_index, Input::Timer(matching))
    }

    /// The earliest timer deadline in the cluster, and its node.
    pub(super) fn next_timer(&self) -> Option<(Time, usize)> {
        let nodes = self.world.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| node.paused == 0)
            .filter_map(|(node_index, _)| Some((self.world.next_wake(node_index)?, node_index)))
            .min()
    }

    pub(super) fn advance(&mut self, span: Duration) -> Result<(), String> {
        let end = self.world.now() + span;
        while let Some((deadline, node_index)) = self.next_timer()
            && deadline <= end
        {
            self.expire(deadline, node_index)?;
        }
        self.world.now = end.as_nanos();
        Ok(())
    }

    pub(super) fn expire(&mut self, deadline: Time, node_index: usize) -> Result<(), String> {
        self.world.now = self.world.now.max(deadline.as_nanos());
        let now = self.world.now();
        let Some(process) = &mut self.world.typed.processes[node_index] else {
            return Ok(());
        };
        match process.timers.pop(now) {
            Some(timer) => self.input(node_index, Input::Timer(timer)),
            None => Ok(()),
        }
    }

    pub(super) fn heal(&mut self) -> Result<(), String> {
        self.held.clear();
        self.waiting.clear();
        self.pace.heal();
        self.heal_link(&Link::ALL)?;
        for node_index in 0..self.pace.disks.len() {
            self.start(node_index)?;
            if self.world.nodes[node_index].paused > 0 {
                self.world.resume(node_index).map_err(|e| e.to_string())?;
            }
        }
        self.settle()
    }

    /// Runs freely. Returns true once no request is pending and nothing is in flight.
    pub(super) fn free(&mut self) -> Result<bool, String> {
        self.move_until(|stage| stage.vocabulary.waiting() == 0 && stage.next_free().is_empty())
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
            let next = stage.next_timer().map(|(deadline, _)| deadline);
            stage.next_free().is_empty() && next.is_none_or(|deadline| deadline > end)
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
            match (self.rng.pick(&free), self.next_timer()) {
                (Some(slot), _) => self.carry(slot)?,
                (None, Some((deadline, node_index))) if deadline <= end => {
                    self.expire(deadline, node_index)?
                }
                (None, _) => return Ok(false),
            }
            self.settle()?;
        }
        Ok(false)
    }

    /// Delivers messages in order and fires only the timers of `node`, until it leads.
    pub(super) fn elect(&mut self, node: NodeId) -> Result<(), String> {
        let node_index = self.node_index(node)?;
        let end = self.world.now() + TIMEOUT;
        for _ in 0..STEPS {
            let process = self.world.typed.processes[node_index].as_ref();
            let process = process.ok_or("it is down")?;
            if process.protocol.leader() == Some(node) {
                return Ok(());
            }
            let timer = self.world.next_wake(node_index);
            match (self.next_free().first(), timer) {
                (Some(slot), _) => self.carry(*slot)?,
                (None, Some(deadline)) if deadline <= end => self.expire(deadline, node_index)?,
                (None, _) => break,
            }
        }
        Err(format!("{} is not elected", trace::name(node)))
    }

    pub(super) fn unfinished(&self) -> String {
        format!(
            "{} requests have no response and {} messages are in flight after {} messages or {TIMEOUT:?}",
            self.vocabulary.waiting(),
            self.next_free().len(),
            STEPS
        )
    }
}
