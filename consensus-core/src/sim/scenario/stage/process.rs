//! Steps that control processes and timers, or let the cluster run freely.

use super::{CONVERGENCE_TIMEOUT, STEPS_MAX, ScenarioCluster};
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

impl<A: Algorithm, W: Words<A>> ScenarioCluster<A, W> {
    pub(super) fn crash(&mut self, targets: NodeSelector, keep: Keep) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            let has_crashed = self.world.crash(node_index, Some(keep));
            if !has_crashed && targets != NodeSelector::All {
                return Err("it is already down".to_string());
            }
            self.on_stopped(node_index);
        }
        Ok(())
    }

    /// Discards the state of a process that has stopped, so that a restart does not inherit it.
    pub(super) fn on_stopped(&mut self, node_index: usize) {
        self.world.nodes[node_index].pause_depth = 0;
        self.timing.syncs_in_flight[node_index] = None;
        self.vocabulary.crashed(self.world.nodes[node_index].id);
        self.forget_node_if_wiped(node_index);
    }

    /// Makes the contract forget a node's state once both its process and its disk are gone.
    pub(super) fn forget_node_if_wiped(&mut self, node_index: usize) {
        let node = &self.world.nodes[node_index];
        if !node.is_up && node.disk.damage.is_some() {
            self.vocabulary.wiped(node.id);
        }
    }

    /// Starts a node. Returns whether it was down and is now running.
    fn start(&mut self, node_index: usize) -> Result<bool, String> {
        let has_started = self.world.start(node_index).map_err(|e| e.to_string())?;
        if has_started {
            self.vocabulary.restarted(self.world.nodes[node_index].id);
        }
        Ok(has_started)
    }

    pub(super) fn restart(&mut self, targets: NodeSelector) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            let damage = self.world.nodes[node_index].disk.damage;
            let has_started = self.start(node_index)?;
            match damage {
                Some(kind) => {
                    let text = format!("does not start: {kind}");
                    self.world.trace_event(Some(node_index), || What::Fault(text));
                }
                None if !has_started && targets != NodeSelector::All => {
                    return Err("it is already running".to_string());
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn tick(&mut self, timer_name: &str, node: NodeId) -> Result<(), String> {
        let node_index = self.node_index(node)?;
        let Some(process) = &mut self.world.typed.processes[node_index] else {
            return Err("it is down".to_string());
        };
        let pending_timers: Vec<_> = process.timers.iter().map(|(_, timer)| timer).collect();
        let matching_timer = pending_timers
            .iter()
            .find(|pending_timer| format!("{pending_timer:?}").starts_with(timer_name))
            .copied();
        let Some(matching_timer) = matching_timer else {
            return Err(format!("no such timer is set; the timers are {pending_timers:?}"));
        };
        process.timers.cancel(matching_timer);
        self.input(node_index, Input::Timer(matching_timer))
    }

    /// The earliest timer deadline in the cluster, and its node.
    pub(super) fn next_timer(&self) -> Option<(Time, usize)> {
        let nodes = self.world.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| node.pause_depth == 0)
            .filter_map(|(node_index, _)| Some((self.world.next_wake(node_index)?, node_index)))
            .min()
    }

    pub(super) fn advance(&mut self, duration: Duration) -> Result<(), String> {
        let end_time = self.world.now() + duration;
        while let Some((deadline, node_index)) = self.next_timer()
            && deadline <= end_time
        {
            self.expire(deadline, node_index)?;
        }
        self.world.now = end_time.as_nanos();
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
        self.held_patterns.clear();
        self.held_ids.clear();
        self.timing.heal();
        self.heal_link(&Link::ALL)?;
        for node_index in 0..self.timing.sync_modes.len() {
            self.start(node_index)?;
            if self.world.nodes[node_index].pause_depth > 0 {
                self.world.resume(node_index).map_err(|e| e.to_string())?;
            }
        }
        self.settle()
    }

    /// Runs freely. Returns true once no request is pending and nothing is in flight.
    pub(super) fn run_until_converged(&mut self) -> Result<bool, String> {
        self.run_until(|cluster| {
            cluster.vocabulary.waiting() == 0 && cluster.deliverable_slots().is_empty()
        })
    }

    /// Runs freely until the expectation holds.
    pub(super) fn run_until_expected(&mut self, expectation: &Expect) -> Result<(), String> {
        self.validate_expectation(expectation)?;
        if self.run_until(|cluster| cluster.check_expectation(expectation).is_ok())? {
            return Ok(());
        }
        let reason = self.check_expectation(expectation).err().unwrap_or_default();
        Err(format!("{reason}; {}", self.describe_pending_work()))
    }

    /// Runs freely for `duration`.
    pub(super) fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let end_time = self.world.now() + duration;
        let has_elapsed = |cluster: &mut Self| {
            let next_deadline = cluster.next_timer().map(|(deadline, _)| deadline);
            cluster.deliverable_slots().is_empty()
                && next_deadline.is_none_or(|deadline| deadline > end_time)
        };
        if !self.run_until(has_elapsed)? {
            return Err(self.describe_pending_work());
        }
        self.world.now = self.world.now.max(end_time.as_nanos());
        Ok(())
    }

    /// Delivers messages in random order, and fires timers when nothing is in flight. Returns
    /// whether `is_done` became true in time.
    fn run_until(&mut self, is_done: impl Fn(&mut Self) -> bool) -> Result<bool, String> {
        let end_time = self.world.now() + CONVERGENCE_TIMEOUT;
        for _ in 0..STEPS_MAX {
            if is_done(self) {
                return Ok(true);
            }
            let deliverable_slots = self.deliverable_slots();
            match (self.rng.pick(&deliverable_slots), self.next_timer()) {
                (Some(slot), _) => self.deliver_if_open(slot)?,
                (None, Some((deadline, node_index))) if deadline <= end_time => {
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
        let end_time = self.world.now() + CONVERGENCE_TIMEOUT;
        for _ in 0..STEPS_MAX {
            let process = self.world.typed.processes[node_index].as_ref();
            let process = process.ok_or("it is down")?;
            if process.protocol.leader() == Some(node) {
                return Ok(());
            }
            let next_deadline = self.world.next_wake(node_index);
            match (self.deliverable_slots().first(), next_deadline) {
                (Some(slot), _) => self.deliver_if_open(*slot)?,
                (None, Some(deadline)) if deadline <= end_time => {
                    self.expire(deadline, node_index)?
                }
                (None, _) => break,
            }
        }
        Err(format!("{} is not elected", trace::name(node)))
    }

    pub(super) fn describe_pending_work(&self) -> String {
        format!(
            "{} requests have no response and {} messages are in flight after {} messages or {CONVERGENCE_TIMEOUT:?}",
            self.vocabulary.waiting(),
            self.deliverable_slots().len(),
            STEPS_MAX
        )
    }
}
