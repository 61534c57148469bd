use super::*;
use base64::{Engine, engine::general_purpose::STANDARD};
use hdrhistogram::{Histogram, serialization::Deserializer};

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

const WINDOW: Window = Window { warmup: ms(1_000), measured: ms(4_000), timeout: ms(500) };

fn sample(intended_ms: u64, started_ms: u64, ended_ms: u64, outcome: Outcome) -> Sample {
    Sample {
        intended: ms(intended_ms),
        started: ms(started_ms),
        ended: ms(ended_ms),
        kind: Kind::Write,
        outcome,
    }
}

fn measure_one(sample: Sample) -> Measured {
    let mut recorder = Recorder::new(WINDOW);
    recorder.issue(sample.intended);
    recorder.record(&sample);
    recorder.measured()
}

#[test]
fn response_time_counts_from_the_intended_start() {
    let measured = measure_one(sample(2_000, 2_300, 2_310, Outcome::Done));
    assert_eq!(measured.latency.max, 310_000);
    assert_eq!(measured.service.max, 10_000);
    assert_eq!(measured.writes.unwrap().max, 310_000);
    assert_eq!(measured.reads, None);
}

#[test]
fn operation_without_a_result_counts_with_its_real_duration() {
    for outcome in [Outcome::Timeout, Outcome::Unknown] {
        let measured = measure_one(sample(2_000, 2_100, 2_250, outcome));
        assert_eq!(measured.counts.timeouts, 1);
        assert_eq!((measured.latency.max, measured.service.max), (250_000, 150_000));
        assert_eq!(measured.throughput_ops, 0.0);
    }
}

#[test]
fn quick_rejection_does_not_improve_the_latency() {
    for outcome in [Outcome::Failed, Outcome::Aborted] {
        let measured = measure_one(sample(2_000, 2_000, 2_001, outcome));
        assert_eq!(measured.latency, Latency::default());
        assert_eq!(measured.counts.done, 0);
    }
}

#[test]
fn operation_rejected_until_its_deadline_counts_as_the_timeout() {
    let measured = measure_one(sample(2_000, 2_000, 2_500, Outcome::Failed));
    assert_eq!((measured.counts.failed, measured.counts.timeouts), (1, 0));
    assert_eq!(measured.latency.p50, 500_000);
    assert_eq!(measured.service.p50, 500_000);
}

#[test]
fn warm_up_is_not_measured_and_a_drained_tail_is() {
    let started_in_warmup = measure_one(sample(999, 999, 1_100, Outcome::Done));
    assert_eq!(started_in_warmup.counts.done, 0);
    assert_eq!(started_in_warmup.throughput_ops, 0.25, "it ended within the measured time");
    let ended_after_window = measure_one(sample(4_999, 4_999, 5_200, Outcome::Done));
    assert_eq!(ended_after_window.counts.done, 1);
    assert_eq!(ended_after_window.latency.max, 201_000);
    assert_eq!(ended_after_window.throughput_ops, 0.0, "it ended after the measured time");
    let started_after_window = measure_one(sample(5_000, 5_000, 5_001, Outcome::Done));
    assert_eq!(started_after_window.counts.done, 0);
}

#[test]
fn the_timeline_has_a_point_for_every_second_and_shows_an_outage() {
    let mut recorder = Recorder::new(WINDOW);
    for start_ms in [1_000, 1_200, 4_900] {
        recorder.issue(ms(start_ms));
        recorder.record(&sample(start_ms, start_ms, start_ms + 10, Outcome::Done));
    }
    let counts: Vec<_> = recorder.measured().timeline.iter().map(|p| p.operations).collect();
    assert_eq!(counts, [2, 0, 0, 1]);
}

#[test]
fn merged_recorders_equal_a_single_recorder() {
    let mut single_recorder = Recorder::new(WINDOW);
    let mut worker_recorders = [Recorder::new(WINDOW), Recorder::new(WINDOW)];
    for i in 0..1_000 {
        let sample = sample(500 + 5 * i, 500 + 5 * i, 501 + 5 * i + i % 37, Outcome::Done);
        for recorder in [&mut single_recorder, &mut worker_recorders[(i % 2) as usize]] {
            recorder.issue(sample.intended);
            recorder.record(&sample);
        }
    }
    let [mut first, second] = worker_recorders;
    first.merge(&second);
    assert_eq!(first.measured(), single_recorder.measured());
}

#[test]
fn the_histogram_can_be_read_back() {
    let measured = measure_one(sample(2_000, 2_000, 2_123, Outcome::Done));
    let bytes = STANDARD.decode(&measured.histogram).unwrap();
    let decoded: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
    assert_eq!(decoded.len(), 1);
    assert!(decoded.equivalent(decoded.max(), 123_000));
}

#[test]
fn littles_law_holds_for_a_closed_loop_unless_it_loses_operations() {
    let mut recorder = Recorder::new(WINDOW);
    for client in 0..8 {
        let mut start_ms = client;
        while start_ms < 5_000 {
            recorder.issue(ms(start_ms));
            recorder.record(&sample(start_ms, start_ms, start_ms + 20, Outcome::Done));
            start_ms += 20;
        }
    }
    let measured = recorder.measured();
    assert!((measured.in_flight - 8.0).abs() < 1e-9, "{}", measured.in_flight);
    assert!((measured.rate_times_latency - 8.0).abs() < 1e-9);
    assert!((measured.throughput_ops * measured.latency.mean / 1e6 - 8.0).abs() < 0.1);
    recorder.issue(ms(1_000));
    let measured = recorder.measured();
    assert_eq!(measured.lost, 1);
    assert!((measured.in_flight - 9.0).abs() < 1e-9);
    assert!((measured.rate_times_latency - 8.0).abs() < 1e-9);
}

#[test]
fn latency_above_the_timeout_is_recorded_unchanged() {
    let measured = measure_one(sample(1_000, 60_000, 60_001, Outcome::Done));
    assert_eq!(measured.latency.max, 59_001_000);
}

#[test]
fn lateness_counts_only_within_the_window() {
    let mut recorder = Recorder::new(WINDOW);
    assert_eq!(recorder.measured().late, None);
    recorder.late(ms(500), ms(90));
    recorder.late(ms(2_000), ms(3));
    assert_eq!(recorder.measured().late.map(|late| late.max), Some(3_000));
}

#[test]
fn operation_that_was_never_sent_has_no_service_time() {
    let measured = measure_one(sample(2_000, 2_500, 2_501, Outcome::Timeout));
    assert_eq!((measured.latency.max, measured.service), (501_000, Latency::default()));
}

#[test]
fn operation_that_spans_the_window_is_counted() {
    for outcome in [Outcome::Done, Outcome::Failed, Outcome::Timeout] {
        let measured = measure_one(sample(500, 500, 5_500, outcome));
        assert_eq!((measured.counts.completed(), measured.latency.max), (1, 5_000_000));
    }
}

#[test]
fn littles_law_reveals_a_wait_that_no_latency_contains() {
    let measured = measure_one(sample(500, 500, 4_000, Outcome::Done));
    assert_eq!((measured.in_flight, measured.rate_times_latency), (0.75, 0.0));
}
