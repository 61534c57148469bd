//! Flow control and failure detection: when to send, resend or give up.

pub(crate) mod loss;
pub(crate) mod pending_write;
pub(crate) mod progress;
pub(crate) mod stall;
