//! Splits of shards, as far as this node takes part in them.
//!
//! 1. The meta shard has planned the split. Every node copies what its replica of the new shard will hold. Once a majority
//!    has done so, the leader of the shard proposes the entry that cuts the arc.
//! 2. Every node makes its replica of the new shard from a confirmed checkpoint of the old one ([`Node::make_split_children`]).
//!    The log creates the replica once its files are durable.
//! 3. The leader of the old shard tells the meta shard that the arc is cut; only then the new shard is on the map.
//! 4. Once the new shard has a leader that has decided something, a majority of its replicas exists. The meta shard hears of it,
//!    and the old shard forgets the new one.
//! 5. The leader of the old shard finds the records that are left of the other arc, and has them discarded.
//!
//! A node that comes too late for step 2 makes an empty replica, which gets its state from a peer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Node, replica_loops::replica_seed};
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    membership::founding::configuration,
    model::{
        command::{ClusterCommand, Command},
        shard_map::Split,
        types::{LogIndex, MapVersion, ReplicaId, ShardId, Term, Time},
    },
    replica::{Replica, ReplicaOpening},
    state::record::{Footer, SplitChild, StateHeader},
    storage::{
        disk::StateStore,
        log::record::{Boundary, HardState, Record, RecoveredShard},
    },
    turn::io::{Notice, Output},
};

/// Ticks between two looks at the splits on the map.
const STEP_TICKS: u64 = 2;
/// Ticks between two looks at what the shards here have split off. A step that was lost is taken again then.
const LOOK_TICKS: u64 = 10;
/// Checkpoints that a leader has made so that little is left to copy after the cut.
const CHECKPOINTS_BEFORE_CUT_MAX: u32 = 4;

/// The splits under way at this node.
#[derive(Debug, Default)]
pub(super) struct SplitKeeper {
    ticks: u64,
    /// The map on which no replica is missing here.
    complete_at: Option<MapVersion>,
    /// Replicas whose first checkpoint is being made.
    copying: BTreeSet<ReplicaId>,
    /// Replicas of shards that are about to be split off, for which this node has copied most already.
    prepared: BTreeMap<ReplicaId, ShardId>,
    /// The cuts that this node is about to propose, by the new shard.
    cuts: BTreeMap<ShardId, Cut>,
    /// The searches for records that are left, at the leaders of their shards.
    sweeps: BTreeMap<ShardId, Sweep>,
    /// Replicas in which the checkpoint thread looks for such records. A new search must not take its answer.
    searched: BTreeSet<ReplicaId>,
}

#[derive(Debug)]
struct Cut {
    /// The tick since which it may be proposed.
    since: u64,
    /// Checkpoints that were asked for since then.
    checkpoints: u32,
    /// The tick at which it is proposed again; 0 before the first time.
    next: u64,
}

#[derive(Debug)]
struct Sweep {
    /// The splits whose records are searched were settled up to this index.
    since: LogIndex,
    /// The leader's term. Commands of an earlier one may be lost.
    term: Term,
    /// The key from which on to look next; `None` while the checkpoint thread looks.
    next: Option<Bytes>,
}

impl SplitKeeper {
    /// Whether the first checkpoint of a replica is being made.
    pub(super) fn is_copying(&self, replica: ReplicaId) -> bool {
        self.copying.contains(&replica)
    }
}

impl<S: StateStore> Node<S> {
    /// Each tick.
    pub(super) fn tick_splits(&mut self, outputs: &mut Vec<Output>) {
        self.splits.ticks += 1;
        let ticks = self.splits.ticks;
        if ticks.is_multiple_of(STEP_TICKS) {
            for (shard, split) in self.keeper.map().members.splits.clone() {
                self.step_split(shard, &split, outputs);
            }
        }
        if ticks.is_multiple_of(LOOK_TICKS) {
            let has_split =
                |header: &StateHeader| !header.split_children.is_empty() || header.leftovers_since > LogIndex(0);
            let is_concerned = |replica: &&Replica| replica.state().is_some_and(|state| has_split(state.header()));
            let shards: Vec<ShardId> = self.replicas.values().filter(is_concerned).map(Replica::shard).collect();
            for shard in shards {
                self.make_split_children(shard, outputs);
                self.settle_split_children(shard);
                self.begin_sweep(shard);
            }
            self.make_missing(outputs);
            self.forget_prepared(outputs);
            self.splits.cuts.retain(|child, _| self.keeper.map().members.is_splitting(*child));
        }
        self.step_sweeps(outputs);
    }

