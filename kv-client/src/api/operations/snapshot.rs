//! Point-in-time snapshots. Snapshot reads use the ordinary request builders, with a backend that serves every read as
//! of the same moment.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kv_core::totals::Totals;

use super::{
    Call,
    bulk::{count::Count, map_reduce::MapReduce},
    get::Get,
    scan::Scan,
};
use crate::{
    api::backend::Backend,
    model::{error::Result, keys::Keys, types::KeyEntry},
};

/// A request to open a snapshot, created by [`Client::snapshot`](crate::Client::snapshot).
#[derive(Debug)]
#[must_use = "nothing is opened until it is awaited"]
pub struct OpenSnapshot {
    backend: Backend,
    keys: Keys,
    deadline: Option<Duration>,
}

impl OpenSnapshot {
    pub(crate) fn new(backend: Backend, keys: Keys) -> Self {
        Self { backend, keys, deadline: None }
    }

    /// Sets the deadline for opening the snapshot. Each later read has its own deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for OpenSnapshot {
    type Output = Result<Snapshot>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let backend = self.backend.open_snapshot(self.keys.checked()?, self.deadline).await?;
            Ok(Snapshot { backend })
        })
    }
}

/// A consistent point-in-time view of a key range, created by [`Client::snapshot`](crate::Client::snapshot).
///
/// The snapshot is renewed automatically for up to six hours. It is closed in the background once all its clones and
/// their reads are dropped. If the program exits right after that, call [`Snapshot::close`] first, or the nodes will
/// retain the snapshot for another minute.
///
/// Snapshot reads bypass the near-cache and ignore the client's default consistency. They go to the nodes that led the
/// shards when the snapshot was opened. Each entry shows the time to live that remained at that moment.
///
/// # Eviction
/// A node that is at one of its limits on snapshots can evict a snapshot to admit a new one:
/// * If another user opens a snapshot, the node evicts the newest snapshot of the user who has the most points in time
///   on that node, provided that this is at least two more than the other user has.
/// * If the same user opens a snapshot, the node evicts one that looks abandoned: an idle HTTP listing, or a snapshot
///   that a gRPC scan opened implicitly and hasn't read for 50 s.
///
/// A restore into an empty cluster also ends all snapshots.
///
/// # Errors
/// Each read can fail like the client method of the same name, and also with:
/// * `HistoryLost` if the snapshot is no longer available. The error message gives the reason. Open a new snapshot and
///   restart the reads.
/// * `Unavailable` or `Timeout` while a node that holds part of the snapshot is unreachable. You can retry these reads.
///   The snapshot is reported as lost after about 30 s, or up to a minute if its coordinator is unreachable.
/// * `Invalid` for keys outside the snapshot's range, and for stale or bounded-staleness reads.
#[derive(Clone, Debug)]
#[must_use = "the snapshot is closed when it is dropped"]
pub struct Snapshot {
    backend: Backend,
}

impl Snapshot {
    /// Reads a key from the snapshot, like [`Client::get`](crate::Client::get).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.backend.clone(), key.as_ref())
    }

    /// Scans a key range of the snapshot in lexicographic order, like [`Client::scan`](crate::Client::scan).
    pub fn scan(&self, keys: impl Into<Keys>) -> Scan {
        Scan::new(self.backend.clone(), keys.into())
    }

    /// Counts keys and sums counters in the snapshot, like [`Client::count`](crate::Client::count).
    pub fn count<'a>(&self, keys: impl Into<Keys>) -> Count<'a> {
        Count::whole(self.backend.clone(), keys.into())
    }

    /// Counts the snapshot's keys under `prefix`, grouped by the part of the key up to the next `separator`, like
    /// [`Client::count_by`](crate::Client::count_by).
    pub fn count_by<'a>(
        &self,
        prefix: impl AsRef<[u8]>,
        separator: impl AsRef<[u8]>,
    ) -> Count<'a, BTreeMap<Bytes, Totals>> {
        Count::grouped(self.backend.clone(), prefix.as_ref(), separator.as_ref())
    }

    /// Maps and reduces the snapshot's entries in parallel, like [`Client::map_reduce`](crate::Client::map_reduce).
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> MapReduce<T> {
        MapReduce::new(self.backend.clone(), keys.into(), Box::new(map), Box::new(reduce))
    }

    /// Closes the snapshot, including its clones and open scans, and waits up to 5 s for the cluster to acknowledge.
    ///
    /// # Errors
    /// Fails if the cluster could not be notified, in which case the cluster frees the snapshot within a minute. The
    /// results of earlier reads remain valid.
    pub async fn close(&self) -> Result<()> {
        self.backend.close_snapshot().await
    }
}
