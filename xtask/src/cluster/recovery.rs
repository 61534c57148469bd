//! Measures the phases of recovery from a fault: a survivor detects it, a new leader is elected, an
//! operation commits, and the failed node catches up. The phases are observed by polling the nodes,
//! not derived from configured timeouts.

mod in_doubt;

use super::load::{Away, Outages};
use crate::node::{GroupInspection, Inspection};
use bench::report::model::{InDoubt, Recovery};
use consensus_core::{NodeId, sorted::SortedSet};
use net_quic::Client;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval},
};

/// Interval at which every node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// Timeout for a response. A paused or dead node must not delay the polling of others.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// One node's view of a group, and its arrival time since the start of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sample {
    pub(crate) received_at: Duration,
    pub(crate) node: NodeId,
    pub(crate) leader: Option<u16>,
    pub(crate) applied: u64,
}

impl Sample {
    fn new(node: NodeId, received_at: Duration, group: GroupInspection) -> Self {
        Self { received_at, node, leader: group.leader, applied: group.applied.unwrap_or_default() }
    }
}

/// Observations of one group after one fault.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Timeline {
    injected_at: Duration,
    targets: Vec<NodeId>,
    /// The leader before the fault.
    previous_leader: Option<u16>,
    /// Survivors that were seen to follow it.
    followers: SortedSet<NodeId>,
    /// When a survivor first reported a different leader, or none.
    detected_at: Option<Duration>,
    /// When a survivor became leader.
    elected_at: Option<Duration>,
    /// Whether service recovered and another fault followed, which explains later leader changes.
    is_superseded: bool,
    /// When the targets came back, and the index that the others had applied by then.
    catch_up_start: Option<(Duration, Option<u64>)>,
    /// Targets that have not caught up yet.
    lagging_targets: Vec<NodeId>,
    caught_up_at: Option<Duration>,
}

impl Timeline {
    /// Processes one node's response.
    fn record_sample(&mut self, sample: Sample) {
        let is_survivor = !self.targets.contains(&sample.node);
        if is_survivor && self.previous_leader.is_some() && !self.is_superseded {
            let leader = sample.leader;
            if leader == self.previous_leader {
                self.followers.insert(sample.node);
            }
            // A freshly restarted node knows no leader, but has not lost one.
            let has_lost_leader = leader.is_some() || self.followers.contains(&sample.node);
            if self.detected_at.is_none() && leader != self.previous_leader && has_lost_leader {
                self.detected_at = Some(sample.received_at);
            }
            if self.elected_at.is_none()
                && leader == Some(sample.node.0)
                && leader != self.previous_leader
            {
                self.elected_at = Some(sample.received_at);
            }
        }
        let Some((_, target_index)) = &mut self.catch_up_start else {
            return;
        };
        match target_index {
            // A service without log entries reports zero, so catching up cannot be observed.
            None if is_survivor && sample.applied == 0 => self.catch_up_start = None,
            None if is_survivor => *target_index = Some(sample.applied),
            Some(target_index) if sample.applied >= *target_index => {
                self.lagging_targets.retain(|node| *node != sample.node);
                if self.lagging_targets.is_empty() && self.caught_up_at.is_none() {
                    self.caught_up_at = Some(sample.received_at);
                }
            }
            _ => {}
        }
    }

    /// Combines the observations of all groups: a phase ends when it has ended in every group.
    fn merge<'a>(timelines: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let timelines: Vec<_> = timelines.collect();
        // Groups whose leader was not hit are unaffected.
        let is_affected = |timeline: &&&Self| {
            let is_target = |leader| timeline.targets.contains(&NodeId(leader));
            timeline.previous_leader.is_some_and(is_target) || timeline.detected_at.is_some()
        };
        let affected_timelines: Vec<_> = timelines.iter().filter(is_affected).copied().collect();
        Some(Self {
            detected_at: latest_time(&affected_timelines, |timeline| timeline.detected_at),
            elected_at: latest_time(&affected_timelines, |timeline| timeline.elected_at),
            caught_up_at: latest_time(&timelines, |timeline| timeline.caught_up_at),
            ..(*timelines.first()?).clone()
        })
    }

    fn recovery(&self, outage: Option<Duration>, resolution: Duration) -> Option<Recovery> {
        let to_ms = |span: Duration| span.as_secs_f64() * 1000.0;
        let recovered_at = outage.map(|outage| self.injected_at + outage);
        // A node that completed an operation was leader by then, even if it was polled later.
        let clamp = |time: Option<Duration>| {
            let time = time?.max(self.injected_at);
            Some(recovered_at.map_or(time, |recovered_at| time.min(recovered_at)))
        };
        let (detected_at, elected_at) = (clamp(self.detected_at), clamp(self.elected_at));
        let ms_between =
            |from: Duration, to: Option<Duration>| to.map(|to| to_ms(to.saturating_sub(from)));
        let recovery = Recovery {
            detect_ms: ms_between(self.injected_at, detected_at),
            elect_ms: detected_at.and_then(|detected_at| ms_between(detected_at, elected_at)),
            commit_ms: ms_between(
                elected_at.or(detected_at).unwrap_or(self.injected_at),
                recovered_at,
            ),
            catch_up_ms: self
                .catch_up_start
                .and_then(|(catch_up_start, _)| ms_between(catch_up_start, self.caught_up_at)),
            resolution_ms: to_ms(resolution),
        };
        let is_observed = recovery.detect_ms.or(recovery.catch_up_ms).is_some();
        is_observed.then_some(recovery)
    }
}

