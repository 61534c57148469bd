//! Deprecated names of released items.

/// The former name of [`PlantedBug`](crate::PlantedBug).
#[doc(hidden)]
#[deprecated(note = "renamed to `PlantedBug`")]
pub type Fault = crate::PlantedBug;
