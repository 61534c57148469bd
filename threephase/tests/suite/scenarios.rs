//! Worked examples, each a file of steps and the transcript they give. `UPDATE_EXPECT=1` rewrites the
//! transcripts; the difference is reviewed like code.

use consensus_core::sim::scenario::{CommitWords, Corpus, play_with};
use threephase::{Options, ThreePhase};

fn corpus() -> Corpus<ThreePhase, CommitWords> {
    Corpus::new(env!("CARGO_MANIFEST_DIR"), Options::set)
}

consensus_core::scenario_tests! { corpus(), catching threephase::PlantedBug =>
    th01_coordinator_dies_before_any_pre_commit
    th02_coordinator_dies_after_all_pre_commits
    th03_coordinator_dies_between_pre_commits
    th04_partition_divides_classic
    th04_partition_does_not_divide_a_quorum
    th05_slow_coordinator_divides_classic
    th05_slow_coordinator_is_refused_by_a_quorum
    th06_pre_commit_after_the_abort
    th07_commit_without_pre_commit
    th09_recovered_site_asks [RecoveredDecides]
    th10_recovered_coordinator_asks
    th11_total_failure
    th13_two_elected_divide_classic
    th13_two_elected_do_not_divide_a_quorum
    th14_newest_attempt_ends_a_cascade [IgnoresAttempts]
    th16_stale_reports [ReportsBeforeElected]
    pre_commit_before_its_acknowledgement [UnloggedPreCommit]
    silence_is_no_consent [SilenceIsConsent]
    voted_before_the_vote [VoteBeforeDisk]
}

/// A majority of two participants is both, so neither ends a transaction without the other.
#[test]
fn one_of_two_participants_is_no_majority() {
    let script = "nodes 2 mode=quorum
        deliver all
        begin a T a b
        deliver a->b CanCommit
        crash a
        tick Participant at b
        deliver all
        tick Election at b
        expect blocked b T
        expect locked b T
        heal
        until converged
        expect outcome T abort";
    play_with::<ThreePhase, CommitWords>(script, &Options::set).expect("b waits for a");
}
