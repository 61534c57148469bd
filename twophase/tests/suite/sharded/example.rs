//! The example `sharded_store`, as a user runs it.
#![allow(clippy::unwrap_used)]

use net_quic::processes::{Processes, example};

#[test]
fn commands_of_the_example_that_are_repeated_destroy_nothing() {
    let store = Processes::start(example("twophase", "sharded_store"), "repeated", 3);
    let ask = |line: &str| store.ask(&line.split(' ').collect::<Vec<_>>());
    ask("put ann 70 bob 30").unwrap();

    let moved = ask("move ann bob 50 rent").unwrap();
    assert!(moved.starts_with("committed"), "{moved}");
    let rejected = ask("move ann bob 5 rent").unwrap_err();
    assert!(
        rejected.contains("rent was moved before: ann bob 50"),
        "{rejected}"
    );
    let rejected = ask("move ann bob 50 food").unwrap_err();
    assert!(rejected.contains("below zero"), "{rejected}");

    let rejected = ask("rename ann bob").unwrap_err();
    assert!(rejected.contains("bob has a value already"), "{rejected}");
    assert_eq!(ask("get ann bob"), Ok("ann = 20\nbob = 80".into()));
}
