//! Opens or looks up a read snapshot, and reads from it. The gateway keeps no snapshot state between calls.
//!
//! Invariant: a snapshot that is opened here is closed again, unless its id is returned to the client.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use kv_core::{
    error::{Error, ErrorKind, RETRY_LATER_MS},
    io::SnapshotRequest,
    range::KeyRange,
    router::{OperationKind, Relay, Retry},
    scan::{Page, PageRequest},
    shard_map::{CheckedMap, ShardRow},
    snapshot::{Loss, SnapshotAnswer, SnapshotId, SnapshotTable, out_of_range_error},
    types::{META_SHARD, NodeId, Position},
};
use kv_proto::limits::DEADLINE_DEFAULT;
use tokio::{runtime::Handle, time::sleep};

use super::route::{SnapshotReply, SnapshotRoute};
use crate::{
    api::gateway::route::Reply,
    convert::unexpected_answer,
    support::{clock, stop::stopping},
};

/// Extra time allowed for opening a snapshot, on top of the timeout for a get, in microseconds. The snapshot's
/// coordinator may spend about a second finding a consistent point across shards before it responds.
const CUT_WAIT_MICROS: u64 = 2_000_000;
/// How long to keep retrying if a request to open a snapshot is rejected because there is no capacity, in microseconds.
/// Such a rejection makes the cluster start freeing capacity, so a retry may succeed.
const CAPACITY_WAIT_MICROS: u64 = 3_000_000;
/// Timeout for notifying the coordinator that a snapshot may be evicted. This bounds how long the notification can
/// delay a scan page.
const ALLOW_EVICTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to an open read snapshot.
pub(crate) struct Snapshot {
    route: SnapshotRoute,
    pub(crate) table: SnapshotTable,
    closes_on_drop: AtomicBool,
}

impl Snapshot {
    /// Opens a new snapshot of `range`. The snapshot is closed when the handle is dropped.
    pub(crate) async fn open(route: SnapshotRoute, range: &KeyRange) -> Result<Self, Error> {
        let arc = range.arc();
        if arc.first == arc.last
            && let Some(snapshot) = open_at_leader(&route, Some(arc.first), range).await?
        {
            return Ok(snapshot);
        }
        open_at_leader(&route, None, range).await?.ok_or_else(unexpected_answer)
    }

    /// Looks up and renews an existing snapshot, and checks that it covers `keys`. Dropping the handle leaves the
    /// snapshot open.
    pub(crate) async fn find(route: SnapshotRoute, id: SnapshotId, keys: &KeyRange) -> Result<Self, Error> {
        let table = renew(&route, id).await?;
        table.check(keys)?;
        Ok(Self { route, table, closes_on_drop: AtomicBool::new(false) })
    }

    /// Returns the snapshot's id.
    pub(crate) fn id(&self) -> SnapshotId {
        self.table.id
    }

    /// Sets whether dropping this handle closes the snapshot.
    pub(crate) fn set_closes_on_drop(&self, closes: bool) {
        self.closes_on_drop.store(closes, Ordering::Relaxed);
    }

    /// Keeps the snapshot open for another minute.
    pub(crate) async fn renew(&self) -> Result<(), Error> {
        renew(&self.new_route(), self.id()).await.map(drop)
    }

    /// Marks the snapshot as evictable. If it then stays idle, it may be closed early when the same user has no
    /// capacity left to open new snapshots.
    pub(crate) async fn allow_eviction(&self) {
        let route = SnapshotRoute::new(&self.route.gateway, self.route.user, ALLOW_EVICTION_TIMEOUT);
        let request = SnapshotRequest::RenewEvictable(self.id(), route.user);
        let _or_it_keeps_its_minute = request_table(&route, self.id(), request).await;
    }

    /// Reads one scan page from the snapshot's pinned state of one shard.
    pub(crate) async fn page(&self, request: PageRequest) -> Result<Page, Error> {
        let read = SnapshotRequest::Page(self.id(), request.clone());
        self.read(&self.new_route(), request.arc.first, read).await?.into_page(&request)
    }

    /// Sends a snapshot read to the node that holds the snapshot's data for the hash ring position `position`.
    pub(super) async fn read(
        &self,
        route: &SnapshotRoute,
        position: Position,
        request: SnapshotRequest,
    ) -> Result<Reply, Error> {
        let part = self.table.part_at(position).ok_or_else(out_of_range_error)?;
        match route.ask(part.node, part.shard, request).await? {
            SnapshotReply::Read(reply) => Ok(reply),
            // The pin is gone. Ask the coordinator, which may know why.
            SnapshotReply::State(SnapshotAnswer::Lost(Loss::Unknown)) => match renew(route, self.id()).await {
                Err(error) if error.kind() == ErrorKind::HistoryLost => Err(error),
                _ => Err(lost_error(Loss::Unknown)),
            },
            SnapshotReply::State(SnapshotAnswer::Lost(loss)) => Err(lost_error(loss)),
            SnapshotReply::State(_) => Err(unexpected_answer()),
        }
    }

    /// Creates a route with a fresh default deadline, enough for fetching one page.
    fn new_route(&self) -> SnapshotRoute {
        SnapshotRoute::new(&self.route.gateway, self.route.user, DEADLINE_DEFAULT)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // If this fails, or the node stops first, the snapshot expires after a minute.
        if *self.closes_on_drop.get_mut()
            && let Ok(runtime) = Handle::try_current()
        {
            let route = self.new_route();
            let id = self.id();
            runtime.spawn(async move { close(&route, id).await });
        }
    }
}

