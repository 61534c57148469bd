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
    pub(crate) at: Duration,
    pub(crate) node: NodeId,
    pub(crate) leader: Option<u16>,
    pub(crate) applied: u64,
}

impl Sample {
    fn of(node: NodeId, time: Duration, group: GroupInspection) -> Self {
        Self {
            at: time,
            node,
            leader: group.leader,
            applied: group.applied.unwrap_or_default(),
        }
    }
}

/// Observations of one group after one fault.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Timeline {
    injected_at: Duration,
    targets: Vec<NodeId>,
    /// The leader before the fault.
    before: Option<u16>,
    /// Survivors that were seen to follow it.
    followers: SortedSet<NodeId>,
    /// When a survivor first reported a different leader, or none.
    detected: Option<Duration>,
    /// When a survivor became leader.
    elected: Option<Duration>,
    /// When the targets came back, and the index that the others had applied by then.
    returned: Option<(Duration, Option<u64>)>,
    /// Targets that have not caught up yet.
    behind: Vec<NodeId>,
    caught_up: Option<Duration>,
}

impl Timeline {
    /// Processes one node's response.
    fn record_sample(&mut self, sample: Sample) {
        let survivor = !self.targets.contains(&sample.node);
        if survivor && self.before.is_some() {
            let leader = sample.leader;
            if leader == self.before {
                self.followers.insert(sample.node);
            }
            // A freshly restarted node knows no leader, but has not lost one.
            let has_lost_leader = leader.is_some() || self.followers.contains(&sample.node);
            if self.detected.is_none() && leader != self.before && has_lost_leader {
                self.detected = Some(sample.at);
            }
            if self.elected.is_none() && leader == Some(sample.node.0) && leader != self.before {
                self.elected = Some(sample.at);
            }
        }
        let Some((_, target)) = &mut self.returned else {
            return;
        };
        match target {
            // A service without log entries reports zero, so catching up cannot be observed.
            None if survivor && sample.applied == 0 => self.returned = None,
            None if survivor => *target = Some(sample.applied),
            Some(target) if sample.applied >= *target => {
                self.behind.retain(|node| *node != sample.node);
                if self.behind.is_empty() && self.caught_up.is_none() {
                    self.caught_up = Some(sample.at);
                }
            }
            _ => {}
        }
    }

    /// Combines the observations of all groups: a phase ends when it has ended in every group.
    fn of_all<'a>(timelines: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let timelines: Vec<_> = timelines.collect();
        // Groups whose leader was not hit are unaffected.
        let hit = |timeline: &&&Self| {
            let is_target = |leader| timeline.targets.contains(&NodeId(leader));
            timeline.before.is_some_and(is_target) || timeline.detected.is_some()
        };
        let hit: Vec<_> = timelines.iter().filter(hit).copied().collect();
        Some(Self {
            detected: last(&hit, |timeline| timeline.detected),
            elected: last(&hit, |timeline| timeline.elected),
            caught_up: last(&timelines, |timeline| timeline.caught_up),
            ..(*timelines.first()?).clone()
        })
    }

    fn recovery(&self, outage: Option<Duration>, resolution: Duration) -> Option<Recovery> {
        let ms = |span: Duration| span.as_secs_f64() * 1000.0;
        let recovered_at = outage.map(|outage| self.injected_at + outage);
        // A node that completed an operation was leader by then, even if it was polled later.
        let clamp = |time: Option<Duration>| {
            let time = time?.max(self.injected_at);
            Some(recovered_at.map_or(time, |recovered_at| time.min(recovered_at)))
        };
        let (detected, elected) = (clamp(self.detected), clamp(self.elected));
        let since = |from: Duration, to: Option<Duration>| to.map(|to| ms(to.saturating_sub(from)));
        let recovery = Recovery {
            detect_ms: since(self.injected_at, detected),
            elect_ms: detected.and_then(|detected| since(detected, elected)),
            commit_ms: since(
                elected.or(detected).unwrap_or(self.injected_at),
                recovered_at,
            ),
            catch_up_ms: self
                .returned
                .and_then(|(returned, _)| since(returned, self.caught_up)),
            resolution_ms: ms(resolution),
        };
        let is_observed = recovery.detect_ms.or(recovery.catch_up_ms).is_some();
        is_observed.then_some(recovery)
    }
}

/// The latest of these times, or `None` if any is still missing.
fn last(timelines: &[&Timeline], select: fn(&Timeline) -> Option<Duration>) -> Option<Duration> {
    let times: Option<Vec<_>> = timelines.iter().map(|timeline| select(timeline)).collect();
    times?.into_iter().max()
}

