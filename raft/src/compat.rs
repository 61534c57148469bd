//! Former names, and a warning for drivers that were written before protocols had to know their
//! disk.

use crate::{Config, Raft, Record};
use consensus_core::{Boot, Lsn, Protocol, RecoverError};

/// The former name of [`PlantedBug`](crate::PlantedBug).
#[cfg(feature = "faults")]
#[doc(hidden)]
#[deprecated(note = "renamed to `PlantedBug`")]
pub type Fault = crate::PlantedBug;

impl Raft {
    /// The same as [`Protocol::recover`], which it shadows so that the compiler can warn.
    ///
    /// # Errors
    /// As [`Protocol::recover`].
    #[doc(hidden)]
    #[deprecated(
        note = "use `raft::Node`, or call `<Raft as Protocol>::recover` and then `Algorithm::set_own_disk`; without that, a node that replaces a lost disk votes in place of that disk"
    )]
    pub fn recover(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        <Self as Protocol>::recover(config, boot, records)
    }
}
