//! Worked examples, each a file of steps and the transcript they give. `UPDATE_EXPECT=1` rewrites the
//! transcripts; the difference is reviewed like code.

use consensus_core::sim::scenario::{Corpus, RegisterWords, play};
use paxos::{Options, Paxos};

fn corpus() -> Corpus<Paxos, RegisterWords> {
    Corpus::new(env!("CARGO_MANIFEST_DIR"), Options::set)
}

/// `SCENARIO_SVG=directory` saves the drawing for inspection.
#[test]
fn a_scenario_is_drawn_with_its_title() {
    let transcript = corpus().check("px10_duelling_proposers");
    let svg = transcript.svg();
    let title = transcript.title.split(':').next().expect("it has one");
    assert!(svg.starts_with("<svg") && svg.contains(title));
    if let Some(directory) = std::env::var_os("SCENARIO_SVG") {
        let file = std::path::Path::new(&directory).join("px10_duelling_proposers.svg");
        std::fs::write(file, svg).expect("writable");
    }
}

const CHOSEN: &str = "nodes 3\npropose a k@1 X\nuntil converged\nexpect chosen k@1 X at a";
const READ: &str = "read a k\nuntil converged\nexpect newest k@1 X at a";

#[test]
fn a_learned_value_counts_after_a_restart_and_a_read_finds_it() {
    let restart = "crash all\nrestart all\nuntil converged";
    let text = format!("{CHOSEN}\n{restart}\nexpect chosen k@1 X at a\n{READ}");
    play::<Paxos, RegisterWords>(&text).expect("it survives");
}

/// Otherwise no scenario could show that a value is lost.
#[test]
fn an_emptied_disk_and_a_new_read_make_a_node_forget_a_learned_value() {
    let wiped = "crash all\nwipe a\nwipe b\nwipe c";
    let wiped_while_it_runs = "disk a by hand\npropose a j@1 Y\nwipe a\nfail-sync a";
    let read_again = format!("{READ}\nread a k");
    for (steps, last) in [
        (wiped, "expect chosen k@1 X"),
        (wiped_while_it_runs, "expect chosen k@1 X at a"),
        (read_again.as_str(), "expect newest k@1 X at a"),
    ] {
        let text = format!("{CHOSEN}\n{steps}\n{last}");
        let error = play::<Paxos, RegisterWords>(&text).expect_err(&text);
        // The same expectation may appear on an earlier line, where it holds.
        let at = (error.line, error.text.as_str());
        assert_eq!(at, (text.lines().count(), last), "{}", error.reason);
    }
}

consensus_core::scenario_tests! { corpus() =>
    px01_acceptor_forgets_a_promise
    px02_acceptor_forgets_an_acceptance
    px03_proposer_reuses_a_ballot
    px05_duplicates_do_not_make_a_quorum
    px06_the_highest_ballot_wins
    px07_accept_raises_the_promise
    px09_learner_mixes_ballots
    px10_duelling_proposers
    px11_a_later_proposer_completes
    px13_wiped_acceptor
    px15_ballot_extremes
    px17_same_round_different_nodes
}

/// Each scenario fails when its bug is planted, which shows that it tests the right thing.
#[cfg(feature = "faults")]
#[test]
fn every_scenario_catches_its_bug() {
    use paxos::PlantedBug;
    for (fault, name) in [
        (
            PlantedBug::PromiseBeforeDisk,
            "px01_acceptor_forgets_a_promise",
        ),
        (
            PlantedBug::AcceptedBeforeDisk,
            "px02_acceptor_forgets_an_acceptance",
        ),
        (PlantedBug::BallotReused, "px03_proposer_reuses_a_ballot"),
        (
            PlantedBug::WrongPromiseValue,
            "px06_the_highest_ballot_wins",
        ),
        (
            PlantedBug::AcceptDoesNotRaisePromise,
            "px07_accept_raises_the_promise",
        ),
        (
            PlantedBug::LearnerMixesBallots,
            "px09_learner_mixes_ballots",
        ),
    ] {
        corpus().catches(name, &fault, |options| options.fault = Some(fault));
    }
}
