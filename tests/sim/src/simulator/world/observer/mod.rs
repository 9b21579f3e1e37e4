//! The observer reports facts about replicas to the checkers in [`crate::invariants`], and records the clients'
//! history.
//!
//! It doesn't trust a node's own status reports. Log contents are derived from the batches that the node submits to its
//! disk ([`disks`]), and the node's Raft promises from the messages that it sends. Only the applied entries are taken
//! from the node's own report ([`outputs`]), and the checkers compare those with all other replicas and with a
//! reference model. [`states`] reports the digests of entire replica states.

pub(crate) mod committed;
mod cuts;
mod disks;
mod outputs;
mod states;

use std::collections::BTreeMap;

use kv_core::{
    command::CommandOutcome,
    configuration::ConfigurationChange,
    level::Level,
    shard_map::ShardMap,
    state::record::StateHeader,
    types::{Digest, Key, LogIndex, ReplicaId, ShardId, Term},
};
use kv_judge::{
    consistency::Violation,
    history::{History, Moment, Name},
};

use self::committed::CommittedEntry;
use super::{World, cluster::machine::bootstrap_record};
use crate::{
    invariants::{
        Checkers,
        data::moment::{self, CutOrderChecker},
        facts::{Bounds, Fact, ReplicaLocation, ReplicaView, groups::ConfigurationHistory},
        model::{Effect, Model},
        shards::{base_sent_once::BaseSentOnce, repair_rate::RepairRate},
    },
    simulator::plan::Plan,
};

/// Observes a simulated cluster. Holds the invariant checkers, and the per-replica state needed to derive facts for
/// them.
pub struct Observer {
    checkers: Checkers,
    /// The requests and responses of all clients.
    pub history: History,
    /// The event number at which the clients begin their final read of every key.
    pub final_reads_from: u64,
    now: Moment,
    /// The history of each shard's Raft group configurations.
    pub(crate) groups: ConfigurationHistory,
    /// Checks that a replica move sends the checkpoint's base file (its full copy of the state) only once.
    pub(crate) bases: BaseSentOnce,
    /// Checks that each snapshot or backup captures a single point in time, consistent with the real-time order of log
    /// entries and reads.
    pub(crate) moments: CutOrderChecker,
    /// Checker for the rate at which checkpoint files are sent between nodes.
    pub(crate) repair_rate: RepairRate,
    /// Configuration changes that appear in some replica's Raft log but aren't yet known to be committed.
    changes: BTreeMap<(ShardId, LogIndex, Term), ConfigurationChange>,
    /// The last observed state of each replica, indexed by node and shard. An element is reset when the node gets a new
    /// replica of the same shard.
    replicas: Vec<ObservedReplica>,
    /// For each node and shard, the replica that last submitted records to the WAL, and the replica whose records were
    /// last synced. The two differ if a replica was replaced while the old replica's records were still waiting to be
    /// synced.
    logged: Vec<(ReplicaId, ReplicaId)>,
    /// For each node, the shards whose records in the in-flight WAL batch haven't been reported to the checkers yet.
    unreported: Vec<Vec<ShardId>>,
    shards: usize,
    /// For each shard, the index of the last entry that was reported as committed.
    committed: Vec<LogIndex>,
    /// The index of the replica whose full state was last compared with the reference model. Replicas are compared in
    /// round-robin order.
    last_compared: usize,
    /// All committed entries of each shard, or `None` if the scenario doesn't retain them.
    kept: Option<BTreeMap<ShardId, Vec<CommittedEntry>>>,
}

#[derive(Clone, Debug, Default)]
struct ObservedReplica {
    view: ReplicaView,
    appended: LogIndex,
    committed: LogIndex,
    promised: Term,
}

impl Observer {
    /// Creates an observer for the start of a run.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let shards = plan.shards_max() as usize + 1;
        // Convert the limit to simulated time, assuming the slowest clock that the plan allows.
        let uncommitted_micros_max =
            (plan.settings.async_micros_max * 1_000_000).div_ceil(1_000_000 - plan.slow_ppm_max()) + 1;
        let bounds = Bounds {
            uncommitted_micros_max,
            uncommitted_commands_max: plan.settings.async_commands_max,
            uncommitted_bytes_max: plan.settings.async_bytes_max as u64,
            sessions: plan.settings.session_bounds,
        };

