//! Consistent cuts of one shard: a point-in-time view of its keys, while transactions continue.
//!
//! A cut is taken by a transaction that locks every shard in its entirety. From its prepare onwards
//! it *holds* the shard, which rejects other transactions. Once the transactions in flight have
//! finished, the shard takes its cut and votes yes. If the cut's transaction commits, it held all
//! shards simultaneously. By two-phase locking, every other transaction is then visible in the cuts
//! of all shards or of none [BernsteinHadzilacosGoodman87 §3.2].
//!
//! Cuts are copy-on-write: taking one copies nothing, and a later write first saves the old item
//! unless the scan has already passed its key.
//!
//! Neither the hold nor the cut is logged. A leader that loses the hold before the commit also
//! drops the cut, so a scan of a possibly inconsistent cut never completes.

use super::Item;
use crate::{Time, contract::atomic_commit::Transaction};
use alloc::{
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};
use bytes::Bytes;
use core::{ops::Bound, time::Duration};

/// Maximum number of cuts per shard. Each can grow as large as the shard itself.
const CUTS_MAX: usize = 4;
/// A cut that is not scanned for this long is dropped.
const CUT_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
struct Cut {
    owner: Transaction,
    /// When the cut was taken or last scanned.
    last_used_at: Time,
    /// The scan has read all keys up to and including this one.
    scanned_through: Option<Bytes>,
    /// The greatest key in the cut. `None` if the cut is empty.
    last_key: Option<Bytes>,
    /// The values at the time of the cut of the keys between `scanned_through` and `last_key` that have been
    /// written since. `None` if the key did not exist then.
    saved_items: BTreeMap<Bytes, Option<Item>>,
}

/// The transaction that holds the shard.
#[derive(Clone, Copy, Debug)]
struct Hold {
    owner: Transaction,
    started_at: Time,
    is_cut_taken: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Cuts {
    now: Time,
    /// The longest time for which the shard is held. Two-phase commit blocks while the
    /// coordinator's shard has no majority, and the other shards must not be held that long.
    hold_timeout: Duration,
    hold: Option<Hold>,
    cuts: VecDeque<Cut>,
}

impl Cuts {
    pub(super) fn new(hold_timeout: Duration) -> Self {
        Self { now: Time::default(), hold_timeout, hold: None, cuts: VecDeque::new() }
    }

    /// Whether the shard is held and therefore rejects other transactions.
    pub(super) const fn is_holding(&self) -> bool {
        self.hold.is_some()
    }

    /// Starts a hold on behalf of `transaction`.
    pub(super) const fn hold(&mut self, transaction: Transaction) {
        self.hold = Some(Hold { owner: transaction, started_at: self.now, is_cut_taken: false });
    }

    /// The transaction that holds the shard, if its cut has not been taken yet.
    pub(super) fn holder_awaiting_cut(&self) -> Option<Transaction> {
        self.hold.filter(|hold| !hold.is_cut_taken).map(|hold| hold.owner)
    }

    /// Takes the cut for the transaction that holds the shard.
    pub(super) fn take_cut(&mut self, items: &BTreeMap<Bytes, Item>) {
        let Some(hold) = &mut self.hold else {
            return;
        };
        hold.is_cut_taken = true;
        self.cuts.push_back(Cut {
            owner: hold.owner,
            last_used_at: self.now,
            scanned_through: None,
            last_key: items.last_key_value().map(|(key, _)| key.clone()),
            saved_items: BTreeMap::new(),
        });
        if self.cuts.len() > CUTS_MAX {
            self.cuts.pop_front();
        }
    }

    /// Ends the hold of a committed transaction and keeps its cut.
    pub(super) fn release(&mut self, transaction: Transaction) {
        self.hold.take_if(|hold| hold.owner == transaction);
    }

    /// Ends the hold of an aborted transaction and drops its cut.
    pub(super) fn abort(&mut self, transaction: Transaction) {
        self.release(transaction);
        self.cuts.retain(|cut| cut.owner != transaction);
    }

