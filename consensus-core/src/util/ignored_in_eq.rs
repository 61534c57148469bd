//! Fields that equality and hashes ignore.

use core::{
    hash::{Hash, Hasher},
    ops::{Deref, DerefMut},
};

/// Excludes a value, such as the disk position of a record, from equality and hashing. Two nodes
/// that differ only in such values behave identically, so the model checker treats them as one
/// state.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct IgnoredInEq<T>(pub T);

impl<T> PartialEq for IgnoredInEq<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for IgnoredInEq<T> {}

impl<T> Hash for IgnoredInEq<T> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl<T> Deref for IgnoredInEq<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for IgnoredInEq<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}
