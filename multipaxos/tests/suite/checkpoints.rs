//! Simulated replicas whose state is on disk, so that checkpoints truncate their logs.

use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine,
    sim::{
        MachineTest, may_crash,
        suite::{is_long_tier, tier_seeds},
    },
};
use multipaxos::MultiPaxos;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    iter,
    rc::Rc,
};

/// A hash of all commands, and the index of the last one.
type HashAndIndex = (u64, Index);

/// Loses every command since the last `make_durable` in a crash.
struct Ledger {
    node: NodeId,
    state: HashAndIndex,
    disks: Rc<RefCell<BTreeMap<NodeId, HashAndIndex>>>,
    sync_count: Rc<Cell<u64>>,
}

impl StateMachine for Ledger {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        assert!(index > self.state.1, "entry {index} is applied again");
        let hash = self.state.0.wrapping_mul(31);
        self.state = (hash.wrapping_add(command[0].into()), index);
        may_crash();
        self.state.0.to_string().into()
    }

    fn applied(&self) -> Index {
        self.state.1
    }

    fn make_durable(&mut self) -> Option<Index> {
        self.disks.borrow_mut().insert(self.node, self.state);
        self.sync_count.set(self.sync_count.get() + 1);
        may_crash();
        Some(self.state.1)
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(format!("{} {}", self.state.0, self.state.1).into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let text = chunks.next().ok_or("empty")?;
        let text = str::from_utf8(&text).map_err(|_| "not text")?;
        let (hash, applied_index) = text.split_once(' ').ok_or("no index")?;
        let parse_number = |text: &str| text.parse().map_err(|_| "not a number");
        self.state = (parse_number(hash)?, Index(parse_number(applied_index)?));
        Ok(())
    }
}

#[test]
fn replicas_on_disk_agree_when_checkpoints_truncate_their_logs() {
    let sync_count = Rc::new(Cell::new(0));
    let shared_sync_count = Rc::clone(&sync_count);
    let new_ledger_factory = move || {
        let disks = Rc::new(RefCell::new(BTreeMap::new()));
        let sync_count = Rc::clone(&shared_sync_count);
        move |node| Ledger {
            node,
            state: disks.borrow().get(&node).copied().unwrap_or_default(),
            disks: Rc::clone(&disks),
            sync_count: Rc::clone(&sync_count),
        }
    };
    let test = MachineTest::on_disk(new_ledger_factory, |rng| vec![rng.below(256) as u8; 3]);
    let totals = test.hold::<MultiPaxos>(tier_seeds(0..100));
    let (sync_count, (_, snapshots_received)) = (sync_count.get(), totals.snapshots);
    println!("{sync_count} syncs, {:?}, {:?}", totals.snapshots, totals.checks);
    if is_long_tier() {
        assert!(
            sync_count > 1_000 && snapshots_received > 10,
            "{sync_count}, {snapshots_received}"
        );
    }
}
