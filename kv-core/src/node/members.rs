//! Members that change: levels of builds, replicas that come and go, and what the meta shard must hear of both.
//!
//! A replica comes to be in one way: the leader of its group orders it, and the map names it for this node. It goes in one
//! way: the map lists it as removed. That it is missing somewhere proves nothing.
//!
//! Invariant: this node sends nothing that needs a level to a peer whose build does not have it. Before it proposes the
//! first entry that needs the level, or leads a group whose log has one, it has the shell close the connections with such
//! peers and refuse new ones ([`Output::RequireLevel`]).
//!
//! Invariant: a replica's tombstone is synced before anything of it is deleted. A replica with a tombstone is never created
//! again.

use std::collections::{BTreeMap, BTreeSet};

use super::{Node, replica_loops::replica_seed, rounds::NOT_ITS_OWN};
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::{ClusterCommand, Command},
        configuration::Configuration,
        error::{Error, ErrorKind},
        level::Level,
        shard_map::{ReplicaPlace, Standing},
        types::{BatchNumber, META_SHARD, NodeId, ReplicaId, ShardId, Time},
    },
    replica::{Replica, ReplicaOpening},
    storage::{
        disk::StateStore,
        log::record::{Boundary, HardState, Record, RecoveredShard},
    },
    turn::{
        io::{Notice, Output},
        message::PeerMessage,
    },
};

/// Ticks between two looks at whether the meta shard must hear of something.
const TELL_TICKS: u64 = 10;

/// All that a node knows about peers and their builds, and about replicas that were removed here.
#[derive(Debug)]
pub(super) struct MemberKeeper {
    ticks: u64,
    /// Peers to which there is a connection.
    contacts: BTreeMap<NodeId, Contact>,
    /// A peer of a lower level than this build's has been met since the start.
    has_met_older: bool,
    /// The log was empty at this start, so no older build has run here.
    is_first_start: bool,
    /// Silent nodes that a person has left out of the raise.
    left_out: BTreeSet<NodeId>,
    /// This node leads the meta shard and has proposed to raise the cluster to this level.
    raising: Option<Level>,
    /// The level that the shell was told to require.
    required: Level,
    /// The level of the log when it was opened.
    log_level: Level,
    /// Replicas that were removed from this node for good.
    tombstones: BTreeSet<ReplicaId>,
    /// Those of them whose files are deleted once this block is synced.
    leaving: Vec<(BatchNumber, ReplicaId)>,
    /// Removed replicas of which the log knows nothing, and whose files were deleted since the start. They may have had
    /// some: a crash may have cut off their creation, but not the files that had come already.
    unlogged: BTreeSet<ReplicaId>,
    /// New replicas, with their first configurations. Each is created once the disk has nothing left of it.
    coming: BTreeMap<ReplicaId, (ShardId, Configuration)>,
    /// Replicas whose files are being deleted, although the log does not have them, with the number of jobs for that.
    clearing: BTreeMap<ReplicaId, u32>,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    level: Level,
    ticks: u64,
}

impl MemberKeeper {
    pub(super) fn new(is_first_start: bool, log_level: Level, tombstones: BTreeSet<ReplicaId>) -> Self {
        Self {
            ticks: 0,
            contacts: BTreeMap::new(),
            has_met_older: false,
            is_first_start,
            left_out: BTreeSet::new(),
            raising: None,
            required: Level::FIRST,
            log_level,
            tombstones,
            leaving: Vec::new(),
            unlogged: BTreeSet::new(),
            coming: BTreeMap::new(),
            clearing: BTreeMap::new(),
        }
    }

    pub(super) fn contact(&mut self, peer: NodeId, level: Option<Level>, newest: Level) {
        match level {
            Some(level) => {
                self.left_out.remove(&peer);
                self.has_met_older |= level < newest;
                let known = self.contacts.get(&peer).copied();
                let ticks = known.filter(|known| known.level == level).map_or(0, |known| known.ticks);
                self.contacts.insert(peer, Contact { level, ticks });
            }
            None => drop(self.contacts.remove(&peer)),
        }
    }

    /// Whether a replica is about to be created without a state, or files of it are being deleted.
    pub(super) fn is_coming(&self, replica: ReplicaId) -> bool {
        self.coming.contains_key(&replica) || self.clearing.contains_key(&replica)
    }

    /// Whether a replica was removed from this node for good.
    pub(super) fn has_tombstone(&self, replica: ReplicaId) -> bool {
        self.tombstones.contains(&replica)
    }

    pub(super) fn level_of(&self, peer: NodeId) -> Option<Level> {
        self.contacts.get(&peer).map(|contact| contact.level)
    }
}

