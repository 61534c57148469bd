//! Drops values whose destructor blocks on the disk, without blocking a task.

use super::event_count::lock;
use crate::platform::{self, spawn_blocking};
use alloc::{boxed::Box, sync::Arc};
use core::{pin::Pin, time::Duration};
use std::{sync::Mutex, thread};
use tokio::{runtime::Handle, sync::oneshot, time::timeout};

/// If no blocking thread has picked the value up by then, hung applications may be occupying all of
/// them.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// The value to drop, and the sender that reports completion. The first available thread takes it.
type Slot = Mutex<Option<(Box<dyn Send>, oneshot::Sender<()>)>>;

fn close(slot: &Slot) {
    let pending = lock(slot).take();
    if let Some((value, closed)) = pending {
        drop(value);
        // The caller may have stopped waiting.
        let _ = closed.send(());
    }
}

/// Drops `value` on another thread and waits for it. Returns `false` if the destructor panicked.
///
/// Normally this uses one of tokio's blocking threads. Dropping the runtime waits for those, so a
/// program can reopen the same directory afterwards. Their number is limited, however, and hung
/// applications may occupy all of them. In that case `value` is dropped on a dedicated thread.
///
/// # Panics
/// Outside a tokio runtime, or in one without timers.
#[doc(alias = "drop_blocking")]
pub async fn close_aside<T: Send + 'static>(value: T) -> bool {
    close_boxed(Box::new(value)).await
}

/// Neither generic nor `async`, so that it is not compiled again for each type and in every crate
/// that starts a node.
fn close_boxed(value: Box<dyn Send>) -> Pin<Box<dyn Future<Output = bool> + Send>> {
    Box::pin(close_on_a_thread(value))
}

async fn close_on_a_thread(value: Box<dyn Send>) -> bool {
    let (closed, mut wait) = oneshot::channel();
    let slot = Arc::new(Mutex::new(Some((value, closed))));
    let offered = Arc::clone(&slot);
    drop(spawn_blocking(move || close(&offered)));
    if let Ok(result) = timeout(START_TIMEOUT, &mut wait).await {
        return result.is_ok();
    }
    if platform::simulated().is_some() {
        close(&slot);
    } else if lock(&slot).is_some() {
        let (runtime, offered) = (Handle::current(), Arc::clone(&slot));
        let close_there = move || {
            let _runtime = runtime.enter();
            close(&offered);
        };
        let started = thread::Builder::new()
            .name("closing".into())
            .spawn(close_there);
        if started.is_err() {
            // The operating system cannot create another thread, so drop the value here.
            close(&slot);
        }
    }
    wait.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{string::String, sync::mpsc, vec::Vec};

    struct Panics;

    impl Drop for Panics {
        fn drop(&mut self) {
            panic!("as the test wants it");
        }
    }

    #[tokio::test]
    async fn a_panic_is_reported() {
        assert!(close_aside(7).await);
        assert!(!close_aside(Panics).await);
    }

    /// Reports the name of the thread on which it is dropped.
    struct ReportsThread(mpsc::Sender<String>);

    impl Drop for ReportsThread {
        fn drop(&mut self) {
            let thread = thread::current();
            let _ = self.0.send(thread.name().unwrap_or_default().into());
        }
    }

    /// Shutting down a runtime waits only for its own threads.
    #[test]
    fn a_thread_of_the_runtime_closes_unless_all_are_held() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("of the runtime")
            .max_blocking_threads(1)
            .enable_time()
            .build()
            .expect("a runtime");
        let (sender, receiver) = mpsc::channel();
        runtime.block_on(async {
            assert!(close_aside(ReportsThread(sender.clone())).await);
            let (release, released) = mpsc::channel::<()>();
            drop(spawn_blocking(move || released.recv()));
            assert!(close_aside(ReportsThread(sender)).await);
            drop(release);
        });
        let threads: Vec<_> = receiver.iter().collect();
        assert_eq!(threads, ["of the runtime", "closing"]);
    }
}