/// All observations, shared with the tasks that poll the nodes.
#[derive(Debug, Default)]
struct State {
    /// For each fault and group.
    timelines: BTreeMap<(usize, u32), Timeline>,
    /// For each fault.
    in_doubt: BTreeMap<usize, in_doubt::Undecided>,
    /// The longest gap between two responses of a node.
    gap: Duration,
}

impl State {
    /// Whether any phase is still open.
    fn is_waiting(&self, outages: &Outages) -> bool {
        self.timelines.iter().any(|((fault, _), timeline)| {
            !outages.is_back(*fault)
                || (timeline.returned.is_some() && timeline.caught_up.is_none())
        })
    }
}

/// Polls the nodes from a fault until recovery is complete. Dropping it stops the polling.
pub(crate) struct Watcher {
    operator: Arc<Client>,
    nodes: Vec<NodeId>,
    outages: Arc<Outages>,
    started_at: Instant,
    state: Arc<Mutex<State>>,
    poll_task: Option<JoinHandle<()>>,
    audits: JoinSet<()>,
}

impl Watcher {
    /// A watcher that does not poll yet. `started_at` is the start of the run.
    pub(crate) fn new(
        operator: Arc<Client>,
        nodes: u16,
        outages: Arc<Outages>,
        started_at: Instant,
    ) -> Self {
        Self {
            operator,
            nodes: (1..=nodes).map(NodeId).collect(),
            outages,
            started_at,
            state: Arc::default(),
            poll_task: None,
            audits: JoinSet::new(),
        }
    }

    /// Records that a fault hit `targets` at time `injected_at`. `before` holds the groups' leaders
    /// until then.
    pub(crate) fn on_fault(
        &mut self,
        fault: usize,
        injected_at: Duration,
        targets: Vec<NodeId>,
        before: &BTreeMap<u32, NodeId>,
    ) {
        let timeline = Timeline {
            injected_at,
            targets,
            ..Timeline::default()
        };
        let leaders = before
            .iter()
            .map(|(group, leader)| (*group, Some(leader.0)));
        // A node with a single group reports it as group 0.
        let leaderless = before.is_empty().then_some((0, None));
        let timelines = leaders.chain(leaderless).map(|(group, before)| {
            let timeline = Timeline {
                before,
                ..timeline.clone()
            };
            ((fault, group), timeline)
        });
        lock(&self.state).timelines.extend(timelines);
        self.start_polling();
    }

    /// Follows the transactions that are now undecided at `survivors`, until they end.
    pub(crate) fn watch_in_doubt(
        &mut self,
        fault: usize,
        injected_at: Duration,
        survivors: Vec<NodeId>,
    ) {
        let injected_at = self.started_at + injected_at;
        for node in survivors {
            let state = Arc::clone(&self.state);
            self.audits.spawn(in_doubt::poll(
                Arc::clone(&self.operator),
                node,
                move |transactions, locks| {
                    let mut state = lock(&state);
                    let undecided = state.in_doubt.entry(fault).or_default();
                    undecided.observe(node, injected_at.elapsed(), transactions, locks)
                },
            ));
        }
    }

    /// Records that a fault's targets are back.
    pub(crate) fn returned(&mut self, fault: usize) {
        let time = self.started_at.elapsed();
        let mut state = lock(&self.state);
        let timelines = state.timelines.range_mut((fault, 0)..(fault + 1, 0));
        for (_, timeline) in timelines.filter(|(_, timeline)| !timeline.targets.is_empty()) {
            timeline.returned = Some((time, None));
            timeline.behind.clone_from(&timeline.targets);
        }
        drop(state);
        self.start_polling();
    }

    /// Stops polling, and returns the observations.
    pub(crate) fn end(self) -> Recoveries {
        Recoveries(Arc::clone(&self.state))
    }

    fn start_polling(&mut self) {
        if self.poll_task.is_none() {
            let (operator, nodes) = (Arc::clone(&self.operator), self.nodes.clone());
            let (outages, state) = (Arc::clone(&self.outages), Arc::clone(&self.state));
            let started_at = self.started_at;
            self.poll_task = Some(tokio::spawn(async move {
                let mut rounds = JoinSet::new();
                for node in nodes {
                    let (operator, outages) = (Arc::clone(&operator), Arc::clone(&outages));
                    let state = Arc::clone(&state);
                    rounds.spawn(poll_node(operator, node, outages, state, started_at));
                }
                rounds.join_all().await;
            }));
        }
    }
}