/// Keeps a snapshot open for another minute. Returns the snapshot's table, which lists the node that holds each shard's
/// data.
async fn renew(route: &SnapshotRoute, id: SnapshotId) -> Result<SnapshotTable, Error> {
    request_table(route, id, SnapshotRequest::Renew(id)).await
}

/// Sends a request to the node that coordinates a snapshot. Returns the snapshot's table, which lists the node that
/// holds each shard's data.
pub(super) async fn request_table(
    route: &SnapshotRoute,
    id: SnapshotId,
    request: SnapshotRequest,
) -> Result<SnapshotTable, Error> {
    match route.ask(id.cut.coordinator, META_SHARD, request).await? {
        SnapshotReply::State(SnapshotAnswer::Table(table)) => Ok(table),
        SnapshotReply::State(SnapshotAnswer::Lost(loss)) => Err(lost_error(loss)),
        _ => Err(unexpected_answer()),
    }
}

/// Closes a snapshot. Also succeeds if the snapshot was already closed or lost.
pub(super) async fn close(route: &SnapshotRoute, id: SnapshotId) -> Result<(), Error> {
    match route.ask(id.cut.coordinator, META_SHARD, SnapshotRequest::Close(id, route.user)).await? {
        SnapshotReply::State(SnapshotAnswer::Closed | SnapshotAnswer::Lost(_)) => Ok(()),
        _ => Err(unexpected_answer()),
    }
}

fn lost_error(loss: Loss) -> Error {
    Error::not_applied(ErrorKind::HistoryLost, loss.to_string())
}

/// Opens a snapshot on the leader of the shard that owns `position` on the hash ring. Without a position, uses the meta
/// shard's leader. Returns `None` if the snapshot must be coordinated across shards, so that the chosen shard can't
/// open it alone.
async fn open_at_leader(
    route: &SnapshotRoute,
    position: Option<Position>,
    range: &KeyRange,
) -> Result<Option<Snapshot>, Error> {
    let shared = &route.gateway.shared;
    let leader = shared.view.leaders.leader_of(row_of(&*shared.view.known_map()?, position)?.shard);
    let relay_toward = |node| {
        Relay::new(shared.identity.node(), route.deadline, OperationKind::Read, route.gateway.is_local_only)
            .with_leader_hint(node)
    };
    let mut relay = relay_toward(leader);
    let mut reason = None;
    let capacity_deadline = route.deadline.min(clock::now().plus_micros(CAPACITY_WAIT_MICROS));

    loop {
        let map = shared.view.known_map()?;
        let row = row_of(&map, position)?;
        let now = clock::now();
        let (node, answer_micros_max) = relay.next(row, now);
        let deadline = route.deadline.min(now.plus_micros(answer_micros_max + CUT_WAIT_MICROS));

        // Spawn the attempt so that it survives cancellation of the call. Its snapshot is then dropped, and thus
        // closed.
        let attempt = open_at(SnapshotRoute { deadline, ..route.clone() }, node, row.clone(), range.clone());
        let error = match tokio::spawn(attempt).await.map_err(|_| stopping())? {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };

        // The last attempt usually just times out, so keep an earlier error that explains why no cut succeeds.
        if matches!(error.kind(), ErrorKind::NoQuorum | ErrorKind::Overloaded) && error.retry_after_ms().is_some() {
            reason = Some(error.clone());
        }
        let capacity_wait_micros = error.retry_after_ms().unwrap_or(RETRY_LATER_MS).clamp(1, 1_000) * 1_000;
        let waits_for_capacity = error.kind() == ErrorKind::Overloaded
            && clock::now().plus_micros(2 * capacity_wait_micros) < capacity_deadline;
        match relay.failed(node, &error, clock::now()) {
            Retry::Immediately => {}
            Retry::AfterBackoff(micros) => sleep(Duration::from_micros(micros)).await,
            Retry::No if waits_for_capacity => {
                relay = relay_toward(Some(node));
                sleep(Duration::from_micros(capacity_wait_micros)).await;
            }
            Retry::No => {
                let is_less_informative =
                    matches!(error.kind(), ErrorKind::Timeout | ErrorKind::NotLeader | ErrorKind::NoQuorum);
                return Err(relay.give_up(reason.filter(|_| is_less_informative).unwrap_or(error)));
            }
        }
    }
}

fn row_of(map: &CheckedMap, position: Option<Position>) -> Result<&ShardRow, Error> {
    let row = position.map_or_else(|| map.row(META_SHARD), |position| map.row_at(position));
    row.ok_or_else(|| Error::not_applied(ErrorKind::StaleEpoch, "the map is changing"))
}

async fn open_at(
    route: SnapshotRoute,
    node: NodeId,
    row: ShardRow,
    range: KeyRange,
) -> Result<Option<Snapshot>, Error> {
    match route.ask_once(node, row.shard, Some(row.epoch), SnapshotRequest::Open(range, route.user)).await? {
        SnapshotReply::State(SnapshotAnswer::Table(table)) => {
            Ok(Some(Snapshot { route, table, closes_on_drop: AtomicBool::new(true) }))
        }
        SnapshotReply::State(SnapshotAnswer::NeedsCut) => Ok(None),
        _ => Err(unexpected_answer()),
    }
}