impl<S: StateStore> Node<S> {
    /// Each tick.
    pub(super) fn tick_members(&mut self, now: Time, outputs: &mut Vec<Output>) {
        self.members.ticks += 1;
        self.members.contacts.values_mut().for_each(|contact| contact.ticks += 1);
        if !self.members.ticks.is_multiple_of(TELL_TICKS) {
            return;
        }
        self.raise_cluster(outputs);
        self.raise_shards();
        self.trim_sessions();
        if self.keeper.map().members.level >= Level::MEMBERS {
            self.tell_of_groups(outputs);
            self.tell_of_gone(outputs);
        }
        self.remove_replicas(now, outputs);
    }

    /// Whether this node leads the meta shard and has applied all that it needs to decide.
    pub(super) fn leads_cluster(&self) -> bool {
        self.replicas.get(META_SHARD).is_some_and(|replica| replica.leads() && replica.state().is_some())
    }

    /// The leader of the meta shard raises the cluster's level, once all members run a build of a higher one.
    fn raise_cluster(&mut self, outputs: &mut Vec<Output>) {
        let present = self.keeper.map().members.level;
        let is_due = self.leads_cluster() && present < self.settings.level;
        let begun = self.members.raising.take().filter(|level| is_due && *level > present);
        let agreed = || self.agreed_level().filter(|level| *level > present);
        let Some(level) = begun.or_else(|| is_due.then(agreed)?) else { return };
        point!(LevelRaised if begun.is_none());
        self.members.raising = Some(level);
        self.require_level(outputs);
        let mut map = self.keeper.map().clone();
        // The operator of a cluster that an older build may have founded does not expect it to change by itself.
        map.members.awaits_acceptance = self.members.has_met_older || !self.members.is_first_start;
        self.change_cluster(ClusterCommand::Raise { level, map });
    }

    /// The lowest level of the members' builds, if all answer, and have run them for a while if one of them was older.
    fn agreed_level(&self) -> Option<Level> {
        let (members, pause) = (&self.members, self.settings.raise_ticks);
        let nodes = self.keeper.map().nodes.iter().map(|node| node.node);
        let mut others = nodes.filter(|node| *node != self.id && !members.left_out.contains(node));
        others.try_fold(self.settings.level, |lowest, node| {
            let contact = members.contacts.get(&node)?;
            (!members.has_met_older || contact.ticks >= pause).then_some(lowest.min(contact.level))
        })
    }

    /// Leaves a silent node out of the raise, by order of a person, if all shards can do without it.
    ///
    /// # Errors
    /// The nodes that must be upgraded first.
    fn leave_out(&mut self, node: NodeId) -> Result<(), Vec<NodeId>> {
        let is_upgraded = |node: NodeId| node == self.id || self.members.level_of(node) >= Some(Level::MEMBERS);
        let map = self.keeper.map();
        let is_borne = map.shards.iter().all(|row| {
            let upgraded = row.replicas.iter().filter(|place| is_upgraded(place.node)).count();
            2 * upgraded > row.replicas.len()
        });
        if self.members.contacts.contains_key(&node) || !is_borne {
            let nodes = map.nodes.iter().map(|node| node.node);
            return Err(nodes.filter(|node| !is_upgraded(*node)).collect());
        }
        self.members.left_out.insert(node);
        Ok(())
    }

    /// The leader of each shard raises the level of its state to that of the cluster.
    fn raise_shards(&mut self) {
        let level = self.keeper.map().members.level;
        if level == Level::FIRST {
            return;
        }
        let is_behind =
            |replica: &&Replica| replica.leads() && replica.state().is_some_and(|state| state.level() < level);
        let behind: Vec<ShardId> = self.replicas.values().filter(is_behind).map(Replica::shard).collect();
        for shard in behind.into_iter().filter(|shard| *shard != META_SHARD) {
            if let Some(replica) = self.replicas.get_mut(shard) {
                replica.queue_own(Command::Raise(level));
                self.dirty(shard);
            }
        }
    }

    /// Whether there is a connection to a node.
    pub(super) fn hears(&self, node: NodeId) -> bool {
        node == self.id || self.members.contacts.contains_key(&node)
    }

    /// Tells the shell if connections need a higher level than before, or no longer do.
    pub(super) fn require_level(&mut self, outputs: &mut Vec<Output>) {
        let raising = self.members.raising.unwrap_or_default();
        let known = self.keeper.map().members.level.max(self.members.log_level).max(self.batcher.level());
        let required = known.max(raising);
        if required != self.members.required {
            self.members.required = required;
            outputs.push(Output::RequireLevel(required));
        }
    }

    /// Proposes a change of the cluster, as the leader of the meta shard.
    pub(super) fn change_cluster(&mut self, command: ClusterCommand) {
        if let Some(replica) = self.replicas.get_mut(META_SHARD) {
            replica.queue_own(Command::Cluster(Box::new(command)));
            self.dirty(META_SHARD);
        }
    }

