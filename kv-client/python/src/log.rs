//! A buffer for the client's warnings and debug events, which holds them until a Python thread forwards them to
//! `logging`.

use std::{
    cell::OnceCell,
    collections::VecDeque,
    fmt::Debug,
    sync::{
        Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span,
};

use crate::poison::locked;

/// Maximum number of buffered warnings. When the buffer is full, the oldest warning is dropped, and the number of
/// dropped warnings is reported to Python.
const WARNINGS_MAX: usize = 256;
/// Maximum number of buffered debug events. When their buffer is full, the oldest event is dropped.
const DEBUG_EVENTS_MAX: usize = 1_024;

/// Whether debug events are collected.
static IS_DEBUG_ENABLED: AtomicBool = AtomicBool::new(false);

/// Turns the collection of debug events on or off for the whole process.
pub(crate) fn enable_debug(is_enabled: bool) {
    if IS_DEBUG_ENABLED.swap(is_enabled, Ordering::Relaxed) != is_enabled {
        tracing::callsite::rebuild_interest_cache();
    }
}

/// A log line for Python: whether it is a warning rather than a debug event, and its text.
pub(crate) type Record = (bool, String);

thread_local! {
    /// The warning log of the runtime on this thread. Each runtime has its own, because a forked child may inherit its
    /// parent's log in a locked state.
    static LOG: OnceCell<&'static Log> = const { OnceCell::new() };
}

/// Wakes a Python thread when a warning is logged, so that the warning is not delayed until a slow call finishes.
pub(crate) trait Listener: Send + Sync {
    fn wake(&self);
}

#[derive(Default)]
pub(crate) struct Log {
    unread: Mutex<PendingWarnings>,
    listeners: Mutex<Vec<Weak<dyn Listener>>>,
}

#[derive(Default)]
struct PendingWarnings {
    warnings: VecDeque<String>,
    dropped: u64,
    /// Debug events have their own buffer, so that they never displace a warning.
    debug_events: VecDeque<String>,
}

impl Log {
    /// Creates a warning log that lives for the rest of the process, and installs the global `tracing` subscriber if
    /// none is set.
    pub(crate) fn start() -> &'static Self {
        let _or_an_ancestor_has_set_it = tracing::subscriber::set_global_default(Collector);
        Box::leak(Box::default())
    }

    /// Routes warnings emitted on the current thread to this log.
    pub(crate) fn attach(&'static self) {
        LOG.with(|log| _ = log.set(self));
    }

    pub(crate) fn listen(&self, listener: Weak<dyn Listener>) {
        let mut listeners = locked(&self.listeners);
        listeners.retain(|listener| listener.strong_count() > 0);
        listeners.push(listener);
    }

    pub(crate) fn take(&self) -> Vec<Record> {
        let PendingWarnings { mut warnings, dropped: missed, debug_events } =
            std::mem::take(&mut *locked(&self.unread));
        if missed > 0 {
            warnings.push_front(format!("{missed} earlier client warnings were dropped"));
        }
        let debug_events = debug_events.into_iter().map(|line| (false, line));
        debug_events.chain(warnings.into_iter().map(|line| (true, line))).collect()
    }

    fn add(&self, level: Level, line: String) {
        let mut unread = locked(&self.unread);
        if level > Level::WARN {
            if unread.debug_events.len() == DEBUG_EVENTS_MAX {
                unread.debug_events.pop_front();
            }
            unread.debug_events.push_back(line);
        } else {
            if unread.warnings.len() == WARNINGS_MAX {
                unread.warnings.pop_front();
                unread.dropped += 1;
            }
            unread.warnings.push_back(line);
        }
        drop(unread);

        locked(&self.listeners).iter().filter_map(Weak::upgrade).for_each(|listener| listener.wake());
    }
}

/// A `tracing` subscriber that collects the events of kv's crates and ignores the content of spans.
struct Collector;

fn max_level() -> Level {
    if IS_DEBUG_ENABLED.load(Ordering::Relaxed) { Level::DEBUG } else { Level::WARN }
}

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Spans must be enabled too, because the client only logs the attempts of calls that have one.
        *metadata.level() <= max_level() && metadata.target().starts_with("kv_")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(max_level().into())
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);

        if let Some(log) = LOG.with(|log| log.get().copied()) {
            log.add(*event.metadata().level(), line.0.join("; "));
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// The formatted parts of an event: its message, followed by its other fields.
#[derive(Default)]
struct Line(Vec<String>);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.0.insert(0, value.to_owned()),
            name => self.0.push(format!("{name}: {value}")),
        }
    }
}
