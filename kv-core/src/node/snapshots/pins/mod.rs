//! The pins of a node, and the room that they may take.
//!
//! Invariant: a pin delays no checkpoint and no merge. While checkpoints work, pins may keep half of the memtables'
//! budget, so that a burst of writes waits for checkpoints sooner, and ends no snapshot. Pins give up any further
//! memory as soon as writers need it, and likewise disk space and file descriptors.
//!
//! [`admission`] decides on new pins, [`reclaim`] narrows and drops pins, and [`costs`] counts for both.
//!
//! A snapshot is of no use without one of its pins, so all pins of a cut go together.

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

/// Most cuts of which a node keeps pins. A further one is refused.
const CUTS_MAX: usize = 64;
/// Pins end when their node and their coordinator have not heard each other for so many microseconds.
pub(super) const CONTACT_TIMEOUT_MICROS: u64 = 30_000_000;
/// A node remembers the reasons of so many ends.
pub(super) const ENDED_MAX: usize = 4_096;
/// The speed at which the copies of a pin are assumed to be made. The core has no clock to measure it.
const COPIED_BYTES_PER_MICRO: usize = 1_000;

#[derive(Default)]
pub(super) struct Pins {
    cuts: BTreeMap<CutName, PinnedCut>,
    /// The last cuts whose pins were dropped, so that their readers hear why.
    ended: VecDeque<(CutName, Loss)>,
    /// The memory and the files that only pins keep, as of the last count.
    kept: Replaced,
    must_recount: bool,
    /// The same for dropped pins that the checkpoint thread has yet to free, by the first tree of each job.
    freeing: BTreeMap<ReplicaId, Replaced>,
    /// The pins that are to narrow, the next one last.
    narrowing: Vec<(CutName, Position)>,
    shortage: Option<MemoryShortage>,
    /// The time since which the memtables have been full beside pins.
    full_since: Option<Time>,
}

struct PinnedCut {
    /// By the last position of their arcs.
    shards: BTreeMap<Position, PinnedShard>,
    users: Vec<UserId>,
    /// The keys that may be read.
    keys: RangeSet,
    is_readable: bool,
    created_at: Time,
    renewed: Time,
}

pub(super) struct PinnedShard {
    pub(super) shard: ShardId,
    origin: PinOrigin,
    pub(super) pin: Pin,
    /// The memory that it would take once it has narrowed, about; `None` if it has.
    narrow_bytes: Option<usize>,
}

impl PinnedShard {
    /// The replica's present state, if that is still the one that was pinned. Otherwise the pin's files may be gone.
    pub(super) fn live_state<'a>(&self, replicas: &'a Replicas) -> Result<&'a ShardState, Loss> {
        let replica = replicas.get(self.shard).filter(|replica| replica.origin() == self.origin);
        replica.ok_or(Loss::Replica)?.pinnable_state()
    }
}

/// The life of a cut's pins.
impl Pins {
    /// Reserves the place for the pins of a cut. Returns the microseconds that making them will take, about.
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

    /// Keeps a pin, unless its cut has ended.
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

    /// All that the coordinator must know of a cut's pins.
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

    /// Makes the pins of these shards readable, with the writes of these locks, and drops the others.
    pub(super) fn settle(
        &mut self,
        name: CutName,
        committed: Vec<LockId>,
        shards: Vec<ShardId>,
        scope: &mut SnapshotScope<'_>,
    ) {
        let Some(cut) = self.cuts.get_mut(&name) else {
            // A node whose pins are not needed forgets the cut. A duplicate of this step must not end the snapshot.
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

    /// Makes a pin readable without a cut. Its locks stay in doubt.
    pub(super) fn open_unsettled(&mut self, cut: CutName) {
        self.cuts.entry(cut).and_modify(|cut| cut.is_readable = true);
    }

    /// The pin that has a position, if the cut has one here that can show these keys.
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

    /// Drops the pins that nobody renews, and those that have lost their replica.
    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        // Merges replace files without telling the node.
        self.recount_soon();

        let loss_of = |cut: &PinnedCut| {
            let is_silent = scope.time().micros_since(cut.renewed) >= CONTACT_TIMEOUT_MICROS;
            let lost = cut.shards.values().find_map(|pinned| pinned.live_state(scope.replicas).err());
            point!(PinLostItsReplica if lost.is_some());
            lost.or(is_silent.then_some(Loss::Silence))
        };
        let lost: Vec<_> = self.cuts.iter().filter_map(|(name, cut)| Some((*name, loss_of(cut)?))).collect();
        for (name, loss) in lost {
            self.drop_and_notify(name, loss, scope);
        }
    }

    /// Drops the pins of a cut, and tells its coordinator.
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
