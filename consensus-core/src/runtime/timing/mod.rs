//! A node's clock, and the timeouts that it adapts to its network and disk.

pub(super) mod clock;
pub(super) mod recent_minimum;
pub(super) mod stretched_timers;
pub(super) mod timeout_scaler;
pub(super) mod timeouts;