    /// Forgets the copies for splits that are not on the map any more, and deletes those of splits that gave way. A node that
    /// starts with an old map may make such a copy again after it has reported it as gone.
    fn forget_prepared(&mut self, outputs: &mut Vec<Output>) {
        for (replica, shard) in self.splits.prepared.clone() {
            if self.keeper.map().members.is_splitting(shard) || self.splits.is_copying(replica) {
                continue;
            }
            self.splits.prepared.remove(&replica);
            if self.keeper.checked().row(shard).is_none() {
                self.destroy(replica, outputs);
            }
        }
    }

    /// Creates the replicas that this node came too late to make. Each begins empty.
    ///
    /// Such a replica was never here, so it has given no vote. Fewer than half of a shard's first replicas are missing once
    /// the split is done, so those that begin empty can't elect one of themselves.
    fn make_missing(&mut self, outputs: &mut Vec<Output>) {
        let map = self.keeper.checked();
        if self.splits.complete_at == Some(map.map().version) {
            return;
        }
        let members = &map.map().members;
        let lacking = map.map().shards.iter().filter_map(|row| {
            let replica = row.replica_on(self.id)?;
            let is_lacking = self.replicas.get(row.shard).is_none()
                && !members.removed.contains_key(&replica)
                && !self.members.has_tombstone(replica);
            is_lacking.then_some((row, replica))
        });
        let lacking: Vec<_> = lacking.collect();
        let is_complete = lacking.is_empty();
        let may_still_be_made = |shard: ShardId, replica: ReplicaId| {
            members.is_splitting(shard) || self.split_child(shard).is_some() || self.splits.is_copying(replica)
        };
        let late = lacking.into_iter().filter(|(row, replica)| !may_still_be_made(row.shard, *replica));
        let late: Vec<_> = late.map(|(row, replica)| (row.shard, replica, configuration(row))).collect();
        self.splits.complete_at = is_complete.then_some(map.map().version);
        for (shard, replica, configuration) in late {
            point!(ReplicaMissing);
            self.create_empty(shard, replica, configuration, outputs);
        }
    }

    /// Takes the next step of a split that is on the map, if it is this node's to take.
    fn step_split(&mut self, shard: ShardId, split: &Split, outputs: &mut Vec<Output>) {
        let child = split.child;
        let is_on_map = self.keeper.checked().row(child).is_some();
        self.prepare(shard, split, false, outputs);
        self.make_split_children(shard, outputs);
        let leading = |shard: ShardId| self.replicas.get(shard).filter(|replica| replica.leads());
        if let Some(replica) = leading(shard)
            && let Some(arc) = replica.state().and_then(|state| state.arc())
        {
            if arc.contains(split.cut) {
                // A leader without room will not get ready, and a prepared split holds up all moves of its shard.
                let is_ready =
                    (split.ready.contains(&self.id) || !self.has_room_for_half(replica)) && split.is_prepared();
                if is_ready && replica.may_split(split) && self.is_time_to_cut(shard, split) {
                    self.queue_own(shard, Command::Split(Box::new(Split { ready: Vec::new(), ..split.clone() })));
                }
            } else if !is_on_map {
                self.tell_cluster(ClusterCommand::Divide { shard, child }, outputs);
            }
        }
        let leading = self.replicas.get(if mutant!("GB1") { shard } else { child }).filter(|replica| replica.leads());
        if is_on_map && leading.is_some_and(|replica| replica.state().is_some() && replica.has_committed_in_term()) {
            self.tell_cluster(ClusterCommand::Settle { shard, child }, outputs);
        }
    }

