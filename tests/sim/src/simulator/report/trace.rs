//! The trace of a run: always as a hash, and as text on request.
//!
//! Two runs of one seed must be equal. A hash covers every event and all that nodes send, write and answer. The text
//! describes the same in words, one line for each event. It is only made if there is a place to write it, and never
//! changes the run.

use std::{fmt, io::Write};

use super::timeline::Entry;

/// The hash so far, with the text and the timeline if they are wanted.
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
    /// An empty trace, which writes a text if `text` is given.
    #[must_use]
    pub fn new(text: Option<Box<dyn Write>>) -> Self {
        Self { hash: 0x9e37_79b9_7f4a_7c15, text, timeline: None }
    }

    /// Makes the trace keep a timeline too.
    #[must_use]
    pub fn with_timeline(mut self) -> Self {
        self.timeline = Some(Vec::new());
        self
    }

    /// Adds an event on one node, or on all, to the timeline if one is kept.
    pub fn mark(&mut self, at: u64, node: Option<usize>, what: impl FnOnce() -> String) {
        if let Some(timeline) = &mut self.timeline {
            timeline.push(Entry { at, node, what: what() });
        }
    }

    /// The timeline, if one was kept.
    pub fn take_timeline(&mut self) -> Vec<Entry> {
        self.timeline.take().unwrap_or_default()
    }

    /// Adds numbers to the hash.
    pub fn record<const N: usize>(&mut self, numbers: [u64; N]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(29);
        }
    }

    /// Writes a line of text; the line is only made if a text is wanted.
    pub fn log(&mut self, at: u64, line: impl FnOnce() -> String) {
        if let Some(text) = &mut self.text {
            // A reader that has gone away (`| head`) must not end the run, whose verdict is still useful.
            let _ = writeln!(text, "{:>11.6} {}", at as f64 / 1e6, line());
        }
    }

    /// Whether a text is written.
    #[must_use]
    pub fn is_logging(&self) -> bool {
        self.text.is_some()
    }

    /// The hash of everything so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }
}
