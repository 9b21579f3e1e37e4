//! Drives a scan across all shards. Each page request is routed like a get, or to the node that pins the shard's state
//! for a snapshot.
//! [`ScanMemory`] decides when a scan may fetch pages.

use std::{sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt, TryStreamExt,
    future::select,
    stream::{self, BoxStream},
};
use kv_core::{
    command::{RangeDigest, RangeRequirement},
    error::{Error, ErrorKind},
    io::{Consistency, Operation},
    range::KeyRange,
    scan::{Found, Page, PageRequest, Scan, ScanMerger},
    types::{Key, UserId},
};
use kv_proto::{convert::range_requirement_to_wire, limits::DEADLINE_DEFAULT, v1};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Gateway,
    reader::{self, RangeReader, Source},
    route::Route,
    snapshot::{Snapshot, SnapshotRoute},
};
use crate::{
    access::Caller,
    convert::{ScanConsistency, found_to_wire, page_request_to_wire, scan_from_wire},
    net::admission::{Demand, Permit, ScanMemory},
    shared::Shared,
    telemetry::{audit::PendingLine, metrics::Method},
};

/// Maximum number of shards that one scan reads concurrently.
const CONCURRENT_SHARDS_MAX: usize = 64;
/// Backoff in milliseconds before retrying an overloaded node that didn't specify a retry delay.
const OVERLOAD_BACKOFF_MILLIS: u64 = 50;
/// Divisor for a scan's read-ahead budget. A scan may prefetch large entries up to 1/32 of the node's memory limit for
/// responses that clients haven't read yet.
const READ_AHEAD_DIVISOR: usize = 32;
/// Interval at which a scan renews its snapshot.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A scan counts as stalled if the client requests no page for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(50);
/// Interval at which a scan renews its snapshot while the client isn't reading. The interval is deliberately long: for
/// most of it, the snapshot counts as abandoned and can be evicted.
const STALLED_RENEW_INTERVAL: Duration = Duration::from_secs(30);

/// An open scan: its stream of result pages and the snapshot that it reads, if any.
pub(crate) struct ScanPages {
    /// The stream of result pages. Only a page with a requirement is empty, and the stream ends after an error.
    pub(crate) pages: BoxStream<'static, Result<v1::ScanResponse, Error>>,
    /// The snapshot that the scan reads, if any. A snapshot opened by the scan itself is closed once both this
    /// reference and `pages` are dropped.
    pub(crate) snapshot: Option<Arc<Snapshot>>,
}

/// The data that a scan reads: the current state of the shards, or a snapshot.
#[derive(Clone)]
enum ScanSource {
    Current(Consistency),
    Snapshot(Arc<Snapshot>),
}

struct OpenScan {
    gateway: Gateway,
    reader: RangeReader,
    /// The requested scan and its limit on entries, for starting over.
    request: (Scan, Option<u64>),
    merge: ScanMerger,
    /// The entries returned so far and the last one's key, if the scan has yet to send its range requirement.
    returned: Option<(RangeDigest, Option<Key>)>,
    state: ScanSource,
    /// The task that [renews](renew) the scan's snapshot, if the scan reads one.
    renewal: JoinSet<Error>,
    /// Notifies the snapshot renewal task whenever the client requests another page.
    progress: Arc<Notify>,
    memory: ScanMemory,
    audit_line: Option<PendingLine>,
    _snapshot_slot: Option<Permit>,
}

fn merger(shared: &Shared, scan: &Scan, limit: Option<u64>) -> Result<ScanMerger, Error> {
    let ahead_bytes = shared.clients.memory.bytes_max / READ_AHEAD_DIVISOR;
    Ok(ScanMerger::new(scan.clone(), limit, shared.view.known_map()?.map()).with_prefetch_bytes(ahead_bytes))
}

