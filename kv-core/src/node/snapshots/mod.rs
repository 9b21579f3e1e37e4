//! A node's part in [snapshots](crate::model::snapshot), and in the cuts that backups share with them.
//!
//! # The cut
//!
//! ```text
//! coordinator              each node, for all its leaders
//!   |-- Ready ------------>|  nothing waits yet
//!   |<---------- Leaders --|
//!   |-- Hold ------------->|  note the last index; propose nothing; reads wait for that index
//!   |<------------- Held --|
//!   |   THE MOMENT         |
//!   |-- Release ---------->|  check that the log is unchanged; propose again
//!   |<----------- Pinned --|  once the index is applied and pinned, and a read round has proven the leader
//!   |-- Settle ----------->|  the locks that any pin has on its commit list count as written
//!   |<---------- Settled --|
//! ```
//!
//! All entries up to the noted indexes were proposed before the moment, and all others after it. So the pins contain
//! the cause of everything that they contain. Writes wait for one round trip, and for no disk.
//!
//! A backup's cut ends with `Release`. Its leaders append a mark as their last entry, and tell the client the results.
//!
//! # The parts
//!
//! - At the coordinator, [`cuts`] queues the callers and runs one [`attempt`] at a time, and [`tables`] keeps the open
//!   snapshots. [`single_shard`] opens those that need no cut.
//! - At each node, [`holds`] takes the leaders through the steps, [`pins`] keeps their pins within the room that they
//!   may take, and [`reads`] answers from those.
//! - [`scope`] is what they all borrow, and sends their messages.

mod attempt;
mod cuts;
mod holds;
mod pins;
mod reads;
mod scope;
mod single_shard;
mod tables;

pub(super) use self::scope::{Loopback, SnapshotScope};
use self::{
    cuts::CutScheduler,
    holds::{HoldRequest, Holds},
    pins::Pins,
    reads::{PinReads, Target},
    scope::Caller,
    single_shard::SingleShardOpener,
    tables::SnapshotRegistry,
};
use crate::{
    model::{
        backup::CutId,
        error::{Error, RETRY_MUCH_LATER_MS},
        types::{META_SHARD, NodeId, ReplicaId, RequestId, ShardId, Time},
    },
    turn::{
        io::{Fetch, SnapshotRequest},
        message::{CutMessage, CutRefusal, CutStep, PeerMessage},
    },
};

/// Most snapshots that a node coordinates or opens. A further one is refused as overloaded.
const SNAPSHOTS_MAX: usize = 1_024;
/// The same for one user.
const USER_SNAPSHOTS_MAX: usize = 256;

/// The snapshots at one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The open snapshots that the node coordinates.
    pub open: usize,
    /// The cuts of which it keeps pins.
    pub pinned_cuts: usize,
    /// The memory that only pins keep.
    pub memory_bytes: u64,
    /// The size of the files that only pins keep.
    pub file_bytes: u64,
    /// Whether pins are copying their ranges out of memtables, to free those.
    pub is_narrowing: bool,
}

/// A node's part in snapshots.
#[derive(Default)]
pub(super) struct Snapshots {
    /// False only while all parts are idle. A turn then looks at nothing else here.
    is_active: bool,
    cuts: CutScheduler,
    tables: SnapshotRegistry,
    single_shard: SingleShardOpener,
    holds: Holds,
    pins: Pins,
    reads: PinReads,
}

/// Inputs.
impl Snapshots {
    /// Takes a request; it is answered now, or later, exactly once. `Open` must be for a replica that is here.
    pub(super) fn request(
        &mut self,
        request: RequestId,
        shard: ShardId,
        deadline: Time,
        operation: SnapshotRequest,
        scope: &mut SnapshotScope<'_>,
    ) {
        self.is_active = true;
        let now = scope.time();
        let deadline = now.plus_micros(deadline.micros_since(scope.cx.now));
        let taken = match operation {
            SnapshotRequest::Open(range, user) => {
                self.open(Caller { request, range, user, since: now, deadline }, shard, scope)
            }
            SnapshotRequest::Renew(id) => return scope.answer(request, self.tables.renew(id, now)),
            SnapshotRequest::GiveWay(id, user) => {
                self.tables.renew_as_evictable(id, user, now).map(|table| scope.answer(request, table))
            }
            SnapshotRequest::Close(id, user) => {
                self.tables.close(id, user, scope).map(|closed| scope.answer(request, closed))
            }
            SnapshotRequest::Get(id, key) => self.reads.queue(request, deadline, id.cut, Target::Key(key)),
            SnapshotRequest::Page(id, page) => self.reads.queue(request, deadline, id.cut, Target::Page(page)),
        };
        taken.unwrap_or_else(|error| scope.cx.reply(request, Err(error)));
    }

    fn open(&mut self, caller: Caller, shard: ShardId, scope: &mut SnapshotScope<'_>) -> Result<(), Error> {
        let replica = scope.replicas.get(shard).expect("the node has looked for the replica");
        let position = (shard != META_SHARD).then(|| caller.range.arc().first);
        replica.check_snapshot(position, &scope.cx)?;

        let waiting = self.cuts.callers().chain(self.single_shard.callers());
        let users: Vec<_> = waiting.map(|caller| caller.user).chain(self.tables.users()).collect();
        let own = users.iter().filter(|user| **user == caller.user).count();
        let is_full = users.len() >= SNAPSHOTS_MAX || own >= USER_SNAPSHOTS_MAX;
        if is_full && !self.tables.end_abandoned_snapshot(caller.user, scope) {
            let message = format!(
                "a node opens at most {USER_SNAPSHOTS_MAX} snapshots for a user, and {SNAPSHOTS_MAX} in all; close one, or wait"
            );
            return Err(Error::overloaded(message, RETRY_MUCH_LATER_MS));
        }

        if shard == META_SHARD {
            self.cuts.queue(caller);
        } else {
            self.single_shard.queue(caller, shard, scope);
        }
        Ok(())
    }

