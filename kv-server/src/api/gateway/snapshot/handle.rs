//! Opens or finds a snapshot, and reads it. The node keeps nothing of a snapshot between calls.
//!
//! Invariant: a snapshot that is opened here is closed again, unless its id is given to the caller.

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

/// A coordinator tries cuts for about a second before it answers. An opening waits so much longer than a get.
const CUT_WAIT_MICROS: u64 = 2_000_000;
/// A refusal for lack of room starts what frees that room. So an opening is repeated for so many microseconds.
const CAPACITY_WAIT_MICROS: u64 = 3_000_000;
/// A page is delayed for at most this time to tell the coordinator that its snapshot gives way.
const ALLOW_EVICTION_TIMEOUT: Duration = Duration::from_secs(1);

/// An open snapshot.
pub(crate) struct Snapshot {
    route: SnapshotRoute,
    pub(crate) table: SnapshotTable,
    closes_on_drop: AtomicBool,
}

impl Snapshot {
    /// Opens a new snapshot, which closes when it is dropped.
    pub(crate) async fn open(route: SnapshotRoute, range: &KeyRange) -> Result<Self, Error> {
        let arc = range.arc();
        if arc.first == arc.last
            && let Some(snapshot) = open_at_leader(&route, Some(arc.first), range).await?
        {
            return Ok(snapshot);
        }
        open_at_leader(&route, None, range).await?.ok_or_else(unexpected_answer)
    }

    /// Renews a snapshot that must have these keys. It stays open when it is dropped.
    pub(crate) async fn find(route: SnapshotRoute, id: SnapshotId, keys: &KeyRange) -> Result<Self, Error> {
        let table = renew(&route, id).await?;
        table.check(keys)?;
        Ok(Self { route, table, closes_on_drop: AtomicBool::new(false) })
    }

    /// Its name.
    pub(crate) fn id(&self) -> SnapshotId {
        self.table.id
    }

    /// Decides whether the snapshot closes when this is dropped.
    pub(crate) fn set_closes_on_drop(&self, closes: bool) {
        self.closes_on_drop.store(closes, Ordering::Relaxed);
    }

    /// Keeps it for another minute.
    pub(crate) async fn renew(&self) -> Result<(), Error> {
        renew(&self.new_route(), self.id()).await.map(drop)
    }

    /// Lets it end early if its reader doesn't come back, and its user's new snapshots find no room.
    pub(crate) async fn allow_eviction(&self) {
        let route = SnapshotRoute::new(&self.route.gateway, self.route.user, ALLOW_EVICTION_TIMEOUT);
        let request = SnapshotRequest::GiveWay(self.id(), route.user);
        let _or_it_keeps_its_minute = request_table(&route, self.id(), request).await;
    }

    /// Reads the page of one pin.
    pub(crate) async fn page(&self, request: PageRequest) -> Result<Page, Error> {
        let read = SnapshotRequest::Page(self.id(), request.clone());
        self.read(&self.new_route(), request.arc.first, read).await?.into_page(&request)
    }

    /// Reads at the pin that has a position.
    pub(super) async fn read(
        &self,
        route: &SnapshotRoute,
        position: Position,
        request: SnapshotRequest,
    ) -> Result<Reply, Error> {
        let part = self.table.part_at(position).ok_or_else(out_of_range_error)?;
        match route.ask(part.node, part.shard, request).await? {
            SnapshotReply::Read(reply) => Ok(reply),
            // The pin is gone, and the coordinator may know why.
            SnapshotReply::State(SnapshotAnswer::Lost(Loss::Unknown)) => match renew(route, self.id()).await {
                Err(error) if error.kind() == ErrorKind::HistoryLost => Err(error),
                _ => Err(lost_error(Loss::Unknown)),
            },
            SnapshotReply::State(SnapshotAnswer::Lost(loss)) => Err(lost_error(loss)),
            SnapshotReply::State(_) => Err(unexpected_answer()),
        }
    }

    /// A route with the time of one page.
    fn new_route(&self) -> SnapshotRoute {
        SnapshotRoute::new(&self.route.gateway, self.route.user, DEADLINE_DEFAULT)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // If this fails, or the node stops first, the snapshot ends after a minute.
        if *self.closes_on_drop.get_mut()
            && let Ok(runtime) = Handle::try_current()
        {
            let route = self.new_route();
            let id = self.id();
            runtime.spawn(async move { close(&route, id).await });
        }
    }
}

/// Keeps a snapshot for another minute, and gets its table.
async fn renew(route: &SnapshotRoute, id: SnapshotId) -> Result<SnapshotTable, Error> {
    request_table(route, id, SnapshotRequest::Renew(id)).await
}

/// Sends a request that the coordinator answers with the snapshot's table.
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

/// Ends a snapshot, unless it has ended before.
pub(super) async fn close(route: &SnapshotRoute, id: SnapshotId) -> Result<(), Error> {
    match route.ask(id.cut.coordinator, META_SHARD, SnapshotRequest::Close(id, route.user)).await? {
        SnapshotReply::State(SnapshotAnswer::Closed | SnapshotAnswer::Lost(_)) => Ok(()),
        _ => Err(unexpected_answer()),
    }
}

fn lost_error(loss: Loss) -> Error {
    Error::not_applied(ErrorKind::HistoryLost, loss.to_string())
}

/// Opens a snapshot at the leader of a position's shard, or else of the meta shard. `None` if it needs a cut.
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

        // The attempt outlives a cancelled call. Its snapshot is dropped then, and so closed.
        let attempt = open_at(SnapshotRoute { deadline, ..route.clone() }, node, row.clone(), range.clone());
        let error = match tokio::spawn(attempt).await.map_err(|_| stopping())? {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };

        // The last attempt mostly runs out of time. An earlier answer says why no cut succeeds.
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
    match route.ask_once(node, (row.shard, Some(row.epoch)), SnapshotRequest::Open(range, route.user)).await? {
        SnapshotReply::State(SnapshotAnswer::Table(table)) => {
            Ok(Some(Snapshot { route, table, closes_on_drop: AtomicBool::new(true) }))
        }
        SnapshotReply::State(SnapshotAnswer::NeedsCut) => Ok(None),
        _ => Err(unexpected_answer()),
    }
}
