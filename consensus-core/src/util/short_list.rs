//! A list that usually has one item, and then needs no allocation.

use crate::{DecodeError, Decoder, Field};
use alloc::{vec, vec::Vec};
use core::{
    mem,
    ops::{Deref, DerefMut},
    slice,
};

#[derive(Clone, Debug)]
pub(crate) enum ShortList<T> {
    One(T),
    Other(Vec<T>),
}

impl<T> ShortList<T> {
    #[inline]
    pub(crate) fn into_items(self) -> impl Iterator<Item = T> {
        let (only_item, items) = match self {
            Self::One(item) => (Some(item), Vec::new()),
            Self::Other(items) => (None, items),
        };
        only_item.into_iter().chain(items)
    }

    #[inline]
    pub(crate) fn insert(&mut self, index: usize, item: T) {
        let mut items = match mem::take(self) {
            Self::One(only_item) => vec![only_item],
            Self::Other(items) if items.is_empty() => return *self = Self::One(item),
            Self::Other(items) => items,
        };
        items.insert(index, item);
        *self = Self::Other(items);
    }

    #[inline]
    pub(crate) fn push(&mut self, item: T) {
        self.insert(self.len(), item);
    }

    pub(crate) fn retain(&mut self, should_keep: impl Fn(&T) -> bool) {
        match self {
            Self::One(item) if should_keep(item) => {}
            Self::One(_) => *self = Self::Other(Vec::new()),
            Self::Other(items) => items.retain(should_keep),
        }
    }
}

impl<T> Default for ShortList<T> {
    fn default() -> Self {
        Self::Other(Vec::new())
    }
}

impl<T> FromIterator<T> for ShortList<T> {
    #[inline]
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut items = items.into_iter().fuse();
        match (items.next(), items.next()) {
            (Some(only_item), None) => Self::One(only_item),
            (first, second) => Self::Other(first.into_iter().chain(second).chain(items).collect()),
        }
    }
}

/// Encoded like a `Vec`.
impl<T: Field> Field for ShortList<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match input.count(1, "list")? {
            1 => T::take(input).map(Self::One),
            count => (0..count).map(|_| T::take(input)).collect(),
        }
    }
}

impl<T> From<Vec<T>> for ShortList<T> {
    #[inline]
    fn from(items: Vec<T>) -> Self {
        <[T; 1]>::try_from(items).map_or_else(Self::Other, |[item]| Self::One(item))
    }
}

impl<T> Deref for ShortList<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        match self {
            Self::One(item) => slice::from_ref(item),
            Self::Other(items) => items,
        }
    }
}

impl<T> DerefMut for ShortList<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut [T] {
        match self {
            Self::One(item) => slice::from_mut(item),
            Self::Other(items) => items,
        }
    }
}
