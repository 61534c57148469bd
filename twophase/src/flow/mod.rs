//! Flow control and failure detection: when to send, resend or give up.

mod large_work;
pub(crate) mod resend;
