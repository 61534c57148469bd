//! The example on real nodes, as a user runs it: three processes, `kill -9`.
#![allow(clippy::unwrap_used)]

use consensus_core::NodeId;
use net_quic::processes::{Processes, example};

#[test]
fn registers_lose_nothing_when_each_process_is_killed_in_turn() {
    let registers = Processes::start(example("paxos", "registers"), "kill", 3);
    assert_eq!(registers.ask(&["get", "db"]), Ok("0".into()));
    assert_eq!(registers.ask(&["set", "db", "0", "ann"]), Ok("1".into()));
    let error = registers.ask(&["set", "db", "0", "bob"]).unwrap_err();
    assert!(error.contains("the newest version is 1"), "{error}");
    for (node, [old_version, new_version]) in [(1, ["1", "2"]), (2, ["2", "3"]), (3, ["3", "4"])] {
        registers.kill(NodeId(node));
        let set_result = registers.ask(&["set", "db", old_version, new_version]);
        assert_eq!(set_result, Ok(new_version.into()));
        registers.run(NodeId(node));
    }
    assert_eq!(registers.ask(&["get", "db"]), Ok("4 4".into()));
}
