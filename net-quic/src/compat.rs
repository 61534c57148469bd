//! The released names of methods that have been renamed.

use crate::{Identity, NetError, node::RunningNode};
use consensus_core::runtime::Runnable;
use std::path::Path;

impl Identity {
    /// The former name of [`with_crl_file`](Self::with_crl_file).
    ///
    /// # Errors
    /// As `with_crl_file`.
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_crl_file`")]
    pub fn revoking_those_in(self, file: &Path) -> Result<Self, NetError> {
        self.with_crl_file(file)
    }
}

impl<A: Runnable> RunningNode<A> {
    /// The former name of [`is_quiescent`](Self::is_quiescent).
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_quiescent`")]
    #[must_use]
    pub fn is_resting(&self) -> bool {
        self.is_quiescent()
    }
}