/// The latest of these times, or `None` if any is still missing.
fn latest_time(
    timelines: &[&Timeline],
    time_of: fn(&Timeline) -> Option<Duration>,
) -> Option<Duration> {
    let times: Option<Vec<_>> = timelines.iter().map(|timeline| time_of(timeline)).collect();
    times?.into_iter().max()
}

/// All observations, shared with the tasks that poll the nodes.
#[derive(Debug, Default)]
struct WatcherState {
    /// For each fault and group.
    timelines: BTreeMap<(usize, u32), Timeline>,
    /// For each fault.
    in_doubt: BTreeMap<usize, in_doubt::InDoubtTracker>,
    /// The longest gap between two responses of a node.
    max_poll_gap: Duration,
}

impl WatcherState {
    /// Stops attributing leader changes to the faults from which service has recovered. Their
    /// targets may still catch up.
    fn supersede_recovered(&mut self, has_recovered: impl Fn(usize) -> bool) {
        for ((fault_index, _), timeline) in &mut self.timelines {
            timeline.is_superseded |= has_recovered(*fault_index);
        }
    }

    /// Whether any phase is still open.
    fn has_open_phase(&self, outages: &Outages) -> bool {
        self.timelines.iter().any(|((fault_index, _), timeline)| {
            !outages.is_back(*fault_index)
                || (timeline.catch_up_start.is_some() && timeline.caught_up_at.is_none())
        })
    }
}

/// Polls the nodes from a fault until recovery is complete. Dropping it stops the polling.
pub(crate) struct RecoveryWatcher {
    operator: Arc<Client>,
    nodes: Vec<NodeId>,
    outages: Arc<Outages>,
    started_at: Instant,
    state: Arc<Mutex<WatcherState>>,
    poll_task: Option<JoinHandle<()>>,
    in_doubt_tasks: JoinSet<()>,
}

impl RecoveryWatcher {
    /// A watcher that does not poll yet. `started_at` is the start of the run.
    pub(crate) fn new(
        operator: Arc<Client>,
        node_count: u16,
        outages: Arc<Outages>,
        started_at: Instant,
    ) -> Self {
        Self {
            operator,
            nodes: (1..=node_count).map(NodeId).collect(),
            outages,
            started_at,
            state: Arc::default(),
            poll_task: None,
            in_doubt_tasks: JoinSet::new(),
        }
    }

    /// Records that a fault hit `targets` at time `injected_at`. `previous_leaders` led the groups
    /// until then.
    pub(crate) fn on_fault(
        &mut self,
        fault_index: usize,
        injected_at: Duration,
        targets: Vec<NodeId>,
        previous_leaders: &BTreeMap<u32, NodeId>,
    ) {
        let timeline = Timeline { injected_at, targets, ..Timeline::default() };
        let leaders = previous_leaders.iter().map(|(group, leader)| (*group, Some(leader.0)));
        // A node with a single group reports it as group 0.
        let leaderless_group = previous_leaders.is_empty().then_some((0, None));
        let timelines = leaders.chain(leaderless_group).map(|(group, previous_leader)| {
            let timeline = Timeline { previous_leader, ..timeline.clone() };
            ((fault_index, group), timeline)
        });
        let mut state = lock(&self.state);
        state.supersede_recovered(|earlier_fault| self.outages.is_back(earlier_fault));
        state.timelines.extend(timelines);
        drop(state);
        self.start_polling();
    }

    /// Follows the transactions that are now undecided at `survivors`, until they end.
    pub(crate) fn watch_in_doubt(
        &mut self,
        fault_index: usize,
        injected_at: Duration,
        survivors: Vec<NodeId>,
    ) {
        let injected_at = self.started_at + injected_at;
        for node in survivors {
            let state = Arc::clone(&self.state);
            self.in_doubt_tasks.spawn(in_doubt::poll(
                Arc::clone(&self.operator),
                node,
                move |transactions, lock_count| {
                    let mut state = lock(&state);
                    let tracker = state.in_doubt.entry(fault_index).or_default();
                    tracker.observe(node, injected_at.elapsed(), transactions, lock_count)
                },
            ));
        }
    }

