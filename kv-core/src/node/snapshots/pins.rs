//! The pins of a node, and the room that they may take.
//!
//! Invariant: writers always win. A pin delays no checkpoint and no merge. Before the node would run out of memory,
//! disk space or file descriptors, it drops the pins that keep the most.
//!
//! A snapshot is of no use without one of its pins, so all pins of a cut go together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::scope::Scope;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::two_phase::LockId,
        snapshot::{CutName, Loss, SnapshotPart},
        types::{NodeId, Position, ReplicaId, ShardId, Time, UserId},
    },
    node::replicas::Replicas,
    replica::cut::Origin,
    state::{ShardState, memtable::tables::Footprint, pin::Pin},
    storage::disk::Replaced,
    turn::message::{CUT_ITEMS_MAX, CutRefusal, CutStep, PinReport},
};

/// Most cuts of which a node keeps pins. A further one is refused.
const CUTS_MAX: usize = 64;
/// A node makes no pins while so many jobs wait to free some.
const FREEING_MAX: usize = 4 * CUTS_MAX;
/// Pins end when their node and their coordinator have not heard each other for so many microseconds.
pub(super) const SILENT_MICROS_MAX: u64 = 30_000_000;
/// A node remembers the reasons of so many ends.
pub(super) const ENDED_MAX: usize = 4_096;
/// Pins leave the memtables at least one part in so many of their budget. With less, checkpoints would be tiny.
const MEMTABLE_PARTS: usize = 8;
/// Pins are small while they take at most one part in so many of that budget.
const SMALL_PARTS: usize = 8;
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
}

struct PinnedCut {
    /// By the last position of their arcs.
    shards: BTreeMap<Position, PinnedShard>,
    users: Vec<UserId>,
    is_readable: bool,
    made: Time,
    renewed: Time,
}

pub(super) struct PinnedShard {
    pub(super) shard: ShardId,
    origin: Origin,
    pub(super) pin: Pin,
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
    /// Reserves the place for the pins of these shards. Returns the microseconds that making them will take, about.
    pub(super) fn admit(
        &mut self,
        cut: CutName,
        users: Vec<UserId>,
        shards: &[ShardId],
        scope: &mut Scope<'_>,
    ) -> Result<u64, CutRefusal> {
        self.make_room(&users, shards, scope)?;
        let now = scope.time();
        self.cuts
            .insert(cut, PinnedCut { shards: BTreeMap::new(), users, is_readable: false, made: now, renewed: now });

        let copied_bytes: usize = footprints(shards, scope.replicas).map(|(_, footprint)| footprint.copied_bytes).sum();
        Ok((copied_bytes / COPIED_BYTES_PER_MICRO) as u64)
    }

