//! Partial connectivity: compares which algorithms make progress when only some links work
//! [Ng23 §2].

use bench::harness::partial::{Shape, Verdict, fail, multipaxos_timeout};
use multipaxos::MultiPaxos;
use raft::Raft;
use std::time::Duration;

fn print_row(shape: Shape, name: &str, verdict: Verdict) {
    let progress = verdict
        .progress
        .map_or("none".to_string(), |elapsed| format!("{} ms", elapsed.as_millis()));
    println!("{shape:<21} {name:<38} {progress:>9} {:>7}", verdict.epochs);
}

/// Multi-Paxos recovers within four election timeouts in all three cases, and its leader
/// stabilizes. Raft's results, with and without its two remedies, are printed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn multipaxos_continues_in_every_case_of_partial_connectivity() {
    println!("{:<21} {:<38} {:>9} {:>7}", "shape", "algorithm", "progress", "leaders");
    let options = multipaxos::Options::default();
    let timeout = multipaxos_timeout(&options);
    for shape in Shape::ALL {
        let verdict = fail::<MultiPaxos>(shape, &options).expect("no invariant breaks");
        print_row(shape, "multipaxos", verdict);
        assert!(verdict.progress.is_some_and(|elapsed| elapsed <= 4 * timeout), "{verdict:?}");
        assert!(verdict.epochs <= 2, "{shape}: {verdict:?}");
        for (pre_vote, check_quorum) in [(false, false), (true, false), (false, true), (true, true)]
        {
            let options = raft::Options { pre_vote, check_quorum, ..raft::Options::default() };
            let verdict = fail::<Raft>(shape, &options).expect("no invariant breaks");
            let name = format!("raft pre-vote {pre_vote} check-quorum {check_quorum}");
            print_row(shape, &name, verdict);
        }
    }
}

/// The leader still reaches a majority, so a command takes a round trip.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_end_of_a_chain_commits_after_two_delays() {
    let options = multipaxos::Options::default();
    let multipaxos_verdict =
        fail::<MultiPaxos>(Shape::Chain, &options).expect("no invariant breaks");
    let raft_verdict =
        fail::<Raft>(Shape::Chain, &raft::Options::default()).expect("no invariant breaks");
    for verdict in [multipaxos_verdict, raft_verdict] {
        let progress_ms = verdict.progress.as_ref().map(Duration::as_millis);
        assert_eq!(progress_ms, Some(2), "{verdict:?}");
    }
}