    /// Whether the leader proposes the cut now. Callers will wait while the last changes are written and copied, so it first
    /// has a few checkpoints made, each smaller than the one before.
    fn is_time_to_cut(&mut self, shard: ShardId, split: &Split) -> bool {
        let ticks = self.splits.ticks;
        let is_copying = split.replicas.iter().any(|place| self.splits.is_copying(place.replica));
        let cut = self.splits.cuts.entry(split.child).or_insert(Cut { since: ticks, checkpoints: 0, next: 0 });
        let Some(replica) = self.replicas.get_mut(shard).filter(|_| ticks >= cut.next) else { return false };
        if ticks - cut.since < self.settings.checkpoint_ticks / 2 && cut.next == 0 {
            if is_copying || replica.is_checkpointing() {
                return false;
            }
            if replica.table_bytes() > self.settings.active_bytes_max / 32
                && cut.checkpoints < CHECKPOINTS_BEFORE_CUT_MAX
            {
                cut.checkpoints += 1;
                replica.want_checkpoint();
                self.dirty(shard);
                return false;
            }
        }
        cut.next = ticks + LOOK_TICKS;
        true
    }

    /// A checkpoint of a shard is confirmed: copies for new shards follow it.
    pub(super) fn follow_checkpoint(&mut self, shard: ShardId, outputs: &mut Vec<Output>) {
        if let Some(split) = self.keeper.map().members.splits.get(&shard).cloned() {
            self.prepare(shard, &split, true, outputs);
        }
        self.make_split_children(shard, outputs);
    }

    /// Copies what this node's replica of the new shard will hold, and tells the meta shard when that is done.
    fn prepare(&mut self, shard: ShardId, split: &Split, is_outdated: bool, outputs: &mut Vec<Output>) {
        let place = split.replicas.iter().find(|place| place.node == self.id);
        let (Some(to), Some(replica)) = (place.map(|place| place.replica), self.replicas.get(shard)) else { return };
        if replica.state().and_then(|state| state.arc()).is_none_or(|arc| !arc.contains(split.cut)) {
            self.splits.prepared.remove(&to);
        } else if self.splits.prepared.contains_key(&to) && !is_outdated {
            if !split.ready.contains(&self.id) {
                self.tell_cluster(ClusterCommand::Ready { shard, node: self.id }, outputs);
            }
        } else if (is_outdated || self.splits.ticks.is_multiple_of(LOOK_TICKS))
            && self.has_room_for_half(replica)
            // After a restart the old shard's state may be from before the split, and the new replica there.
            && self.is_wanted(split.child, to)
            && self.splits.copying.insert(to)
        {
            let job = CheckpointJob::Prepare { from: replica.id(), to, split: Box::new(split.clone()) };
            outputs.push(Output::Checkpoint(Box::new(job)));
        }
    }

    fn has_room_for_half(&self, replica: &Replica) -> bool {
        self.room_bytes() > replica.size().bytes / 2
    }

    fn queue_own(&mut self, shard: ShardId, command: Command) -> bool {
        let is_queued = self.replicas.get_mut(shard).is_some_and(|replica| replica.queue_own(command));
        self.dirty(shard);
        is_queued
    }

