//! The example on real nodes, as a user runs it: three processes, `kill -9`.
#![allow(clippy::unwrap_used)]

use consensus_core::NodeId;
use net_quic::processes::{Processes, example};

#[test]
fn registers_lose_nothing_when_each_process_is_killed_in_turn() {
    let processes = Processes::start(example("paxos", "registers"), "kill", 3);
    assert_eq!(processes.ask(&["get", "db"]), Ok("0".into()));
    assert_eq!(processes.ask(&["set", "db", "0", "ann"]), Ok("1".into()));
    let error = processes.ask(&["set", "db", "0", "bob"]).unwrap_err();
    assert!(error.contains("the newest version is 1"), "{error}");
    for (node, [old_version, new_version]) in [(1, ["1", "2"]), (2, ["2", "3"]), (3, ["3", "4"])] {
        processes.kill(NodeId(node));
        let set_result = processes.ask(&["set", "db", old_version, new_version]);
        assert_eq!(set_result, Ok(new_version.into()));
        processes.run(NodeId(node));
    }
    assert_eq!(processes.ask(&["get", "db"]), Ok("4 4".into()));
}