    /// Records that a fault's targets are back.
    pub(crate) fn on_targets_returned(&mut self, fault_index: usize) {
        let returned_at = self.started_at.elapsed();
        let mut state = lock(&self.state);
        let timelines = state.timelines.range_mut((fault_index, 0)..(fault_index + 1, 0));
        for (_, timeline) in timelines.filter(|(_, timeline)| !timeline.targets.is_empty()) {
            timeline.catch_up_start = Some((returned_at, None));
            timeline.lagging_targets.clone_from(&timeline.targets);
        }
        drop(state);
        self.start_polling();
    }

    /// Stops polling, and returns the observations.
    pub(crate) fn finish(self) -> Recoveries {
        Recoveries(Arc::clone(&self.state))
    }

    fn start_polling(&mut self) {
        if self.poll_task.is_none() {
            let (operator, nodes) = (Arc::clone(&self.operator), self.nodes.clone());
            let (outages, state) = (Arc::clone(&self.outages), Arc::clone(&self.state));
            let started_at = self.started_at;
            self.poll_task = Some(tokio::spawn(async move {
                let mut pollers = JoinSet::new();
                for node in nodes {
                    let (operator, outages) = (Arc::clone(&operator), Arc::clone(&outages));
                    let state = Arc::clone(&state);
                    pollers.spawn(poll_node(operator, node, outages, state, started_at));
                }
                pollers.join_all().await;
            }));
        }
    }
}

impl Drop for RecoveryWatcher {
    /// Also runs if the run is aborted, when its nodes are gone and another run begins.
    fn drop(&mut self) {
        if let Some(poll_task) = &self.poll_task {
            poll_task.abort();
        }
    }
}

/// Polls one node while a phase is open.
async fn poll_node(
    operator: Arc<Client>,
    node: NodeId,
    outages: Arc<Outages>,
    state: Arc<Mutex<WatcherState>>,
    started_at: Instant,
) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_response_at = None::<Duration>;
    let mut is_idle = false;
    loop {
        ticks.tick().await;
        let has_open_phase = lock(&state).has_open_phase(&outages);
        if !has_open_phase && is_idle {
            last_response_at = None;
            continue;
        }
        // Poll once more at the end: the last response may predate the events that completed the
        // recovery.
        is_idle = !has_open_phase;
        let text = operator.inspect(node, RESPONSE_TIMEOUT).await;
        let received_at = started_at.elapsed();
        let inspection = text.ok().and_then(|text| serde_json::from_str::<Inspection>(&text).ok());
        let mut state = lock(&state);
        match inspection {
            None => last_response_at = None,
            Some(inspection) => {
                if let Some(last_response_at) = last_response_at.replace(received_at) {
                    state.max_poll_gap =
                        state.max_poll_gap.max(received_at.saturating_sub(last_response_at));
                }
                let groups = inspection.groups().into_iter();
                let samples: BTreeMap<_, _> = groups
                    .map(|group| (group.group, Sample::new(node, received_at, group)))
                    .collect();
                for ((_, group), timeline) in &mut state.timelines {
                    if let Some(sample) = samples.get(group) {
                        timeline.record_sample(*sample);
                    }
                }
            }
        }
    }
}

/// Observations of all faults.
#[derive(Debug)]
pub(crate) struct Recoveries(Arc<Mutex<WatcherState>>);

impl Recoveries {
    /// The transactions that a fault left in doubt; `None` if no participant reported them.
    pub(crate) fn in_doubt(&self, fault_index: usize) -> Option<InDoubt> {
        Some(lock(&self.0).in_doubt.get(&fault_index)?.report())
    }

    /// The recovery from a fault; `outage` is the outage that it caused.
    pub(crate) fn for_fault(&self, fault_index: usize, outage: Option<Away>) -> Option<Recovery> {
        let state = lock(&self.0);
        let timelines = state.timelines.range((fault_index, 0)..(fault_index + 1, 0));
        let mut timeline = Timeline::merge(timelines.map(|(_, timeline)| timeline))?;
        // A restart or membership change interrupts service only after a delay.
        timeline.injected_at = outage.map_or(timeline.injected_at, |outage| outage.since);
        timeline.recovery(outage.map(|outage| outage.lasted), state.max_poll_gap)
    }
}