/// Admits and opens a scan, first opening or looking up its snapshot if it needs one.
pub(super) async fn open(
    gateway: &Gateway,
    caller: Caller,
    timeout: Duration,
    request: v1::ScanRequest,
) -> Result<ScanPages, Error> {
    let shared = &gateway.shared;
    let limit = request.limit;
    let wants_requirement = request.requirement;
    let (scan, consistency) = scan_from_wire(request)?;
    if wants_requirement {
        RangeRequirement::new(scan.range.clone(), RangeDigest::default())?;
    }
    let merge = merger(shared, &scan, limit)?;
    let connection = gateway.connection_of(&caller);
    let (reader, revoked, mut audit_line) =
        RangeReader::admit(shared, caller, Method::Scan.label(), scan.range.clone())?;

    let is_own = matches!(consistency, ScanConsistency::NewSnapshot);
    // Wait for a slot, because a burst of scans would exceed the user's snapshot limit. If no slot is being released,
    // the scan continues without one.
    let snapshot_slot =
        if is_own { connection.admit(Demand::Snapshot).await.ok().inspect(Permit::set_finite) } else { None };
    let state = ScanSource::open(gateway, reader.user, timeout, consistency, &scan.range).await;
    let state =
        state.inspect_err(|error| audit_line.take().into_iter().for_each(|audit_line| audit_line.end(Some(error))))?;
    let snapshot = match &state {
        ScanSource::Current(_) => None,
        ScanSource::Snapshot(snapshot) => Some(Arc::clone(snapshot)),
    };

    let progress = Arc::new(Notify::new());
    let mut renewal = JoinSet::new();
    if let Some(snapshot) = &snapshot {
        let lost = renew(Arc::clone(snapshot), is_own, Arc::clone(&progress)).boxed();
        renewal.spawn(
            select(lost, reader::wait_for_revocation(shared, &reader.caller)).map(|ended| ended.factor_first().0),
        );
    }

    let scan = OpenScan {
        gateway: gateway.clone(),
        request: (scan, limit),
        merge,
        returned: wants_requirement.then(Default::default),
        memory: ScanMemory::new(&connection),
        renewal,
        progress,
        _snapshot_slot: snapshot_slot,
        reader,
        state,
        audit_line,
    };
    Ok(ScanPages { pages: reader::items(scan, revoked), snapshot })
}

impl ScanSource {
    async fn open(
        gateway: &Gateway,
        user: UserId,
        timeout: Duration,
        consistency: ScanConsistency,
        range: &KeyRange,
    ) -> Result<Self, Error> {
        let route = || SnapshotRoute::new(gateway, user, timeout);
        let snapshot = match consistency {
            ScanConsistency::Plain(consistency) => return Ok(Self::Current(consistency)),
            // Boxed, because otherwise these large futures would inflate the future of every HTTP request.
            ScanConsistency::Snapshot(id) => Box::pin(Snapshot::find(route(), id, range)).await?,
            ScanConsistency::NewSnapshot => {
                let snapshot = Box::pin(Snapshot::open(route(), range)).await?;
                if let Some(meter) = gateway.shared.security.users.rate_limiter(user) {
                    meter.charge_snapshot_open(snapshot.table.parts.len());
                }
                snapshot
            }
        };
        Ok(Self::Snapshot(Arc::new(snapshot)))
    }
}

impl Source for OpenScan {
    type Item = v1::ScanResponse;

    fn reader(&self) -> &RangeReader {
        &self.reader
    }

    async fn next(&mut self) -> Result<Option<v1::ScanResponse>, Error> {
        let shared = Arc::clone(&self.gateway.shared);
        while !self.merge.is_done() {
            self.progress.notify_one();
            tokio::select! {
                biased;
                Some(Ok(error)) = self.renewal.join_next() => return Err(error),
                () = self.reader.wait_for_byte_quota() => {}
            }

            let counted = shared.metrics.requests.call(Method::Scan);
            let entries = counted.finish(self.next_page().await)?;
            if let (Some((digest, last)), Some(found)) = (&mut self.returned, entries.last()) {
                entries.iter().for_each(|found| digest.add(found.entry.revision));
                *last = Some(found.key.clone());
                RangeRequirement::new(self.request.0.range.clone(), *digest)?;
            }
            if !entries.is_empty() {
                return Ok(Some(v1::ScanResponse { entries: found_to_wire(entries), requirement: None }));
            }
        }

        let Some((digest, last)) = self.returned.take() else { return Ok(None) };
        let (Scan { range, reverse, .. }, limit) = self.request.clone();
        let range = match (limit == Some(digest.count() as u64), last) {
            (false, _) => range,
            (true, Some(last)) => RangeRequirement::scanned(range, last.as_bytes(), reverse),
            (true, None) => KeyRange { to: Some(range.from.clone()), ..range },
        };
        let requirement = range_requirement_to_wire(&RangeRequirement::new(range, digest)?);
        Ok(Some(v1::ScanResponse { entries: Vec::new(), requirement: Some(requirement) }))
    }

