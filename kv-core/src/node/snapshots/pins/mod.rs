//! Stores a node's snapshot pins and enforces their resource limits.
//!
//! Invariant: a pin never delays a checkpoint or a compaction. As long as checkpoints are making progress, pins may
//! retain half of the memtable budget, so a burst of writes stalls on checkpoints sooner instead of evicting snapshots.
//! Pins release any memory beyond that as soon as writes need it, and the same goes for disk space and file
//! descriptors.
//!
//! [`admission`] decides whether to accept new pins, [`reclaim`] narrows and drops pins, and [`costs`] does the
//! accounting for both.
//!
//! A snapshot is useless if any of its pins is missing, so all pins of a cut are dropped together.
//!
//! While memory is free, pins may use up to seven eighths of the memtable budget. Their guaranteed share falls from a
//! half to an eighth if the disk is full, or if writes have waited 4 s for checkpoints. A pin retains a replaced file
//! in full, with its index.

mod admission;
mod costs;
mod reclaim;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::admission::MemoryShortage;
pub(super) use self::admission::PinRequest;
use super::scope::SnapshotScope;
use crate::{
    model::{
        command::two_phase::LockId,
        range::{KeyRange, RangeSet},
        snapshot::{CutName, Loss, SnapshotPart},
        types::{NodeId, Position, ReplicaId, ShardId, Time, UserId},
    },
    node::replicas::Replicas,
    replica::cut::PinOrigin,
    state::{ShardState, pin::Pin},
    storage::disk::Replaced,
    turn::message::{CUT_ITEMS_MAX, CutRefusal, CutStep, PinReport},
};

/// Maximum number of snapshots for which a node pins state. Snapshots that share the same pinned state count as one.
/// Additional snapshots are rejected.
const CUTS_MAX: usize = 64;
/// How long a node keeps state pinned for a snapshot without any contact with the snapshot's coordinator, in
/// microseconds.
pub(super) const CONTACT_TIMEOUT_MICROS: u64 = 30_000_000;
/// Maximum number of ended snapshots for which a node keeps the reason why they ended.
pub(super) const ENDED_MAX: usize = 4_096;
/// Assumed rate at which data is copied when a shard's state is pinned for a snapshot, in bytes per microsecond. It
/// can't be measured, because the node's core logic never reads a clock.
const COPIED_BYTES_PER_MICRO: usize = 1_000;

#[derive(Default)]
pub(super) struct Pins {
    cuts: BTreeMap<CutName, PinnedCut>,
    /// The snapshots whose pinned state was dropped most recently, each with the reason to report to its readers.
    ended: VecDeque<(CutName, Loss)>,
    /// The memory and files that are only retained for snapshots, as of the last recount.
    kept: Replaced,
    must_recount: bool,
    /// The memory and files of ended snapshots that are still waiting to be freed by the checkpoint thread. Each entry
    /// is one batch of shard states (an `Unpin` job), keyed by the id of its first state.
    freeing: BTreeMap<ReplicaId, Replaced>,
    /// The pinned shard states that are waiting to be reduced to their snapshots' key ranges. The last element is
    /// processed next.
    narrowing: Vec<(CutName, Position)>,
    shortage: Option<MemoryShortage>,
    /// When the memtables became full while snapshots were pinning state, or `None` if that isn't currently the case.
    full_since: Option<Time>,
}

struct PinnedCut {
    /// The pinned shards, each keyed by the last position of its hash range.
    shards: BTreeMap<Position, PinnedShard>,
    users: Vec<UserId>,
    /// The key ranges that snapshots may read from this pinned state.
    keys: RangeSet,
    is_readable: bool,
    created_at: Time,
    renewed: Time,
}

pub(super) struct PinnedShard {
    pub(super) shard: ShardId,
    origin: PinOrigin,
    pub(super) pin: Pin,
    /// Estimated memory usage in bytes once the pinned state is reduced to the snapshot's key ranges, or `None` if it
    /// has already been reduced.
    narrow_bytes: Option<usize>,
}

