//! The rule against a model of a service: one bottleneck, followed by a fixed delay.

use super::{BusyWindows, CallQueue, Verdict};
use crate::{
    ClientId, Sequence, Time,
    runtime::{CallOptions, handle::QueuedCall},
    service::{Call, CallId},
};
use alloc::{collections::BTreeSet, vec, vec::Vec};
use bytes::Bytes;
use core::{num::NonZeroU64, time::Duration};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Path {
    /// The time that a call occupies the bottleneck.
    work: Duration,
    /// What each second adds to `work`, as when losses shrink a congestion window.
    slowdown: Duration,
    delay: Duration,
    /// Calls complete together at this interval, like those that share a sync.
    batch_interval: Duration,
    /// For how long in every three seconds nothing completes, as when a slow disk creates a file.
    stall: Duration,
    /// Until then, the path has nothing but `earlier_delay`.
    slow_from: Time,
    /// The part of `delay` that the node knows from its transport.
    round_trip: Duration,
    /// Whether calls take one to seven times the delay, like transactions over more or fewer shards.
    has_unequal_calls: bool,
    /// For this long, the transport's slow start adds up to the delay again.
    slow_start: Duration,
    earlier_delay: Duration,
    /// The share of the calls that meet a lock however few are open, as on a hot key.
    hot_percent: usize,
}

const INSTANT: Path = Path {
    work: Duration::ZERO,
    slowdown: Duration::ZERO,
    delay: Duration::ZERO,
    batch_interval: MS,
    stall: Duration::ZERO,
    slow_from: Time::ZERO,
    round_trip: Duration::ZERO,
    has_unequal_calls: false,
    slow_start: Duration::ZERO,
    earlier_delay: Duration::ZERO,
    hot_percent: 0,
};

/// Callers in a closed loop.
#[derive(Clone, Copy)]
struct Source {
    callers: usize,
    timeout: Duration,
    path: Path,
}

#[derive(Clone, Copy, Default, Debug)]
struct Outcome {
    in_time: u32,
    late: u32,
    rejected: u32,
    latency_max: Duration,
}

fn queued_call(id: CallId, source: usize, body: Bytes) -> QueuedCall {
    let call = Call { id, client: ClientId(0), sequence: Sequence(1), body };
    let options = CallOptions::default().with_source(source as u64);
    QueuedCall { call, options, manage_request: None, accepted_at: None }
}

fn write_queue(host: &BusyWindows) -> CallQueue {
    let [queue, ..] = host.new_queues();
    queue
}

fn call_of(body_bytes: usize) -> QueuedCall {
    queued_call(CallId(0), 0, vec![0; body_bytes].into())
}

fn run(sources: &[Source], body_bytes: usize) -> Vec<Outcome> {
    run_groups(1, 20, sources, body_bytes, usize::MAX)
}

/// Runs 10 seconds in which one call starts per millisecond, and is not retried.
fn run_open_loop(timeout: Duration, path: Path) -> Outcome {
    let source = Source { callers: 10_000, timeout, path };
    simulate(1, 10, &[source], (64, usize::MAX), true)[0]
}

/// Returns each source's calls that end in the last 10 of `seconds`. A caller's index is its ID,
/// and selects its group. The groups share the bottleneck. Each open call locks one of `key_count`
/// keys, and a call that meets a lock is aborted.
fn run_groups(
    group_count: usize,
    seconds: u32,
    sources: &[Source],
    body_bytes: usize,
    key_count: usize,
) -> Vec<Outcome> {
    simulate(group_count, seconds, sources, (body_bytes, key_count), false)
}