    /// Takes a backup's `Hold` at the meta shard's leader, and answers it when the cut's moment has passed.
    pub(super) fn cut_for_backup(&mut self, request: RequestId, id: CutId, micros: u64, scope: &mut SnapshotScope<'_>) {
        self.is_active = true;
        self.cuts.queue_backup(request, id, micros, scope);
    }

    /// Takes a message that has come from a peer, or from this node itself.
    pub(super) fn message(&mut self, sender: NodeId, message: CutMessage, scope: &mut SnapshotScope<'_>) {
        if message.to != scope.cx.node {
            // A message is passed on at most once.
            if sender == message.from && scope.peers.is_connected(message.to) {
                point!(CutRelayed);
                scope.cx.send(message.to, PeerMessage::Cut(Box::new(message)));
            }
            return;
        }

        self.is_active = true;
        let Self { cuts, tables, holds, pins, .. } = self;
        let CutMessage { from, cut, step, keys, .. } = message;
        match step {
            CutStep::Ready(purpose) => holds.ready(cut, &purpose, &keys, pins, scope),
            CutStep::Hold { purpose, shards, micros } => {
                holds.hold(HoldRequest { cut, purpose, keys, shards, micros }, pins, scope);
            }
            CutStep::Release(ticket) => holds.release(cut, ticket, pins, scope),
            CutStep::Settle { committed, shards } => pins.settle(cut, committed, shards, scope),
            CutStep::Renew(users) => pins.renew(cut, users, scope),
            CutStep::End(loss) => {
                holds.end(cut, scope);
                pins.remove(cut, loss, scope);
            }

            CutStep::Renewed => tables.confirm(cut, from, scope.time()),
            CutStep::Lost(loss) if tables.depends_on(cut, from) => tables.end_cut(cut, loss, scope),
            CutStep::Refused(CutRefusal::NoCapacity) if tables.depends_on(cut, from) => {
                tables.end_abandoned_cut(cut, from, scope);
            }
            answer => cuts.handle_response(cut, from, answer, tables, scope),
        }
    }

    /// A fetch has ended, which may be for a read of a pin.
    pub(super) fn fetched(&mut self, fetch: &Fetch) {
        self.reads.fetched(fetch);
    }

    /// A checkpoint may have freed a memtable that pins still keep.
    pub(super) fn record_checkpoint(&mut self) {
        self.pins.recount_soon();
    }

    /// The checkpoint thread has freed the pins that begin with this tree.
    pub(super) fn unpinned(&mut self, first: ReplicaId) {
        self.pins.unpinned(first);
    }

    /// Drops pins until the disk will gain so many bytes, or no pin keeps any. Returns the gain that is to come.
    pub(super) fn free_disk(&mut self, bytes: u64, scope: &mut SnapshotScope<'_>) -> u64 {
        self.pins.free_disk(bytes, scope)
    }

    /// Ends all that has run out of time, and renews the rest.
    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        let Self { is_active, cuts, tables, single_shard, holds, pins, reads } = self;
        *is_active = !(cuts.is_idle()
            && tables.users().next().is_none()
            && single_shard.callers().next().is_none()
            && holds.is_idle()
            && pins.is_idle()
            && reads.is_idle()
            && scope.loopback.is_empty());

        cuts.tick(scope);
        tables.tick(scope);
        pins.tick(scope);
        reads.tick(scope);
    }
}

/// A turn.
impl Snapshots {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Before the pass over the replicas: all work that may give them something to propose.
    pub(super) fn before_pass(&mut self, scope: &mut SnapshotScope<'_>) {
        self.holds.check_time(&mut self.pins, scope);
        self.cuts.begin_if_due(scope);
        while let Some(message) = scope.loopback.pop_front() {
            self.message(message.from, message, scope);

            // The peers' releases leave with this turn, and must not wait for the copies of this node's pins.
            if scope.loopback.front().is_some_and(|next| matches!(next.step, CutStep::Release(_))) {
                break;
            }
        }
    }

    /// After that pass: all work that has waited for entries and proofs.
    pub(super) fn after_pass(&mut self, scope: &mut SnapshotScope<'_>) {
        self.holds.collect(&mut self.pins, scope);
        self.single_shard.advance(&mut self.pins, &mut self.tables, scope);
        self.reads.answer(&mut self.pins, scope);
    }

    /// At the end of a turn: narrows pins, and drops those that keep too much. Returns the bytes that the rest keeps.
    pub(super) fn reclaim_memory(&mut self, scope: &mut SnapshotScope<'_>) -> usize {
        self.pins.reclaim_memory(scope)
    }

    /// Whether reads or pins wait only for the next turn.
    pub(super) fn has_more(&self) -> bool {
        self.reads.has_more() || self.pins.is_narrowing()
    }

    pub(super) fn status(&self) -> SnapshotStatus {
        let kept = self.pins.kept();
        SnapshotStatus {
            open: self.tables.users().count(),
            pinned_cuts: self.pins.len(),
            memory_bytes: kept.memory_bytes,
            file_bytes: kept.file_bytes,
            is_narrowing: self.pins.is_narrowing(),
        }
    }
}