    /// Has the replicas made that this node is to have of shards that were split off from this one.
    fn make_split_children(&mut self, shard: ShardId, outputs: &mut Vec<Output>) {
        let Some(replica) = self.replicas.get(shard) else { return };
        let Some(state) = replica.state() else { return };
        let (from, confirmed) = (replica.id(), replica.confirmed_index());
        let is_awaited = state.header().split_children.iter().any(|split_child| confirmed < Some(split_child.index));
        for split_child in &state.header().split_children {
            let place = split_child.split.replicas.iter().find(|place| place.node == self.id);
            let Some(to) = place.map(|place| place.replica) else { continue };
            if confirmed >= Some(split_child.index)
                && self.is_wanted(split_child.shard(), to)
                && self.splits.copying.insert(to)
            {
                let split_child = Box::new(split_child.clone());
                outputs.push(Output::Checkpoint(Box::new(CheckpointJob::SplitCopy { from, to, split_child })));
            }
        }
        // A replica that was busy has skipped the mark of the split. The next one that is due may be a minute away.
        if is_awaited
            && self.splits.ticks.is_multiple_of(LOOK_TICKS)
            && let Some(replica) = self.replicas.get_mut(shard).filter(|replica| !replica.is_writing_checkpoint())
        {
            replica.want_checkpoint();
            self.dirty(shard);
        }
    }

    /// A shard that was split off from one that has a replica here.
    fn split_child(&self, shard: ShardId) -> Option<&SplitChild> {
        let is_it = |split_child: &&SplitChild| split_child.shard() == shard;
        self.replicas.values().find_map(|other| other.state()?.header().split_children.iter().find(is_it))
    }

    /// Whether this node is to have the replica, and does not have it yet.
    fn is_wanted(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let map = self.keeper.checked();
        // The shard may have gone on to other replicas meanwhile.
        let is_named = map.row(shard).is_none() || map.replicas_of(shard).any(|place| place.replica == replica);
        is_named
            && self.replicas.get(shard).is_none()
            && !self.members.has_tombstone(replica)
            && !self.members.is_coming(replica)
            && !map.map().members.removed.contains_key(&replica)
    }

    /// Takes the checkpoint thread's report on shards that were split off.
    pub(super) fn split_child_event(&mut self, event: CheckpointEvent, now: Time, outputs: &mut Vec<Output>) {
        match event {
            CheckpointEvent::Prepared { shard, replica } => {
                self.splits.copying.remove(&replica);
                self.splits.prepared.insert(replica, shard);
            }
            CheckpointEvent::SplitCopied { shard, replica, footer } => {
                self.splits.copying.remove(&replica);
                self.create_split_child(shard, footer, now, outputs);
            }
            CheckpointEvent::SplitCopyFailed { replica, .. } => {
                point!(SplitChildNotMade);
                self.splits.copying.remove(&replica);
            }
            CheckpointEvent::Leftovers { shard, replica, keys, next } => {
                self.leftovers_found(shard, replica, keys, next)
            }
            _ => {}
        }
    }

    /// Creates a replica whose first checkpoint is durable.
    fn create_split_child(&mut self, shard: ShardId, footer: Footer, now: Time, outputs: &mut Vec<Output>) {
        let StateHeader { index, term, configurations, .. } = footer.header;
        let configuration =
            configurations.into_iter().last().map(|(_, configuration)| configuration).unwrap_or_default();
        let place = configuration.places().find(|place| place.node == self.id);
        let Some(replica) = place.map(|place| place.replica) else { return };
        if !self.is_wanted(shard, replica) {
            // The shard goes on without it.
            point!(SplitChildNotMade);
            return self.destroy(replica, outputs);
        }
        point!(SplitChildMade);
        let boundary = Boundary { index, term, configuration };
        let hard_state = HardState { term, vote: ReplicaId(0), commit: index };
        self.batcher.push(vec![Record::Create { shard, replica, hard_state, boundary: boundary.clone() }]);
        let opening = ReplicaOpening {
            shard,
            recovered: RecoveredShard { replica, hard_state, boundary: boundary.clone(), ..RecoveredShard::default() },
            checkpoint: Some(boundary),
            initial: None,
            seed: replica_seed(self.seed, shard),
        };
        match Replica::open(opening, &self.settings) {
            Ok(opened) => {
                self.replicas.insert(shard, opened);
                let preferred = self.split_child(shard).and_then(|split_child| split_child.split.replicas.first());
                let is_preferred = preferred.is_some_and(|place| place.node == self.id);
                self.with_replica(shard, now, outputs, |replica, cx| {
                    replica.load(cx);
                    if is_preferred {
                        replica.campaign_first(cx.steady);
                    }
                });
                self.dirty(shard);
                outputs.push(Output::Notice(Notice::ReplicaCreated { shard, replica }));
            }
            Err(bad) => outputs.push(Output::Notice(Notice::Quarantined { shard, reason: bad.0 })),
        }
    }

