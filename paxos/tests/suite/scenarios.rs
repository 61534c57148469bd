//! Worked examples, each a file of steps and the transcript they give. `UPDATE_EXPECT=1` rewrites the
//! transcripts; the difference is reviewed like code.

use consensus_core::sim::scenario::{Corpus, RegisterWords};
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

consensus_core::scenario_tests! { corpus(), catching paxos::PlantedBug =>
    px01_acceptor_forgets_a_promise [PromiseBeforeDisk]
    px02_acceptor_forgets_an_acceptance [AcceptedBeforeDisk]
    px03_proposer_reuses_a_ballot [BallotReused]
    px05_duplicates_do_not_make_a_quorum
    px06_the_highest_ballot_wins [WrongPromiseValue]
    px07_accept_raises_the_promise [AcceptDoesNotRaisePromise]
    px09_learner_mixes_ballots [LearnerMixesBallots]
    px10_duelling_proposers
    px11_a_later_proposer_completes
    px13_wiped_acceptor
    px15_ballot_extremes
    px17_same_round_different_nodes
}
