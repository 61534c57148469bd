//! The pages of a [`SequenceMap`](super::SequenceMap), by number. The newest consecutive pages are
//! found by subtraction, and the others in a B-tree.

use alloc::collections::{BTreeMap, VecDeque};

/// An operation adds at most one page to the window, so moving pages out of it takes amortized
/// logarithmic time.
#[derive(Clone)]
pub(super) struct Pages<P> {
    /// The pages before `window_start`.
    older: BTreeMap<u128, P>,
    window_start: u128,
    window: VecDeque<P>,
}

impl<P> Pages<P> {
    pub(super) const fn new() -> Self {
        Self { older: BTreeMap::new(), window_start: 0, window: VecDeque::new() }
    }

    pub(super) fn values(&self) -> impl DoubleEndedIterator<Item = &P> + Clone {
        self.older.values().chain(&self.window)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut P> {
        self.older.values_mut().chain(&mut self.window)
    }

    #[inline]
    pub(super) fn values_from(&self, number: u128) -> impl Iterator<Item = &P> {
        let skipped_count = self.window_index(number).unwrap_or(0).min(self.window.len());
        let older = self.older.range(number..).map(|(_, page)| page);
        older.chain(self.window.range(skipped_count..))
    }

    #[inline]
    pub(super) fn first(&self) -> Option<&P> {
        self.older.first_key_value().map(|(_, page)| page).or(self.window.front())
    }

    /// `None` before the window. The index may be beyond its end.
    #[inline]
    fn window_index(&self, number: u128) -> Option<usize> {
        Some(usize::try_from(number.checked_sub(self.window_start)?).unwrap_or(usize::MAX))
    }

    #[inline]
    pub(super) fn get(&self, number: u128) -> Option<&P> {
        match self.window_index(number) {
            Some(index) => self.window.get(index),
            None => self.older.get(&number),
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self, number: u128) -> Option<&mut P> {
        match self.window_index(number) {
            Some(index) => self.window.get_mut(index),
            None => self.older.get_mut(&number),
        }
    }

    /// `create_page` is given the preceding page if the new one extends the window.
    #[inline]
    pub(super) fn get_or_insert_with(
        &mut self,
        number: u128,
        create_page: impl FnOnce(Option<&P>) -> P,
    ) -> &mut P {
        match self.window_index(number) {
            Some(index) if index < self.window.len() => return &mut self.window[index],
            Some(index) if index == self.window.len() => {}
            Some(_) => {
                self.retire(self.window.len());
                self.window_start = number;
            }
            None if number + 1 == self.window_start => {
                self.window_start = number;
                self.window
                    .push_front(self.older.remove(&number).unwrap_or_else(|| create_page(None)));
                return &mut self.window[0];
            }
            None => return self.older.entry(number).or_insert_with(|| create_page(None)),
        }
        let index = self.window.len();
        self.window.push_back(create_page(self.window.back()));
        &mut self.window[index]
    }

    pub(super) fn remove(&mut self, number: u128) -> Option<P> {
        match self.window_index(number) {
            None => self.older.remove(&number),
            Some(index) if index >= self.window.len() => None,
            Some(index) if index + 1 == self.window.len() => self.window.pop_back(),
            Some(index) => {
                self.retire(index);
                self.window_start += 1;
                self.window.pop_front()
            }
        }
    }

    /// Visits the pages in order.
    pub(super) fn retain(&mut self, mut should_keep: impl FnMut(&mut P) -> bool) {
        self.older.retain(|_, page| should_keep(page));
        for number in (self.window_start..).take(self.window.len()) {
            if !self.get_mut(number).is_some_and(&mut should_keep) {
                self.remove(number);
            }
        }
    }

    /// Moves the first pages of the window to the B-tree.
    fn retire(&mut self, page_count: usize) {
        for page in self.window.drain(..page_count) {
            self.older.insert(self.window_start, page);
            self.window_start += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn pages_behave_like_a_b_tree(steps in prop::collection::vec((0..8u8, 0..9u128), 0..80)) {
            let mut pages = Pages::new();
            let mut expected = BTreeMap::new();
            for (step, (kind, number)) in steps.into_iter().enumerate() {
                match kind {
                    0 => {
                        pages.retain(|page| *page % 3 > 0);
                        expected.retain(|_, page| *page % 3 > 0);
                    }
                    1 | 2 => prop_assert_eq!(pages.remove(number), expected.remove(&number)),
                    _ => prop_assert_eq!(
                        pages.get_or_insert_with(number, |_| step),
                        expected.entry(number).or_insert(step)
                    ),
                }
                prop_assert!(pages.values().eq(expected.values()));
                prop_assert_eq!(pages.first(), expected.values().next());
                for number in (0..10).chain([1 << 100]) {
                    prop_assert_eq!(pages.get(number), expected.get(&number));
                    let later = expected.range(number..).map(|(_, page)| page);
                    prop_assert!(pages.values_from(number).eq(later));
                }
            }
        }
    }
}
