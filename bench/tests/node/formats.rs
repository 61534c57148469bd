//! Stores of every format open whole, and damage is detected.
//!
//! Each file in `stores/` has a block number and its hexadecimal bytes per line. A lone node of
//! that release committed `a` and `b`, saved the state `ab`, and committed `c`. In 0.1.5 the state
//! has two parts, and a replicated log has a cluster ID.

use crate::lone_node::{ID, commit_contents, log_contents, reopen, run};
use bytes::Bytes;
use consensus_core::{
    DiskId, Token,
    node::{Node, NodeError, NodeProtocol, Store, StoreError},
};

#[derive(Clone, PartialEq, Debug)]
struct Table {
    id: DiskId,
    blocks: Vec<(u64, Bytes)>,
}

impl Store for Table {
    fn id(&self) -> DiskId {
        self.id
    }
    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        Ok(self.blocks.clone())
    }
    fn append(&mut self, number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.blocks.push((number, Bytes::copy_from_slice(block)));
        Ok(())
    }
    fn release(&mut self, before: u64) -> Result<(), StoreError> {
        self.blocks.retain(|(number, _)| *number >= before);
        Ok(())
    }
}

fn fixture(protocol: &str, release: &str) -> Table {
    let path = format!("tests/node/stores/{protocol}-{release}.txt");
    let parse = |line: &str| {
        let (number, hex) = line.split_once(' ').unwrap();
        let byte_at = |offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
        (number.parse().unwrap(), (0..hex.len()).step_by(2).map(byte_at).collect())
    };
    Table {
        id: DiskId(7),
        blocks: std::fs::read_to_string(path).unwrap().lines().map(parse).collect(),
    }
}

fn check<P: NodeProtocol>(expected: &[&str], contents: fn(&mut Node<P, Table>) -> Vec<Bytes>) {
    // The stores of Paxos have not changed since 0.1.4.
    let newest_release = (P::NAME != "paxos").then_some("0.1.5");
    for release in ["0.1.3", "0.1.4"].into_iter().chain(newest_release) {
        let mut node = Node::open(ID, fixture(P::NAME, release), P::Options::default()).unwrap();
        assert_eq!(contents(&mut node), expected);
        assert_eq!(contents(&mut reopen(node)), expected);
    }

    let intact = fixture(P::NAME, "0.1.4");
    let assert_detected = |damage: &dyn Fn(&mut Table)| {
        let mut table = intact.clone();
        damage(&mut table);
        let failure = Node::<P, _>::try_open(ID, table.clone(), P::Options::default()).unwrap_err();
        assert!(matches!(failure.error, NodeError::Damaged(_) | NodeError::Decode(_)), "{failure}");
        assert_eq!(failure.store, table);
    };
    assert_detected(&|table| table.id = DiskId(8));
    for (position, (_, block)) in intact.blocks.iter().enumerate() {
        for bit in 0..8 * block.len() {
            let mut flipped = block.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_detected(&|table| table.blocks[position].1 = flipped.clone().into());
        }
        for length in 0..block.len() {
            assert_detected(&|table| table.blocks[position].1.truncate(length));
        }
        // Nothing can show that the newest block is missing.
        if position + 1 < intact.blocks.len() {
            assert_detected(&|table| drop(table.blocks.remove(position)));
            assert_detected(&|table| table.blocks.swap(position, position + 1));
            assert_detected(&|table| table.blocks[position + 1].1 = block.clone());
        }
    }
}

#[test]
fn stores_of_logs_open_unless_damaged() {
    check::<raft::Raft>(&["ab", "c"], |node| log_contents(run(node)));
    check::<multipaxos::MultiPaxos>(&["ab", "c"], |node| log_contents(run(node)));
}

#[test]
fn stores_of_commit_protocols_open_unless_damaged() {
    check::<twophase::TwoPhase>(&["ab", "c"], |node| commit_contents(run(node)));
    check::<threephase::ThreePhase>(&["ab", "c"], |node| commit_contents(run(node)));
}

/// Paxos saves no state. Each value was chosen under the key of the same name.
#[test]
fn stores_of_paxos_open_unless_damaged() {
    use paxos::{Event, Instance, Request, Version};
    check::<paxos::Paxos>(&["a", "b", "c"], |node| {
        let mut values = Vec::new();
        for key in ["a", "b", "c"] {
            let instance = Instance { key: key.into(), version: Version(1) };
            node.request(Request::Propose { token: Token(1), instance, value: "other".into() });
            values.extend(run(node).into_iter().find_map(|event| match event {
                Event::Chosen { token: Some(_), value, .. } => Some(value),
                _ => None,
            }));
        }
        values
    });
}
