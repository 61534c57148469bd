//! Flow control and failure detection: when to send, resend or give up.

pub(crate) mod backoff;
pub(crate) mod give_up;
pub(crate) mod resend;
pub(crate) mod turns;
