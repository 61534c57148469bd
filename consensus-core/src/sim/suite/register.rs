//! Tests for registers.

use crate::{
    Algorithm,
    contract::register::{Event, Request},
    sim::scenario::{RegisterWords, play},
};
use alloc::format;

const CHOOSE_SCRIPT: &str = "nodes 3\npropose a k@1 X\nuntil converged\nexpect chosen k@1 X at a";
const READ_SCRIPT: &str = "read a k\nuntil converged\nexpect newest k@1 X at a";

/// A chosen value survives a power loss of all nodes.
pub fn a_learned_value_counts_after_a_restart_and_a_read_finds_it<
    A: Algorithm<Request = Request, Event = Event>,
>() {
    let restart_script = "crash all\nrestart all\nuntil converged";
    let text =
        format!("{CHOOSE_SCRIPT}\n{restart_script}\nexpect chosen k@1 X at a\n{READ_SCRIPT}");
    play::<A, RegisterWords>(&text).expect("it survives");
}

/// Otherwise no scenario could show that a value is lost.
pub fn an_emptied_disk_and_a_new_read_make_a_node_forget_a_learned_value<
    A: Algorithm<Request = Request, Event = Event>,
>() {
    let wipe_all = "crash all\nwipe a\nwipe b\nwipe c";
    let wipe_while_running = "disk a by hand\npropose a j@1 Y\nwipe a\nfail-sync a";
    let read_again = format!("{READ_SCRIPT}\nread a k");
    for (steps, expectation) in [
        (wipe_all, "expect chosen k@1 X"),
        (wipe_while_running, "expect chosen k@1 X at a"),
        (read_again.as_str(), "expect newest k@1 X at a"),
    ] {
        let text = format!("{CHOOSE_SCRIPT}\n{steps}\n{expectation}");
        let error = play::<A, RegisterWords>(&text).expect_err(&text);
        // The same expectation may appear on an earlier line, where it holds.
        let failed_line = (error.line, error.text.as_str());
        assert_eq!(failed_line, (text.lines().count(), expectation), "{}", error.reason);
    }
}
