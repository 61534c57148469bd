//! Closes what waits for a disk when it is dropped.

use super::event_count::lock;
use alloc::{boxed::Box, sync::Arc};
use core::{pin::Pin, time::Duration};
use std::{sync::Mutex, thread};
use tokio::{runtime::Handle, sync::oneshot, task::spawn_blocking, time::timeout};

/// When none of tokio's threads has begun after this, applications that do not return may hold all of them.
const BEGINS_WITHIN: Duration = Duration::from_secs(1);

/// What is to be dropped, and who waits for that. The first thread that has time takes it.
type Slot = Mutex<Option<(Box<dyn Send>, oneshot::Sender<()>)>>;

fn close(slot: &Slot) {
    let taken = lock(slot).take();
    if let Some((value, closed)) = taken {
        drop(value);
        // The caller may have given up.
        let _ = closed.send(());
    }
}

/// Drops `value` on another thread, and waits for that. Returns whether it went without a panic.
///
/// That is one of the threads on which tokio runs blocking work: dropping the runtime waits for them, so that a program can
/// open the same folder again after that. They are limited, and applications that do not return may hold all of them. Then
/// `value` gets a thread of its own.
///
/// # Panics
/// Outside a tokio runtime, and in one without timers.
pub async fn close_aside<T: Send + 'static>(value: T) -> bool {
    close_boxed(Box::new(value)).await
}

/// Neither generic nor `async`: it would be compiled again for each type of work, and in every crate that starts a node.
fn close_boxed(value: Box<dyn Send>) -> Pin<Box<dyn Future<Output = bool> + Send>> {
    Box::pin(close_on_a_thread(value))
}

async fn close_on_a_thread(value: Box<dyn Send>) -> bool {
    let (closed, mut wait) = oneshot::channel();
    let slot = Arc::new(Mutex::new(Some((value, closed))));
    let offered = Arc::clone(&slot);
    drop(spawn_blocking(move || close(&offered)));
    if let Ok(ended) = timeout(BEGINS_WITHIN, &mut wait).await {
        return ended.is_ok();
    }
    if lock(&slot).is_some() {
        let (runtime, offered) = (Handle::current(), Arc::clone(&slot));
        let close_there = move || {
            let _runtime = runtime.enter();
            close(&offered);
        };
        let started = thread::Builder::new()
            .name("closing".into())
            .spawn(close_there);
        if started.is_err() {
            // The system has no thread left.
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

    /// Says on which thread it is dropped.
    struct Says(mpsc::Sender<String>);

    impl Drop for Says {
        fn drop(&mut self) {
            let thread = thread::current();
            let _ = self.0.send(thread.name().unwrap_or_default().into());
        }
    }

    /// The end of a runtime waits for its own threads alone.
    #[test]
    fn a_thread_of_the_runtime_closes_unless_all_are_held() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("of the runtime")
            .max_blocking_threads(1)
            .enable_time()
            .build()
            .expect("a runtime");
        let (says, said) = mpsc::channel();
        runtime.block_on(async {
            assert!(close_aside(Says(says.clone())).await);
            let (release, released) = mpsc::channel::<()>();
            drop(spawn_blocking(move || released.recv()));
            assert!(close_aside(Says(says)).await);
            drop(release);
        });
        let threads: Vec<_> = said.iter().collect();
        assert_eq!(threads, ["of the runtime", "closing"]);
    }
}
