//! Closes connections whose clients do not read.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::AsyncWrite,
    time::{Sleep, sleep},
};

/// How long a client may stall without reading a response. Without a limit, a few clients could
/// hold all connections forever.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The sending half of a connection: fails when nothing could be sent for [`UNREAD_TIMEOUT`].
pub(crate) struct TimeoutWriter<W> {
    inner: W,
    /// Set while the client does not read.
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl<W> TimeoutWriter<W> {
    pub(crate) const fn new(inner: W) -> Self {
        Self { inner, stall_timer: None }
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for TimeoutWriter<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.inner).poll_write(context, bytes);
        if write_result.is_ready() {
            self.stall_timer = None;
            return write_result;
        }
        let stall_timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(UNREAD_TIMEOUT)));
        ready!(stall_timer.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