    /// Drops expired cuts and an expired hold. Returns the holder if it was still
    /// [waiting](Self::holder_awaiting_cut) and so has not voted.
    pub(super) fn expire(&mut self, now: Time) -> Option<Transaction> {
        self.now = now;
        self.cuts.retain(|cut| now.since(cut.last_used_at) < CUT_IDLE_TIMEOUT);
        let hold = self.hold.filter(|hold| now.since(hold.started_at) >= self.hold_timeout)?;
        self.abort(hold.owner);
        (!hold.is_cut_taken).then_some(hold.owner)
    }

    /// Saves `item`, the current value of `key`, for the cuts that still need it. Call before
    /// writing `key`.
    pub(super) fn save_before_write(&mut self, key: &Bytes, item: Option<&Item>) {
        for cut in &mut self.cuts {
            let is_unscanned =
                cut.scanned_through.as_ref() < Some(key) && Some(key) <= cut.last_key.as_ref();
            if is_unscanned && !cut.saved_items.contains_key(key) {
                // Copy the key: a slice would keep its whole record in memory.
                let key = Bytes::copy_from_slice(key);
                cut.saved_items.insert(key, item.cloned());
            }
        }
    }

    /// The next page of a cut: up to `page_bytes_max` of the items after `after_key`, but at least one if any
    /// remain. `items` is the shard's current content. Returns
    /// `None` if the cut is lost or a scan has already moved past `after_key`.
    pub(super) fn page(
        &mut self,
        items: &BTreeMap<Bytes, Item>,
        transaction: Transaction,
        after_key: Option<Bytes>,
        page_bytes_max: usize,
    ) -> Option<Vec<(Bytes, Item)>> {
        let mut cuts = self.cuts.iter_mut();
        let cut = cuts.find(|cut| cut.owner == transaction && cut.scanned_through <= after_key)?;
        (cut.last_used_at, cut.scanned_through) = (self.now, after_key);
        while let Some(first_saved_item) = cut.saved_items.first_entry()
            && Some(first_saved_item.key()) <= cut.scanned_through.as_ref()
        {
            first_saved_item.remove();
        }
        let lower_bound = cut.scanned_through.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let unscanned_keys = (lower_bound, Bound::Unbounded);
        let mut saved_items = cut.saved_items.range(unscanned_keys.clone()).peekable();
        let mut current_items = items.range(unscanned_keys).peekable();
        // Merges the two maps. A saved item hides the current one, which may have been deleted.
        let cut_items = core::iter::from_fn(|| {
            let current_key = current_items.peek().map(|(key, _)| *key);
            match saved_items.next_if(|(key, _)| current_key.is_none_or(|current| *key <= current))
            {
                Some((key, saved_item)) => {
                    current_items.next_if(|(current_key, _)| *current_key == key);
                    Some((key, saved_item.as_ref()))
                }
                None => current_items.next().map(|(key, item)| (key, Some(item))),
            }
        });
        let (mut page, mut page_bytes) = (Vec::new(), 0);
        for (key, item) in cut_items.take_while(|(key, _)| Some(*key) <= cut.last_key.as_ref()) {
            let Some(item) = item else {
                continue;
            };
            page_bytes += item.encoded_len_max(key);
            if page_bytes > page_bytes_max && !page.is_empty() {
                break;
            }
            page.push((key.clone(), item.clone()));
        }
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Boot, NodeId};

    const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

    fn transaction(sequence: u64) -> Transaction {
        Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
    }

    /// A shard with the keys b, d and f, of which transaction 1 has taken a cut.
    struct ShardFixture(Cuts, BTreeMap<Bytes, Item>);

    impl ShardFixture {
        fn new() -> Self {
            let mut shard = Self(Cuts::new(HOLD_TIMEOUT), BTreeMap::new());
            for key in ["b", "d", "f"] {
                shard.write(key, "old");
            }
            shard.cut(1);
            shard
        }