impl Drop for Watcher {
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
    state: Arc<Mutex<State>>,
    started_at: Instant,
) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = None::<Duration>;
    let mut is_idle = false;
    loop {
        ticks.tick().await;
        let is_waiting = lock(&state).is_waiting(&outages);
        if !is_waiting && is_idle {
            last = None;
            continue;
        }
        // Poll once more at the end: the last response may predate the events that completed the
        // recovery.
        is_idle = !is_waiting;
        let text = operator.inspect(node, RESPONSE_TIMEOUT).await;
        let time = started_at.elapsed();
        let inspection = text
            .ok()
            .and_then(|text| serde_json::from_str::<Inspection>(&text).ok());
        let mut state = lock(&state);
        match inspection {
            None => last = None,
            Some(inspection) => {
                if let Some(last) = last.replace(time) {
                    state.gap = state.gap.max(time.saturating_sub(last));
                }
                let groups = inspection.groups().into_iter();
                let samples: BTreeMap<_, _> = groups
                    .map(|group| (group.group, Sample::of(node, time, group)))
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
pub(crate) struct Recoveries(Arc<Mutex<State>>);

impl Recoveries {
    /// The transactions that a fault left in doubt; `None` if no participant reported them.
    pub(crate) fn in_doubt(&self, fault: usize) -> Option<InDoubt> {
        Some(lock(&self.0).in_doubt.get(&fault)?.report())
    }

    /// The recovery from a fault; `gap` is the outage that it caused.
    pub(crate) fn of(&self, fault: usize, gap: Option<Away>) -> Option<Recovery> {
        let state = lock(&self.0);
        let timelines = state.timelines.range((fault, 0)..(fault + 1, 0));
        let mut timeline = Timeline::of_all(timelines.map(|(_, timeline)| timeline))?;
        // A restart or membership change interrupts service only after a delay.
        timeline.injected_at = gap.map_or(timeline.injected_at, |gap| gap.since);
        timeline.recovery(gap.map(|gap| gap.lasted), state.gap)
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const fn sample(time: u64, node: u16, leader: Option<u16>, applied: u64) -> Sample {
        Sample {
            at: ms(time),
            node: NodeId(node),
            leader,
            applied,
        }
    }

    fn after_fault() -> Timeline {
        Timeline {
            injected_at: ms(100),
            targets: vec![NodeId(1)],
            before: Some(1),
            ..Timeline::default()
        }
    }

    #[test]
    fn an_outage_is_the_sum_of_its_parts() {
        let mut timeline = after_fault();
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
        let mut timeline = after_fault();
        timeline.record_sample(sample(150, 3, Some(3), 7));
        let recovery = timeline.recovery(Some(ms(40)), ms(5)).expect("it was seen");
        let parts = (recovery.detect_ms, recovery.elect_ms, recovery.commit_ms);
        assert_eq!(parts, (Some(40.0), Some(0.0), Some(0.0)));
    }

    #[test]
    fn returned_node_catches_up_to_the_index_of_the_others_at_its_return() {
        let mut timeline = after_fault();
        timeline.record_sample(sample(150, 3, Some(3), 500));
        timeline.returned = Some((ms(1_000), None));
        timeline.behind = vec![NodeId(1)];
        // The target's own response does not show the progress of the others.
        timeline.record_sample(sample(1_001, 1, None, 0));
        timeline.record_sample(sample(1_002, 2, Some(3), 900));
        timeline.record_sample(sample(1_010, 1, Some(3), 899));
        assert_eq!(timeline.caught_up, None);
        timeline.record_sample(sample(1_020, 1, Some(3), 950));
        let recovery = timeline.recovery(Some(ms(90)), ms(5)).expect("it was seen");
        assert_eq!(recovery.catch_up_ms, Some(20.0));
    }

    /// Nodes of paxos, twophase and threephase count no applied entries.
    #[test]
    fn catch_up_is_absent_without_an_applied_count() {
        let mut timeline = after_fault();
        timeline.returned = Some((ms(1_000), None));
        timeline.behind = vec![NodeId(1)];
        timeline.record_sample(sample(1_001, 2, Some(3), 0));
        timeline.record_sample(sample(1_010, 1, Some(3), 0));
        assert_eq!((timeline.caught_up, timeline.returned), (None, None));
    }

    #[test]
    fn a_phase_ends_when_it_has_ended_in_every_group_that_was_hit() {
        let other = Timeline {
            before: Some(2),
            ..after_fault()
        };
        let mut timelines = [after_fault(), after_fault(), other];
        timelines[0].record_sample(sample(150, 3, Some(3), 7));
        let timeline =
            |timelines: &[Timeline]| Timeline::of_all(timelines.iter()).expect("there are some");
        assert_eq!(timeline(&timelines).elected, None, "one has no leader yet");
        timelines[1].record_sample(sample(170, 2, Some(2), 7));
        timelines[2].record_sample(sample(180, 2, Some(2), 7));
        let all = timeline(&timelines);
        assert_eq!((all.detected, all.elected), (Some(ms(170)), Some(ms(170))));
    }

    #[test]
    fn unobserved_recovery_is_not_reported() {
        assert_eq!(after_fault().recovery(Some(ms(5)), ms(5)), None);
    }
}
