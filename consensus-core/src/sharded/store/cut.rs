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
const UNUSED_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
struct Cut {
    owner: Transaction,
    /// When the cut was taken or last scanned.
    used: Time,
    /// The scan has read all keys up to and including this one.
    passed: Option<Bytes>,
    /// The greatest key in the cut. `None` if the cut is empty.
    last: Option<Bytes>,
    /// The values at the time of the cut of the keys between `passed` and `last` that have been
    /// written since. `None` if the key did not exist then.
    before: BTreeMap<Bytes, Option<Item>>,
}

/// The transaction that holds the shard.
#[derive(Clone, Copy, Debug)]
struct Hold {
    owner: Transaction,
    since: Time,
    is_made: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Cuts {
    now: Time,
    /// The longest time for which the shard is held. Two-phase commit blocks while the
    /// coordinator's shard has no majority, and the other shards must not be held that long.
    hold_max: Duration,
    hold: Option<Hold>,
    cuts: VecDeque<Cut>,
}

impl Cuts {
    pub(super) fn new(hold_max: Duration) -> Self {
        Self {
            now: Time::default(),
            hold_max,
            hold: None,
            cuts: VecDeque::new(),
        }
    }

    /// Whether the shard is held and therefore rejects other transactions.
    pub(super) const fn is_holding(&self) -> bool {
        self.hold.is_some()
    }

    /// Starts a hold on behalf of `transaction`.
    pub(super) const fn hold(&mut self, transaction: Transaction) {
        self.hold = Some(Hold {
            owner: transaction,
            since: self.now,
            is_made: false,
        });
    }

    /// The transaction that holds the shard, if its cut has not been taken yet.
    pub(super) fn waiting(&self) -> Option<Transaction> {
        self.hold
            .filter(|hold| !hold.is_made)
            .map(|hold| hold.owner)
    }

