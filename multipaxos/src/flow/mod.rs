//! Flow control and failure detection: when to send, resend or give up.

pub(crate) mod candidate_watch;
pub(crate) mod deferred;
pub(crate) mod heartbeat;
pub(crate) mod requests;
pub(crate) mod window;
