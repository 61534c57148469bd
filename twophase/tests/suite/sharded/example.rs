//! The example `sharded_store`, as a user runs it.
#![allow(clippy::unwrap_used)]

use net_quic::processes::{Processes, example};

#[test]
fn commands_of_the_example_that_are_repeated_destroy_nothing() {
    let store = Processes::start(example("twophase", "sharded_store"), "repeated", 3);
    let run_client = |line: &str| store.ask(&line.split(' ').collect::<Vec<_>>());
    run_client("put ann 70 bob 30").unwrap();

    let output = run_client("move ann bob 50 rent").unwrap();
    assert!(output.starts_with("committed"), "{output}");
    let error = run_client("move ann bob 5 rent").unwrap_err();
    assert!(error.contains("rent was moved before: ann bob 50"), "{error}");
    let error = run_client("move ann bob 50 food").unwrap_err();
    assert!(error.contains("below zero"), "{error}");

    let error = run_client("rename ann bob").unwrap_err();
    assert!(error.contains("bob has a value already"), "{error}");
    assert_eq!(run_client("get ann bob"), Ok("ann = 20\nbob = 80".into()));
}