    fn end(&mut self, error: Option<&Error>) {
        if let Some(line) = self.audit_line.take() {
            line.end(error);
        }
    }
}

impl OpenScan {
    /// Returns the next result page, which may be empty.
    async fn next_page(&mut self) -> Result<Vec<Found>, Error> {
        let fetched_bytes = self.fetch_pages().await?;
        let entries = self.merge.next_page();
        if let Err(demand) = self.memory.finish_round(fetched_bytes, memory_bytes(&entries), self.merge.is_done()) {
            drop(entries);
            self.merge = merger(&self.gateway.shared, &self.request.0, self.request.1)?;
            self.memory.wait_to_restart(demand).await?;
            return Ok(Vec::new());
        }
        self.reader.authorize_and_charge(entries.iter().map(Found::bytes).sum())?;
        Ok(entries)
    }

    /// Fetches pages from the shards whose buffered entries are running low, and passes them to the merger. Returns
    /// their size in bytes.
    async fn fetch_pages(&mut self) -> Result<usize, Error> {
        let fetches = self.merge.requests().into_iter().map(|request| {
            let page = fetch_page(self.gateway.clone(), self.reader.user, request, self.state.clone());
            let mut charge = self.memory.page_charge();
            async move {
                let page = page.await?;
                charge.set(memory_bytes(&page.entries));
                Ok::<_, Error>((page, charge))
            }
            .boxed()
        });
        let round =
            stream::iter(Vec::from_iter(fetches)).buffer_unordered(CONCURRENT_SHARDS_MAX).try_collect::<Vec<_>>();

        // In a task, the round finishes and releases its reservation even if the stream stops being polled.
        let mut task = JoinSet::new();
        task.spawn(self.memory.fetch(round));
        let Some(Ok(pages)) = task.join_next().await else {
            return Err(Error::not_applied(ErrorKind::Internal, "a page of the scan was lost"));
        };
        pages?.into_iter().map(|(page, charge)| self.merge.handle_page(page).map(|()| charge.amount())).sum()
    }
}

/// Periodically renews a scan's snapshot. Returns an error once the snapshot is lost.
///
/// `is_own` means that the scan opened the snapshot itself. If such a scan stalls, its snapshot is marked as evictable,
/// and may be closed when the same user has no capacity left for new snapshots. It isn't closed immediately, because
/// client libraries buffer megabytes, so a slow reader looks the same as one that abandoned its stream.
async fn renew(snapshot: Arc<Snapshot>, is_own: bool, progress: Arc<Notify>) -> Error {
    let mut progressed = Instant::now();
    loop {
        sleep(RENEW_INTERVAL).await;
        let mut page_timeout = Duration::ZERO;
        if is_own && progressed.elapsed() >= STALL_TIMEOUT {
            snapshot.allow_eviction().await;
            page_timeout = STALLED_RENEW_INTERVAL;
        }
        if timeout(page_timeout, progress.notified()).await.is_ok() {
            progressed = Instant::now();
        }

        if let Err(error) = snapshot.renew().await
            && error.kind() == ErrorKind::HistoryLost
        {
            return error;
        }
    }
}

/// Fetches one page from one shard. Overload errors are retried until the page's deadline.
async fn fetch_page(gateway: Gateway, user: UserId, request: PageRequest, state: ScanSource) -> Result<Page, Error> {
    let consistency = match state {
        ScanSource::Current(consistency) => consistency,
        ScanSource::Snapshot(snapshot) => return Box::pin(snapshot.page(request)).await,
    };

    let deadline = Instant::now() + DEADLINE_DEFAULT;
    let route = Route { user, ..Route::new(&gateway, DEADLINE_DEFAULT) };
    let call = v1::op::Operation::Page(page_request_to_wire(&request, consistency));
    let operation = Operation::Page { request: Box::new(request.clone()), consistency };
    loop {
        let error = match route.ask(request.arc.first, &call, &operation).await {
            Ok(reply) => return reply.into_page(&request),
            Err(error) => error,
        };
        let backoff = Duration::from_millis(error.retry_after_ms().unwrap_or(OVERLOAD_BACKOFF_MILLIS).clamp(1, 1_000));
        if error.kind() != ErrorKind::Overloaded || Instant::now() + backoff >= deadline {
            return Err(error);
        }
        sleep(backoff).await;
    }
}

fn memory_bytes(entries: &[Found]) -> usize {
    entries.iter().map(|found| size_of::<Found>() + found.bytes()).sum()
}
