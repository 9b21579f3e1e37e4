//! The trace of a run, which is always hashed and optionally written as text.
//!
//! Two runs of the same seed must be identical. The hash covers every event, and every message, write and response of
//! the nodes. The text describes the same things, one line per event. It is only generated if an output is given, and
//! never affects the run.

use std::{fmt, io::Write};

use super::timeline::Entry;

/// Records the events of a simulation run as a running hash, and optionally as text and as a timeline.
pub struct Trace {
    hash: u64,
    text: Option<Box<dyn Write>>,
    timeline: Option<Vec<Entry>>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({:016x})", self.hash)
    }
}

impl Trace {
    /// Creates an empty trace. If `text` is given, a line is written to it for each event.
    #[must_use]
    pub fn new(text: Option<Box<dyn Write>>) -> Self {
        Self { hash: 0x9e37_79b9_7f4a_7c15, text, timeline: None }
    }

    /// Enables recording of a timeline in addition to the hash.
    #[must_use]
    pub fn with_timeline(mut self) -> Self {
        self.timeline = Some(Vec::new());
        self
    }

    /// Adds an event to the timeline, if it is enabled. `node` is `None` for events that affect the whole cluster.
    pub fn mark(&mut self, at: u64, node: Option<usize>, what: impl FnOnce() -> String) {
        if let Some(timeline) = &mut self.timeline {
            timeline.push(Entry { at, node, what: what() });
        }
    }

    /// Takes the recorded timeline. Returns an empty list if the timeline wasn't enabled.
    pub fn take_timeline(&mut self) -> Vec<Entry> {
        self.timeline.take().unwrap_or_default()
    }

    /// Mixes the given numbers into the trace's hash.
    pub fn record<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(29);
        }
    }

    /// Writes a timestamped line to the text trace. `line` is only called if text output is enabled.
    pub fn log(&mut self, at: u64, line: impl FnOnce() -> String) {
        if let Some(text) = &mut self.text {
            // Ignore write errors. A closed pipe (`| head`) must not abort the run, whose result is still useful.
            let _ = writeln!(text, "{:>11.6} {}", at as f64 / 1e6, line());
        }
    }

    /// Returns whether text output is enabled.
    #[must_use]
    pub fn is_logging(&self) -> bool {
        self.text.is_some()
    }

    /// Returns the hash of all events recorded so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }
}
