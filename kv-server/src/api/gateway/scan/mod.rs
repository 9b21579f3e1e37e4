//! Drives a scan across all shards. Each page request is routed like a get, or to the node that pins the shard's state
//! for a snapshot.
//!
//! A scan fetches pages only while it holds a [turn](turns), so that the node doesn't fetch more data than its clients'
//! memory budget allows.

mod turns;

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::select, stream::BoxStream};
use kv_client::forward::Forwarder;
use kv_core::{
    error::{Error, ErrorKind},
    io::{Consistency, Operation},
    range::KeyRange,
    scan::{Found, Page, PageRequest, ScanMerger},
    types::UserId,
};
use kv_proto::{
    limits::{DEADLINE_DEFAULT, DEADLINE_MAX},
    v1,
};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::turns::{Turn, Turns};
use super::{
    Gateway,
    reader::{self, RangeReader, Source},
    relay::forwarder,
    route::Route,
    snapshot::{Snapshot, SnapshotRoute},
};
use crate::{
    access::Caller,
    convert::{ScanConsistency, found_to_wire, page_request_to_wire, scan_from_wire},
    net::limits::{connection_state::UnreadCharge, memory::no_memory_for_value, permit_queue::QueuePermit},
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
    /// The stream of result pages. Pages are never empty, and the stream ends after an error.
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

/// State shared by all scans of a gateway.
pub(super) struct ScanDriver {
    shared: Arc<Shared>,
    /// Forwards scan page requests to other nodes. It has its own streams, so that large pages don't delay the
    /// responses to ordinary calls.
    pub(super) pages: Forwarder,
    turns: Turns,
}

struct OpenScan {
    scans: Arc<ScanDriver>,
    is_local_only: bool,
    reader: RangeReader,
    merge: ScanMerger,
    state: ScanSource,
    /// The task that [renews](renew) the scan's snapshot, if the scan reads one.
    renewal: JoinSet<Error>,
    /// Notifies the snapshot renewal task whenever the client requests another page.
    progress: Arc<Notify>,
    /// Charges the memory of the entries buffered in `merge` to the client's connection. It counts towards the node's
    /// limit on responses that clients haven't read yet.
    unread: UnreadCharge,
    audit_line: Option<PendingLine>,
    /// The scan's time-limited permit to fetch pages. It is held between pages, while the connection sends them.
    turn: Option<Turn>,
    _snapshot_permit: Option<QueuePermit>,
}

impl ScanDriver {
    pub(super) fn new(shared: &Arc<Shared>) -> Arc<Self> {
        let turns = Turns::new(shared.clients.memory.bytes_max());
        Arc::new(Self { shared: Arc::clone(shared), pages: forwarder(shared), turns })
    }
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
    let (scan, consistency) = scan_from_wire(request)?;
    let map = shared.view.known_map()?;
    let (reader, revoked, mut audit_line) =
        RangeReader::admit(shared, caller, Method::Scan.label(), scan.range.clone())?;

    let is_own = matches!(consistency, ScanConsistency::NewSnapshot);
    // Queue for a permit, because a burst of scans would exceed the user's snapshot limit. If the queue stalls, the
    // scan continues without a permit.
    let snapshot_permit = match reader.caller.connection().filter(|_| is_own) {
        Some(connection) => connection.snapshot_scans.acquire().await.inspect(QueuePermit::set_finite),
        None => None,
    };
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

    let ahead_bytes = shared.clients.memory.bytes_max() / READ_AHEAD_DIVISOR;
    let scan = OpenScan {
        scans: Arc::clone(&gateway.scans),
        is_local_only: gateway.is_local_only,
        merge: ScanMerger::new(scan, limit, map.map()).with_prefetch_bytes(ahead_bytes),
        unread: UnreadCharge::new(reader.caller.connection(), 0),
        renewal,
        progress,
        turn: None,
        _snapshot_permit: snapshot_permit,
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
        let scans = Arc::clone(&self.scans);
        while !self.merge.is_done() {
            self.progress.notify_one();
            tokio::select! {
                biased;
                Some(Ok(error)) = self.renewal.join_next() => return Err(error),
                () = self.reader.wait_for_byte_quota() => {}
            }

            let counted = scans.shared.metrics.requests.call(Method::Scan);
            let round = async {
                self.wait_for_turn().await?;
                self.fetch_and_merge_page().await
            };
            let entries = counted.finish(round.await)?;
            if !entries.is_empty() {
                return Ok(Some(v1::ScanResponse { entries: found_to_wire(entries) }));
            }
        }
        Ok(None)
    }

    fn end(&mut self, error: Option<&Error>) {
        if let Some(line) = self.audit_line.take() {
            line.end(error);
        }
    }
}

impl OpenScan {
    /// Waits until the scan holds a turn, which is a time-limited permit to fetch pages.
    ///
    /// Before its first turn, a scan also waits for the connection's unsent responses to drain. It doesn't wait for
    /// that again, because a running scan holds memory that it can only free by making progress.
    async fn wait_for_turn(&mut self) -> Result<(), Error> {
        let connection = self.reader.caller.connection();
        let _admitted = match (&self.turn, connection) {
            (Some(turn), _) if !turn.is_expired() => return Ok(()),
            (None, Some(connection)) => {
                Some(timeout(DEADLINE_MAX, connection.admit_scan()).await.map_err(|_| no_memory_for_value())?)
            }
            _ => None,
        };

        let place = connection.map(|connection| Arc::clone(&connection.scan_slot));
        self.turn = Some(self.scans.turns.next(place.unwrap_or_default()).await);
        Ok(())
    }

    /// Fetches pages from the shards whose buffered entries are running low, and merges them into the next result page,
    /// which may be empty.
    async fn fetch_and_merge_page(&mut self) -> Result<Vec<Found>, Error> {
        let mut requests = self.merge.requests().into_iter();
        let mut pages = JoinSet::new();
        loop {
            // Spawn tasks, so that fetched pages are accounted for even if the stream stops being polled mid-round.
            for request in requests.by_ref().take(CONCURRENT_SHARDS_MAX - pages.len()) {
                let page = fetch_page(
                    Arc::clone(&self.scans),
                    self.is_local_only,
                    self.reader.user,
                    request,
                    self.state.clone(),
                );
                let mut unread = UnreadCharge::new(self.reader.caller.connection(), 0);
                pages.spawn(async move {
                    let page = page.await?;
                    unread.set(memory_bytes(&page.entries));
                    Ok::<_, Error>((page, unread))
                });
            }

            let Some(ended) = pages.join_next().await else { break };
            let (page, unread) =
                ended.map_err(|_| Error::not_applied(ErrorKind::Internal, "a page of the scan was lost"))??;
            drop(unread);
            self.unread.set(self.unread.bytes() + memory_bytes(&page.entries));
            self.merge.handle_page(page)?;
        }

        let entries = self.merge.next_page();
        self.unread.set(self.unread.bytes().saturating_sub(memory_bytes(&entries)));
        self.reader.authorize_and_charge(entries.iter().map(Found::bytes).sum())?;
        Ok(entries)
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
async fn fetch_page(
    scans: Arc<ScanDriver>,
    is_here_only: bool,
    user: UserId,
    request: PageRequest,
    state: ScanSource,
) -> Result<Page, Error> {
    let consistency = match state {
        ScanSource::Current(consistency) => consistency,
        ScanSource::Snapshot(snapshot) => return Box::pin(snapshot.page(request)).await,
    };

    let deadline = Instant::now() + DEADLINE_DEFAULT;
    let route = Route { user, ..Route::new(&scans.shared, &scans.pages, DEADLINE_DEFAULT, is_here_only) };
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
