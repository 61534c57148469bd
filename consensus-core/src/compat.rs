//! Deprecated names of released items. Each forwards to its replacement.

/// The former name of [`hot_vec`](crate::hot_vec).
#[doc(hidden)]
#[deprecated(note = "is called `hot_vec`")]
pub mod lane {
    pub use crate::hot_vec::push;
}

/// The former name of [`Churn`](crate::service::Churn).
#[doc(hidden)]
#[deprecated(note = "is called `Churn`")]
pub type Unrest = crate::service::Churn;

impl crate::LogClock {
    /// The former name of [`advance`](Self::advance).
    #[doc(hidden)]
    #[deprecated(
        note = "use `advance`, and implement `tick_in` in the state machine; without that, a tick that a client sends for a future epoch stops the clock"
    )]
    pub fn hear(&mut self, tick: crate::Tick) {
        self.advance(tick);
    }
}

#[cfg(feature = "runtime")]
impl crate::runtime::ManageError {
    /// The former name of [`is_transient`](Self::is_transient).
    #[doc(hidden)]
    #[deprecated(note = "use `is_transient`")]
    #[must_use]
    pub const fn is_passing(&self) -> bool {
        self.is_transient()
    }
}

#[cfg(feature = "runtime")]
impl<S> crate::runtime::Shared<S> {
    /// The former name of [`read_stale`](Self::read_stale).
    #[doc(hidden)]
    #[deprecated(note = "use `read_stale`")]
    pub fn look<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        self.read_stale(read)
    }
}

#[cfg(feature = "runtime")]
impl crate::runtime::SnapshotReports {
    /// The former name of [`request_snapshot`](Self::request_snapshot).
    #[doc(hidden)]
    #[deprecated(note = "use `request_snapshot`")]
    pub fn ask_for_one(&self) {
        self.request_snapshot();
    }
}

#[cfg(feature = "sim")]
impl<S: crate::StateMachine + 'static> crate::sim::MachineTest<S> {
    /// The former name of [`compare_by`](Self::compare_by).
    #[doc(hidden)]
    #[deprecated(note = "use `compare_by`")]
    #[must_use]
    pub fn shown_by<T: Into<alloc::vec::Vec<u8>>>(self, text: impl Fn(&S) -> T + 'static) -> Self {
        self.compare_by(text)
    }
}