        let layout = bootstrap_record(plan).layout();
        let checkers = Checkers::new(bounds, &layout);
        let machines = plan.machines() as usize;
        Self {
            groups: ConfigurationHistory::new(&layout),
            bases: BaseSentOnce::default(),
            moments: CutOrderChecker::default(),
            repair_rate: RepairRate::default(),
            changes: BTreeMap::new(),
            unreported: vec![Vec::new(); machines],
            committed: (0..shards as u64).map(|shard| LogIndex(checkers.model().next(ShardId(shard)).0 - 1)).collect(),
            checkers,
            final_reads_from: u64::MAX,
            history: History::default(),
            now: Moment::default(),
            replicas: vec![ObservedReplica::default(); machines * shards],
            logged: vec![(ReplicaId(0), ReplicaId(0)); machines * shards],
            shards,
            last_compared: 0,
            kept: None,
        }
    }

    /// Advances the observer to the next event, which occurs at the simulated time `micros`.
    pub fn advance(&mut self, micros: u64) {
        self.now.event += 1;
        self.now.micros = micros;
    }

    /// Returns the current event number and simulated time.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.now
    }

    /// Returns a unique logical timestamp for a client request or response. It advances the event counter, so that no
    /// two requests or responses appear simultaneous.
    pub fn own_moment(&mut self) -> Moment {
        self.now.event += 1;
        self.now
    }

    /// Returns the model's digest of every shard state committed so far, by shard and log index.
    #[must_use]
    pub fn digests(&self) -> BTreeMap<(ShardId, LogIndex), Digest> {
        self.checkers.model().digests()
    }

    fn known(&mut self, node: usize, shard: ShardId) -> &mut ObservedReplica {
        &mut self.replicas[node * self.shards + shard.0 as usize]
    }

    fn place(&mut self, node: usize, shard: ShardId) -> ReplicaLocation {
        self.known(node, shard).view.place
    }

    fn logged(&mut self, node: usize, shard: ShardId) -> &mut (ReplicaId, ReplicaId) {
        &mut self.logged[node * self.shards + shard.0 as usize]
    }

    /// Returns the observer's record of the replica at `place`. If the record describes an earlier replica of the same
    /// shard on that node, it is reset first.
    fn known_as(&mut self, place: ReplicaLocation) -> &mut ObservedReplica {
        let known = self.known(place.node.0 as usize - 1, place.shard);
        if known.view.place != place {
            *known =
                ObservedReplica { view: ReplicaView { place, ..ReplicaView::default() }, ..ObservedReplica::default() };
        }
        known
    }

    /// Returns the highest log index that a replica is known to consider committed, or 0 if it isn't the node's current
    /// replica of the shard.
    #[must_use]
    pub fn committed(&self, node: usize, shard: ShardId, replica: ReplicaId) -> LogIndex {
        let known = &self.replicas[node * self.shards + shard.0 as usize];
        if known.view.place.replica == replica { known.committed } else { LogIndex(0) }
    }

    /// Returns whether the shard's Raft group has only one replica.
    ///
    /// The checkers only see such a replica's log once it is synced. Before that, a crash can erase both the replica's
    /// vote and its entries. It may then lead again in the same term, without any other node noticing.
    fn has_single_replica(&self, shard: ShardId) -> bool {
        self.groups.newest(shard).is_some_and(|configuration| configuration.nodes.len() == 1)
    }

    /// Returns the shard map according to the meta shard's committed entries, or `None` while the cluster is at feature
    /// level 1.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        self.checkers.model().map()
    }

    /// Returns whether a shard still stores leftover records of a child that was split off from it.
    #[must_use]
    pub fn has_leftovers(&self, shard: ShardId) -> bool {
        self.checkers.model().has_leftovers(shard)
    }

    /// Returns the state header of a data shard according to its committed entries.
    pub fn header(&self, shard: ShardId) -> Option<&StateHeader> {
        self.checkers.model().header(shard)
    }

    /// Returns the parent shard's peak size in bytes for each shard split. The peak covers the time since the parent
    /// was created or last split.
    #[must_use]
    pub fn sizes_at_splits(&self) -> Vec<u64> {
        self.checkers.model().sizes_at_splits()
    }

    /// Removes and returns the effects of the commands committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, Effect)> {
        self.checkers.take_effects()
    }

    /// Returns a key that has an expiry deadline and hasn't expired yet, considering only keys accepted by
    /// `is_selected`.
    #[must_use]
    pub fn key_with_deadline(&self, is_selected: impl Fn(&Key) -> bool) -> Option<&Key> {
        self.checkers.model().key_with_deadline(is_selected)
    }

    /// Returns the deadlines of all keys that their shards haven't expired yet.
    #[must_use]
    pub fn deadlines(&self) -> Vec<crate::invariants::model::Deadline<'_>> {
        self.checkers.model().deadlines()
    }

    /// Describes a transaction lock that wasn't fully cleaned up: it is still held, or its transaction's primary shard
    /// still lists it as committed. Returns `None` if there is no such lock.
    #[must_use]
    pub fn leftover_lock(&self) -> Option<String> {
        self.checkers.model().leftover_lock()
    }

    /// Returns the feature level of a shard's committed state.
    #[must_use]
    pub fn level(&self, shard: ShardId) -> Option<Level> {
        self.checkers.model().level(shard)
    }

    /// Checks the properties that apply to the run as a whole.
    ///
    /// # Errors
    /// Returns the first violated property.
    pub fn finish(&self, shards: &BTreeMap<Name, ShardId>) -> Result<(), Violation> {
        self.moments.finish().map_err(|what| Violation { property: moment::NAME, what, at: self.now })?;
        let shard_of = |key: &Name| shards.get(key).copied().unwrap_or_default();
        self.checkers.finish(&self.history, self.final_reads_from, shard_of)
    }

    /// Returns the model's state digest for a shard at a log index, or `None` if the index isn't committed.
    #[must_use]
    pub fn digest_at(&self, shard: ShardId, index: LogIndex) -> Option<Digest> {
        self.checkers.model().digest_at(shard, index)
    }

    /// Returns the model's outcomes for the commands at a log index, or `None` if the index isn't committed.
    #[must_use]
    pub fn outcomes_at(&self, shard: ShardId, index: LogIndex) -> Option<&[CommandOutcome]> {
        self.checkers.model().outcomes_at(shard, index)
    }

    /// Records that a replica's state was reset to the given applied index, and returns the replica's location.
    pub(crate) fn state_begins(&mut self, node: usize, shard: ShardId, index: LogIndex) -> ReplicaLocation {
        let known = self.known(node, shard);
        known.view.applied = index;
        known.view.place
    }

    /// Starts retaining all entries that are committed from now on.
    pub(crate) fn keep_committed(&mut self) {
        self.kept.get_or_insert_default();
    }

    /// Returns the retained committed entries of a shard. The result is empty unless `keep_committed` was called.
    pub(crate) fn kept_entries(&self, shard: ShardId) -> &[CommittedEntry] {
        self.kept.as_ref().and_then(|kept| kept.get(&shard)).map_or(&[], Vec::as_slice)
    }

    /// Resets the observer after a disaster recovery. The recovery leaves one replica of each shard, and may lose
    /// committed entries. `model` is the reference model with which replicas are compared from now on.
    pub(crate) fn begin_incarnation(&mut self, map: &ShardMap, model: Model) {
        // The map already reflects all configuration changes in the surviving logs, so they must not be applied again.
        let last = |shard| LogIndex(model.next(shard).0 - 1);
        self.groups = ConfigurationHistory::beginning_at(map, last);
        self.changes.clear();
        self.moments = CutOrderChecker::default();
        self.replicas.fill(ObservedReplica::default());
        self.logged.fill((ReplicaId(0), ReplicaId(0)));
        self.unreported.iter_mut().for_each(Vec::clear);
        self.committed = (0..self.shards as u64).map(ShardId).map(last).collect();
        self.checkers.reset_after_loss(model);
    }

    fn report(&mut self, fact: &Fact) -> Result<(), Violation> {
        if let Some((kept, (shard, committed))) = self.kept.as_mut().zip(CommittedEntry::of(fact)) {
            kept.entry(shard).or_default().push(committed);
        }
        self.checkers.check(self.now, fact)
    }
}

impl World {
    /// Reports one fact to the checkers, and fails the run if it violates a property.
    pub(crate) fn report_fact(&mut self, fact: &Fact) {
        if let Err(violation) = self.observer.report(fact) {
            self.failure.get_or_insert(violation);
        }
    }

    fn report_facts(&mut self, facts: &mut Vec<Fact>) {
        for fact in facts.drain(..) {
            if let Err(violation) = self.observer.report(&fact) {
                self.failure.get_or_insert(violation);
            }
        }
    }
}