    /// Keeps a pin, unless its cut has ended.
    pub(super) fn add(&mut self, cut: CutName, shard: ShardId, origin: Origin, pin: Pin, scope: &mut Scope<'_>) {
        self.must_recount = true;
        let pinned = PinnedShard { shard, origin, pin };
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
            report.listed.extend(&pin.listed);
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
        scope: &mut Scope<'_>,
    ) {
        let Some(cut) = self.cuts.get_mut(&name) else {
            // A node whose pins are not needed forgets the cut. A duplicate of this step must not end the snapshot.
            let answer = if shards.is_empty() { CutStep::Settled } else { CutStep::Lost(self.loss_of(name)) };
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

    /// The pin that has a position, if the cut has one here.
    pub(super) fn find(&mut self, name: CutName, position: Position) -> Result<Option<&mut PinnedShard>, Loss> {
        if !self.cuts.get(&name).is_some_and(|cut| cut.is_readable) {
            return Err(self.loss_of(name));
        }
        let next = self.cuts.get_mut(&name).and_then(|cut| cut.shards.range_mut(position..).next());
        Ok(next.map(|(_, pinned)| pinned).filter(|pinned| pinned.pin.arc.contains(position)))
    }

    pub(super) fn renew(&mut self, name: CutName, users: Vec<UserId>, scope: &mut Scope<'_>) {
        let Some(cut) = self.cuts.get_mut(&name) else { return scope.report(name, CutStep::Lost(self.loss_of(name))) };
        cut.users = users;
        cut.renewed = scope.time();
        scope.report(name, CutStep::Kept);
    }

    /// Drops the pins that nobody renews, and those that have lost their replica.
    pub(super) fn tick(&mut self, scope: &mut Scope<'_>) {
        // Merges replace files without telling the node.
        self.recount_soon();

        let loss_of = |cut: &PinnedCut| {
            let is_silent = scope.time().micros_since(cut.renewed) >= SILENT_MICROS_MAX;
            let lost = cut.shards.values().find_map(|pinned| pinned.live_state(scope.replicas).err());
            point!(PinLostItsReplica if lost.is_some());
            lost.or(is_silent.then_some(Loss::Silence))
        };
        let lost: Vec<_> = self.cuts.iter().filter_map(|(name, cut)| Some((*name, loss_of(cut)?))).collect();
        for (name, loss) in lost {
            self.lose(name, loss, scope);
        }
    }

    /// Drops the pins of a cut, and tells its coordinator.
    pub(super) fn lose(&mut self, cut: CutName, loss: Loss, scope: &mut Scope<'_>) {
        self.remove(cut, loss, scope);
        scope.report(cut, CutStep::Lost(loss));
    }

    pub(super) fn remove(&mut self, name: CutName, loss: Loss, scope: &mut Scope<'_>) {
        let Some(cut) = self.cuts.remove(&name) else { return };
        self.unpin(cut.shards.into_values().collect(), scope);
        self.ended.truncate(ENDED_MAX - 1);
        self.ended.push_front((name, loss));
    }

    fn loss_of(&self, cut: CutName) -> Loss {
        self.ended.iter().find(|(other, _)| *other == cut).map_or(Loss::Unknown, |(_, loss)| *loss)
    }

    pub(super) fn has(&self, cut: CutName) -> bool {
        self.cuts.contains_key(&cut)
    }

    pub(super) fn len(&self) -> usize {
        self.cuts.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.cuts.is_empty() && self.freeing.is_empty()
    }
}

/// Their room.
impl Pins {
    /// Checks that these users may have further pins of these shards, if need be in place of another user's.
    pub(super) fn make_room(
        &mut self,
        users: &[UserId],
        shards: &[ShardId],
        scope: &mut Scope<'_>,
    ) -> Result<(), CutRefusal> {
        // Sealed records can't be overwritten, so pins make memtables grow faster. Neither they nor the checkpoint
        // thread may be far behind already.
        let is_pressed = scope.replicas.tables_bytes() > scope.cx.settings.tables_bytes_max / 4 * 3;
        if is_pressed || self.freeing.len() >= FREEING_MAX {
            return Err(CutRefusal::NoRoom);
        }

        // Dropped pins take their room for a moment longer, so the attempt is worth repeating.
        let freeing_bytes: u64 = self.freeing.values().map(|kept| kept.memory_bytes).sum();
        if freeing_bytes > (scope.cx.settings.tables_bytes_max / SMALL_PARTS) as u64 {
            return Err(CutRefusal::Resting(0));
        }

        while !self.has_room(shards, scope) {
            let count = |user: &UserId| self.cuts.values().filter(|cut| cut.users.contains(user)).count();
            let fewest = |users: &[UserId]| users.iter().map(count).min();

            // With a difference of one, two users would take the last place from each other for ever.
            let own = fewest(users).ok_or(CutRefusal::NoRoom)?;
            let greediest = self.cuts.iter().map(|(name, cut)| (fewest(&cut.users), cut.made, *name)).max();
            let (.., name) = greediest.filter(|(count, ..)| *count > Some(own + 1)).ok_or(CutRefusal::NoRoom)?;
            self.lose(name, Loss::Fairness, scope);
        }
        Ok(())
    }

    /// Whether all pins would stay within half of the memtables' budget, even if checkpoints replaced all memtables.
    fn has_room(&self, shards: &[ShardId], scope: &Scope<'_>) -> bool {
        let budget = scope.cx.settings.tables_bytes_max;
        let index_bytes = replaced(self.all(), scope).memory_bytes as usize;
        let pinned = self.all().map(|pinned| (pinned.origin, pinned.pin.footprint()));
        let before = index_bytes + sum(pinned.clone());
        let after = index_bytes + sum(pinned.chain(footprints(shards, scope.replicas)));

        // Busy memtables alone take half of the budget. So one cut of any size is admitted beside small ones.
        self.cuts.len() < CUTS_MAX && (after <= budget / 2 || before <= budget / SMALL_PARTS)
    }

    pub(super) fn recount_soon(&mut self) {
        self.must_recount |= !self.cuts.is_empty();
    }

    pub(super) fn kept(&self) -> Replaced {
        self.kept
    }

    /// Drops pins until the rest fits beside the memtables. Returns the memory that this rest keeps.
    pub(super) fn give_way(&mut self, scope: &mut Scope<'_>) -> usize {
        let budget = scope.cx.settings.tables_bytes_max;
        let spare_bytes = budget.saturating_sub(scope.replicas.tables_bytes().max(budget / MEMTABLE_PARTS));
        loop {
            if std::mem::take(&mut self.must_recount) {
                self.kept = kept_by(self.all(), scope);
            }

            if self.kept.memory_bytes > spare_bytes as u64 {
                point!(PinGaveUpMemory);
                self.lose_largest(|kept| kept.memory_bytes, Loss::Memory, scope);
            } else if self.kept.files > scope.cx.store.replaced_files_max() {
                self.lose_largest(|kept| kept.files, Loss::Files, scope);
            } else {
                return self.kept.memory_bytes as usize;
            }
        }
    }

    /// Drops pins until the disk will gain so many bytes, or no pin keeps any. Returns the gain that is to come.
    pub(super) fn free_disk(&mut self, wanted_bytes: u64, scope: &mut Scope<'_>) -> u64 {
        loop {
            let freeing_bytes = self.freeing.values().map(|kept| kept.file_bytes).sum();
            if freeing_bytes >= wanted_bytes || replaced(self.all(), scope).file_bytes == 0 {
                return freeing_bytes;
            }
            point!(PinGaveUpDisk);
            self.lose_largest(|kept| kept.file_bytes, Loss::Disk, scope);
        }
    }

    /// Has the checkpoint thread free pins, since freeing a memtable or closing a deleted file takes a while.
    fn unpin(&mut self, dropped: Vec<PinnedShard>, scope: &mut Scope<'_>) {
        let Some(first) = dropped.first() else { return };
        let before = kept_by(self.all().chain(&dropped), scope);
        self.kept = kept_by(self.all(), scope);

        // A merge may end between the two counts.
        let freed = Replaced {
            memory_bytes: before.memory_bytes.saturating_sub(self.kept.memory_bytes),
            file_bytes: before.file_bytes.saturating_sub(self.kept.file_bytes),
            files: before.files.saturating_sub(self.kept.files),
        };
        self.freeing.insert(first.pin.tree(), freed);
        scope.cx.start_job(CheckpointJob::Unpin { pins: dropped.into_iter().map(|pinned| pinned.pin).collect() });
    }

    pub(super) fn unpinned(&mut self, first: ReplicaId) {
        self.freeing.remove(&first);
    }

    fn lose_largest(&mut self, size: fn(Replaced) -> u64, loss: Loss, scope: &mut Scope<'_>) {
        let largest = self.cuts.iter().max_by_key(|(_, cut)| size(kept_by(cut.shards.values(), scope)));
        let (&name, _) = largest.expect("only pins keep anything");
        self.lose(name, loss, scope);
    }

    fn all(&self) -> impl Iterator<Item = &PinnedShard> + Clone {
        self.cuts.values().flat_map(|cut| cut.shards.values())
    }
}

/// The memory and the files that these pins keep, and their replicas don't.
fn kept_by<'a>(pinned: impl Iterator<Item = &'a PinnedShard> + Clone, scope: &Scope<'_>) -> Replaced {
    let unshared = pinned.clone().map(|pinned| {
        let own = pinned.pin.footprint();
        (pinned.origin, pinned.live_state(scope.replicas).map_or(own, |state| own.without(state.footprint())))
    });
    let mut kept = replaced(pinned, scope);
    kept.memory_bytes += sum(unshared) as u64;
    kept
}

fn replaced<'a>(pinned: impl Iterator<Item = &'a PinnedShard>, scope: &Scope<'_>) -> Replaced {
    scope.cx.store.replaced(&pinned.map(|pinned| pinned.pin.tree()).collect::<Vec<_>>())
}

/// The footprints that new pins of these shards would have.
fn footprints(shards: &[ShardId], replicas: &Replicas) -> impl Iterator<Item = (Origin, Footprint)> {
    let replicas = shards.iter().filter_map(|shard| replicas.get(*shard));
    replicas.filter_map(|replica| Some((replica.origin(), replica.state()?.footprint())))
}

/// The bytes of several footprints. Of the pins of one memtable, the last has all records of the others.
fn sum(footprints: impl Iterator<Item = (Origin, Footprint)>) -> usize {
    let mut memtables = BTreeMap::new();
    let mut copied_bytes = 0;
    for (origin, footprint) in footprints {
        copied_bytes += footprint.copied_bytes;
        for (number, bytes) in footprint.shared.into_iter().flatten() {
            let largest = memtables.entry((origin, number)).or_insert(0);
            *largest = bytes.max(*largest);
        }
    }
    copied_bytes + memtables.into_values().sum::<usize>()
}