    /// Takes the cut for the transaction that holds the shard.
    pub(super) fn make(&mut self, items: &BTreeMap<Bytes, Item>) {
        let Some(hold) = &mut self.hold else {
            return;
        };
        hold.is_made = true;
        self.cuts.push_back(Cut {
            owner: hold.owner,
            used: self.now,
            passed: None,
            last: items.last_key_value().map(|(key, _)| key.clone()),
            before: BTreeMap::new(),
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
    pub(super) fn forget(&mut self, transaction: Transaction) {
        self.release(transaction);
        self.cuts.retain(|cut| cut.owner != transaction);
    }

    /// Drops expired cuts and an expired hold. Returns the holder if it was still
    /// [waiting](Self::waiting) and so has not voted.
    pub(super) fn expire(&mut self, now: Time) -> Option<Transaction> {
        self.now = now;
        self.cuts.retain(|cut| now.since(cut.used) < UNUSED_MAX);
        let hold = self
            .hold
            .filter(|hold| now.since(hold.since) >= self.hold_max)?;
        self.forget(hold.owner);
        (!hold.is_made).then_some(hold.owner)
    }

    /// Saves `item`, the current value of `key`, for the cuts that still need it. Call before
    /// writing `key`.
    pub(super) fn overwrite(&mut self, key: &Bytes, item: Option<&Item>) {
        for cut in &mut self.cuts {
            let is_ahead = cut.passed.as_ref() < Some(key) && Some(key) <= cut.last.as_ref();
            if is_ahead && !cut.before.contains_key(key) {
                // Copy the key: a slice would keep its whole record in memory.
                let key = Bytes::copy_from_slice(key);
                cut.before.insert(key, item.cloned());
            }
        }
    }

    /// The next page of a cut: up to `bytes` of the items after `after`, but at least one if any
    /// remain. `items` is the shard's current content, from which keys are never removed. Returns
    /// `None` if the cut is lost or a scan has already moved past `after`.
    pub(super) fn page(
        &mut self,
        items: &BTreeMap<Bytes, Item>,
        transaction: Transaction,
        after: Option<Bytes>,
        bytes: usize,
    ) -> Option<Vec<(Bytes, Item)>> {
        let mut cuts = self.cuts.iter_mut();
        let cut = cuts.find(|cut| cut.owner == transaction && cut.passed <= after)?;
        (cut.used, cut.passed) = (self.now, after);
        while let Some(first) = cut.before.first_entry()
            && Some(first.key()) <= cut.passed.as_ref()
        {
            first.remove();
        }
        let from = cut.passed.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let ahead = items.range((from, Bound::Unbounded));
        let (mut page, mut length) = (Vec::new(), 0);
        for (key, now) in ahead.take_while(|(key, _)| Some(*key) <= cut.last.as_ref()) {
            let Some(item) = cut.before.get(key).map_or(Some(now), Option::as_ref) else {
                continue;
            };
            length += item.bytes(key);
            if length > bytes && !page.is_empty() {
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

    const HOLD: Duration = Duration::from_secs(5);

    fn transaction(sequence: u64) -> Transaction {
        Transaction {
            coordinator: NodeId(1),
            boot: Boot(1),
            sequence,
        }
    }

    /// A shard with the keys b, d and f, of which transaction 1 has taken a cut.
    struct Shard(Cuts, BTreeMap<Bytes, Item>);

    impl Shard {
        fn new() -> Self {
            let mut shard = Self(Cuts::new(HOLD), BTreeMap::new());
            for key in ["b", "d", "f"] {
                shard.write(key, "old");
            }
            shard.cut(1);
            shard
        }

        fn cut(&mut self, reader: u64) {
            self.0.hold(transaction(reader));
            self.0.make(&self.1);
            self.0.release(transaction(reader));
        }

        fn write(&mut self, key: &'static str, value: &'static str) {
            let (key, value) = (Bytes::from(key), Some(value.into()));
            self.0.overwrite(&key, self.1.get(&key));
            let version = None;
            self.1.insert(key, Item { version, value });
        }

        /// A page as a single string of keys and values.
        fn page(
            &mut self,
            reader: u64,
            after: Option<&'static str>,
            bytes: usize,
        ) -> Option<Bytes> {
            let after = after.map(Bytes::from);
            let page = self.0.page(&self.1, transaction(reader), after, bytes)?;
            let page = page.into_iter();
            let words = page.flat_map(|(key, item)| [key, item.value.unwrap_or_default()]);
            Some(words.collect::<Vec<_>>().join(&b' ').into())
        }
    }

    #[test]
    fn a_scan_sees_no_later_write_and_frees_what_it_has_passed() {
        let mut shard = Shard::new();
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
        assert!(shard.0.cuts[0].before.is_empty());
    }

    #[test]
    fn cuts_are_kept_neither_for_ever_nor_without_number() {
        let mut shard = Shard::new();
        (2..=CUTS_MAX as u64 + 1).for_each(|reader| shard.cut(reader));
        assert_eq!(shard.page(1, None, 1), None);
        shard.0.expire(Time::default() + UNUSED_MAX / 2);
        assert!(shard.page(2, None, 1).is_some());
        shard.0.expire(Time::default() + UNUSED_MAX);
        assert!(shard.page(2, None, 1).is_some() && shard.page(3, None, 1).is_none());
    }

    /// When this shard resumes writes, other shards may not have been held yet.
    #[test]
    fn a_hold_that_lasts_too_long_takes_its_cut_with_it() {
        let mut shard = Shard::new();
        shard.0.hold(transaction(2));
        assert_eq!(shard.0.expire(Time::default() + HOLD), Some(transaction(2)));
        shard.0.hold(transaction(3));
        shard.0.make(&shard.1);
        assert_eq!(
            shard.0.expire(Time::default() + 2 * HOLD),
            None,
            "it has voted"
        );
        assert!(!shard.0.is_holding());
        assert_eq!(shard.page(3, None, 1), None);
        assert!(shard.page(1, None, 1).is_some());
    }
}
