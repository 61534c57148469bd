//! Simulated hosts. They exchange one liveness probe per pair of nodes and report silent nodes, as
//! [`Protocol::may_rest`](crate::Protocol::may_rest) requires.

use super::{Environment, World, environment::ScheduledEvent};
use crate::{Algorithm, Boot, NodeId, Timeouts};
use alloc::{vec, vec::Vec};

/// One host's liveness state for another host.
#[derive(Clone, Copy, Debug)]
struct ProbeState {
    /// The arrival time of the newest probe.
    last_heard_at: u64,
    /// The incarnation that sent it.
    boot: Boot,
    /// How often the peer has been reported since it was last heard, and below, when.
    report_count: u8,
    last_reported_at: u64,
}

pub(super) struct LivenessProbes {
    /// Nanoseconds between two probes.
    probe_interval_nanos: u64,
    /// A node that is silent for this long is reported.
    timeout_nanos: u64,
    /// By receiver and sender.
    probes: Vec<ProbeState>,
    /// The incarnation of each receiver. A new one starts with fresh state.
    receiver_boots: Vec<Boot>,
    /// The reports of the last exchange: the receiver's index, and the unreachable node.
    last_reports: Vec<(usize, NodeId)>,
}

impl LivenessProbes {
    /// Makes all hosts treat a node's next incarnation as new, whatever its boot number.
    pub(super) fn forget_incarnation(&mut self, node_index: usize) {
        self.receiver_boots[node_index] = Boot(0);
        let probes = self.probes.iter_mut().skip(node_index);
        probes.step_by(self.receiver_boots.len()).for_each(|probe| probe.boot = Boot(0));
    }
}

impl<A: Algorithm> World<A> {
    /// Makes the hosts meet the requirements of [`Protocol::may_rest`](crate::Protocol::may_rest),
    /// and calls `prepare` with every node's protocol before it starts. Liveness probes are not
    /// counted as messages.
    ///
    /// # Panics
    /// If the algorithm declares no [timeout](Algorithm::timeouts) after which a node could be
    /// reported.
    pub fn host(&mut self, prepare: fn(&mut A)) {
        let timeouts = A::timeouts(&self.options);
        self.enable_quiescence = Some(prepare);
        self.env.start_probes(&timeouts.expect("a protocol that quiesces has a timeout"));
    }
}

impl Environment {
    /// Makes the hosts exchange liveness probes from now on.
    pub(crate) fn start_probes(&mut self, timeouts: &Timeouts) {
        let timeout_nanos = timeouts.silence_max().as_nanos() as u64;
        let node_count = self.nodes.len();
        let probe = ProbeState {
            last_heard_at: self.now,
            boot: Boot(1),
            report_count: 0,
            last_reported_at: 0,
        };
        self.liveness_probes = Some(LivenessProbes {
            probe_interval_nanos: (timeout_nanos / 4).max(1),
            timeout_nanos,
            probes: vec![probe; node_count * node_count],
            receiver_boots: vec![Boot(1); node_count],
            last_reports: Vec::new(),
        });
        self.schedule(self.now, ScheduledEvent::Probes);
    }

    /// Whether nodes may quiesce, on their own [hosts](World::host) or on those of another group.
    pub(crate) const fn may_quiesce(&self) -> bool {
        self.liveness_probes.is_some() || self.quiesce_after.is_some()
    }

    /// Takes the hosts' latest reports, for their other groups: the receiver's index, and the
    /// unreachable node.
    pub(crate) fn take_unreachable_reports(&mut self) -> Vec<(usize, NodeId)> {
        let last_reports = self.liveness_probes.as_mut().map(|liveness| &mut liveness.last_reports);
        last_reports.map(core::mem::take).unwrap_or_default()
    }

    /// Returns the reports that are due: the receiver's index, and the unreachable node.
    pub(super) fn exchange_probes(&mut self) -> Vec<(usize, NodeId)> {
        let (now, node_count) = (self.now, self.nodes.len());
        // A host connects to any disk, and each of its groups admits peers by itself.
        let mut are_connected = |pair_index| {
            self.shares_machines
                || self.are_connected(pair_index / node_count, pair_index % node_count)
        };
        let is_pair_connected: Vec<bool> =
            (0..node_count * node_count).map(&mut are_connected).collect();
        let Some(liveness) = &mut self.liveness_probes else {
            return Vec::new();
        };
        let (interval_nanos, mut unreachable_reports) = (liveness.probe_interval_nanos, Vec::new());
        for receiver_index in 0..node_count {
            let receiver = &self.nodes[receiver_index];
            if !receiver.is_running() {
                continue;
            }
            let has_receiver_restarted =
                core::mem::replace(&mut liveness.receiver_boots[receiver_index], receiver.boot)
                    != receiver.boot;
            for sender_index in
                (0..node_count).filter(|sender_index| *sender_index != receiver_index)
            {
                let sender = &self.nodes[sender_index];
                let probe = &mut liveness.probes[receiver_index * node_count + sender_index];
                if has_receiver_restarted {
                    (probe.last_heard_at, probe.boot, probe.report_count) = (now, sender.boot, 0);
                }
                if sender.is_running()
                    && is_pair_connected[receiver_index * node_count + sender_index]
                    && let Some(arrives_at) =
                        self.network.route(now, sender_index, receiver_index, "Sign").arrives_at
                {
                    probe.last_heard_at = probe.last_heard_at.max(arrives_at);
                    if core::mem::replace(&mut probe.boot, sender.boot) != sender.boot {
                        (probe.report_count, probe.last_reported_at) = (1, now);
                        unreachable_reports.push((receiver_index, sender.id));
                    }
                }
                let is_silent = now >= probe.last_heard_at + liveness.timeout_nanos;
                let is_due = match probe.report_count {
                    0 => is_silent,
                    1 => now >= probe.last_reported_at + liveness.timeout_nanos,
                    _ => false,
                };
                if is_due {
                    probe.report_count += 1;
                    probe.last_reported_at = now;
                    unreachable_reports.push((receiver_index, sender.id));
                } else if probe.report_count > 1 && !is_silent {
                    probe.report_count = 0;
                }
            }
        }
        liveness.last_reports.clone_from(&unreachable_reports);
        self.schedule(now + interval_nanos, ScheduledEvent::Probes);
        unreachable_reports
    }
}