impl PinnedShard {
    /// Returns the live state of the replica from which this shard was pinned. Fails if the replica or its state has
    /// been replaced since, because the pinned files may then no longer exist.
    pub(super) fn live_state<'a>(&self, replicas: &'a Replicas) -> Result<&'a ShardState, Loss> {
        let replica = replicas.get(self.shard).filter(|replica| replica.origin() == self.origin);
        replica.ok_or(Loss::Replica)?.pinnable_state()
    }
}

/// Creating, finding, renewing and dropping the shard states that are pinned for snapshots.
impl Pins {
    /// Reserves capacity to pin the requested shards for the snapshot `cut`. Returns the estimated time that pinning
    /// them will take, in microseconds.
    pub(super) fn admit(
        &mut self,
        cut: CutName,
        demand: PinRequest<'_>,
        scope: &mut SnapshotScope<'_>,
    ) -> Result<u64, CutRefusal> {
        self.ensure_capacity(demand, scope)?;
        let now = scope.time();
        let users = demand.users.to_vec();
        let keys = demand.keys.clone();
        self.cuts.insert(
            cut,
            PinnedCut { shards: BTreeMap::new(), users, keys, is_readable: false, created_at: now, renewed: now },
        );

        let copied_bytes: usize = demand.states(scope.replicas).map(|(_, state)| state.footprint().copied_bytes).sum();
        Ok((copied_bytes / COPIED_BYTES_PER_MICRO) as u64)
    }

    /// Stores a shard's newly pinned state for the snapshot `cut`, or frees it if that snapshot has already ended.
    pub(super) fn add(
        &mut self,
        cut: CutName,
        shard: ShardId,
        origin: PinOrigin,
        pin: Pin,
        scope: &mut SnapshotScope<'_>,
    ) {
        self.must_recount = true;
        let narrow_bytes = self.cuts.get(&cut).map(|cut| pin.bytes_needed_for(&cut.keys));
        let pinned = PinnedShard { shard, origin, pin, narrow_bytes };
        let unwanted = match self.cuts.get_mut(&cut) {
            Some(cut) => cut.shards.insert(pinned.pin.arc.last, pinned),
            None => Some(pinned),
        };
        self.unpin(unwanted.into_iter().collect(), scope);
    }

    /// Builds this node's report to the coordinator of the snapshot `cut`. For each pinned shard, it lists the hash
    /// range, the log index, the transaction locks held, and the locks that the shard has recorded as committed.
    pub(super) fn report(&self, cut: CutName, node: NodeId) -> Result<PinReport, CutRefusal> {
        let mut report = PinReport::default();
        for PinnedShard { shard, pin, .. } in self.cuts.get(&cut).ok_or(CutRefusal::NoLeader)?.shards.values() {
            report.parts.push(SnapshotPart { shard: *shard, node, arc: pin.arc, index: pin.index });
            report.locks.extend(pin.locks());
            report.listed.extend(&pin.commit_list);
        }
        if report.locks.len().max(report.listed.len()) > CUT_ITEMS_MAX {
            return Err(CutRefusal::TooManyLocks);
        }
        Ok(report)
    }

    /// Opens the snapshot `name` for reads of `shards` on this node, and releases any other shards that were pinned for
    /// it. `committed` lists the locks of the transactions that committed before the snapshot. Reads will include the
    /// writes of those transactions.
    pub(super) fn settle(
        &mut self,
        name: CutName,
        committed: Vec<LockId>,
        shards: Vec<ShardId>,
        scope: &mut SnapshotScope<'_>,
    ) {
        let Some(cut) = self.cuts.get_mut(&name) else {
            // A node removes the cut if none of its pins are needed. A duplicate `Settle` must not then end the
            // snapshot.
            let answer = if shards.is_empty() { CutStep::Settled } else { CutStep::Lost(self.end_reason(name)) };
            return scope.report(name, answer);
        };

        let shards = BTreeSet::from_iter(shards);
        let (needed, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut cut.shards).into_iter().partition(|(_, pinned)| shards.contains(&pinned.shard));
        cut.shards = needed;

        let committed = BTreeSet::from_iter(committed);
        cut.shards.values_mut().for_each(|pinned| pinned.pin.settle(&committed));
        cut.is_readable = true;
        if cut.shards.is_empty() {
            self.cuts.remove(&name);
        }
        self.unpin(others.into_values().collect(), scope);
        scope.report(name, CutStep::Settled);
    }

