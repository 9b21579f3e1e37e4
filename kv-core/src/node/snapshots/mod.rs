//! The node's side of [snapshots](crate::model::snapshot), including the cut protocol that they share with backups.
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
//!   |<----------- Pinned --|  once the index is applied and pinned, and a ReadIndex round confirms the leader
//!   |-- Settle ----------->|  the locks that any pin has on its commit list count as written
//!   |<---------- Settled --|
//! ```
//!
//! All entries up to the recorded indexes were proposed before the moment of the cut, and all later entries after it.
//! The pins are therefore causally consistent: if they contain a write, they also contain every write that it depends
//! on. Writes are delayed by one round trip and never wait for disk IO.
//!
//! A backup's cut finishes at `Release`. Each leader appends a checkpoint mark as its last entry in the cut, and
//! reports the result to the client.
//!
//! # Modules
//!
//! - On the coordinator, [`cuts`] queues requests and runs one [`attempt`] at a time, and [`tables`] tracks the open
//!   snapshots. [`single_shard`] opens snapshots that don't need a cut.
//! - On each node, [`holds`] drives the leaders through the steps, [`pins`] stores their pins and enforces the resource
//!   limits, and [`reads`] serves reads from the pins.
//! - [`scope`] holds the node state that all of these borrow, and sends their messages.
//!
//! # Rejected alternatives
//!
//! - Pausing writes until all entries already in the logs are committed would make every writer wait for the slowest
//!   disk.
//! - Continuing to append, and delaying only the responses to writers, is not enough. A watcher could see write A on a
//!   follower, although A comes after its shard's position in the cut. It could react by making write B in a shard
//!   whose position has not been chosen yet. The snapshot would then contain B but not A.
//! - Reading every shard's last log index repeatedly until two consecutive rounds match would never finish under a
//!   steady write load.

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

/// Maximum number of snapshots that a node coordinates, including those still being opened. Additional requests are
/// rejected as overloaded.
const SNAPSHOTS_MAX: usize = 1_024;
/// Maximum number of snapshots per user that a node coordinates, including those still being opened.
const USER_SNAPSHOTS_MAX: usize = 256;

/// Statistics about the snapshots and pins on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// Number of open snapshots that this node coordinates.
    pub open: usize,
    /// Number of distinct points in time for which this node retains shard state on behalf of snapshots.
    pub pinned_cuts: usize,
    /// Bytes of memory that are only retained because snapshots pin them.
    pub memory_bytes: u64,
    /// Total size in bytes of the files that are only retained because snapshots pin them.
    pub file_bytes: u64,
    /// Whether the keys that snapshots need are currently being copied out of pinned memtables, so that those memtables
    /// can be freed.
    pub is_narrowing: bool,
}

/// All of a node's snapshot state, both as a coordinator and as a participant that holds pins.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Whether there may be snapshot work to do. It is `false` only while every component is idle, which lets an event
    /// loop turn skip them all.
    is_active: bool,
    cuts: CutScheduler,
    tables: SnapshotRegistry,
    single_shard: SingleShardOpener,
    holds: Holds,
    pins: Pins,
    reads: PinReads,
}

/// Handlers for requests, messages and other inputs.
impl Snapshots {
    /// Handles a snapshot request, which gets exactly one response, either immediately or later. For `Open`, this node
    /// must have a replica of `shard`.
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
            SnapshotRequest::RenewEvictable(id, user) => {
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
                "a node opens at most {USER_SNAPSHOTS_MAX} snapshots for a user, and {SNAPSHOTS_MAX} in total; close \
                 one, or wait"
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

    /// Handles a backup's request for a cut (a consistent point across all shards), on the meta shard's leader. The
    /// response is sent once the cut has been taken.
    pub(super) fn cut_for_backup(&mut self, request: RequestId, id: CutId, micros: u64, scope: &mut SnapshotScope<'_>) {
        self.is_active = true;
        self.cuts.queue_backup(request, id, micros, scope);
    }

    /// Handles a message of the protocol that coordinates cross-shard snapshots and backups. The sender may be a peer
    /// or this node itself.
    pub(super) fn message(&mut self, sender: NodeId, message: CutMessage, scope: &mut SnapshotScope<'_>) {
        if message.to != scope.cx.node {
            // A message is relayed at most once.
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

    /// Handles a completed disk fetch by resuming the snapshot read that was waiting for it, if any.
    pub(super) fn fetched(&mut self, fetch: &Fetch) {
        self.reads.fetched(fetch);
    }

    /// Schedules a recount of the memory pinned by snapshots. Called after a checkpoint, which may have made a replica
    /// release a memtable that a snapshot still retains.
    pub(super) fn record_checkpoint(&mut self) {
        self.pins.recount_soon();
    }

    /// Records that the checkpoint thread freed a batch of shard states that snapshots no longer need. `first` is the
    /// id of the batch's first state, and identifies the batch.
    pub(super) fn unpinned(&mut self, first: ReplicaId) {
        self.pins.unpinned(first);
    }

    /// Evicts snapshots until releasing their pinned files frees `bytes` of disk space, or until snapshots retain no
    /// more disk space. Returns the number of bytes that are about to be freed.
    pub(super) fn free_disk(&mut self, bytes: u64, scope: &mut SnapshotScope<'_>) -> u64 {
        self.pins.free_disk(bytes, scope)
    }

    /// Expires timed-out requests, snapshots and pins, and renews the pins of the remaining snapshots.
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

/// Hooks that run during each event loop turn.
impl Snapshots {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Runs the snapshot work that may give replicas something to propose. Called in each event loop turn, before the
    /// replicas are processed.
    pub(super) fn before_pass(&mut self, scope: &mut SnapshotScope<'_>) {
        self.holds.check_time(&mut self.pins, scope);
        self.cuts.begin_if_due(scope);
        while let Some(message) = scope.loopback.pop_front() {
            self.message(message.from, message, scope);

            // The `Release` messages to peers are sent at the end of this turn, and must not wait while this node
            // copies data into its own pins.
            if scope.loopback.front().is_some_and(|next| matches!(next.step, CutStep::Release(_))) {
                break;
            }
        }
    }

    /// Runs the snapshot work that was waiting for applied entries or leadership confirmations. Called in each event
    /// loop turn, after the replicas are processed.
    pub(super) fn after_pass(&mut self, scope: &mut SnapshotScope<'_>) {
        self.holds.collect(&mut self.pins, scope);
        self.single_shard.advance(&mut self.pins, &mut self.tables, scope);
        self.reads.answer(&mut self.pins, scope);
    }

    /// Shrinks the state pinned for snapshots to the key ranges that they read, and evicts snapshots that retain too
    /// much memory. Called at the end of an event loop turn. Returns the number of bytes that the remaining snapshots
    /// retain.
    pub(super) fn reclaim_memory(&mut self, scope: &mut SnapshotScope<'_>) -> usize {
        self.pins.reclaim_memory(scope)
    }

    /// Returns whether there is snapshot work, such as queued reads, that can continue in the next event loop turn
    /// without any new input.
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
