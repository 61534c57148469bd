//! States that are saved in parts, between other records and despite crashes.

use crate::{
    applications::Log,
    cluster::{SyncMode, TestStore},
    lone_node::{ID, commit_contents, log_contents, run},
    saved_states::{Commit, append, commit},
};
use bytes::Bytes;
use consensus_core::{
    contract::atomic_commit::{Kept, Request},
    node::{Node, NodeError, NodeOptions, NodeProtocol},
};

const PART_BYTES: usize = 1_000;

fn options<P: NodeProtocol>() -> NodeOptions<P::Options> {
    let mut options = NodeOptions::from(P::Options::default());
    options.compact_bytes = 100;
    options.part_bytes = PART_BYTES;
    options
}

fn start<P: NodeProtocol>() -> Node<P, TestStore> {
    let mut node = Node::create(ID, &[ID], TestStore::default(), options::<P>()).unwrap();
    run(&mut node);
    node
}

fn reopen<P: NodeProtocol>(node: Node<P, TestStore>) -> Node<P, TestStore> {
    Node::open(ID, node.into_store(), options::<P>()).unwrap()
}

fn step<P: NodeProtocol>(node: &mut Node<P, TestStore>) -> Result<(), NodeError> {
    node.step(node.deadline().unwrap(), |_, _| {})
}

/// Pads the text to eight parts.
fn large(text: &str) -> Bytes {
    format!("{text:.<width$}", width = 8 * PART_BYTES).into()
}

fn without_padding(contents: Vec<Bytes>) -> String {
    let is_whole = |bytes: &Bytes| !bytes.contains(&b'.') || bytes.len() == 8 * PART_BYTES;
    assert!(contents.iter().all(is_whole));
    String::from_utf8(contents.concat()).unwrap().replace('.', "")
}

fn a_state_is_adopted_only_after_its_parts<P: Log>() {
    check_adoption::<P>(SyncMode::Late);
    // The node takes parts for durable that are not, and so adopts the state early.
    let panic = std::panic::catch_unwind(|| check_adoption::<P>(SyncMode::EarlySend)).unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"the state was adopted early"));
}

fn check_adoption<P: Log>(sync_mode: SyncMode) {
    let mut node = start::<P>();
    let a = append(&mut node, "a");
    node.store().crash_points.sync_mode.set(sync_mode);
    node.snapshot_at(a, large("a")).unwrap();
    for _ in 0..7 {
        run(&mut node);
        assert!(node.is_saving() && node.snapshot_index() < a, "the state was adopted early");
        node.store().sync();
    }
    step(&mut node).unwrap();
    assert!(!node.is_saving() && node.snapshot_index() == a);
    node.store().sync();
    assert_eq!(log_contents(run(&mut reopen(node))), [large("a")]);
}

fn frequent_states_do_not_prevent_each_other<P: Log>() {
    let mut node = start::<P>();
    let a = append(&mut node, "a");
    let b = append(&mut node, "b");
    node.snapshot_at(a, large("a")).unwrap();
    for _ in 0..8 {
        step(&mut node).unwrap();
        node.snapshot_at(b, large("ab")).unwrap();
    }
    assert_eq!((node.snapshot_index(), node.skipped_snapshots()), (a, 7));
    run(&mut node);
    assert_eq!(log_contents(run(&mut reopen(node))), [large("ab")]);
}

for_both_logs!(a_state_is_adopted_only_after_its_parts, frequent_states_do_not_prevent_each_other);

/// A small state stays in the protocol's record, and may be logged between the parts of a large one.
fn check_mixed_checkpoints<P: Commit>() {
    let texts = ["a", "ab", "abc"];
    for sizes in 0..8 {
        let state = |position: usize| {
            let text = texts[position];
            if sizes >> position & 1 == 1 { large(text) } else { text.into() }
        };
        for order in [[1, 2], [2, 1]] {
            for offset in 0.. {
                let mut node = start::<P>();
                let commits = ["a", "b", "c", "d"].map(|work| commit(&mut node, work));
                node.checkpoint_at(commits[0], state(0));
                run(&mut node);
                let crash_points = node.store().crash_points.clone();
                crash_points.fail_at.set(Some(crash_points.passed_count.get() + offset));
                let mut has_crashed = false;
                for (position, step_count) in order.into_iter().zip([3, 30]) {
                    node.checkpoint_at(commits[position], state(position));
                    for _ in 0..step_count {
                        has_crashed |= node.deadline().is_some() && step(&mut node).is_err();
                    }
                }
                crash_points.fail_at.set(None);
                let contents = commit_contents(run(&mut reopen(node)));
                assert!(has_crashed || contents == [state(2), "d".into()]);
                assert_eq!(without_padding(contents), "abcd", "sizes {sizes}, offset {offset}");
                if !has_crashed {
                    break;
                }
            }
        }
    }

    let mut node = start::<P>();
    let a = commit(&mut node, "a");
    node.checkpoint_at(a, large("a"));
    node.request(Request::Done { transaction: a, kept: Kept::Log });
    run(&mut node);
    node.request(Request::Checkpoint { state: Bytes::new() });
    run(&mut node);
    assert_eq!(commit_contents(run(&mut reopen(node))), [""]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn large_and_small_checkpoints_survive_every_crash() {
    check_mixed_checkpoints::<twophase::TwoPhase>();
    check_mixed_checkpoints::<threephase::ThreePhase>();
}

fn check_store_shrinks<P: Commit>() {
    let mut node = start::<P>();
    let a = commit(&mut node, "a");
    node.checkpoint_at(a, large("a"));
    node.request(Request::Done { transaction: a, kept: Kept::Log });
    for round in 0..2_000 {
        let transaction = commit(&mut node, "work that the resource keeps");
        node.request(Request::Done { transaction, kept: Kept::Resource });
        let stored_bytes: usize =
            node.store().contents().iter().map(|(_, block)| block.len()).sum();
        assert!(stored_bytes < 8 * large("a").len(), "{stored_bytes} bytes in round {round}");
    }
    assert_eq!(commit_contents(run(&mut reopen(node)))[0], large("a"));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_old_checkpoint_does_not_keep_the_store_from_shrinking() {
    check_store_shrinks::<twophase::TwoPhase>();
    check_store_shrinks::<threephase::ThreePhase>();
}
