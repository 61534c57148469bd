//! Detects panics and livelocks in a build without `--cfg tokio_unstable`, where tokio has no hooks
//! for them.

use futures_util::task::AtomicWaker;
use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    io, panic,
    pin::pin,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    thread,
    time::Duration,
};

/// The real time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// More samples than this within one tick are a livelock. The scheduler has polled dozens of tasks
/// between any two, so a slow machine does not reach the limit sooner.
const SAMPLES_PER_TICK_MAX: u32 = 5_000;

thread_local! {
    static LAST_PANIC: Cell<Option<String>> = const { Cell::new(None) };
    static SAMPLER: OnceCell<Arc<Sampler>> = const { OnceCell::new() };
}

/// The message of the last panic on this thread since the previous call, even if it was caught.
pub(super) fn take_panic() -> Option<String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            // Fails only while the thread exits.
            let _ = LAST_PANIC.try_with(|last_panic| last_panic.set(Some(info.to_string())));
            previous_hook(info);
        }));
    });
    LAST_PANIC.take()
}

/// Wakes a tick from another thread. A tick that woke itself would keep the paused clock from
/// advancing.
#[derive(Default)]
pub(super) struct Sampler {
    waker: AtomicWaker,
    is_due: AtomicBool,
}

impl Sampler {
    /// The sampler for the calling thread, which ends with that thread.
    pub(super) fn current() -> io::Result<Arc<Self>> {
        if let Some(sampler) = SAMPLER.with(|cell| cell.get().cloned()) {
            return Ok(sampler);
        }
        let sampler = Arc::<Self>::default();
        let weak_sampler = Arc::downgrade(&sampler);
        thread::Builder::new().spawn(move || {
            while let Some(sampler) = weak_sampler.upgrade() {
                sampler.is_due.store(true, Relaxed);
                sampler.waker.wake();
                thread::sleep(SAMPLE_INTERVAL);
            }
        })?;
        Ok(SAMPLER.with(|cell| Arc::clone(cell.get_or_init(|| sampler))))
    }

    /// Awaits `tick`, which waits for virtual time. Returns false if other tasks keep that time from
    /// passing.
    pub(super) async fn completes_without_livelock(&self, tick: impl Future<Output = ()>) -> bool {
        let (mut tick, mut sample_count) = (pin!(tick), 0);
        poll_fn(|context| {
            self.waker.register(context.waker());
            sample_count += u32::from(self.is_due.swap(false, Relaxed));
            match sample_count > SAMPLES_PER_TICK_MAX {
                true => Poll::Ready(false),
                false => tick.as_mut().poll(context).map(|()| true),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use crate::simulation::{Failure, Simulation};
    use std::time::Duration;

    fn run_detached(task: impl Future<Output = ()> + Send + 'static) -> Result<(), Failure> {
        let simulation = Simulation { seeds_runtime: false, ..Simulation::new(1) };
        let outcome = simulation.run(async |_| {
            tokio::spawn(task);
            tokio::time::sleep(Duration::from_secs(1)).await;
        });
        outcome.result
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_panic_and_a_livelock_fail_a_run_without_the_hooks_of_tokio() {
        let failure = run_detached(async { panic!("in a detached task") }).unwrap_err();
        assert!(failure.to_string().contains("in a detached task"), "{failure}");
        let livelock_result = run_detached(async {
            loop {
                tokio::spawn(async {}).await.unwrap();
            }
        });
        assert!(matches!(livelock_result, Err(Failure::Livelock(_))), "{livelock_result:?}");
        run_detached(async {}).unwrap();
    }
}
