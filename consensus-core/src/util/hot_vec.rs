//! A faster `Vec::push` for vectors that are filled and emptied with every batch.

use alloc::vec::Vec;

/// Appends `item`, constructing it directly in the vector's buffer.
///
/// `Vec::push` may panic while growing and must then drop the item. The compiler therefore builds
/// every item on the stack field by field and copies it with wider loads, which stall until the
/// field stores complete. That cost a tenth of the time of a one-command batch. Here, growing never
/// unwinds.
#[inline(always)]
pub fn push<T>(items: &mut Vec<T>, item: T) {
    // A loop rather than an `if`, so that the compiler knows that `push` will not grow.
    while items.len() == items.capacity() {
        grow(items);
    }
    items.push(item);
}

#[cold]
#[inline(never)]
extern "C" fn grow<T>(items: &mut Vec<T>) {
    items.reserve(1);
}

/// Drains `items` in order into `consume_item`. The vectors are usually empty, and even an empty `drain` has a
/// cost.
#[inline]
pub(crate) fn drain_each<T>(items: &mut Vec<T>, mut consume_item: impl FnMut(T)) {
    if items.len() <= 1 {
        if let Some(item) = items.pop() {
            consume_item(item);
        }
        return;
    }
    items.drain(..).for_each(consume_item);
}
