//! Range scans, which return entries from all shards in lexicographic key order.
//!
//! The core's [`ScanMerger`] decides which pages to request and merges the responses. This module sends each page
//! request the same way as a get.
//!
//! Invariant: pages are only fetched when the caller needs an entry that the buffered pages can't provide. So a scan
//! that isn't being read doesn't stall a connection, and its memory use is bounded.

use std::{
    fmt,
    future::IntoFuture,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt, TryFutureExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    parallel,
    range::KeyRange,
    scan::{self, Found, Page, PageRequest, ScanMerger},
    shard_map::Arc,
};

use tokio::time::Instant;

use super::Call;
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        keys::Keys,
        operation::{Answer, Operation, unexpected_answer},
        partition::Partition,
        types::{Consistency, KeyEntry},
    },
};

/// Maximum number of in-flight page requests per scan. Further requests are sent as responses arrive.
pub(super) const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Maximum number of pages of entries that a scan requests in one round of requests.
const READ_AHEAD_PAGES_MAX: usize = 8;
/// A scan doubles its read-ahead after each round of requests that takes less than this time. After a slower round, for
/// example under a user's rate limit, it returns to one page, so that its requests keep meeting their deadline.
pub(crate) const FAST_ROUND: Duration = Duration::from_millis(100);

/// A range scan request, created by [`Client::scan`](crate::Client::scan).
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is awaited, or its stream is read"]
pub struct Scan {
    backend: Backend,
    keys: Keys,
    /// The part of the hash ring to scan: the whole ring, or the arc of one partition of a parallel scan.
    arc: Arc,
    after: Option<Bytes>,
    reverse: bool,
    keys_only: bool,
    limit: Option<u64>,
    consistency: Consistency,
    deadline: Option<Duration>,
}

impl Scan {
    pub(crate) fn new(backend: Backend, keys: Keys) -> Self {
        Self {
            keys,
            arc: Arc::RING,
            after: None,
            reverse: false,
            keys_only: false,
            limit: None,
            consistency: backend.consistency(),
            deadline: None,
            backend,
        }
    }

    pub(crate) fn of_partition(backend: Backend, Partition(partition): &Partition) -> Self {
        let KeyRange { from, to } = &partition.range;
        let keys = to.as_ref().map_or_else(|| Keys::range(from..), |to| Keys::range(from..to.max(from)));
        Self { arc: partition.arc, ..Self::new(backend, keys) }
    }

    /// Returns entries in descending key order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Sets the maximum number of entries to return.
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Fetches only the keys. Every returned entry has an empty value. This reduces network traffic, but the shards
    /// still read the values.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Starts the scan just after `key` (exclusive), in the direction of the scan. An empty key starts from the
    /// beginning.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(Bytes::copy_from_slice(key.as_ref())).filter(|key| !key.is_empty());
        self
    }

    /// Sets the read consistency. Each page has the same freshness guarantee as a get with this consistency.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline for fetching each page. The scan as a whole has no deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Returns the scan's entries as a stream. Entries are fetched about 1 MiB at a time at most, and only while the
    /// stream is being read.
    pub fn stream(self) -> Entries {
        let prefix = self.backend.prefix.clone();
        let pages = self.begin().map_ok(|begun| stream::try_unfold(begun, RunningScan::next_page)).try_flatten_stream();
        let entries = pages.map_ok(|page| stream::iter(page).map(|found| Ok(found.into()))).try_flatten();
        let entries = entries.map_ok(move |entry: KeyEntry| KeyEntry { key: prefix.strip(entry.key), ..entry });
        Entries { entries: entries.fuse().boxed() }
    }

    async fn begin(mut self) -> Result<RunningScan> {
        let mut range = self.keys.clone().checked()?;
        if let Some(after) = &self.after {
            range = range.behind(after, self.reverse);
            range.check()?;
        }
        let (backend, prefix) = self.backend.unprefixed()?;
        self.backend = backend;
        let scan = scan::Scan { range: prefix.full_range(range)?, reverse: self.reverse, keys_only: self.keys_only };
        let merge =
            self.backend.with_map(self.deadline, |map| ScanMerger::new(scan, self.limit, map).within(self.arc)).await?;
        Ok(RunningScan { scan: self, merge, read_ahead_pages: 0 })
    }
}

/// A scan that is in progress.
struct RunningScan {
    scan: Scan,
    merge: ScanMerger,
    /// Number of pages of entries that the next round of requests asks for, or 0 before the first round.
    read_ahead_pages: usize,
}

impl RunningScan {
    async fn next_page(mut self) -> Result<Option<(Vec<Found>, Self)>> {
        while !self.merge.is_done() {
            let page = self.merge.next_page();
            if !page.is_empty() {
                return Ok(Some((page, self)));
            }
            self.fetch().await?;
        }
        Ok(None)
    }

    /// Sends one round of page requests, and passes the responses to the merger.
    async fn fetch(&mut self) -> Result<()> {
        let requests = self.merge.requests();
        if requests.is_empty() {
            return Err(Error::not_applied(ErrorKind::Internal, "a shard sent keys that the scan did not ask for"));
        }

        let began = Instant::now();
        let ask = |request| read_page(&self.scan.backend, request, self.scan.consistency, self.scan.deadline);
        let mut answers = stream::iter(requests).map(ask).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some(page) = answers.try_next().await? {
            self.merge.handle_page(page)?;
        }

        let pages = if began.elapsed() < FAST_ROUND { 2 * self.read_ahead_pages } else { 1 };
        self.read_ahead_pages = pages.clamp(1, READ_AHEAD_PAGES_MAX);
        self.merge.read_ahead(self.read_ahead_pages);
        Ok(())
    }
}

/// Fetches one page of scan results from a single shard.
pub(super) async fn read_page(
    backend: &Backend,
    request: PageRequest,
    consistency: Consistency,
    deadline: Option<Duration>,
) -> Result<Page> {
    match backend.run(Operation::Page { request: Box::new(request), consistency }, deadline).await? {
        Answer::Page(page) => Ok(page),
        other => Err(unexpected_answer(&other)),
    }
}

/// Splits a key range into partitions for a parallel scan, based on the client's shard map.
pub(crate) async fn partitions(backend: &Backend, keys: Keys, deadline: Option<Duration>) -> Result<Vec<Partition>> {
    let range = keys.checked()?;
    let full = backend.prefix.full_range(range.clone())?;
    let partitions = backend.with_map(deadline, |map| parallel::Partition::all(&full, map)).await?;

    // The full keys determine the arcs. The bounds stay relative, like the keys that `Partition::after` gets.
    Ok(partitions.into_iter().map(|full| Partition(parallel::Partition { range: range.clone(), ..full })).collect())
}

impl IntoFuture for Scan {
    type Output = Result<Vec<KeyEntry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_collect())
    }
}

/// A [`Stream`] of scan results, created by [`Scan::stream`]. The stream ends after the first error.
#[must_use = "nothing is read until the stream is"]
pub struct Entries {
    entries: BoxStream<'static, Result<KeyEntry>>,
}

impl Entries {
    /// Returns the next entry, or `None` at the end of the scan. This is cancel safe: no entry is lost if the future is
    /// dropped.
    pub async fn next(&mut self) -> Option<Result<KeyEntry>> {
        self.entries.next().await
    }
}

impl Stream for Entries {
    type Item = Result<KeyEntry>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.entries.poll_next_unpin(context)
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entries").finish_non_exhaustive()
    }
}
