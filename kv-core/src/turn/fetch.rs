//! Fetches: a turn leaves the waiting for the disk to other threads.
//!
//! A lookup in a turn *misses* if it needs bytes that are not in memory. Its work is then put aside, and a [`Fetch`]
//! leaves the turn. The shell repeats the lookup on another thread, keeps the bytes for a while, and gives the fetch
//! back. Then the work is done again, on the state as it is by then.
//!
//! Invariant: a fetch carries no result. So no answer is wrong because a fetch was late, failed, or read other files.
//!
//! Invariant: work goes on even if fetched bytes are always lost. After some misses a lookup waits for the disk, and at
//! most [`TURN_WAITS_MAX`] do so in a turn.

use crate::{
    model::{
        error::{Error, RETRY_SOON_MS},
        types::{ReplicaId, ShardId},
    },
    storage::disk::Lookup,
};

/// Lookups of one turn that may wait for the disk. Clients' reads get half, so that they keep no entry unapplied.
/// Further ones are fetched again. A page counts as one lookup.
pub const TURN_WAITS_MAX: usize = 4;
/// Fetches under way for the reads of a node's clients. Further reads that miss are refused as overloaded.
const READ_FETCHES_MAX: usize = 8_192;
/// Misses after which the lookup of a key may wait. The second is usual if a merge has replaced the file meanwhile.
pub(crate) const KEY_MISSES_MAX: u8 = 2;
/// The same for a page or a search for due keys. Either may read span after span, and miss once in each.
pub(crate) const SPAN_MISSES_MAX: u8 = 16;
/// Bytes of work for which the read of a range or of a pin counts if it has missed.
pub(crate) const MISS_COST_BYTES: usize = 64 * 1024;

/// A lookup whose bytes are to be brought into memory. The shell gives each back exactly once, also if it fails.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The tree.
    pub replica: ReplicaId,
    /// The lookup that has missed, or would.
    pub lookup: Lookup,
    pub(crate) shard: ShardId,
    pub(crate) purpose: FetchPurpose,
}

impl Fetch {
    /// Whether it is for one client's read. The others hold up a whole shard, and should not queue behind these.
    #[must_use]
    pub fn is_for_a_read(&self) -> bool {
        matches!(self.purpose, FetchPurpose::Read(_))
    }
}

/// The work that waits for a fetch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FetchPurpose {
    Read(FetchNumber),
    Apply,
    Expiry,
}

/// The number of a fetch for a read. The request's own may belong to another by the time that the fetch ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetchNumber(u64);

/// Counts a node's fetches for reads. A fetch counts until it is back, even if its read has timed out.
#[derive(Debug, Default)]
pub(crate) struct ReadFetches {
    begun: u64,
    in_flight: usize,
}

impl ReadFetches {
    /// The number of a further fetch; `None` if too many are under way.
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

/// The refusal of a read that gets no fetch.
pub(crate) fn too_many_fetches() -> Error {
    Error::overloaded("too many reads are waiting for the node's disk", RETRY_SOON_MS)
}
