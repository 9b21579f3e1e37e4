//! The observer reports facts about replicas to the checkers of [`crate::invariants`], and records the clients'
//! history.
//!
//! It does not trust a node's own account. The contents of a log are taken from the batches that the node hands to its
//! disk ([`disks`]), and its promises from the messages that it sends. Only the applied entries come from the node's
//! report ([`outputs`]), and the checkers compare these with all other replicas and with a model. [`states`] reports
//! the digests of whole states.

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
    types::{Digest, Key, LogIndex, META_SHARD, ReplicaId, ShardId, Term},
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

/// The checkers, with the knowledge about replicas that their facts need.
pub struct Observer {
    checkers: Checkers,
    /// The calls and answers of all clients.
    pub history: History,
    /// The event from which on clients read every key for the last time.
    pub final_reads_from: u64,
    now: Moment,
    /// The configurations that the shards' groups have had.
    pub(crate) groups: ConfigurationHistory,
    /// The bases that were sent to replicas.
    pub(crate) bases: BaseSentOnce,
    /// The times of entries, reads and cuts.
    pub(crate) moments: CutOrderChecker,
    /// The pace at which files were sent.
    pub(crate) repair_rate: RepairRate,
    /// Changes of configurations that stand in some log and are not known to be committed.
    changes: BTreeMap<(ShardId, LogIndex, Term), ConfigurationChange>,
    /// The last reported state of the replica of each node and shard. Another replica of the shard may come to the node
    /// later; then nothing of the earlier one is left here.
    replicas: Vec<ObservedReplica>,
    /// The replica of each node and shard whose records the log was given last, and the one whose records it has synced
    /// last. Records of a removed replica may wait for the disk while the next one is there already.
    logged: Vec<(ReplicaId, ReplicaId)>,
    /// For each node: the shards whose records in the batch that is being written were not reported.
    unreported: Vec<Vec<ShardId>>,
    shards: usize,
    /// The last entry of each shard that was reported as committed.
    committed: Vec<LogIndex>,
    /// The replica whose whole state was compared last.
    last_compared: usize,
    /// The level that a recovery has given the cluster, if there was one.
    recovered_level: Level,
    /// All committed entries, if they are kept.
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
    /// An observer at the beginning of a run.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let shards = plan.shards_max() as usize + 1;
        // The limit in simulated time, for the slowest clock of the plan.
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
            recovered_level: Level::FIRST,
            kept: None,
        }
    }

    /// Moves on to the next event.
    pub fn advance(&mut self, micros: u64) {
        self.now.event += 1;
        self.now.micros = micros;
    }

    /// The present moment.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.now
    }

    /// A new moment for a call or an answer, so that no two happen at once.
    pub fn own_moment(&mut self) -> Moment {
        self.now.event += 1;
        self.now
    }

    /// The digests of all states that were committed so far.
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

    /// The known facts about a replica. They are reset if the node had another replica of the shard before.
    fn known_as(&mut self, place: ReplicaLocation) -> &mut ObservedReplica {
        let known = self.known(place.node.0 as usize - 1, place.shard);
        if known.view.place != place {
            *known =
                ObservedReplica { view: ReplicaView { place, ..ReplicaView::default() }, ..ObservedReplica::default() };
        }
        known
    }

    /// The highest index that a replica is known to hold for committed.
    #[must_use]
    pub fn committed(&self, node: usize, shard: ShardId, replica: ReplicaId) -> LogIndex {
        let known = &self.replicas[node * self.shards + shard.0 as usize];
        if known.view.place.replica == replica { known.committed } else { LogIndex(0) }
    }

    /// Whether the shard's group has a single replica. Its log counts only once it is synced: such a replica may lead before
    /// its vote is synced, lose both in a crash, and lead again in the same term. No other node has seen anything of it.
    fn has_single_replica(&self, shard: ShardId) -> bool {
        self.groups.newest(shard).is_some_and(|configuration| configuration.nodes.len() == 1)
    }

    /// The map of the cluster, as the meta shard's entries have made it; `None` while the cluster's level is the first.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        self.checkers.model().map()
    }

    /// Whether a shard has records that are left of one that was split off.
    #[must_use]
    pub fn has_leftovers(&self, shard: ShardId) -> bool {
        self.checkers.model().has_leftovers(shard)
    }

    /// The header of a shard of users' keys, by its committed entries.
    pub fn header(&self, shard: ShardId) -> Option<&StateHeader> {
        self.checkers.model().header(shard)
    }

    /// For each split, the greatest size that its shard had with the arc that was cut.
    #[must_use]
    pub fn sizes_at_splits(&self) -> Vec<u64> {
        self.checkers.model().sizes_at_splits()
    }

    /// Takes the effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, Effect)> {
        self.checkers.take_effects()
    }

    /// A key that still waits for its deadline.
    #[must_use]
    pub fn key_with_deadline(&self, is_judged: impl Fn(&Key) -> bool) -> Option<&Key> {
        self.checkers.model().key_with_deadline(is_judged)
    }

    /// All deadlines that no shard has expired yet.
    #[must_use]
    pub fn deadlines(&self) -> Vec<crate::invariants::model::Deadline<'_>> {
        self.checkers.model().deadlines()
    }

    /// Describes a lock that is held or listed.
    #[must_use]
    pub fn leftover_lock(&self) -> Option<String> {
        self.checkers.model().leftover_lock()
    }

    /// The level of a shard's state.
    #[must_use]
    pub fn level(&self, shard: ShardId) -> Option<Level> {
        self.checkers.model().level(shard)
    }

    /// The level of the cluster, by the meta shard's committed entries or by a recovery.
    pub(crate) fn cluster_level(&self) -> Level {
        self.level(META_SHARD).unwrap_or_default().max(self.recovered_level)
    }

    /// Judges the properties that concern the whole run.
    ///
    /// # Errors
    /// The first property that does not hold.
    pub fn finish(&self, shards: &BTreeMap<Name, ShardId>) -> Result<(), Violation> {
        self.moments.finish().map_err(|what| Violation { property: moment::NAME, what, at: self.now })?;
        let shard_of = |key: &Name| shards.get(key).copied().unwrap_or_default();
        self.checkers.finish(&self.history, self.final_reads_from, shard_of)
    }

    /// The digest that the model has for a shard at an index, if the index is committed.
    #[must_use]
    pub fn digest_at(&self, shard: ShardId, index: LogIndex) -> Option<Digest> {
        self.checkers.model().digest_at(shard, index)
    }

    /// The outcomes that the model has for the commands at an index, if the index is committed.
    #[must_use]
    pub fn outcomes_at(&self, shard: ShardId, index: LogIndex) -> Option<&[CommandOutcome]> {
        self.checkers.model().outcomes_at(shard, index)
    }

    /// Notes that a replica's state now stands at this index.
    pub(crate) fn state_begins(&mut self, node: usize, shard: ShardId, index: LogIndex) -> ReplicaLocation {
        let known = self.known(node, shard);
        known.view.applied = index;
        known.view.place
    }

    /// Keeps all entries that are committed from now on.
    pub(crate) fn keep_committed(&mut self) {
        self.kept.get_or_insert_default();
    }

    /// The committed entries of a shard, if they are kept.
    pub(crate) fn kept_entries(&self, shard: ShardId) -> &[CommittedEntry] {
        self.kept.as_ref().and_then(|kept| kept.get(&shard)).map_or(&[], Vec::as_slice)
    }

    /// The cluster goes on after a loss of committed entries, with one replica of each shard. Replicas are compared with this
    /// model from now on.
    pub(crate) fn begin_incarnation(&mut self, map: &ShardMap, model: Model) {
        // The map has the result of all changes in the kept logs, so these must not count again.
        let last = |shard| LogIndex(model.next(shard).0 - 1);
        self.groups = ConfigurationHistory::beginning_at(map, last);
        self.recovered_level = map.members.level;
        self.changes.clear();
        self.moments = CutOrderChecker::default();
        self.replicas.fill(ObservedReplica::default());
        self.logged.fill((ReplicaId(0), ReplicaId(0)));
        self.unreported.iter_mut().for_each(Vec::clear);
        self.committed = (0..self.shards as u64).map(ShardId).map(last).collect();
        self.checkers.judge_after_loss(model);
    }

    fn report(&mut self, fact: &Fact) -> Result<(), Violation> {
        if let Some((kept, (shard, committed))) = self.kept.as_mut().zip(CommittedEntry::of(fact)) {
            kept.entry(shard).or_default().push(committed);
        }
        self.checkers.check(self.now, fact)
    }
}

impl World {
    /// Reports one fact, and ends the run if a property does not hold.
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