    /// Makes a single-shard snapshot readable without coordinating with other shards. The outcome of any cross-shard
    /// transaction that holds locks in it remains unknown.
    pub(super) fn open_unsettled(&mut self, cut: CutName) {
        self.cuts.entry(cut).and_modify(|cut| cut.is_readable = true);
    }

    /// Looks up the shard that owns the hash ring `position` among the shards pinned for the snapshot `name`. Returns
    /// `None` if this node has no such shard, or can't serve `keys` from it. Fails if the snapshot is unknown or not
    /// readable yet.
    pub(super) fn find(
        &mut self,
        name: CutName,
        position: Position,
        keys: &KeyRange,
    ) -> Result<Option<&mut PinnedShard>, Loss> {
        if !self.cuts.get(&name).is_some_and(|cut| cut.is_readable) {
            return Err(self.end_reason(name));
        }
        let cut = self.cuts.get_mut(&name).filter(|cut| cut.keys.covers(keys));
        let next = cut.and_then(|cut| cut.shards.range_mut(position..).next());
        Ok(next
            .map(|(_, pinned)| pinned)
            .filter(|pinned| pinned.pin.arc.contains(position) && !pinned.pin.is_in_doubt(keys)))
    }

    pub(super) fn renew(&mut self, name: CutName, users: Vec<UserId>, scope: &mut SnapshotScope<'_>) {
        let Some(cut) = self.cuts.get_mut(&name) else {
            return scope.report(name, CutStep::Lost(self.end_reason(name)));
        };
        cut.users = users;
        cut.renewed = scope.time();
        scope.report(name, CutStep::Renewed);
    }

    /// Drops pins that weren't renewed in time, and pins whose replica is gone or was replaced.
    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        // Compactions replace files without notifying the node, so recount on every tick.
        self.recount_soon();

        let loss_of = |cut: &PinnedCut| {
            let is_expired = scope.time().micros_since(cut.renewed) >= CONTACT_TIMEOUT_MICROS;
            let lost = cut.shards.values().find_map(|pinned| pinned.live_state(scope.replicas).err());
            point!(PinLostItsReplica if lost.is_some());
            lost.or(is_expired.then_some(Loss::Silence))
        };
        let lost: Vec<_> = self.cuts.iter().filter_map(|(name, cut)| Some((*name, loss_of(cut)?))).collect();
        for (name, loss) in lost {
            self.drop_and_notify(name, loss, scope);
        }
    }

    /// Drops the state pinned for the snapshot `cut`, and notifies the snapshot's coordinator.
    pub(super) fn drop_and_notify(&mut self, cut: CutName, loss: Loss, scope: &mut SnapshotScope<'_>) {
        self.remove(cut, loss, scope);
        scope.report(cut, CutStep::Lost(loss));
    }

    pub(super) fn remove(&mut self, name: CutName, loss: Loss, scope: &mut SnapshotScope<'_>) {
        let Some(cut) = self.cuts.remove(&name) else { return };
        self.unpin(cut.shards.into_values().collect(), scope);
        self.ended.truncate(ENDED_MAX - 1);
        self.ended.push_front((name, loss));
    }

    fn end_reason(&self, cut: CutName) -> Loss {
        self.ended.iter().find(|(other, _)| *other == cut).map_or(Loss::Unknown, |(_, loss)| *loss)
    }

    pub(super) fn has(&self, cut: CutName) -> bool {
        self.cuts.contains_key(&cut)
    }

    pub(super) fn len(&self) -> usize {
        self.cuts.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.cuts.is_empty() && self.freeing.is_empty() && self.narrowing.is_empty()
    }

    fn all(&self) -> impl Iterator<Item = &PinnedShard> + Clone {
        self.cuts.values().flat_map(|cut| cut.shards.values())
    }
}
