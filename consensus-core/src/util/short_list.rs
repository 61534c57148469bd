//! A list that usually has one item, and then needs no allocation.

use alloc::vec::Vec;
use core::{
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

    pub(crate) fn retain(&mut self, should_keep: impl Fn(&T) -> bool) {
        match self {
            Self::One(item) if should_keep(item) => {}
            Self::One(_) => *self = Self::Other(Vec::new()),
            Self::Other(items) => items.retain(should_keep),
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
