//! Drives a scan over all shards. Each page of a shard is routed like a get.
//!
//! A scan fetches only in its [turn](turns), so that the node does not fetch more for its callers than it lets them hold.

mod turns;

use std::{sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use kv_client::forward::Forwarder;
use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Consistency, Operation},
    scan::{Found, Merge, Page, PageRequest},
    types::UserId,
};
use kv_proto::{limits::DEADLINE_DEFAULT, v1};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::turns::{Turn, Turns};
use super::{
    detour::forwarder,
    reader::{self, RangeReader, Source},
    route::{Reply, Route},
};
use crate::{
    access::Caller,
    convert::{found_to_wire, page_from_wire, page_request_to_wire, scan_from_wire, unexpected_answer},
    net::limits::connection_state::Unread,
    shared::Shared,
    telemetry::{audit::OpenLine, metrics::Method},
};

/// Most shards that one scan asks at the same time.
const SHARDS_AT_ONCE: usize = 64;
/// Pause before an overloaded node is asked again, if it names none.
const OVERLOAD_PAUSE_MILLIS: u64 = 50;
/// A scan fetches long entries ahead up to one part in so many of the memory for unread answers.
const AHEAD_DIVISOR: usize = 32;

/// The state that all scans of a gateway share.
pub(super) struct Scans {
    shared: Arc<Shared>,
    /// Pages are long and would delay the answers to calls, so they have streams of their own.
    pub(super) pages: Forwarder,
    turns: Turns,
}

struct OpenScan {
    scans: Arc<Scans>,
    is_here_only: bool,
    reader: RangeReader,
    merge: Merge,
    consistency: Consistency,
    /// The entries in `merge`.
    unread: Unread,
    line: Option<OpenLine>,
    /// It is kept between pages, while the connection sends them.
    turn: Option<Turn>,
}

impl Scans {
    pub(super) fn new(shared: &Arc<Shared>) -> Arc<Self> {
        let turns = Turns::new(shared.clients.memory.bytes_max());
        Arc::new(Self { shared: Arc::clone(shared), pages: forwarder(shared), turns })
    }

    /// Opens a scan. With `is_here_only` only replicas of this node answer.
    pub(super) fn open(
        self: &Arc<Self>,
        caller: Caller,
        request: v1::ScanRequest,
        is_here_only: bool,
    ) -> Result<BoxStream<'static, Result<v1::ScanResponse, Error>>, Error> {
        let limit = request.limit;
        let (scan, consistency) = scan_from_wire(request)?;
        let map = self.shared.view.known_map()?;
        let (reader, revoked, line) =
            RangeReader::admit(&self.shared, caller, Method::Scan.label(), scan.range.clone())?;
        let ahead_bytes = self.shared.clients.memory.bytes_max() / AHEAD_DIVISOR;
        let merge = Merge::new(scan, limit, map.map()).fetching_ahead(ahead_bytes);
        let unread = Unread::new(reader.caller.connection(), 0);
        let scans = Arc::clone(self);
        let scan = OpenScan { scans, reader, merge, consistency, is_here_only, unread, line, turn: None };
        Ok(reader::items(scan, revoked))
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
            self.reader.until_paid().await;
            let counted = scans.shared.metrics.requests.call(Method::Scan);
            if self.turn.as_ref().is_none_or(Turn::is_over) {
                let place = self.reader.caller.connection().map(|connection| Arc::clone(&connection.scan_place));
                self.turn = Some(scans.turns.next(place.unwrap_or_default()).await);
            }
            let entries = counted.answered(self.round().await)?;
            if !entries.is_empty() {
                return Ok(Some(v1::ScanResponse { entries: found_to_wire(entries) }));
            }
        }
        Ok(None)
    }

    fn end(&mut self, error: Option<&Error>) {
        if let Some(line) = self.line.take() {
            line.end(error);
        }
    }
}

impl OpenScan {
    /// Asks the shards that are short of entries, and merges a page. It may be empty.
    async fn round(&mut self) -> Result<Vec<Found>, Error> {
        let mut requests = self.merge.requests().into_iter();
        let mut pages = JoinSet::new();
        loop {
            // Tasks count their pages even if the stream is not polled in the middle of a round.
            for request in requests.by_ref().take(SHARDS_AT_ONCE - pages.len()) {
                let page =
                    page(Arc::clone(&self.scans), self.is_here_only, self.reader.user, request, self.consistency);
                let mut unread = Unread::new(self.reader.caller.connection(), 0);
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
            self.merge.take(page)?;
        }

        let entries = self.merge.next_page();
        self.unread.set(self.unread.bytes().saturating_sub(memory_bytes(&entries)));
        self.reader.give(entries.iter().map(Found::bytes).sum())?;
        Ok(entries)
    }
}

/// Reads the page of one shard. An overload does not end the scan while the page has time left.
async fn page(
    scans: Arc<Scans>,
    is_here_only: bool,
    user: UserId,
    request: PageRequest,
    consistency: Consistency,
) -> Result<Page, Error> {
    let deadline = Instant::now() + DEADLINE_DEFAULT;
    let route = Route { user, ..Route::new(&scans.shared, &scans.pages, DEADLINE_DEFAULT, is_here_only) };
    let call = v1::op::Operation::Page(page_request_to_wire(&request, consistency));
    let operation = Operation::Page { request: Box::new(request.clone()), consistency };
    loop {
        let error = match route.ask(request.arc.first, &call, &operation).await {
            Ok(Reply::Here(Answer::Page(page))) => return Ok(*page),
            Ok(Reply::There(v1::result::Result::Page(page))) => return page_from_wire(page, &request),
            Ok(_) => return Err(unexpected_answer()),
            Err(error) => error,
        };
        let pause = Duration::from_millis(error.retry_after_ms().unwrap_or(OVERLOAD_PAUSE_MILLIS).clamp(1, 1_000));
        if error.kind() != ErrorKind::Overloaded || Instant::now() + pause >= deadline {
            return Err(error);
        }
        sleep(pause).await;
    }
}

fn memory_bytes(entries: &[Found]) -> usize {
    entries.iter().map(|found| size_of::<Found>() + found.bytes()).sum()
}
