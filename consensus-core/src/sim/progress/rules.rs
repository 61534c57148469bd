//! The five rules of progress, each with its exceptions.

use super::{
    Operation, Replica, node_id,
    runner::{Call, Runner},
};
use crate::{
    Contract, Epoch, Time, Violation, majority,
    sim::network::{Bandwidth, Traffic},
};
use alloc::{format, string::String, vec::Vec};
use core::time::Duration;

const CALLS_END: &str = "every_call_ends";
const QUORUM_SERVES: &str = "quorum_serves_soon";
const PAYLOAD_CROSSES_ONCE: &str = "payload_crosses_once";
const CLUSTER_RESTS: &str = "idle_cluster_rests";
const LEADER_STAYS: &str = "no_election_without_a_fault";

/// "Soon", in timeouts: enough for a vote timeout, a few split elections and a retry.
const TIMEOUTS_MAX: u32 = 40;
/// Long links would otherwise make the simulation of heartbeats slow.
const IDLE_WINDOW_MAX: Duration = Duration::from_secs(15);
/// The bytes of headers and small messages that one operation may cost on a link.
const OVERHEAD_BYTES_MAX: usize = 600;

/// The work of a cluster during one [window](Runner::idle_window).
#[derive(Clone, Copy, Default)]
struct Activity {
    /// On the busiest link.
    traffic: Traffic,
    /// To all disks.
    write_count: u64,
    /// The highest pace of a replica's timers: the inverse of their [stretch](super::Cluster::stretch).
    highest_pace: f64,
    /// The sum of the leaders' paces.
    leader_pace: f64,
}

impl Activity {
    /// The bytes that these heartbeats would take with the timers of `later`. Followers adapt theirs to
    /// the link to their leader, so a nearer leader brings more heartbeats.
    fn bytes_at_pace_of(&self, later: &Self) -> usize {
        (self.traffic.bytes as f64 * speedup(self.highest_pace, later.highest_pace)) as usize
    }

    /// The same for the writes, with which the leaders test their disks.
    fn writes_at_pace_of(&self, later: &Self) -> u64 {
        (self.write_count as f64 * speedup(self.leader_pace, later.leader_pace)) as u64
    }
}

/// At least 1, also if a pace is zero because the driver does not tell it.
fn speedup(pace: f64, later_pace: f64) -> f64 {
    if pace > 0.0 { (later_pace / pace).max(1.0) } else { 1.0 }
}

