//! Short scenarios written inside tests, for tests that need many of them.

use consensus_core::sim::{
    What,
    scenario::{LogWords, Transcript, play_with},
};
use raft::{Options, Raft};

/// Plays the scenario, then heals all faults and waits until the nodes agree.
#[track_caller]
pub(crate) fn play(script: &str) -> Transcript {
    play_with::<Raft, LogWords>(&format!("{script}\nheal\nuntil converged\n"), &Options::set)
        .unwrap_or_else(|error| panic!("{error}\n{}", error.transcript))
}

/// A node's election timeout passes.
pub(crate) fn election_timeout_steps(node: char) -> String {
    format!("tick Quiet at {node}\ntick Election at {node}\n")
}

/// The kinds of the messages sent, and the number of forced writes, while `step_line` was played.
pub(crate) fn cost_of(transcript: &Transcript, step_line: &str) -> (Vec<&'static str>, usize) {
    let (mut is_in_step, mut sent_kinds, mut forced_write_count) = (false, Vec::new(), 0);
    for event in &transcript.happenings {
        match &event.what {
            What::Note(text) => is_in_step = text == step_line,
            What::Sent { kind, .. } if is_in_step => sent_kinds.push(*kind),
            What::Wrote { forced: true, .. } if is_in_step => forced_write_count += 1,
            _ => {}
        }
    }
    (sent_kinds, forced_write_count)
}
