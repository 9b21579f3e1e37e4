//! Tracks the order in which streams were opened, in order to rule out a cluster restore. A restore stops all nodes, so
//! no stream survives one.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::model::poison::lock;

/// A sequence number that orders all streams to nodes by when they were opened. It is process-wide rather than per
/// client, because a lock acquired through one client may be used to fence another client's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamOrdinal(u64);

static OPENED: AtomicU64 = AtomicU64::new(0);

impl StreamOrdinal {
    /// The largest stream ordinal. Used as an upper bound, it allows an operation to be sent on any stream.
    pub(crate) const ANY: Self = Self(u64::MAX);

    /// Returns the ordinal of the most recently opened stream.
    pub(crate) fn newest() -> Self {
        Self(OPENED.load(Ordering::Acquire))
    }

    /// Allocates the ordinal for a newly opened stream.
    pub(super) fn allocate() -> Self {
        Self(OPENED.fetch_add(1, Ordering::AcqRel) + 1)
    }
}

/// Tracks a client's open streams, to detect gaps in connectivity during which the cluster may have been restored.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    open: BTreeSet<StreamOrdinal>,
    /// Whether the client lost its last open stream and has not opened a new one since.
    has_gap: bool,
}

impl Streams {
    /// Records that a stream was opened. Returns whether the client has now reconnected after a period with no open
    /// stream.
    pub(crate) fn opened(&self, stream: StreamOrdinal) -> bool {
        let mut state = lock(&self.0);
        state.open.insert(stream);
        std::mem::take(&mut state.has_gap)
    }

    /// Records that a stream closed. `alive_at` is the newest stream that this process had opened when the closed
    /// stream received its last message.
    ///
    /// Like [`opened`](Self::opened), returns whether the client has reconnected after a period in which it may have
    /// had no working stream. This happens if the closed stream's failure was only detected after a replacement stream
    /// had been opened.
    pub(crate) fn ended(&self, stream: StreamOrdinal, alive_at: StreamOrdinal) -> bool {
        let mut state = lock(&self.0);
        state.open.remove(&stream);
        state.has_gap = state.open.is_empty();
        // If even the oldest open stream started after this stream's last message, a restore may have happened in
        // between.
        state.open.first().is_some_and(|oldest| *oldest > alive_at)
    }

    /// Marks all streams as closed. Used when the streams' tasks may never run again, and so can't report their own
    /// closure.
    pub(crate) fn abandon(&self) {
        *lock(&self.0) = State { open: BTreeSet::new(), has_gap: true };
    }

    pub(crate) fn is_any_open(&self) -> bool {
        !lock(&self.0).open.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_reported_once_and_only_if_no_stream_bridges_it() {
        let streams = Streams::default();
        let [first, second, third, fourth] = [1, 2, 3, 4].map(StreamOrdinal);
        assert!(!streams.opened(first));
        assert!(!streams.opened(second));
        assert!(!streams.ended(first, second), "the second was open by then");
        assert!(!streams.ended(second, second));
        assert!(streams.opened(third));
        assert!(!streams.opened(fourth), "the third may have been dead for long");
        assert!(streams.ended(third, third), "the third may have been dead for long");
    }
}