fn simulate(
    group_count: usize,
    seconds: u32,
    sources: &[Source],
    (body_bytes, key_count): (usize, usize),
    is_open_loop: bool,
) -> Vec<Outcome> {
    let source_of: Vec<_> =
        sources.iter().enumerate().flat_map(|(i, source)| vec![i; source.callers]).collect();
    let busy_windows = BusyWindows::default();
    let mut groups: Vec<_> = (0..group_count).map(|_| write_queue(&busy_windows)).collect();
    let mut outcomes = vec![Outcome::default(); sources.len()];
    let mut started_at = vec![Time::ZERO; source_of.len()];
    let mut idle_callers: Vec<_> = (0..source_of.len()).collect();
    let mut pausing_callers = Vec::new();
    let mut completions = BTreeSet::<(Time, usize)>::new();
    let mut busy_until = Time::ZERO;
    let (mut locks_met, mut started_count) = (0, 0);
    let body = Bytes::from(vec![0; body_bytes]);
    for now in (0..seconds * 1_000).map(|millis| Time::ZERO + millis * MS) {
        if now == Time::ZERO + (seconds - 10) * SECOND {
            outcomes.fill(Outcome::default());
        }
        let mut has_completions = vec![false; group_count];
        while let Some(&(_, caller)) = completions.first().filter(|(time, _)| *time <= now) {
            completions.pop_first();
            has_completions[caller % group_count] = true;
            groups[caller % group_count].on_ended(now, CallId(caller as u64), true);
            idle_callers.push(caller);
            let conflict_count = locks_met / key_count;
            let hot_keys = key_count / 100 * sources[source_of[caller]].path.hot_percent;
            locks_met += (completions.len() + hot_keys).min(key_count);
            if locks_met / key_count > conflict_count {
                continue;
            }
            let outcome = &mut outcomes[source_of[caller]];
            let latency = now.since(started_at[caller]);
            let is_late = latency > sources[source_of[caller]].timeout;
            outcome.late += u32::from(is_late);
            outcome.in_time += u32::from(!is_late);
            outcome.latency_max = outcome.latency_max.max(latency);
        }
        let mut start = |admission: &mut CallQueue, id: CallId, started_at: Time| {
            let path = sources[source_of[id.0 as usize]].path;
            let Path { work, delay, batch_interval, stall, .. } = if now < path.slow_from {
                Path { delay: path.earlier_delay, ..INSTANT }
            } else {
                path
            };
            let deadline = started_at + sources[source_of[id.0 as usize]].timeout;
            admission.on_admitted(now, id, body_bytes, deadline);
            let added_work = path.slowdown.mul_f64(now.since(Time::ZERO).as_secs_f64());
            busy_until = busy_until.max(now) + work + added_work;
            let done_at = if work.is_zero() { now } else { busy_until };
            started_count += u32::from(path.has_unequal_calls);
            let slow_start_left = path.slow_start.saturating_sub(now.since(Time::ZERO));
            let done_at =
                done_at + delay * (1 + started_count % 7) + delay.min(slow_start_left / 8);
            let phase = |period: Duration| {
                let millis = done_at.since(Time::ZERO).as_millis() % period.as_millis();
                Duration::from_millis(millis as u64)
            };
            let batch_wait = batch_interval - MS - phase(batch_interval);
            let done_at = match phase(3 * SECOND) {
                // The calls that arrived during a stall form a later batch.
                phase if phase < stall && batch_interval > MS => {
                    done_at + (stall - phase) + batch_interval * u32::from(phase > batch_interval)
                }
                phase => done_at + stall.saturating_sub(phase) + batch_wait,
            };
            completions.insert((done_at, id.0 as usize));
        };
        let mut rejected_ids = Vec::new();
        for (admission, has_completions) in groups.iter_mut().zip(has_completions) {
            let round_trip = sources[0].path.round_trip;
            if has_completions {
                admission.on_batch_ended(now, (locks_met / key_count) as u64);
            }
            admission.window.fit_path(round_trip, Duration::ZERO);
            let (due_calls, late_ids) = admission.expire(now);
            rejected_ids.extend(late_ids);
            for id in due_calls.iter().map(|due| due.call.id) {
                start(admission, id, started_at[id.0 as usize]);
            }
            while let Some(queued_call) = admission.next_call(now) {
                let id = queued_call.call.id;
                start(admission, id, started_at[id.0 as usize]);
            }
        }
        if is_open_loop {
            idle_callers = vec![now.since(Time::ZERO).as_millis() as usize];
        }
        for caller in idle_callers.drain(..) {
            let id = CallId(caller as u64);
            let deadline = now + sources[source_of[caller]].timeout;
            started_at[caller] = now;
            let admission = &mut groups[caller % group_count];
            let call = queued_call(id, source_of[caller], body.clone());
            match admission.judge(now, &call, deadline) {
                Verdict::Admit => start(admission, id, now),
                Verdict::Reject => rejected_ids.push(id),
                Verdict::Hold => admission.hold(now, call, deadline),
            }
        }
        for id in rejected_ids {
            outcomes[source_of[id.0 as usize]].rejected += 1;
            pausing_callers.push(id.0 as usize);
        }
        if now.since(Time::ZERO).as_millis().is_multiple_of(50) {
            idle_callers.append(&mut pausing_callers);
        }
    }
    outcomes
}

/// 500 calls per second.
const FULL_LINK: Path =
    Path { work: Duration::from_millis(2), delay: Duration::from_millis(20), ..INSTANT };

