//! The built-in stores pass the conformance test, and broken ones fail it.

use consensus_core::node::WalStore;
use raft::{
    Bytes, DiskId, LogEvent, MemoryStore, Node, NodeId, NodeOptions, Options, Store, StoreError,
    StoreViolation, Token, check_store, check_wiped_store,
};
use std::cell::Cell;

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_built_in_stores_conform() {
    check_store(|| Ok(MemoryStore::new()), Ok).unwrap();
    let (root, store_count) = (tempfile::tempdir().unwrap(), Cell::new(0));
    let newest_dir = || root.path().join(store_count.get().to_string());
    let create = || {
        store_count.set(store_count.get() + 1);
        WalStore::create(newest_dir()).map(|store| store.in_background(|| {}))
    };
    let reopen = |store| {
        drop(store);
        WalStore::open(newest_dir()).map(|store| store.in_background(|| {}))
    };
    check_store(create, reopen).unwrap();
    let wipe = |store| {
        drop(store);
        std::fs::remove_dir_all(newest_dir())?;
        WalStore::create(newest_dir())
    };
    check_wiped_store(create().unwrap(), wipe).unwrap();
}

#[test]
fn a_background_write_wakes_the_loop() {
    let dir = tempfile::tempdir().unwrap();
    let (wake_tx, wake_rx) = std::sync::mpsc::channel();
    let mut store = WalStore::create(&dir).unwrap().in_background(move || {
        let _ = wake_tx.send(());
    });
    assert_eq!(store.start_append(1, b"block").unwrap(), raft::WriteStatus::Pending);
    wake_rx.recv().unwrap();
    assert_eq!(store.poll_durable().unwrap(), 1);
}

#[test]
fn a_node_restarts_from_its_directory() {
    let (dir, id) = (tempfile::tempdir().unwrap(), NodeId(1));
    let mut options = NodeOptions::from(Options::default());
    options.compact_bytes = 100;
    drop(Node::create(id, &[id], WalStore::create(&dir).unwrap(), options.clone()).unwrap());
    for round in 1..=5 {
        let mut node = Node::open(id, WalStore::open(&dir).unwrap(), options.clone()).unwrap();
        assert!(WalStore::open(&dir).is_err(), "the directory is locked");
        let mut applied_bytes = Vec::new();
        let mut applied = raft::Index::ZERO;
        for _ in 0..20 {
            node.step(node.deadline().unwrap(), |_, _| {}).unwrap();
            while let Some(event) = node.next_event() {
                match event {
                    LogEvent::LeaderChanged { leader: Some(_), .. } => {
                        node.propose(Token(1), &[round])
                    }
                    LogEvent::Committed { commands, .. } => {
                        applied_bytes.extend(commands.iter().flatten());
                        applied = commands.last();
                    }
                    LogEvent::SnapshotDue => {
                        node.snapshot_at(applied, applied_bytes.clone()).unwrap()
                    }
                    LogEvent::Restore { index, state } => {
                        (applied, applied_bytes) = (index, state.into())
                    }
                    _ => {}
                }
            }
        }
        assert_eq!(applied_bytes, Vec::from_iter(1..=round));
    }
    assert!(WalStore::open(&dir).unwrap().load().unwrap()[0].0 > 1);
}

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    ConstantId,
    LittleEndianKeys,
    ShortColumn,
    FirstPageOnly,
    Lengths24Bit,
    Numbers16Bit,
    InclusiveRelease,
    NoRelease,
}

struct BrokenStore(MemoryStore, Bug);

impl Store for BrokenStore {
    fn id(&self) -> DiskId {
        if self.1 == Bug::ConstantId { DiskId(7) } else { self.0.id() }
    }
    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let mut blocks = self.0.load()?;
        if self.1 == Bug::LittleEndianKeys {
            blocks.sort_by_key(|(number, _)| number.to_le_bytes());
        }
        if self.1 == Bug::FirstPageOnly {
            blocks.truncate(1_000);
        }
        Ok(blocks)
    }
    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        match self.1 {
            Bug::ShortColumn => self.0.append(block_number, &block[..block.len().min(65_535)]),
            Bug::Lengths24Bit => self.0.append(block_number, &block[..block.len() % (1 << 24)]),
            Bug::Numbers16Bit => self.0.append(block_number % (1 << 16), block),
            _ => self.0.append(block_number, block),
        }
    }
    fn release(&mut self, before: u64) -> Result<(), StoreError> {
        match self.1 {
            Bug::NoRelease => Ok(()),
            Bug::InclusiveRelease => self.0.release(before + 1),
            _ => self.0.release(before),
        }
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn broken_stores_do_not_conform() {
    use StoreViolation::{Altered, Id, Lost, NeverShrinks, Order};
    let check = |bug| check_store(|| Ok(BrokenStore(MemoryStore::new(), bug)), Ok);
    assert!(matches!(check(Bug::ConstantId), Err(Id)));
    assert!(matches!(check(Bug::LittleEndianKeys), Err(Order)));
    assert!(matches!(check(Bug::ShortColumn), Err(Altered(_))));
    assert!(matches!(check(Bug::InclusiveRelease), Err(Lost(1))));
    assert!(matches!(check(Bug::NoRelease), Err(NeverShrinks)));
    assert!(matches!(check(Bug::FirstPageOnly), Err(Lost(_))));
    assert!(matches!(check(Bug::Lengths24Bit), Err(Altered(_))));
    assert!(matches!(check(Bug::Numbers16Bit), Err(Order)));
    let named_by_path = || BrokenStore(MemoryStore::new(), Bug::ConstantId);
    assert!(matches!(check_wiped_store(named_by_path(), |_| Ok(named_by_path())), Err(Id)));
    let reopen_losing_blocks = |mut store: MemoryStore| store.release(u64::MAX).map(|()| store);
    assert!(matches!(check_store(|| Ok(MemoryStore::new()), reopen_losing_blocks), Err(Lost(1))));
}