fn lock(state: &Mutex<WatcherState>) -> MutexGuard<'_, WatcherState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const fn sample(time_ms: u64, node: u16, leader: Option<u16>, applied: u64) -> Sample {
        Sample { received_at: ms(time_ms), node: NodeId(node), leader, applied }
    }

    fn timeline_after_fault() -> Timeline {
        Timeline {
            injected_at: ms(100),
            targets: vec![NodeId(1)],
            previous_leader: Some(1),
            ..Timeline::default()
        }
    }

    #[test]
    fn an_outage_is_the_sum_of_its_parts() {
        let mut timeline = timeline_after_fault();
        for observation in [
            // A response from the target itself does not count.
            sample(105, 1, None, 0),
            sample(110, 2, Some(1), 7),
            // Another fault had killed this node, which has just restarted.
            sample(115, 4, None, 0),
            sample(120, 3, Some(1), 7),
            sample(150, 3, None, 7),
            sample(160, 2, Some(3), 7),
            sample(165, 3, Some(3), 7),
        ] {
            timeline.record_sample(observation);
        }
        let recovery = timeline.recovery(Some(ms(90)), ms(5)).expect("it was seen");
        assert_eq!(recovery.detect_ms, Some(50.0));
        assert_eq!(recovery.elect_ms, Some(15.0));
        assert_eq!(recovery.commit_ms, Some(25.0));
        assert_eq!(recovery.catch_up_ms, None);
    }

    #[test]
    fn node_that_served_an_operation_was_leader_by_then() {
        let mut timeline = timeline_after_fault();
        timeline.record_sample(sample(150, 3, Some(3), 7));
        let recovery = timeline.recovery(Some(ms(40)), ms(5)).expect("it was seen");
        let phase_times_ms = (recovery.detect_ms, recovery.elect_ms, recovery.commit_ms);
        assert_eq!(phase_times_ms, (Some(40.0), Some(0.0), Some(0.0)));
    }

    #[test]
    fn returned_node_catches_up_to_the_index_of_the_others_at_its_return() {
        let mut timeline = timeline_after_fault();
        timeline.record_sample(sample(150, 3, Some(3), 500));
        timeline.catch_up_start = Some((ms(1_000), None));
        timeline.lagging_targets = vec![NodeId(1)];
        // The target's own response does not show the progress of the others.
        timeline.record_sample(sample(1_001, 1, None, 0));
        timeline.record_sample(sample(1_002, 2, Some(3), 900));
        timeline.record_sample(sample(1_010, 1, Some(3), 899));
        assert_eq!(timeline.caught_up_at, None);
        timeline.record_sample(sample(1_020, 1, Some(3), 950));
        let recovery = timeline.recovery(Some(ms(90)), ms(5)).expect("it was seen");
        assert_eq!(recovery.catch_up_ms, Some(20.0));
    }

    /// Nodes of paxos, twophase and threephase count no applied entries.
    #[test]
    fn catch_up_is_absent_without_an_applied_count() {
        let mut timeline = timeline_after_fault();
        timeline.catch_up_start = Some((ms(1_000), None));
        timeline.lagging_targets = vec![NodeId(1)];
        timeline.record_sample(sample(1_001, 2, Some(3), 0));
        timeline.record_sample(sample(1_010, 1, Some(3), 0));
        assert_eq!((timeline.caught_up_at, timeline.catch_up_start), (None, None));
    }

    #[test]
    fn a_phase_ends_when_it_has_ended_in_every_group_that_was_hit() {
        let unaffected_timeline = Timeline { previous_leader: Some(2), ..timeline_after_fault() };
        let mut timelines = [timeline_after_fault(), timeline_after_fault(), unaffected_timeline];
        timelines[0].record_sample(sample(150, 3, Some(3), 7));
        let merge =
            |timelines: &[Timeline]| Timeline::merge(timelines.iter()).expect("there are some");
        assert_eq!(merge(&timelines).elected_at, None, "one has no leader yet");
        timelines[1].record_sample(sample(170, 2, Some(2), 7));
        timelines[2].record_sample(sample(180, 2, Some(2), 7));
        let merged = merge(&timelines);
        assert_eq!((merged.detected_at, merged.elected_at), (Some(ms(170)), Some(ms(170))));
    }

    #[test]
    fn unobserved_recovery_is_not_reported() {
        assert_eq!(timeline_after_fault().recovery(Some(ms(5)), ms(5)), None);
    }

    #[test]
    fn a_later_election_is_not_attributed_to_a_recovered_fault() {
        for has_recovered in [false, true] {
            let mut state = WatcherState::default();
            state.timelines.insert((0, 0), timeline_after_fault());
            state.supersede_recovered(|_| has_recovered);
            let timeline = state.timelines.get_mut(&(0, 0)).expect("it was inserted");
            timeline.record_sample(sample(2_000, 3, Some(3), 7));
            assert_eq!(timeline.detected_at.is_none(), has_recovered);
            assert_eq!(timeline.elected_at.is_none(), has_recovered);
        }
    }
}