        fn cut(&mut self, sequence: u64) {
            self.0.hold(transaction(sequence));
            self.0.take_cut(&self.1);
            self.0.release(transaction(sequence));
        }

        fn write(&mut self, key: &'static str, value: &'static str) {
            let (key, value) = (Bytes::from(key), Some(value.into()));
            self.0.save_before_write(&key, self.1.get(&key));
            let version = None;
            self.1.insert(key, Item { version, value });
        }

        /// A page as a single string of keys and values.
        fn page(
            &mut self,
            sequence: u64,
            after_key: Option<&'static str>,
            page_bytes_max: usize,
        ) -> Option<Bytes> {
            let after_key = after_key.map(Bytes::from);
            let page = self.0.page(&self.1, transaction(sequence), after_key, page_bytes_max)?;
            let page = page.into_iter();
            let words = page.flat_map(|(key, item)| [key, item.value.unwrap_or_default()]);
            Some(words.collect::<Vec<_>>().join(&b' ').into())
        }
    }

    #[test]
    fn a_scan_sees_no_later_write_and_frees_scanned_items() {
        let mut shard = ShardFixture::new();
        for key in ["a", "b", "c", "d", "d", "g"] {
            shard.write(key, "new");
        }
        assert_eq!(shard.page(1, None, 1), Some("b old".into()));
        assert_eq!(shard.page(1, None, 1), Some("b old".into()), "asked again");
        shard.write("f", "new");
        assert_eq!(shard.page(1, Some("b"), 1000), Some("d old f old".into()));
        assert_eq!(shard.page(1, None, 1), None, "a late question");
        assert_eq!(shard.page(1, Some("f"), 1000), Some(Bytes::new()));
        for key in ["b", "e", "h"] {
            shard.write(key, "newer");
        }
        assert!(shard.0.cuts[0].saved_items.is_empty());
    }

    #[test]
    fn a_scan_sees_the_keys_that_were_deleted_after_its_cut() {
        for deleted_keys in [&["b"][..], &["d"], &["f"], &["b", "c", "d", "f"]] {
            let mut shard = ShardFixture::new();
            shard.write("c", "new");
            for key in deleted_keys.iter().copied().map(Bytes::from) {
                shard.0.save_before_write(&key, shard.1.remove(&key).as_ref());
            }
            assert_eq!(shard.page(1, None, 1000), Some("b old d old f old".into()));
            assert_eq!(shard.page(1, Some("b"), 1), Some("d old".into()));
        }
    }

    #[test]
    fn cuts_are_limited_in_number_and_expire_when_idle() {
        let mut shard = ShardFixture::new();
        (2..=CUTS_MAX as u64 + 1).for_each(|sequence| shard.cut(sequence));
        assert_eq!(shard.page(1, None, 1), None);
        shard.0.expire(Time::default() + CUT_IDLE_TIMEOUT / 2);
        assert!(shard.page(2, None, 1).is_some());
        shard.0.expire(Time::default() + CUT_IDLE_TIMEOUT);
        assert!(shard.page(2, None, 1).is_some() && shard.page(3, None, 1).is_none());
    }

    /// When this shard resumes writes, other shards may not have been held yet.
    #[test]
    fn an_expired_hold_drops_its_cut() {
        let mut shard = ShardFixture::new();
        shard.0.hold(transaction(2));
        assert_eq!(shard.0.expire(Time::default() + HOLD_TIMEOUT), Some(transaction(2)));
        shard.0.hold(transaction(3));
        shard.0.take_cut(&shard.1);
        assert_eq!(shard.0.expire(Time::default() + 2 * HOLD_TIMEOUT), None, "it has voted");
        assert!(!shard.0.is_holding());
        assert_eq!(shard.page(3, None, 1), None);
        assert!(shard.page(1, None, 1).is_some());
    }
}
