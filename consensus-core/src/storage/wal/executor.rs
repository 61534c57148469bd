//! Runs the writer: on a thread of its own, or in steps in a simulation.
//!
//! The writer is a future so that both run the same code. On a thread its waits block (see
//! [`Inbox`]), so the first poll runs it to the end.

use super::{inbox::Inbox, writer::Writer};
use crate::platform::Worker;
use core::{
    pin::Pin,
    task::{Context, Waker},
};
use std::{
    borrow::ToOwned as _,
    boxed::Box,
    io,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
};

/// A running writer.
pub(super) enum Executor {
    Thread(JoinHandle<()>),
    Simulated(Arc<WriterTask>),
}

pub(super) struct WriterTask {
    inbox: Arc<Inbox>,
    /// None once the writer has finished.
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
}

impl Worker for WriterTask {
    fn step(&self, is_urgent: bool) -> bool {
        let mut future = self.future.lock().unwrap_or_else(PoisonError::into_inner);
        self.inbox.set_urgent(is_urgent);
        // Taken out, so that a writer that has panicked is never polled again.
        if let Some(mut writer_future) = future.take() {
            let context = &mut Context::from_waker(Waker::noop());
            if writer_future.as_mut().poll(context).is_pending() {
                *future = Some(writer_future);
            }
        }
        future.is_none()
    }
}

impl Executor {
    pub(super) fn start(writer: Writer) -> io::Result<Self> {
        let inbox = Arc::clone(&writer.inbox);
        let task = Arc::new(WriterTask {
            inbox: Arc::clone(&inbox),
            future: Mutex::new(Some(Box::pin(writer.run()))),
        });
        if let Some(process) = inbox.simulated() {
            process.add_worker(Arc::clone(&task) as _);
            return Ok(Self::Simulated(task));
        }
        let run_writer = move || assert!(task.step(false), "a writer on a thread never yields");
        let builder = thread::Builder::new().name("wal".to_owned());
        builder.spawn(run_writer).map(Self::Thread)
    }

    /// Waits for a writer that has been told to stop.
    pub(super) fn join(self) {
        match self {
            // The writer thread has already printed its panic, if any.
            Self::Thread(thread) => drop(thread.join()),
            Self::Simulated(task) => while !task.step(true) {},
        }
    }
}