    /// Has the meta shard record a fact: here if this node leads it, else by its leader.
    pub(super) fn tell_cluster(&mut self, command: ClusterCommand, outputs: &mut Vec<Output>) {
        if self.leads_cluster() {
            return self.change_cluster(command);
        }
        let to = self.cluster_leaders();
        outputs.extend(to.into_iter().map(|to| {
            let message = PeerMessage::ClusterTell(Box::new(command.clone()));
            Output::Send { to, message }
        }));
    }

    /// Tells of groups whose replicas are others than those in the map.
    fn tell_of_groups(&mut self, outputs: &mut Vec<Output>) {
        let planned: Vec<ShardId> = self.keeper.map().members.plans.keys().copied().collect();
        for shard in planned {
            let map = self.keeper.checked();
            let Some((index, configuration)) = self.replicas.get(shard).and_then(|replica| replica.news(map)) else {
                continue;
            };
            let voters: Vec<_> = configuration.voter_places().collect();
            let others = configuration.places().filter(|place| !voters.contains(place)).collect();
            let plan = configuration.plan;
            self.tell_cluster(ClusterCommand::Follow { shard, index, plan, voters, others }, outputs);
        }
    }

    /// Tells of replicas that the map lists as removed from this node and that are gone, or never came.
    fn tell_of_gone(&mut self, outputs: &mut Vec<Output>) {
        let node = self.id;
        let removed = self.keeper.map().members.removed.iter().filter(|(_, at)| **at == node);
        let is_gone = |replica: &ReplicaId| {
            !self.replicas.values().any(|own| own.id() == *replica)
                && !self.splits.is_copying(*replica)
                && !self.members.is_coming(*replica)
                && !self.members.clearing.contains_key(replica)
                && !self.members.leaving.iter().any(|(_, leaving)| leaving == replica)
        };
        let gone = removed.map(|(replica, _)| *replica).filter(is_gone);
        let (replicas, unlogged): (Vec<_>, Vec<_>) = gone
            .partition(|replica| self.members.tombstones.contains(replica) || self.members.unlogged.contains(replica));
        for replica in unlogged {
            self.destroy(replica, outputs);
            self.members.unlogged.insert(replica);
        }
        if !replicas.is_empty() {
            self.tell_cluster(ClusterCommand::Gone { node, replicas }, outputs);
        }
    }

    /// A peer tells a fact for the meta shard's record.
    pub(super) fn cluster_told(&mut self, from: NodeId, command: ClusterCommand, outputs: &mut Vec<Output>) {
        let map = self.keeper.checked();
        let is_honest = match &command {
            ClusterCommand::Follow { shard, .. }
            | ClusterCommand::Divide { shard, .. }
            | ClusterCommand::Settle { shard, .. } => map.replicas_of(*shard).any(|place| place.node == from),
            ClusterCommand::Ready { shard, node } => {
                *node == from && map.replicas_of(*shard).any(|place| place.node == from)
            }
            ClusterCommand::Gone { node, .. } => *node == from,
            _ => false,
        };
        if !is_honest {
            return Self::refuse(from, None, NOT_ITS_OWN, outputs);
        }
        if self.leads_cluster() && self.keeper.map().members.level >= Level::MEMBERS {
            self.change_cluster(command);
        }
    }

