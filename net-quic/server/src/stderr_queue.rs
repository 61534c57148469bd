//! A bounded queue in front of a node's standard error, so that a reader that stalls blocks only
//! the queue's own thread.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    panic::{self, PanicHookInfo},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Lines beyond this number are dropped.
const QUEUED_LINES_MAX: usize = 16_384;
/// How long a process that exits waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// While the queue does not drain, dropped lines are reported once per this many written lines.
const REPORT_INTERVAL_LINES: usize = 1024;

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Sends this program's messages and panics through the queue from now on.
pub(crate) fn start() -> &'static Queue {
    QUEUE.get_or_init(|| {
        panic::set_hook(Box::new(report_panic));
        Queue::new(io::stderr(), QUEUED_LINES_MAX)
    })
}

/// The queue, if this process is a node.
pub(crate) fn get() -> Option<&'static Queue> {
    QUEUE.get()
}

/// Waits a limited time for the queued lines. Call this before the process exits.
pub(crate) fn flush() {
    if let Some(queue) = get() {
        queue.drain(FLUSH_TIMEOUT);
    }
}

/// The default hook would block before it unwinds, and the failed node would never exit.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let (thread, backtrace) = (thread::current(), Backtrace::capture());
    let thread_name = thread.name().unwrap_or("<unnamed>");
    crate::output::eshowln!("thread '{thread_name}' {panic}");
    if backtrace.status() == BacktraceStatus::Captured {
        crate::output::eshow!("{backtrace}");
    }
    if thread_name == "main" {
        flush();
    }
}

/// Each write is one line, which is queued or dropped as a whole.
pub(crate) struct Queue {
    writer: NonBlocking,
    counts: Arc<LineCounts>,
    /// Not used for flushing: with a full queue, dropping it prints to standard output, which may
    /// be the same stalled pipe.
    _worker: WorkerGuard,
}

#[derive(Default)]
struct LineCounts {
    submitted: AtomicUsize,
    written: AtomicUsize,
    dropped: OnceLock<ErrorCounter>,
}

impl LineCounts {
    fn dropped(&self) -> usize {
        self.dropped.get().map_or(0, ErrorCounter::dropped_lines)
    }

    fn pending(&self) -> usize {
        // Read these first, so that they never exceed the submitted lines.
        let finished_lines = self.written.load(SeqCst) + self.dropped();
        self.submitted.load(SeqCst) - finished_lines
    }
}

impl Queue {
    fn new(output: impl Write + Send + 'static, capacity: usize) -> Self {
        let counts = Arc::<LineCounts>::default();
        let sink = Sink { output, counts: Arc::clone(&counts), reported_drop_count: 0 };
        let builder = NonBlockingBuilder::default().buffered_lines_limit(capacity);
        let (writer, worker) = builder.lossy(true).thread_name("stderr").finish(sink);
        counts.dropped.get_or_init(|| writer.error_counter());
        Self { writer, counts, _worker: worker }
    }

    fn drain(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while self.counts.pending() > 0 && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // An empty line would never reach the sink, and stay pending.
        if line.is_empty() {
            return Ok(0);
        }
        self.counts.submitted.fetch_add(1, SeqCst);
        self.writer.clone().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the lines on the queue's thread, and reports how many were dropped.
struct Sink<W> {
    output: W,
    counts: Arc<LineCounts>,
    reported_drop_count: usize,
}

impl<W: Write> Write for Sink<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // If the terminal or pipe is gone, there is no other place to report that.
        let _ = self.output.write_all(line);
        let written_lines = self.counts.written.load(SeqCst) + 1;
        let is_report_due =
            self.counts.pending() == 1 || written_lines.is_multiple_of(REPORT_INTERVAL_LINES);
        let dropped_lines = self.counts.dropped();
        if is_report_due && dropped_lines > self.reported_drop_count {
            let report = format!(
                "warning: {} log lines were dropped because standard error was not read in time\n",
                dropped_lines - self.reported_drop_count
            );
            let _ = self.output.write_all(report.as_bytes());
            self.reported_drop_count = dropped_lines;
        }
        self.counts.written.store(written_lines, SeqCst);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    #[test]
    fn a_stalled_reader_blocks_neither_writes_nor_exit_and_drops_are_reported() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let queue = Queue::new(writer, 2);
        let log = |line: &[u8]| (&queue).write_all(line).expect("it never fails");
        // This line exceeds the pipe's buffer, so the queue's thread blocks on it.
        log(&vec![b' '; 4 << 20]);
        reader.read_exact(&mut [0]).expect("the line has begun");
        for number in 0..10 {
            log(format!("{number}\n").as_bytes());
        }
        queue.drain(Duration::from_millis(10));
        assert_eq!(queue.counts.pending(), 3);

        let reader_thread = thread::spawn(|| io::read_to_string(reader).expect("it is text"));
        queue.drain(Duration::from_secs(60));
        assert_eq!(queue.counts.pending(), 0);
        drop(queue);
        let output = reader_thread.join().expect("it does not panic");
        let output = output.trim_start();
        let expected = "0\n1\nwarning: 8 log lines were dropped";
        assert!(output.starts_with(expected), "{output}");
    }
}