impl Runner<'_> {
    pub(super) fn check_all_rules(&mut self) -> Result<(), Violation> {
        let all_nodes = self.all_nodes();
        self.heal(&all_nodes)?;
        self.check_quorum_serves(&all_nodes)?;
        let heartbeats = self.measure_heartbeats()?;
        // Either half may come first, so that a bug in one does not hide the bugs in the other.
        let first_half = self.rng.below(2);
        for half in [first_half, 1 - first_half] {
            if half == 0 {
                self.in_phase("in a burst", &|runner| {
                    runner
                        .check_leaders_stay(&|runner| runner.check_payloads_cross_once(heartbeats))
                })?;
            } else {
                self.disturb()?;
                self.in_phase("under lasting faults", &Self::check_under_lasting_faults)?;
                self.heal(&all_nodes)?;
            }
            self.in_phase("without faults or clients", &|runner| {
                runner.check_calls_end(&all_nodes)?;
                runner.check_cluster_rests(heartbeats)
            })?;
            self.backlog_bytes = 0;
            self.in_phase("after a rest", &|runner| runner.check_quorum_serves(&all_nodes))?;
        }
        self.in_phase("under a leader that cannot commit", &Self::check_leader_makes_way)?;
        match self.profile.contract {
            Contract::Register => self.in_phase("with a read quorum", &Self::check_read_quorum),
            Contract::ReplicatedLog => {
                self.in_phase("after the leader's removal", &Self::check_leader_removal)
            }
            Contract::AtomicCommit => Ok(()),
        }
    }

    fn in_phase(
        &mut self,
        name: &str,
        check: &dyn Fn(&mut Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.cluster.note(format_args!("checks {name}"));
        check(self).map_err(|violation| Violation {
            detail: format!("{name}: {}", violation.detail),
            ..violation
        })
    }

    fn check_under_lasting_faults(&mut self) -> Result<(), Violation> {
        if self.rng.one_in(1, 4) {
            return Ok(());
        }
        let quorum = self.leave_one_quorum_healthy()?;
        // Later calls would wake a group that waits for a dead leader, and end the earlier calls.
        if self.rng.one_in(1, 2) {
            self.check_calls_end(&quorum)?;
        }
        self.check_quorum_serves(&quorum)
    }

    /// The longest permitted wait. After a fault, the backlog may have to reach a new leader before
    /// that leader can send it on, and one attempt may be lost.
    fn wait_max(&self) -> Duration {
        let transfer_time = self.shape.transfer_time(self.backlog_bytes * self.copies_per_link());
        TIMEOUTS_MAX * self.profile.timeout + 3 * transfer_time
    }

    /// **Every call ends**, also at a deposed, removed or isolated node, and when no call follows.
    /// The `healthy_nodes` have a leader. If all nodes are healthy, they also have equal commit
    /// indexes and nothing in doubt.
    ///
    /// Exceptions: a register has no heartbeats to tell a slow link from a broken one, so it relies on
    /// its transport to report lost connections. A machine with shards that is cut off retries its
    /// calls until their configured timeout; `net-quic` ends them sooner.
    fn check_calls_end(&mut self, healthy_nodes: &[usize]) -> Result<(), Violation> {
        let is_all_healthy = healthy_nodes.len() == self.shape.members.count();
        let started_at = self.now;
        let mut deadline = started_at + self.wait_max();
        if self.profile.contract == Contract::Register {
            while !self.open_calls.is_empty() && self.now + self.profile.timeout < deadline {
                self.report_lost_connections()?;
                self.run_for(self.profile.timeout)?;
            }
        }
        let is_at_faulty_node = |call: &Call| !healthy_nodes.contains(&call.replica.node_index);
        if self.profile.has_shards && self.open_calls.values().any(is_at_faulty_node) {
            deadline = deadline + crate::sharded::store::Limits::default().timeout;
        }
        self.require_until(CALLS_END, started_at, deadline, &|runner| {
            if let Some((id, call)) = runner.open_calls.first_key_value() {
                let node = node_id(call.replica.node_index);
                return Some(format!("node {node} has not responded to call {id}"));
            }
            let mut groups = 0..runner.shape.group_count;
            groups.find_map(|group| runner.find_unfinished_work(group, is_all_healthy))
        })
    }

    fn find_unfinished_work(&self, group: usize, is_all_healthy: bool) -> Option<String> {
        let status_at = |node_index| {
            Some((node_id(node_index), self.cluster.status(Replica { group, node_index })?))
        };
        let statuses: Vec<_> = self.all_nodes().into_iter().filter_map(status_at).collect();
        let has_leader = statuses.iter().any(|(node, status)| status.leader == Some(*node));
        // A machine with shards names a leader only while it knows those of all its shards.
        if self.profile.elects_leader && !has_leader && (is_all_healthy || !self.profile.has_shards)
        {
            return Some(format!("group {group} has no leader: {statuses:?}"));
        }
        // Exception: a participant that cannot reach its coordinator stays in doubt, because atomic
        // commit has to block in a partition.
        let is_finished = statuses.iter().all(|(_, status)| {
            status.in_doubt_count == 0 && status.commit_index == statuses[0].1.commit_index
        });
        (is_all_healthy && !is_finished)
            .then(|| format!("group {group} has unfinished work: {statuses:?}"))
    }

    /// **A healthy quorum serves soon.** A lone write is sent to each of its nodes. Unless calls
    /// belong at an elected leader, the client stays there, so a needless rejection fails too.
    ///
    /// Exception: the quorum of a transaction includes its participants and a fixed coordinator.
    fn check_quorum_serves(&mut self, quorum: &[usize]) -> Result<(), Violation> {
        self.healthy_nodes = quorum.to_vec();
        for group in 0..self.shape.group_count {
            for &node_index in quorum {
                let write = self.new_write(1, quorum);
                self.call_until_done(Replica { group, node_index }, write)?;
                self.wait_until_served()?;
            }
        }
        Ok(())
    }

    fn wait_until_served(&mut self) -> Result<(), Violation> {
        self.require_within(QUORUM_SERVES, self.wait_max(), &Self::find_unserved_client)
    }

    /// A response to a heartbeat does not show that a follower can store entries.
    fn check_leader_makes_way(&mut self) -> Result<(), Violation> {
        if !self.profile.elects_leader || self.profile.write_quorum == self.shape.members.count() {
            return Ok(());
        }
        let quorum = self.hinder_leader()?;
        self.check_quorum_serves(&quorum)?;
        self.end_hindrance()?;
        self.check_calls_end(&self.all_nodes())
    }

    /// With flexible quorums, a read may need fewer nodes than a write.
    fn check_read_quorum(&mut self) -> Result<(), Violation> {
        for node_index in self.profile.read_quorum..self.shape.members.count() {
            self.crash(node_index);
        }
        let key = self.unique_number();
        self.call_until_done(Replica { group: 0, node_index: 0 }, Operation::Read { key })?;
        self.wait_until_served()
    }

    /// A removed leader hears nothing more from its group, and must still end its calls.
    fn check_leader_removal(&mut self) -> Result<(), Violation> {
        let mut other_nodes = self.all_nodes();
        // Flexible quorums fit only one size of group.
        if other_nodes.len() < 3 || self.profile.write_quorum != majority(other_nodes.len()) {
            return Ok(());
        }
        let replica = self.random_replica();
        let leader = self.leader_of(replica);
        other_nodes.retain(|node| *node != leader.node_index);
        self.call_once(leader, Operation::Remove(node_id(leader.node_index)))?;
        for _ in 0..8 {
            self.begin_some_calls(leader)?;
            self.run_for(self.shape.delay)?;
        }
        self.check_calls_end(&other_nodes)?;
        self.check_quorum_serves(&other_nodes)
    }

    /// How often a payload has to cross the busiest link.
    ///
    /// Exceptions: with shards, a value travels to its shard's leader, into the shard's log, and
    /// into the log again with the next checkpoint. A replicated coordinator sends its reminder
    /// through another machine if that is faster than a link's buffers. The work then looks lost.
    fn copies_per_link(&self) -> usize {
        let relays = self.profile.contract == Contract::AtomicCommit && self.profile.elects_leader;
        match self.profile.has_shards {
            true => 3,
            false if relays && !self.shape.control_wait_max.is_zero() => 2,
            false => 1,
        }
    }

    /// **A payload crosses a loss-free link about once**, however long it waits in the link's queue.
    fn check_payloads_cross_once(&mut self, heartbeats: Activity) -> Result<(), Violation> {
        let value_bytes = self.shape.value_bytes;
        let burst_bytes =
            (self.shape.bytes_per_second() * self.rng.within(1..=30) / 10).min(4 << 20);
        let write_count = (burst_bytes as usize / value_bytes).clamp(1, 128);
        let started_at = self.now;
        self.bandwidth().lose_next_message_of(usize::MAX);
        self.bandwidth().take_busiest_traffic();
        let node_index = self.random_replica().node_index;
        for _ in 0..write_count {
            let replica = Replica { node_index, ..self.random_replica() };
            let write = self.new_write(value_bytes, &self.all_nodes());
            self.call_until_done(replica, write)?;
        }
        // The slowest link may still be busy when the last client has been served.
        let result =
            self.wait_until_served().and_then(|()| self.check_calls_end(&self.all_nodes()));

        let sent_bytes = self.bandwidth().take_busiest_traffic().bytes;
        let window_count = self.now.since(started_at).as_nanos() / self.idle_window().as_nanos();
        let bytes_max = write_count
            * self.copies_per_link()
            * (value_bytes + value_bytes / 4 + OVERHEAD_BYTES_MAX)
            + 2 * (1 + window_count as usize) * heartbeats.traffic.bytes;
        if sent_bytes > bytes_max {
            let detail = format!(
                "{write_count} values of {value_bytes} bytes put {sent_bytes} bytes on one link; \
                 the limit is {bytes_max}"
            );
            return Err(Violation { property: PAYLOAD_CROSSES_ONCE, detail });
        }
        self.count_check(PAYLOAD_CROSSES_ONCE);
        result
    }

    /// **No election without a fault**, however full `load` makes the links.
    ///
    /// Exceptions: the cluster first gets time to adapt its timeouts. Of several shards, only the
    /// first is watched. If a value takes more than 9 s, a `Node` first gets to send one.
    fn check_leaders_stay(
        &mut self,
        load: &dyn Fn(&mut Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        if self.profile.elects_leader {
            if self.profile.needs_first_value {
                let write = self.new_write(self.shape.value_bytes, &self.all_nodes());
                self.call_until_done(Replica { group: 0, node_index: 0 }, write)?;
                // An election may come first, and then a retry.
                self.require_within(
                    QUORUM_SERVES,
                    2 * self.wait_max(),
                    &Self::find_unserved_client,
                )?;
                self.check_calls_end(&self.all_nodes())?;
                self.drain_links()?;
            }
            self.run_for(5 * self.profile.timeout)?;
        }
        let earlier_leaders = self.leaders();
        let result = load(self);
        let leaders = self.leaders();
        if self.profile.elects_leader && leaders != earlier_leaders {
            let detail = format!("the leaders were {earlier_leaders:?}, and are now {leaders:?}");
            return Err(Violation { property: LEADER_STAYS, detail });
        }
        self.count_check(LEADER_STAYS);
        result
    }

    /// Waits for the messages that are queued now.
    fn drain_links(&mut self) -> Result<(), Violation> {
        let empty_at = Time::from_nanos(self.bandwidth().empty_at());
        self.run_for(empty_at.since(self.now))
    }

    fn replicas(&self) -> impl Iterator<Item = Replica> {
        (0..self.shape.group_count).flat_map(|group| {
            (0..self.shape.members.count()).map(move |node_index| Replica { group, node_index })
        })
    }

    /// The replicas that consider themselves leader, with their epochs.
    fn leaders(&self) -> Vec<(Replica, Epoch)> {
        let leaders = self.replicas().filter_map(|replica| {
            let status = self.cluster.status(replica)?;
            (status.leader == Some(node_id(replica.node_index))).then_some((replica, status.epoch))
        });
        leaders.collect()
    }

    /// **An idle cluster comes to rest.** It sends and writes nothing.
    ///
    /// Exception: a group that does not quiesce keeps its `heartbeats`, which include the write with
    /// which a leader tests its disk. These runs leave out the [check](crate::rest::CHECK) that a
    /// quiesced follower makes every one or two minutes.
    fn check_cluster_rests(&mut self, heartbeats: Activity) -> Result<(), Violation> {
        let deadline = self.now + self.wait_max();
        self.drain_links()?;
        loop {
            let is_last_window = self.now >= deadline;
            let activity = self.measure_idle_window()?;
            let Activity { traffic, write_count, .. } = activity;
            // The numbers in heartbeats grow, and leaders of several groups may now share a link.
            let leader_count = self.shape.group_count * self.profile.log_count;
            let bytes_max = (1 + leader_count) * heartbeats.bytes_at_pace_of(&activity);
            let writes_max = 2 * heartbeats.writes_at_pace_of(&activity);
            if write_count <= writes_max && traffic.bytes <= bytes_max {
                self.count_check(CLUSTER_RESTS);
                return Ok(());
            }
            if is_last_window {
                let detail = format!(
                    "in {:.1?}, the nodes made {write_count} writes and put {} messages with {} \
                     bytes on one link; heartbeats explain {writes_max} writes and {bytes_max} bytes",
                    self.idle_window(),
                    traffic.messages,
                    traffic.bytes
                );
                return Err(Violation { property: CLUSTER_RESTS, detail });
            }
        }
    }

    /// The activity of a new cluster, if that cluster keeps its heartbeats.
    fn measure_heartbeats(&mut self) -> Result<Activity, Violation> {
        if !self.profile.elects_leader || self.shape.quiesces {
            return Ok(Activity::default());
        }
        self.run_for(5 * self.profile.timeout)?;
        self.measure_idle_window()
    }

    fn measure_idle_window(&mut self) -> Result<Activity, Violation> {
        let previous_write_count = self.cluster.write_count();
        self.bandwidth().take_busiest_traffic();
        self.run_for(self.idle_window())?;
        let write_count = self.cluster.write_count() - previous_write_count;
        let traffic = self.bandwidth().take_busiest_traffic();
        let pace = |replica| self.cluster.stretch(replica).map_or(0.0, f64::recip);
        let highest_pace = self.replicas().map(pace).fold(0.0, f64::max);
        let leader_pace = self.leaders().into_iter().map(|(leader, _)| pace(leader)).sum();
        Ok(Activity { traffic, write_count, highest_pace, leader_pace })
    }

    /// Longer than the interval of any retry.
    fn idle_window(&self) -> Duration {
        (TIMEOUTS_MAX * self.profile.timeout).min(IDLE_WINDOW_MAX)
    }

    pub(super) fn bandwidth(&mut self) -> &mut Bandwidth {
        self.cluster.network().bandwidth.as_mut().expect("every shape limits the bandwidth")
    }
}