#[test]
#[ignore = "long tier: too slow without optimization"]
fn goodput_survives_three_and_ten_times_the_capacity() {
    for (callers, body_bytes) in [(1_500, 16), (1_500, 2_000), (5_000, 64 << 10)] {
        for delay in [MS, 20 * MS, 300 * MS] {
            let source = Source { callers, timeout: SECOND, path: Path { delay, ..FULL_LINK } };
            let outcome = run(&[source], body_bytes)[0];
            assert!(outcome.in_time >= 4_250, "{callers}, {body_bytes}, {delay:?}: {outcome:?}");
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn groups_that_share_a_link_keep_its_queue_short() {
    for group_count in [2, 6, 12, 48, 150] {
        let source = Source { callers: 1_500, timeout: SECOND, path: FULL_LINK };
        let outcome = run_groups(group_count, 90, &[source], 2_000, usize::MAX)[0];
        assert!(outcome.in_time >= 4_250, "{group_count} groups: {outcome:?}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn groups_keep_a_link_full_whose_round_trip_takes_half_the_timeout() {
    let path = Path { delay: 500 * MS, round_trip: 500 * MS, ..FULL_LINK };
    let source = Source { callers: 1_500, timeout: SECOND, path };
    let outcome = run_groups(12, 30, &[source], 2_000, usize::MAX)[0];
    assert!(outcome.in_time >= 3_500, "{outcome:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_groups_on_a_long_link_are_not_throttled() {
    let path = Path { delay: 300 * MS, ..INSTANT };
    let source = Source { callers: 960, timeout: 4 * SECOND, path };
    let outcome = run_groups(48, 20, &[source], 2_000, usize::MAX)[0];
    assert!(outcome.in_time >= 30_000, "{outcome:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn conflicts_do_not_multiply_the_load() {
    let path = Path { work: Duration::from_micros(100), delay: MS, ..INSTANT };
    let source = Source { callers: 6_000, timeout: SECOND, path };
    let outcome = run_groups(1, 20, &[source], 256, 4_000)[0];
    assert!(outcome.in_time >= 80_000, "{outcome:?}");
}

/// A node that is short of CPU time measures its own queues as a long round trip.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_inflated_round_trip_does_not_multiply_the_conflicts() {
    let path = Path { work: Duration::from_micros(50), delay: MS, round_trip: 150 * MS, ..INSTANT };
    let path = Path { slow_from: Time::ZERO + SECOND, earlier_delay: 30 * MS, ..path };
    let source = Source { callers: 12_000, timeout: SECOND, path };
    let outcome = run_groups(1, 12, &[source], 256, 10_000)[0];
    assert!(outcome.in_time >= 150_000, "{outcome:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_hot_key_does_not_throttle_a_link_that_has_become_longer() {
    let (slow_from, earlier_delay) = (Time::ZERO + 11 * SECOND, 30 * MS);
    let path = Path { delay: 200 * MS, slow_from, earlier_delay, hot_percent: 20, ..INSTANT };
    let source = Source { callers: 1_000, timeout: 3 * SECOND, path };
    let outcome = run_groups(1, 24, &[source], 256, 1_000_000)[0];
    assert!(outcome.in_time >= 36_000, "{outcome:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn conflicts_do_not_throttle_a_link_that_has_become_longer() {
    for (earlier_delay, delay) in [(30 * MS, 200 * MS), (100 * MS, 300 * MS)] {
        let path = Path { delay, slow_from: Time::ZERO + 11 * SECOND, earlier_delay, ..INSTANT };
        let source = Source { callers: 600, timeout: 5 * SECOND, path };
        let outcome = run_groups(1, 22, &[source], 256, 3_000)[0];
        let unthrottled = 480 * 10_000 / delay.as_millis() as u32;
        assert!(outcome.in_time >= unthrottled / 10 * 9, "{unthrottled}: {outcome:?}");
    }
}

#[test]
fn a_falling_capacity_does_not_make_the_whole_queue_late() {
    let path = Path { work: MS / 4, slowdown: MS / 4, delay: 160 * MS, ..INSTANT };
    let source = Source { callers: 1_000, timeout: 2_600 * MS, path };
    let outcome = run_groups(1, 16, &[source], 256, usize::MAX)[0];
    assert!(outcome.late < 100, "{outcome:?}");
}

/// Keeps 200 calls with a timeout of 1 s open, while their latency rises from 90 to 650 ms. If `has_stuck_call`,
/// one more is open all that time. Returns whether the window stays lenient.
fn stays_lenient_on_a_slower_path(write_time: Duration, has_stuck_call: bool) -> bool {
    let mut queue = write_queue(&BusyWindows::default());
    queue.window.fit_path(MS, write_time);
    let mut now = Time::ZERO;
    let admit = |queue: &mut CallQueue, now: Time, id| {
        queue.window.note_timeout(SECOND);
        queue.on_admitted(now, CallId(id), 16, now + SECOND);
    };
    (0..200 + u64::from(has_stuck_call)).for_each(|id| admit(&mut queue, now, id));
    for latency in [[90 * MS; 5], [650 * MS; 5]].concat() {
        now = now + latency;
        for id in 0..200 {
            queue.on_ended(now, CallId(id), true);
            admit(&mut queue, now, id);
        }
        queue.on_batch_ended(now, 0);
        if !queue.window.is_lenient() {
            return false;
        }
    }
    queue.on_ended(now, CallId(200), true);
    queue.window.is_lenient()
}

#[test]
fn a_falling_capacity_is_no_overload_if_the_disk_explains_it() {
    assert!(stays_lenient_on_a_slower_path(150 * MS, false));
    assert!(!stays_lenient_on_a_slower_path(MS, false));
}

#[test]
fn one_late_call_among_many_faster_ones_is_no_overload() {
    assert!(stays_lenient_on_a_slower_path(150 * MS, true));
}

#[test]
fn a_steady_queue_may_take_most_of_the_timeout() {
    let source =
        Source { callers: 200, timeout: 2_500 * MS, path: Path { work: 10 * MS, ..INSTANT } };
    let sources = [Source { callers: 40, ..source }, Source { callers: 160, ..source }];
    let outcomes = run_groups(1, 20, &sources, 256, usize::MAX);
    assert!(outcomes.iter().all(|outcome| outcome.rejected + outcome.late == 0), "{outcomes:?}");
}

/// Calls take more than a third of their timeout even without a queue.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_disk_that_becomes_slow_under_overload_keeps_most_of_its_rate() {
    let path =
        Path { work: MS, slow_from: Time::ZERO + SECOND, batch_interval: 100 * MS, ..INSTANT };
    for (earlier_delay, delay) in [(30 * MS, 400 * MS), (200 * MS, 450 * MS), (100 * MS, 550 * MS)]
    {
        let source =
            Source { callers: 2_000, timeout: SECOND, path: Path { delay, earlier_delay, ..path } };
        let outcome = run_groups(1, 14, &[source], 256, usize::MAX)[0];
        assert!(outcome.in_time >= 7_000, "{delay:?}: {outcome:?}");
    }
}

#[test]
fn conflicts_do_not_throttle_a_long_link() {
    let path = Path { delay: 200 * MS, ..INSTANT };
    let source = Source { callers: 1_000, timeout: 3 * SECOND, path };
    let outcome = run_groups(1, 20, &[source], 256, 4_000)[0];
    assert!(outcome.in_time >= 36_000, "{outcome:?}");
}

#[test]
fn aborts_do_not_open_the_window_to_more_locks() {
    let mut admission = write_queue(&BusyWindows::default());
    let deadline = Time::ZERO + 5 * SECOND;
    (0..50).for_each(|id| admission.on_admitted(Time::ZERO, CallId(id), 0, deadline));
    let mut now = Time::ZERO + 400 * MS;
    admission.on_ended(now, CallId(0), true);
    admission.on_batch_ended(now, 0);
    let time_needed = admission.window.time_needed();
    for conflict_count in 1..=20 {
        now = now + 100 * MS;
        admission.on_admitted(now, CallId(0), 0, deadline);
        admission.on_ended(now, CallId(0), true);
        admission.on_batch_ended(now, conflict_count);
    }
    assert_eq!(admission.window.time_needed(), time_needed, "the path has not become faster");
}

#[test]
fn a_window_that_completes_at_once_is_refilled_in_parts() {
    let mut admission = write_queue(&BusyWindows::default());
    let round_trip = 400 * MS;
    admission.window.fit_path(round_trip, Duration::ZERO);
    admission.on_admitted(Time::ZERO, CallId(0), 0, Time::ZERO + SECOND);
    let mut now = Time::ZERO + round_trip;
    admission.on_ended(now, CallId(0), true);
    admission.on_batch_ended(now, 0);
    for id in 0..1_000 {
        admission.hold(now, queued_call(CallId(id), 0, vec![0; 4_000].into()), now + 10 * SECOND);
    }
    let mut bursts = Vec::new();
    while bursts.len() < 4 {
        assert!(admission.expire(now).1.is_empty());
        let mut call_count = 0;
        while let Some(queued_call) = admission.next_call(now) {
            admission.on_admitted(now, queued_call.call.id, 4_000, now + SECOND);
            call_count += 1;
        }
        bursts.extend((call_count > 0).then_some((now.since(Time::ZERO).as_millis(), call_count)));
        now = admission.next_wake().expect("calls are waiting");
    }
    assert_eq!(bursts, [(400, 17), (450, 17), (500, 17), (550, 15)]);
}

#[test]
fn only_a_queue_that_is_far_too_long_serves_its_newest_call() {
    for (held_count, first_id) in [(8, 0), (100, 99)] {
        let mut admission = write_queue(&BusyWindows::default());
        // Ten calls per second, although more are waiting.
        let mut now = Time::ZERO;
        for _ in 0..2 {
            admission.on_admitted(now, CallId(0), 0, now + SECOND);
            admission.window.round.was_full = true;
            now = now + 100 * MS;
            admission.on_ended(now, CallId(0), true);
            admission.on_batch_ended(now, 0);
        }
        for id in 0..held_count {
            admission.hold(now, queued_call(CallId(id), 0, Bytes::new()), now + SECOND);
        }
        assert_eq!(admission.next_call(now).map(|next| next.call.id), Some(CallId(first_id)));
    }
}

#[test]
fn a_turn_of_small_calls_matches_the_bytes_of_a_large_one() {
    let mut admission = write_queue(&BusyWindows::default());
    for (ids, body_bytes) in [(0..2, 100_000), (10..40, 10_000)] {
        for id in ids {
            let call = queued_call(CallId(id), 0, vec![0; body_bytes].into());
            admission.hold(Time::ZERO, call, Time::ZERO + SECOND);
        }
    }
    let ids = [(); 7].map(|()| admission.next_call(Time::ZERO).map(|next| next.call.id.0));
    assert_eq!(ids, [0, 10, 11, 12, 13, 14, 1].map(Some));
}

#[test]
fn many_sources_get_longer_turns_in_a_wide_window() {
    for (open_count, expected_ids) in [(1, [0, 10, 20, 30, 40, 50]), (96, [0, 1, 2, 10, 11, 12])] {
        let mut admission = write_queue(&BusyWindows::default());
        admission.window.fit_path(400 * MS, Duration::ZERO);
        (0..open_count).for_each(|id| {
            admission.on_admitted(Time::ZERO, CallId(100 + id), 0, Time::ZERO + SECOND)
        });
        for id in 0..80 {
            let call = queued_call(CallId(id), id as usize / 10, Bytes::new());
            admission.hold(Time::ZERO, call, Time::ZERO + 10 * SECOND);
        }
        let ids = [(); 6].map(|()| admission.next_call(Time::ZERO).map(|next| next.call.id.0));
        assert_eq!(ids, expected_ids.map(Some));
    }
}

/// How many calls are admitted at once.
fn count_admitted(admission: &mut CallQueue, now: Time, body_bytes: usize) -> usize {
    let is_admitted = |id: &u64| {
        let verdict = admission.judge(now, &call_of(body_bytes), now + SECOND);
        admission.on_admitted(now, CallId(*id), body_bytes, now + SECOND);
        verdict == Verdict::Admit
    };
    (0..).take_while(is_admitted).count()
}

#[test]
fn new_groups_on_a_long_link_together_start_about_as_much_as_one() {
    let admitted_count = |group_count: u64| {
        let busy_windows = BusyWindows::default();
        let mut groups: Vec<_> = (0..group_count).map(|_| write_queue(&busy_windows)).collect();
        groups.iter_mut().for_each(|group| group.window.fit_path(400 * MS, Duration::ZERO));
        let is_admitted = |id: &u64| {
            let (group, deadline) = (&mut groups[(id % group_count) as usize], Time::ZERO + SECOND);
            let is_admitted = group.judge(Time::ZERO, &call_of(2_000), deadline) == Verdict::Admit;
            if is_admitted {
                group.on_admitted(Time::ZERO, CallId(*id), 2_000, deadline);
            }
            is_admitted
        };
        (0..5_000).filter(is_admitted).count()
    };
    let (alone, together) = (admitted_count(1), admitted_count(20));
    assert!(alone > 100 && together <= 2 * alone, "{together} against {alone}");
}

/// Two groups of one host, on a link with a round trip of 400 ms.
fn two_groups() -> [CallQueue; 2] {
    let host = BusyWindows::default();
    [(); 2].map(|()| {
        let mut group = write_queue(&host);
        group.window.fit_path(400 * MS, Duration::ZERO);
        group
    })
}

#[test]
fn a_group_regains_the_whole_first_window_when_the_others_are_idle() {
    let [mut group, mut other] = two_groups();
    let now = Time::ZERO + 400 * MS;
    for queue in [&mut other, &mut group] {
        queue.on_admitted(Time::ZERO, CallId(0), 0, Time::ZERO + SECOND);
        queue.window.fit_path(400 * MS, Duration::ZERO);
    }
    for queue in [&mut group, &mut other] {
        queue.on_ended(now, CallId(0), true);
    }
    let [mut unused_group, _] = two_groups();
    assert_eq!(count_admitted(&mut group, now, 0), count_admitted(&mut unused_group, now, 0));
}

#[test]
fn groups_share_a_lossy_link_until_one_is_stopped() {
    let [mut group, mut other] = two_groups();
    for queue in [&mut group, &mut other] {
        queue.window.path.steady_state_rate = NonZeroU64::new(200_000);
    }
    // Half a second of the link.
    assert_eq!(count_admitted(&mut other, Time::ZERO, 2_000), 51);
    let beside_other = count_admitted(&mut group, Time::ZERO, 2_000);
    assert!(beside_other < 10, "{beside_other}");
    drop(other);
    assert_eq!(group.judge(Time::ZERO, &call_of(2_000), Time::ZERO + SECOND), Verdict::Admit);
}

#[test]
fn a_call_that_has_waited_is_not_started_behind_a_longer_queue_of_bytes() {
    let mut admission = write_queue(&BusyWindows::default());
    let (body_bytes, now) = (32_000, Time::ZERO + 500 * MS);
    for id in 0..35 {
        admission.on_admitted(Time::ZERO, CallId(id), body_bytes, Time::ZERO + SECOND);
    }
    admission.window.note_timeout(SECOND);
    // The link has carried 40 calls per second, so the other 15 need 375 ms.
    for id in 0..20 {
        admission.on_ended(now, CallId(id), true);
    }
    admission.on_batch_ended(now, 0);
    assert!(admission.window.has_room(body_bytes, now + 500 * MS));
    assert!(!admission.window.has_room(body_bytes, now + 300 * MS));
}

#[test]
fn a_window_that_has_carried_small_calls_admits_few_large_ones() {
    let admitted_count = |body_bytes| {
        let mut admission = write_queue(&BusyWindows::default());
        let mut now = Time::ZERO;
        for _ in 0..500 {
            assert_eq!(admission.judge(now, &call_of(0), now + SECOND), Verdict::Admit);
            admission.on_admitted(now, CallId(0), 0, now + SECOND);
            now = now + MS / 4;
            admission.on_ended(now, CallId(0), true);
            admission.on_batch_ended(now, 0);
        }
        count_admitted(&mut admission, now, body_bytes)
    };
    assert_eq!([admitted_count(0), admitted_count(2_000)], [4_000, 17]);
}

#[test]
fn patient_calls_start_in_bursts_of_two_seconds() {
    let mut admission = write_queue(&BusyWindows::default());
    let now = Time::ZERO + 100 * MS;
    (0..20).for_each(|id| admission.on_admitted(Time::ZERO, CallId(id), 0, now + SECOND));
    (0..20).for_each(|id| _ = admission.on_ended(now, CallId(id), true));
    admission.on_batch_ended(now, 0);
    let deadline = now + 60 * SECOND;
    let is_admitted = |id: &u64| {
        let verdict = admission.judge(now, &call_of(0), deadline);
        admission.on_admitted(now, CallId(*id), 0, deadline);
        verdict == Verdict::Admit
    };
    assert_eq!((0..).take_while(is_admitted).count(), 400);
}

#[test]
fn small_calls_do_not_wait_for_the_bytes_of_large_ones() {
    let admitted_count = |body_bytes| {
        let mut admission = write_queue(&BusyWindows::default());
        (0..4).for_each(|id| {
            admission.on_admitted(Time::ZERO, CallId(1_000 + id), 1 << 20, Time::ZERO + SECOND)
        });
        count_admitted(&mut admission, Time::ZERO, body_bytes)
    };
    assert_eq!([admitted_count(16), admitted_count(1 << 20)], [123, 0]);
}

#[test]
fn small_calls_that_were_held_do_not_wait_for_the_turn_of_a_large_one() {
    let mut admission = write_queue(&BusyWindows::default());
    let deadline = Time::ZERO + SECOND;
    (0..4).for_each(|id| admission.on_admitted(Time::ZERO, CallId(1_000 + id), 1 << 20, deadline));
    admission.hold(Time::ZERO, call_of(1 << 20), deadline);
    for id in 1..=200 {
        admission.hold(Time::ZERO, queued_call(CallId(id), 1, vec![0; 16].into()), deadline);
    }
    let admit_next = |admission: &mut CallQueue| {
        let call = admission.next_call(Time::ZERO)?.call;
        admission.on_admitted(Time::ZERO, call.id, call.body.len(), deadline);
        Some(call.id.0)
    };
    let ids: Vec<_> = core::iter::from_fn(|| admit_next(&mut admission)).collect();
    assert_eq!(ids, Vec::from_iter(1..=123));
    // The large call has kept its turn.
    admission.on_ended(Time::ZERO, CallId(1_000), false);
    assert_eq!(admit_next(&mut admission), Some(0));
}

#[test]
fn small_calls_do_not_take_the_places_of_large_ones() {
    let admitted_count = |small_count| {
        let mut admission = write_queue(&BusyWindows::default());
        (0..small_count).for_each(|id| {
            admission.on_admitted(Time::ZERO, CallId(1_000 + id), 16, Time::ZERO + SECOND)
        });
        count_admitted(&mut admission, Time::ZERO, 1 << 20)
    };
    assert_eq!([0, 100, 128].map(admitted_count), [4, 4, 0]);
}

/// The stall makes a few calls late. A shorter queue cannot help, because the delay is not a queue.
#[test]
fn a_disk_that_takes_most_of_the_timeout_keeps_its_rate() {
    for (callers, delay) in [(40, 130 * MS), (100, 130 * MS), (100, 150 * MS)] {
        let (earlier_delay, slow_from) = (50 * MS, Time::ZERO + 2 * SECOND);
        let path = Path { delay, earlier_delay, slow_from, stall: 100 * MS, ..INSTANT };
        let source = Source { callers, timeout: 200 * MS, path };
        let outcome = run_groups(1, 12, &[source], 256, usize::MAX)[0];
        let share = f64::from(outcome.in_time) * delay.as_secs_f64() / 10.0 / callers as f64;
        assert!(share >= 0.7, "{callers}, {delay:?}: {outcome:?}");
    }
}

/// Many sessions open while a few callers write, and then they all write.
#[test]
fn small_calls_among_large_ones_reserve_no_room_for_more_large_ones() {
    let admitted_count = |small_count| {
        let mut admission = write_queue(&BusyWindows::default());
        let mut now = Time::ZERO;
        for _ in 0..20 {
            for body_bytes in core::iter::repeat_n(0, small_count).chain([2_000; 4]) {
                assert_eq!(
                    admission.judge(now, &call_of(body_bytes), now + SECOND),
                    Verdict::Admit
                );
                admission.on_admitted(now, CallId(0), body_bytes, now + SECOND);
                admission.on_ended(now, CallId(0), true);
            }
            now = now + 10 * MS;
            admission.on_batch_ended(now, 0);
        }
        count_admitted(&mut admission, now, 2_000)
    };
    let (alone, among_small_calls) = (admitted_count(0), admitted_count(100));
    assert!(alone >= 300 && among_small_calls <= alone + 1, "{alone}, {among_small_calls}");
}

/// The decisions of transactions wait behind the payloads of later ones, and then arrive together.
#[test]
fn calls_that_complete_together_do_not_inflate_the_rate() {
    let mut admission = write_queue(&BusyWindows::default());
    let mut now = Time::ZERO;
    (0..100).for_each(|id| admission.on_admitted(now, CallId(id), 2_000, now + SECOND));
    admission.window.note_timeout(SECOND);
    for (ids, wait) in [(0..1, 900 * MS), (1..100, 100 * MS)] {
        now = now + wait;
        ids.for_each(|id| _ = admission.on_ended(now, CallId(id), true));
        admission.on_batch_ended(now, 0);
    }
    admission.on_admitted(now, CallId(0), 2_000, now + SECOND);
    now = now + 100 * MS;
    admission.on_ended(now, CallId(0), true);
    admission.on_batch_ended(now, 0);
    let count = count_admitted(&mut admission, now, 2_000);
    assert!((50..=200).contains(&count), "{count} calls, on a path that completes 100 per second");
}

#[test]
fn the_latency_of_a_past_outage_rejects_no_calls() {
    let mut admission = write_queue(&BusyWindows::default());
    let mut now = Time::ZERO;
    let judge =
        |admission: &mut CallQueue, now| admission.judge(now, &call_of(8_000), now + SECOND);
    let mut serve = |admission: &mut CallQueue, call_count, latency| {
        (0..call_count).for_each(|id| admission.on_admitted(now, CallId(id), 8_000, now + SECOND));
        now = now + latency;
        admission.on_ended(now, CallId(0), true);
        admission.on_batch_ended(now, 0);
        let verdict_beside_others = judge(admission, now);
        (1..call_count).for_each(|id| _ = admission.on_ended(now, CallId(id), true));
        admission.on_batch_ended(now, 0);
        (verdict_beside_others, judge(admission, now))
    };
    assert_eq!(serve(&mut admission, 8, 5 * SECOND), (Verdict::Hold, Verdict::Admit));
    serve(&mut admission, 1, 100 * MS);
    serve(&mut admission, 1, 100 * MS);
    assert_eq!(serve(&mut admission, 2, 100 * MS), (Verdict::Admit, Verdict::Admit));
}

#[test]
fn calls_that_fit_their_timeout_wait_their_turn() {
    let outcome = run(&[Source { callers: 2_000, timeout: 6 * SECOND, path: FULL_LINK }], 256)[0];
    assert_eq!((outcome.rejected, outcome.late), (0, 0));
    assert!(outcome.in_time >= 4_950 && outcome.latency_max < 5 * SECOND, "{outcome:?}");
}

#[test]
fn a_quiet_source_is_served_beside_an_overload() {
    let heavy = Source { callers: 5_000, timeout: SECOND, path: FULL_LINK };
    let quiet = run(&[heavy, Source { callers: 1, ..heavy }], 256)[1];
    assert_eq!((quiet.rejected, quiet.late), (0, 0));
    assert!(quiet.in_time > 20 && quiet.latency_max < SECOND / 2, "{quiet:?}");
}

#[test]
fn a_timeout_of_a_few_round_trips_leaves_no_room_for_a_queue() {
    let path = Path { delay: 70 * MS, round_trip: 40 * MS, ..FULL_LINK };
    let outcome = run(&[Source { callers: 300, timeout: 200 * MS, path }], 4_000)[0];
    assert!(outcome.in_time >= 4_250 && outcome.latency_max <= 170 * MS, "{outcome:?}");
}

#[test]
fn an_impatient_source_is_served_beside_a_patient_one() {
    let patient = Source { callers: 2_000, timeout: 30 * SECOND, path: FULL_LINK };
    let outcomes = run(&[patient, Source { callers: 1, timeout: SECOND, ..patient }], 256);
    assert!(outcomes.iter().all(|outcome| outcome.rejected + outcome.late == 0), "{outcomes:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_slow_path_is_not_an_overload() {
    for (delay_millis, timeout) in [(80, SECOND), (300, SECOND), (700, SECOND), (1_000, 9 * SECOND)]
    {
        for body_bytes in [64, 8 << 10] {
            let path = Path { delay: delay_millis * MS, ..INSTANT };
            let outcome = run(&[Source { callers: 400, timeout, path }], body_bytes)[0];
            let unthrottled = 400 * (10_000 / delay_millis);
            assert!(
                outcome.in_time >= unthrottled / 10 * 9,
                "{delay_millis} ms, {body_bytes} B: {outcome:?}"
            );
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_stall_is_not_an_overload() {
    for (delay_millis, stall_millis) in [(40, 300), (200, 500), (350, 800), (350, 1_200)] {
        let path = Path { delay: delay_millis * MS, stall: stall_millis * MS, ..INSTANT };
        let source = Source { callers: 600, timeout: 2 * SECOND, path };
        let outcome = run_groups(1, 30, &[source], 256, usize::MAX)[0];
        let unthrottled = 600 * 10 * (3_000 - stall_millis) / 3 / delay_millis;
        assert!(
            outcome.in_time >= unthrottled / 10 * 8,
            "{delay_millis}, {stall_millis} ms: {outcome:?}"
        );
    }
}

#[test]
fn a_long_link_serves_a_load_from_its_start() {
    let path = Path { delay: 600 * MS, round_trip: 600 * MS, ..INSTANT };
    let outcome = run_open_loop(SECOND, path);
    assert_eq!((outcome.rejected, outcome.late), (0, 0), "{outcome:?}");
}

#[test]
fn large_calls_survive_the_slow_start_of_a_long_link() {
    let (delay, slow_start) = (200 * MS, 1_500 * MS);
    let path = Path { delay, round_trip: delay, slow_start, ..INSTANT };
    let source = Source { callers: 10_000, timeout: 2 * SECOND, path };
    let outcome = simulate(1, 10, &[source], (4_800, usize::MAX), true)[0];
    assert_eq!((outcome.rejected, outcome.late), (0, 0), "{outcome:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_disk_that_becomes_slow_fails_no_call() {
    for (delay_millis, stall_millis) in
        [(100, 0), (400, 0), (400, 500), (400, 1_000), (700, 0), (1_200, 0)]
    {
        for slow_from in [1_500, 2_900].map(|millis| Time::ZERO + millis * MS) {
            let (delay, stall) = (delay_millis * MS, stall_millis * MS);
            let outcome = run_open_loop(2 * SECOND, Path { delay, stall, slow_from, ..INSTANT });
            assert_eq!(outcome.rejected + outcome.late, 0, "{delay:?}, {stall:?}: {outcome:?}");
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_slow_disk_that_stalls_fails_no_call() {
    let stalls = [(200, 400), (200, 1_200), (300, 600), (400, 1_000), (500, 800), (600, 600)];
    for (delay_millis, stall_millis) in stalls {
        for slow_from in (2..6).map(|halves| Time::ZERO + halves * SECOND / 2) {
            let (delay, stall) = (delay_millis * MS, stall_millis * MS);
            let path = Path { delay, batch_interval: 200 * MS, stall, slow_from, ..INSTANT };
            let outcome = run_open_loop(2 * SECOND, path);
            assert_eq!(outcome.rejected + outcome.late, 0, "{delay:?}, {stall:?}: {outcome:?}");
        }
    }
}

#[test]
fn a_new_leader_with_a_slow_disk_serves_the_load_from_its_start() {
    let path = Path { delay: 200 * MS, batch_interval: 200 * MS, ..INSTANT };
    let outcome = run_open_loop(SECOND, path);
    assert_eq!((outcome.rejected, outcome.late), (0, 0), "{outcome:?}");
}

#[test]
fn transactions_that_wait_for_many_slow_syncs_are_not_throttled() {
    for delay in [1_200 * MS, 1_400 * MS, 1_600 * MS] {
        let slow_from = Time::ZERO + SECOND;
        let path = Path { delay, batch_interval: 200 * MS, slow_from, ..INSTANT };
        let outcome = run_open_loop(3 * SECOND, path);
        assert_eq!((outcome.rejected, outcome.late), (0, 0), "{delay:?}: {outcome:?}");
    }
}

#[test]
fn a_link_that_becomes_too_thin_for_its_load_keeps_its_goodput() {
    let path = Path { work: 4 * MS, slow_from: Time::ZERO + SECOND, ..FULL_LINK };
    let outcome = run_open_loop(SECOND, path);
    assert!(outcome.in_time >= 1_000 + 9 * 200, "{outcome:?}");
}

#[test]
fn local_reads_do_not_make_a_long_link_look_full() {
    let source =
        |callers, delay| Source { callers, timeout: 5 * SECOND, path: Path { delay, ..INSTANT } };
    let outcomes = run(&[source(2_000, 600 * MS), source(8, MS)], 256);
    assert!(outcomes[0].in_time >= 31_000 && outcomes[1].in_time >= 72_000, "{outcomes:?}");
}

#[test]
fn calls_of_unequal_latency_are_not_throttled() {
    for (callers, body_bytes, timeout_seconds) in [(150, 256, 5), (400, 256, 10), (900, 2_000, 5)] {
        let path =
            Path { delay: 300 * MS, round_trip: 300 * MS, has_unequal_calls: true, ..INSTANT };
        let source = Source { callers, timeout: timeout_seconds * SECOND, path };
        let outcome = run(&[source], body_bytes)[0];
        let unthrottled = callers as u32 * 10_000 / 1_200;
        assert!(outcome.in_time >= unthrottled / 10 * 9, "{unthrottled}: {outcome:?}");
    }
}

#[test]
fn stuck_calls_do_not_block_the_others() {
    let source =
        |callers, delay| Source { callers, timeout: 30 * SECOND, path: Path { delay, ..INSTANT } };
    let outcomes = run(&[source(3_000, 100 * SECOND), source(8, 2 * MS)], 256);
    assert!(outcomes[1].in_time >= 36_000, "{outcomes:?}");
}

/// An application that blocks its node: it takes no calls while it applies a batch, and responds at the end.
/// Returns the share of its capacity that is served in time, in the second half of 30 s.
fn goodput_of_blocking_application(call_time: Duration, factor: u32, timeout: Duration) -> f64 {
    let mut queue = write_queue(&BusyWindows::default());
    let mut now = Time::ZERO;
    // Sessions are opened in no time.
    for _ in 0..500 {
        assert_eq!(queue.judge(now, &call_of(0), now + timeout), Verdict::Admit);
        queue.on_admitted(now, CallId(0), 0, now + SECOND);
        now = now + MS;
        queue.on_ended(now, CallId(0), true);
        queue.on_batch_ended(now, 0);
    }
    let start = now;
    let arrival = |id: CallId| start + call_time * id.0 as u32 / factor;
    let mut next_id = CallId(0);
    let mut served_time = Duration::ZERO;
    while now < start + 30 * SECOND {
        let mut batch = Vec::new();
        queue.expire(now);
        while let Some(queued_call) = queue.next_call(now) {
            queue.on_admitted(now, queued_call.call.id, 16, arrival(queued_call.call.id) + timeout);
            batch.push(queued_call.call.id);
        }
        while arrival(next_id) <= now {
            let deadline = arrival(next_id) + timeout;
            match queue.judge(now, &call_of(16), deadline) {
                Verdict::Admit => {
                    queue.on_admitted(now, next_id, 16, deadline);
                    batch.push(next_id);
                }
                Verdict::Hold => queue.hold(now, queued_call(next_id, 0, Bytes::new()), deadline),
                Verdict::Reject => {}
            }
            next_id.0 += 1;
        }
        now = now + MS + call_time * batch.len() as u32;
        for id in batch {
            queue.on_ended(now, id, true);
            if now >= start + 15 * SECOND && now <= arrival(id) + timeout {
                served_time += call_time;
            }
        }
        queue.on_batch_ended(now, 0);
    }
    served_time.div_duration_f64(15 * SECOND)
}

#[test]
fn a_slow_application_keeps_its_goodput() {
    for call_millis in [10, 25, 50, 100] {
        for (factor, timeout) in [(2, SECOND), (3, 2 * SECOND), (10, SECOND), (10, 5 * SECOND)] {
            let goodput = goodput_of_blocking_application(call_millis * MS, factor, timeout);
            assert!(goodput >= 0.7, "{call_millis} ms, {factor} times, {timeout:?}: {goodput}");
        }
    }
}