    /// A client's change of the cluster. `Err` if the cluster's level is too low for it.
    pub(super) fn check_cluster_change(&mut self, command: &ClusterCommand) -> Result<(), Error> {
        if !self.leads_cluster() || self.keeper.map().members.level >= Level::MEMBERS {
            return Ok(());
        }
        let older = |node: &NodeId| *node != self.id && self.members.level_of(*node) < Some(Level::MEMBERS);
        let nodes = self.keeper.map().nodes.iter().map(|node| node.node);
        let mut older: Vec<NodeId> = nodes.filter(older).collect();
        if let ClusterCommand::Stand { node, standing: Standing::Leaving } = command {
            match self.leave_out(*node) {
                Ok(()) => older.clear(),
                Err(nodes) => older = nodes,
            }
        }
        if older.is_empty() {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the nodes are agreeing on what they all can do")
                .with(|detail| detail.retry_after_ms = Some(500)));
        }
        let names: Vec<_> = older.iter().map(ToString::to_string).collect();
        Err(Error::invalid(format!(
            "nodes {} are silent, or run an older version that can't do this; upgrade them first",
            names.join(", ")
        )))
    }

    /// The leader of a group orders a replica.
    pub(super) fn replica_ordered(
        &mut self,
        from: NodeId,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        outputs: &mut Vec<Output>,
    ) {
        let place = ReplicaPlace { replica, node: self.id };
        let map = self.keeper.checked();
        let is_named = |place: &ReplicaPlace| map.replicas_of(shard).any(|known| known == place);
        let is_planned = is_named(&place) && !map.map().members.removed.contains_key(&replica);
        if !is_planned || !map.replicas_of(shard).any(|known| known.node == from) {
            // The map here may be older than that of the leader.
            point!(ReplicaOrderedTooEarly);
            return self.keeper.ask_soon();
        }
        if !configuration.places().any(|known| known == place) || configuration.check().is_err() {
            return Self::refuse(from, Some(shard), "it orders a replica that is not in its group", outputs);
        }
        let is_here = self.replicas.get(shard).is_some() || self.splits.is_copying(replica);
        if is_here || self.members.tombstones.contains(&replica) {
            return;
        }
        self.create_empty(shard, replica, configuration, outputs);
    }

    /// Creates a replica without a state, which it gets from a peer. A crash may have left files of it, but not its
    /// creation in the log. They go first: the log would contradict them.
    pub(super) fn create_empty(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        outputs: &mut Vec<Output>,
    ) {
        if self.members.coming.insert(replica, (shard, configuration)).is_none() {
            if mutant!("GB3") {
                return self.create_cleared(replica, self.last_turn, outputs);
            }
            self.destroy(replica, outputs);
        }
    }

    /// Deletes the files of a replica that the log does not have.
    pub(super) fn destroy(&mut self, replica: ReplicaId, outputs: &mut Vec<Output>) {
        *self.members.clearing.entry(replica).or_default() += 1;
        outputs.push(Output::Checkpoint(Box::new(CheckpointJob::Destroy { replica })));
    }

    /// Creates a replica of which the disk has nothing left, if one is to come.
    pub(super) fn create_cleared(&mut self, replica: ReplicaId, now: Time, outputs: &mut Vec<Output>) {
        if let Some(left) = self.members.clearing.get_mut(&replica) {
            *left -= 1;
            if *left > 0 {
                // Another deletion follows, and would take the new files.
                return;
            }
            self.members.clearing.remove(&replica);
        }
        let Some((shard, configuration)) = self.members.coming.remove(&replica) else { return };
        let is_here = self.replicas.get(shard).is_some() || self.members.tombstones.contains(&replica);
        let map = self.keeper.checked();
        let is_named = map.replicas_of(shard).any(|place| place.replica == replica);
        if is_here || !is_named || map.map().members.removed.contains_key(&replica) {
            return;
        }
        point!(ReplicaCreated);
        self.open_empty(shard, replica, configuration, now, outputs);
    }

    /// Logs the creation of a replica without a state, and starts it.
    pub(super) fn open_empty(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let (hard_state, boundary) = (HardState::default(), Boundary { configuration, ..Boundary::default() });
        self.batcher.push(vec![Record::Create { shard, replica, hard_state, boundary: boundary.clone() }]);
        let opening = ReplicaOpening {
            shard,
            recovered: RecoveredShard { replica, boundary, ..RecoveredShard::default() },
            checkpoint: None,
            initial: None,
            seed: replica_seed(self.seed, shard),
        };
        match Replica::open(opening, &self.settings) {
            Ok(opened) => {
                self.replicas.insert(shard, opened);
                self.with_replica(shard, now, outputs, |replica, cx| replica.load(cx));
                self.dirty(shard);
                outputs.push(Output::Notice(Notice::ReplicaCreated { shard, replica }));
            }
            Err(bad) => outputs.push(Output::Notice(Notice::Quarantined { shard, reason: bad.0 })),
        }
    }

    /// Removes the replicas that the map lists as removed.
    fn remove_replicas(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let is_removed = |replica: &&Replica| replica.is_removed(self.keeper.checked());
        let gone: Vec<_> =
            self.replicas.values().filter(is_removed).map(|replica| (replica.shard(), replica.id())).collect();
        for (shard, replica) in gone {
            point!(ReplicaRemoved);
            self.with_replica(shard, now, outputs, |replica, cx| replica.retire(cx));
            self.tables_bytes_now -= self.replicas.remove(shard).map_or(0, |replica| replica.table_bytes());
            let block = self.batcher.push(vec![Record::Tombstone { shard, replica }]);
            self.members.leaving.push((block, replica));
            self.members.tombstones.insert(replica);
            self.dirty.retain(|dirty| *dirty != shard);
            self.unfinished.retain(|unfinished| *unfinished != shard);
            outputs.push(Output::Notice(Notice::ReplicaRemoved { shard, replica }));
        }
    }

    /// Deletes the files of replicas whose tombstones are synced.
    pub(super) fn delete_removed(&mut self, synced: BatchNumber, outputs: &mut Vec<Output>) {
        self.members.leaving.retain(|(block, replica)| {
            let is_synced = *block <= synced || mutant!("GA5b");
            if is_synced {
                outputs.push(Output::Checkpoint(Box::new(CheckpointJob::Destroy { replica: *replica })));
            }
            !is_synced
        });
    }
}
