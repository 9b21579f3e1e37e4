//! The order in which streams were opened. It tells when a cluster can't have been restored: a restore stops all nodes, so
//! no stream outlives one.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::model::poison::lock;

/// The place of a stream among all that this process has opened. A lock of one client may fence the writes of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamOrdinal(u64);

static OPENED: AtomicU64 = AtomicU64::new(0);

impl StreamOrdinal {
    /// No stream is later.
    pub(crate) const ANY: Self = Self(u64::MAX);

    /// That of the stream which was opened last.
    pub(crate) fn newest() -> Self {
        Self(OPENED.load(Ordering::Acquire))
    }

    /// That of a stream which has just been opened.
    pub(super) fn allocate() -> Self {
        Self(OPENED.fetch_add(1, Ordering::AcqRel) + 1)
    }
}

/// The open streams of one client.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    open: BTreeSet<StreamOrdinal>,
    /// A stream has ended, and no open one is known to have lived at the same time.
    has_gap: bool,
}

impl Streams {
    /// Notes a new stream. Returns whether the client is now connected again after a time without any stream.
    pub(crate) fn opened(&self, stream: StreamOrdinal) -> bool {
        let mut state = self.lock();
        state.open.insert(stream);
        std::mem::take(&mut state.has_gap)
    }

    /// Notes the end of a stream whose last message came when `alive_at` was the newest. Returns the same as
    /// [`opened`](Self::opened): the end may be noticed only after the next stream was opened.
    pub(crate) fn ended(&self, stream: StreamOrdinal, alive_at: StreamOrdinal) -> bool {
        let mut state = self.lock();
        state.open.remove(&stream);
        state.has_gap = state.open.is_empty();
        // If even the oldest open stream began after this one's last message, a restore may lie between the two.
        state.open.first().is_some_and(|oldest| *oldest > alive_at)
    }

    /// Notes the end of all streams, whose tasks may never run again to tell it.
    pub(crate) fn abandon(&self) {
        *self.lock() = State { open: BTreeSet::new(), has_gap: true };
    }

    pub(crate) fn is_any_open(&self) -> bool {
        !self.lock().open.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_told_once_and_only_if_no_stream_bridges_it() {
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