    /// The leader of a shard has it forget the shards that go on by themselves.
    fn settle_split_children(&mut self, shard: ShardId) {
        let Some(replica) = self.replicas.get(shard).filter(|replica| replica.leads()) else { return };
        let map = self.keeper.checked();
        let goes_on = |split_child: &&SplitChild| {
            let is_under_way = map.map().members.splits.values().any(|split| split.child == split_child.shard());
            map.row(split_child.shard()).is_some() && !is_under_way
        };
        let split_children = replica.state().map_or(&[][..], |state| &state.header().split_children);
        let settled: Vec<ShardId> = split_children.iter().filter(goes_on).map(SplitChild::shard).collect();
        for child in settled {
            self.queue_own(shard, Command::Settle(child));
        }
    }

    /// Begins to search for records that are left of other shards, once the key index has all of them.
    fn begin_sweep(&mut self, shard: ShardId) {
        let Some(replica) = self.replicas.get(shard).filter(|replica| replica.leads()) else { return };
        let since = replica.state().map_or(LogIndex(0), |state| state.header().leftovers_since);
        let is_known = self.splits.sweeps.get(&shard).is_some_and(|sweep| sweep.since == since);
        if since > LogIndex(0)
            && !is_known
            && !self.splits.searched.contains(&replica.id())
            && replica.has_inserted(since)
        {
            let sweep = Sweep { since, term: replica.term(), next: Some(Bytes::new()) };
            self.splits.sweeps.insert(shard, sweep);
        }
    }

    /// Has the checkpoint thread look on for each search, so much in a tick that callers don't notice.
    fn step_sweeps(&mut self, outputs: &mut Vec<Output>) {
        let replicas = &self.replicas;
        self.splits.searched.retain(|searched| replicas.values().any(|replica| replica.id() == *searched));
        self.splits.sweeps.retain(|shard, sweep| {
            let Some(replica) = replicas.get(*shard) else { return false };
            let Some(state) = replica.state().filter(|_| replica.leads() && replica.term() == sweep.term) else {
                return false;
            };
            if let Some(from) = sweep.next.take() {
                let StateHeader { arc, split_children, .. } = state.header();
                let header =
                    StateHeader { arc: *arc, split_children: split_children.clone(), ..StateHeader::default() };
                let (shard, replica, header) = (*shard, replica.id(), Box::new(header));
                self.splits.searched.insert(replica);
                let job = CheckpointJob::FindLeftovers { shard, replica, header, from };
                outputs.push(Output::Checkpoint(Box::new(job)));
            }
            true
        });
    }

    fn leftovers_found(&mut self, shard: ShardId, replica: ReplicaId, keys: Vec<Bytes>, next: Option<Bytes>) {
        self.splits.searched.remove(&replica);
        if self.replicas.get(shard).is_none_or(|own| own.id() != replica || !own.leads()) {
            return;
        }
        let Some(sweep) = self.splits.sweeps.get_mut(&shard) else { return };
        let since = sweep.since;
        let is_last = next.is_none();
        sweep.next = next;
        point!(LeftoversDiscarded if !keys.is_empty());
        if !keys.is_empty() && !self.queue_own(shard, Command::Discard(keys)) {
            // The next search begins anew, and finds them again.
            self.splits.sweeps.remove(&shard);
        } else if is_last {
            self.splits.sweeps.remove(&shard);
            self.queue_own(shard, Command::Swept(since));
        }
    }
}
