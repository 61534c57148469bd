//! The interface that a replicated service implements.

pub(crate) mod checksum;
pub(crate) mod log_clock;
pub(crate) mod state_machine;
#[cfg(feature = "typed")]
pub mod typed;

/// The [application name](crate::StateMachine::application_name) of the key-value stores and the
/// bank that `consensus-node` runs.
pub const BUILT_IN_APPLICATION: &str = "built-in";

/// The [application name](crate::StateMachine::application_name) of a user's service that has none
/// of its own. It matches every name except [`BUILT_IN_APPLICATION`].
pub const CUSTOM_APPLICATION: &str = "custom";
