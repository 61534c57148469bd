//! Worked examples, each a file of steps and the transcript they give. `UPDATE_EXPECT=1` rewrites the
//! transcripts; the difference is reviewed like code.

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::{COORDINATOR_MOVED, Event, Reason, Request},
    sim::{
        manual_cluster::first,
        scenario::{CommitWords, Corpus, Words, play_with},
    },
};
use twophase::{Options, TwoPhase};

fn corpus() -> Corpus<TwoPhase, CommitWords> {
    Corpus::new(env!("CARGO_MANIFEST_DIR"), Options::set)
}

/// Under presumed commit a participant does not force its commit. After a crash it may be in doubt again, and its resource
/// holds the locks again.
#[test]
fn an_outcome_lost_in_a_crash_does_not_satisfy_an_expectation() {
    let prelude = "nodes 3 presumption=commit
        deliver all
        begin a T b c
        deliver a->b Prepare
        deliver a->c Prepare
        deliver b->a Vote
        deliver c->a Vote
        disk b by hand
        deliver a->b Decision
        expect outcome T commit at b
        crash b
        expect outcome T commit at b
        restart b
        expect locked b T";
    let play = |script: &str| play_with::<TwoPhase, CommitWords>(script, &Options::set);
    let last_step = "expect outcome T commit at b";
    let error = play(&format!("{prelude}\n{last_step}")).expect_err("it is in doubt");
    assert_eq!(error.text, last_step, "{}", error.reason);
    play(&format!("{prelude}\nheal\nuntil converged\n{last_step}")).expect("it asks");
}

#[test]
fn a_failed_sync_ends_a_pause_and_the_sync_in_flight() {
    let script = "nodes 3
        deliver all
        begin a T b c
        disk b takes 50ms
        deliver a->b Prepare
        begin a U b c
        deliver a->b Prepare
        pause b
        fail-sync b
        restart b
        pause b
        resume b
        pass 200ms";
    play_with::<TwoPhase, CommitWords>(script, &Options::set).expect("b runs after its restart");
}

/// The coordinator aborts while the link is cut, and has no reason to send anything when it is back. The next inquiries were up
/// to 25 s away.
#[test]
fn locks_are_released_soon_after_a_cut_of_half_a_minute() {
    for seed in 1..=8 {
        let script = format!(
            "nodes 3
            seed {seed}
            deliver all
            begin a T b c:later
            begin a U b c:later
            begin a V b c:later
            pass 10ms
            isolate b
            abort a T
            abort a U
            abort a V
            pass 30s
            expect locked b T
            expect locked b V
            mend a-b
            pass 1700ms
            expect free b T
            expect free b U
            expect free b V"
        );
        let result =
            play_with::<TwoPhase, CommitWords>(&format!("{script}\npass 1ms"), &Options::set);
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// A replicated coordinator moves when its machine no longer leads. A scenario would wait forever
/// until it has converged.
#[test]
fn a_coordinator_that_has_moved_owes_no_response() {
    fn check<W: Words<TwoPhase>>() {
        let mut words = W::default();
        let begin_request = words.request(&["begin", "a", "T", "b"]);
        assert!(matches!(begin_request, Some(Ok(_))));
        assert_eq!(words.waiting(), 1);
        let moved_event = Event::Rejected {
            token: COORDINATOR_MOVED,
            reason: Reason::NotCoordinator { hint: None },
        };
        words.told(NodeId(1), &moved_event);
        assert_eq!(words.waiting(), 0);
    }
    check::<CommitWords>();
}

/// An algorithm that loses a commit in a restart delivers no event for it.
#[test]
fn a_commit_that_a_restart_does_not_redeliver_is_lost() {
    fn check<W: Words<TwoPhase>>() {
        let (node_a, node_b, transaction) = (NodeId(1), NodeId(2), first(1));
        let mut words = W::default();
        let begin_request = words.request(&["begin", "a", "T", "b"]);
        let Some(Ok((_, Request::Begin { token, .. }))) = begin_request else {
            panic!("it begins a transaction");
        };
        words.told(node_a, &Event::Started { token, transaction });
        let redo = Bytes::new();
        words.told(node_b, &Event::Commit { transaction, redo });
        let has_committed = |words: &W| {
            let expectation_result = words.expect(&["outcome", "T", "commit", "at", "b"]);
            expectation_result.expect("it is an expectation").is_ok()
        };
        words.crashed(node_b);
        assert!(has_committed(&words), "it has not started yet");
        words.restarted(node_b);
        assert!(!has_committed(&words), "it was told nothing");
        let state = Bytes::new();
        words.told(node_b, &Event::Restore { state });
        assert!(has_committed(&words), "the checkpoint may hold it");
    }
    check::<CommitWords>();
}

consensus_core::scenario_tests! { corpus(), catching twophase::PlantedBug =>
    tp01_collecting_is_not_on_disk
    tp01_nothing_is_logged
    tp02_one_was_asked
    tp03_all_have_voted_nothing_is_decided [CommitBeforeDisk]
    tp04_decided_before_anybody_was_told
    tp05_one_was_told
    tp06_the_end_is_lost
    tp07_prepared_is_not_on_disk [VoteBeforeDisk]
    tp08_prepared_before_the_vote
    tp09_locks_before_serving
    tp10_commit_before_its_record
    tp11_committed_and_not_acknowledged
    tp12_acknowledged_and_forgotten
    tp13_in_doubt_is_blocked [InDoubtTimesOut]
    tp14_a_peer_has_aborted
    tp14_a_peer_has_not_voted
    tp14_a_peer_knows
    tp14_everybody_is_in_doubt
    tp15_late_prepare [LatePrepare]
    tp15_late_prepare_presumed_abort
    tp15_late_prepare_presumed_nothing
    tp17_late_no
    tp17_late_votes
    tp18_the_last_vote_comes_first
    tp18_the_time_out_comes_first
    tp19_commit_is_not_forgotten_early [ForgetsEarly]
    tp21_torn_decision
    tp22_ids_are_not_used_twice [IdReused]
    tp23_two_coordinators
    tp25_a_commit_cannot_be_written
    tp26_an_abort_again
    tp26_second_phase_again
    tp27_what_a_client_is_told [WrongEarly, PresumesForClients]
    tp29_opposite_orders
    tp30_a_full_coordinator_refuses
    tp31_amnesiac_voter [AmnesiacVoter]
    tp31_committed_and_forgotten
    a_restarted_participant_is_asked_anew
    by_hand_and_wrong
    collecting_without_a_commit_means_abort
    one_phase
    one_phase_after_a_restart
    presumed_commit_is_told_once
    slow_work_commits
}
