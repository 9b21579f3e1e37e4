//! Snapshots. Their reads are the ordinary builders, on a backend that answers from one moment.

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

/// The opening of a snapshot; made by [`Client::snapshot`](crate::Client::snapshot).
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

    /// Sets the deadline of the opening. Each read has its own.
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

/// The keys of a range as they were at one moment; made by [`Client::snapshot`](crate::Client::snapshot).
///
/// It renews itself, for up to six hours. It is closed in the background once all its clones and their reads are
/// dropped. If the program ends right afterwards, call [`Snapshot::close`], or the nodes keep it for another minute.
///
/// Its reads use neither the near-cache nor the client's default consistency.
///
/// # Errors
/// Each read has the errors of its namesake in the client, and these:
/// * `HistoryLost` if the snapshot has ended. The message says why. Open a new one, and read from the start.
/// * `Invalid` for keys outside the snapshot's range, and for a stale or bounded read.
#[derive(Clone, Debug)]
#[must_use = "the snapshot is closed when it is dropped"]
pub struct Snapshot {
    backend: Backend,
}

impl Snapshot {
    /// Reads a key, as [`Client::get`](crate::Client::get) does.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.backend.clone(), key.as_ref())
    }

    /// Reads keys in byte order, as [`Client::scan`](crate::Client::scan) does.
    pub fn scan(&self, keys: impl Into<Keys>) -> Scan {
        Scan::new(self.backend.clone(), keys.into())
    }

    /// Counts keys and adds up counters, as [`Client::count`](crate::Client::count) does.
    pub fn count<'a>(&self, keys: impl Into<Keys>) -> Count<'a> {
        Count::whole(self.backend.clone(), keys.into())
    }

    /// Counts for each prefix of the next level, as [`Client::count_by`](crate::Client::count_by) does.
    pub fn count_by<'a>(
        &self,
        prefix: impl AsRef<[u8]>,
        separator: impl AsRef<[u8]>,
    ) -> Count<'a, BTreeMap<Bytes, Totals>> {
        Count::grouped(self.backend.clone(), prefix.as_ref(), separator.as_ref())
    }

    /// Folds entries in parallel, as [`Client::map_reduce`](crate::Client::map_reduce) does.
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> MapReduce<T> {
        MapReduce::new(self.backend.clone(), keys.into(), Box::new(map), Box::new(reduce))
    }

    /// Ends the snapshot, also for its clones and open scans, and waits up to 5 s until the cluster has heard of that.
    ///
    /// # Errors
    /// If the cluster could not be told. It then frees the snapshot within a minute. Earlier results stay valid.
    pub async fn close(&self) -> Result<()> {
        self.backend.close_snapshot().await
    }
}
