//! Fetches, which move blocking disk reads off the event loop.
//!
//! A lookup on the event loop *misses* if it needs data that is not in memory. The work that needed it is then
//! suspended, and the turn outputs a [`Fetch`]. The server (or simulator) repeats the lookup on another thread, caches
//! the data for a while, and returns the fetch as an input. The suspended work is then retried against the current
//! state.
//!
//! Invariant: a fetch carries no result. A response can therefore never be wrong because a fetch was late, failed, or
//! read different files.
//!
//! Invariant: work makes progress even if fetched data is always evicted before it is used. After several misses, a
//! lookup blocks on the disk instead. At most [`TURN_WAITS_MAX`] lookups do so per turn.

use crate::{
    model::{
        error::{Error, RETRY_SOON_MS},
        types::{ReplicaId, ShardId},
    },
    storage::disk::Lookup,
};

/// Maximum number of lookups that may block on the disk in one event loop turn. Additional lookups are handed to a
/// background thread. A scan page counts as one lookup.
///
/// Client reads may only use half of this limit, so that they can't keep log entries from being applied.
pub const TURN_WAITS_MAX: usize = 4;
/// Maximum number of in-flight fetches for client reads on a node. Additional reads that miss the cache are rejected as
/// overloaded.
const READ_FETCHES_MAX: usize = 8_192;
/// Number of cache misses after which a point lookup may block on the disk instead of using a background read. Missing
/// twice is normal, because a compaction can replace the file between two attempts.
pub(crate) const KEY_MISSES_MAX: u8 = 2;
/// Number of cache misses after which a scan page or a search for expired keys may block on the disk instead of using a
/// background read. Both can read many key ranges in sequence, and miss the cache once per range.
pub(crate) const SPAN_MISSES_MAX: u8 = 16;
/// Number of bytes deducted from the event loop turn's work budget each time a range read or snapshot read misses the
/// cache.
pub(crate) const MISS_COST_BYTES: usize = 64 * 1024;

/// A request to load the data for a lookup into memory on another thread. Each fetch must be returned to the node
/// exactly once, even if it fails.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The replica whose checkpoint files the lookup reads. It identifies that replica's part of the node's key index.
    pub replica: ReplicaId,
    /// The lookup to perform, which missed the cache or is expected to.
    pub lookup: Lookup,
    pub(crate) shard: ShardId,
    pub(crate) purpose: FetchPurpose,
}

impl Fetch {
    /// Returns whether this background disk read serves a client read. If not, it is needed to apply entries or expire
    /// keys. A whole shard is then waiting for it, so it should not be queued behind client reads.
    #[must_use]
    pub fn is_for_a_read(&self) -> bool {
        matches!(self.purpose, FetchPurpose::Read(_))
    }
}

/// The kind of work that is waiting for a background disk read to complete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FetchPurpose {
    Read(FetchNumber),
    Apply,
    Expiry,
}

/// Identifies the background disk read that a client read is waiting for. The client request's id can't serve this
/// purpose, because it may have been reused by the time the disk read completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetchNumber(u64);

/// Tracks a node's in-flight fetches for client reads. A fetch counts until it completes, even if its read has timed
/// out.
#[derive(Debug, Default)]
pub(crate) struct ReadFetches {
    begun: u64,
    in_flight: usize,
}

impl ReadFetches {
    /// Registers a new background disk read and returns its number, or `None` if too many are already in flight.
    pub(crate) fn begin(&mut self) -> Option<FetchNumber> {
        (self.in_flight < READ_FETCHES_MAX).then(|| {
            self.in_flight += 1;
            self.begun += 1;
            FetchNumber(self.begun)
        })
    }

    pub(crate) fn end(&mut self, fetch: &Fetch) {
        self.in_flight -= usize::from(fetch.is_for_a_read());
    }
}

/// Returns the overload error for a client read that is rejected because too many background disk reads are in flight.
pub(crate) fn too_many_fetches() -> Error {
    Error::overloaded("too many reads are waiting for the node's disk", RETRY_SOON_MS)
}
