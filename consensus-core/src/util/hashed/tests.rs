use super::*;
use alloc::{collections::BTreeMap, format};
use core::{cell::Cell, cmp::Ordering};

std::thread_local! {
    static KEY_OPERATIONS: Cell<usize> = const { Cell::new(0) };
}

/// A key that counts how often it is hashed or compared, and has only `HASH_COUNT` different hashes.
#[derive(Clone, Copy, Debug, Eq)]
struct Key<const HASH_COUNT: u64>(u64);

impl<const HASH_COUNT: u64> Hash for Key<HASH_COUNT> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        KEY_OPERATIONS.set(KEY_OPERATIONS.get() + 1);
        state.write_u64(self.0 % HASH_COUNT);
    }
}

impl<const HASH_COUNT: u64> Ord for Key<HASH_COUNT> {
    fn cmp(&self, other: &Self) -> Ordering {
        KEY_OPERATIONS.set(KEY_OPERATIONS.get() + 1);
        self.0.cmp(&other.0)
    }
}

impl<const HASH_COUNT: u64> PartialOrd for Key<HASH_COUNT> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const HASH_COUNT: u64> PartialEq for Key<HASH_COUNT> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

fn count_key_operations<T>(action: impl FnOnce() -> T) -> usize {
    KEY_OPERATIONS.set(0);
    action();
    KEY_OPERATIONS.get()
}

fn compare_with_a_b_tree<const HASH_COUNT: u64>() {
    let (mut map, mut expected_map) = (HashedMap::new(), BTreeMap::new());
    for step in 0..40_000_u64 {
        let key = Key::<HASH_COUNT>(digest(&step) % 12_007);
        match step % 5 {
            0 => assert_eq!(map.remove(&key), expected_map.remove(&key)),
            1 => assert_eq!(map.get_mut(&key), expected_map.get_mut(&key)),
            2 => assert_eq!(map.get_or_default(key), expected_map.entry(key).or_default()),
            _ => assert_eq!(map.insert(key, step), expected_map.insert(key, step)),
        }
        assert_eq!(map.get(&key), expected_map.get(&key));
        assert_eq!(map.len(), expected_map.len());
    }
    assert!(map.len() > 5_000, "several segments were split");
    map.retain(|_, value| *value < 35_000);
    expected_map.retain(|_, value| *value < 35_000);
    assert_eq!(format!("{map:?}"), format!("{expected_map:?}"));
    assert!(map.iter_mut().eq(expected_map.iter_mut()));
    assert_eq!(map.count_where(|_, _| true), expected_map.len());
    assert_eq!(map.min_of(|key, _| Some(*key)).as_ref(), expected_map.keys().min());
    assert_eq!(map.max_of(|key, _| Some(*key)).as_ref(), expected_map.keys().max());

    let mut reversed_map: HashedMap<_, _> = expected_map.clone().into_iter().rev().collect();
    assert!(reversed_map == map && digest(&reversed_map) == digest(&map));
    reversed_map.iter_mut().take(1).for_each(|(_, value)| *value += 1);
    assert!(reversed_map != map && digest(&reversed_map) != digest(&map));
    assert!(map.into_iter().eq(expected_map));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn behaves_like_a_b_tree_whatever_the_hashes_and_the_order_of_insertion() {
    compare_with_a_b_tree::<{ u64::MAX }>();
    compare_with_a_b_tree::<500>();
    compare_with_a_b_tree::<1>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn grows_to_a_million_keys_in_small_steps() {
    let mut map = HashedMap::<Key<{ u64::MAX }>, ()>::new();
    for key in (0..1_000_000).map(Key) {
        assert!(count_key_operations(|| map.insert(key, ())) < 12_000, "{key:?}");
    }
    let sample_keys = (0..1_000_000).step_by(100).map(Key);
    let operation_count: usize = sample_keys.map(|key| count_key_operations(|| map[&key])).sum();
    assert!(operation_count < 25_000, "a hash and about one comparison each: {operation_count}");
}

#[test]
fn colliding_keys_take_logarithmic_time() {
    let mut map = HashedMap::<Key<1>, ()>::new();
    let keys = || (0..20_000).map(Key);
    assert!(keys().all(|key| count_key_operations(|| map.insert(key, ())) < 200));
    assert!(keys().all(|key| count_key_operations(|| map[&key]) < 100));
    assert!(keys().all(|key| count_key_operations(|| map.remove(&key)) < 100));
    assert!(map.is_empty());
}
