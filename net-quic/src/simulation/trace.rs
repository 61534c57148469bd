//! The trace and the digest of a run, and the subscriber that adds the nodes' logs to them.

use super::process::Context;
use consensus_core::NodeId;
use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    path::Path,
    sync::LazyLock,
    time::Duration,
};
use tracing::{Dispatch, Event, Level, Metadata, field::Field, level_filters::LevelFilter, span};

pub(super) struct Trace {
    /// The run's directory. Its name is random, so lines show `$ROOT` in its place.
    root: String,
    /// None if the run is not traced.
    pub(super) lines: Option<Vec<String>>,
    pub(super) digest: u64,
    pub(super) event_count: u64,
    pub(super) last_errors: BTreeMap<NodeId, String>,
}

impl Trace {
    pub(super) fn new(root: &Path, is_traced: bool) -> Self {
        Self {
            root: root.display().to_string(),
            lines: is_traced.then(Vec::new),
            digest: 0xcbf2_9ce4_8422_2325,
            event_count: 0,
            last_errors: BTreeMap::new(),
        }
    }

    /// FNV-1a over words, which is the same on every platform and in every release.
    fn hash(&mut self, word: u64) {
        self.digest = (self.digest ^ word).wrapping_mul(0x0100_0000_01b3);
    }

    pub(super) fn record_event(&mut self, time: Duration, event: [u64; 3]) {
        self.event_count += 1;
        self.hash(time.as_millis() as u64);
        event.into_iter().for_each(|word| self.hash(word));
    }

    pub(super) fn without_root(&self, text: &str) -> String {
        text.replace(&self.root, "$ROOT")
    }

    pub(super) fn record_line(&mut self, time: Duration, machine: NodeId, text: &str) {
        let text = self.without_root(text);
        self.record_event(time, [machine.0.into(), 0, 0]);
        text.bytes().for_each(|byte| self.hash(byte.into()));
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:9.3} {:>2}  {text}", time.as_secs_f64(), machine.0));
        }
        // Tokio follows every panic with one of its own, which says nothing about the cause.
        if let Some(error) = text.strip_prefix("ERROR ")
            && !error.contains("a spawned task panicked")
        {
            self.last_errors.insert(machine, error.to_owned());
        }
    }
}

/// Sends the log lines of simulated processes to their trace.
struct LogCollector;

/// A subscriber for one run.
pub(super) fn subscriber() -> Dispatch {
    // While only one subscriber exists, `tracing` asks the default subscriber of the thread that
    // first reaches a log statement, and caches the response for all threads. A test without a
    // subscriber would then disable that line here. With a second one, it asks all subscribers.
    static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(LogCollector));
    LazyLock::force(&SECOND_SUBSCRIBER);
    Dispatch::new(LogCollector)
}

impl tracing::Subscriber for LogCollector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(context) = Context::current() else {
            return;
        };
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        context.log(line);
    }

    // Spans are never enabled.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
