//! Recovery of a cluster that has lost a majority for good, from the data directories that are left.
//!
//! For each shard the replica with the newest log is kept ([`Recovery::plan`]): the highest term of a last entry, then
//! the highest index. Nothing is rewritten. Ordinary entries are appended to its log, in a term of their own, after
//! which this replica alone votes, and a hard state that commits them ([`Recovery::records`]). All other replicas get
//! tombstones, and the cluster makes new ones once it runs. A shard of which nothing is left begins anew, empty.
//! [`arcs`] settles the splits that were under way.
//!
//! All that was committed without the replica that is kept can be lost. And the uncommitted entries at the end of its
//! log are committed now, among them writes whose callers were told that they did not happen.
//!
//! Invariant: nothing is lost of a shard of which a majority of the voters is left. The newest log of a majority has
//! all that was committed. Older copies of directories, and lost or truncated logs, don't count for that.
//!
//! [`execute_recovery`] does it on the disks, so that it can be interrupted at any time.

mod arcs;
mod lost_log;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use self::arcs::{Extent, commands, divide_ring};
pub use self::{
    lost_log::read_checkpoints,
    steps::{Disks, RecoveryError, execute_recovery, read_surviving_node},
};

use crate::{
    membership::{bootstrap::BootstrapRecord, identity::Starts},
    model::{
        backup::NotesUpdate,
        command::{ClusterCommand, Command, encode_batch},
        configuration::{Configuration, ConfigurationChange, ConfigurationStep},
        leap::{LEAP_MIN, Leap},
        level::Level,
        shard_map::{Arc, CheckedMap, ReplicaPlace, ShardMap, ShardRow, Standing},
        types::{Epoch, LogIndex, META_SHARD, MapVersion, NodeId, RECOVERY_BUMP, ReplicaId, SessionId, ShardId, Term},
    },
    replica::consensus::change_of,
    state::record::{Footer, SESSION_BITS, StateHeader},
    storage::log::record::{Boundary, EntryKind, HardState, LogEntry, Record, Recovered, RecoveredShard},
};

/// By how much terms rise. Far more elections than the lost nodes can have held, and far fewer than a new replica
/// accepts to be behind.
const TERM_BUMP: u64 = 1 << 24;
/// Without a clock, a lost shard begins anew at so many revisions for each recovery. Nobody knows how far that one had
/// come.
const REVISIONS_PER_RECOVERY: u64 = 1 << 48;

/// The shard in the tombstones of replicas whose shard nobody knows any more.
const FORGOTTEN_SHARD: ShardId = ShardId(u32::MAX as u64);

/// The data directory of one node that is left.
#[derive(Clone, Debug)]
pub struct SurvivingNode {
    /// The node.
    pub node: NodeId,
    /// The content of its log.
    pub recovered: Recovered,
    /// The newest checkpoint of each replica of which all files are whole.
    pub checkpoints: BTreeMap<ReplicaId, Footer>,
    /// The [damaged checkpoints](crate::checkpoint::Verified::damaged) of each replica.
    pub damaged: BTreeMap<ReplicaId, Vec<String>>,
    /// The replicas of which files are [skipped](crate::checkpoint::Verified::skipped), with the reasons.
    pub skipped: BTreeMap<ReplicaId, Vec<String>>,
    /// The shards whose [logs are truncated](crate::checkpoint::Verified::is_log_truncated).
    pub truncated: BTreeSet<ShardId>,
    /// The starts that the directory knows.
    pub starts: Starts,
    /// Whether its log is gone or damaged, so that `recovered` only [describes its checkpoints](read_checkpoints).
    pub has_lost_log: bool,
}

impl SurvivingNode {
    /// The revision of a replica at the end of its log, without the writes since its checkpoint.
    #[must_use]
    pub fn least_revision(&self, recovered: &RecoveredShard) -> u64 {
        let header = self.checkpoints.get(&recovered.replica).map(|footer| &footer.header);
        let later = recovered.entries.iter().filter(|entry| header.is_none_or(|header| entry.index > header.index));
        let stored = header.map_or(0, |header| header.revision.0);
        later.flat_map(commands).fold(stored, |revision, command| match command {
            Command::Recover { bump: Some(bump), .. } => bump.from(revision),
            Command::Note(note) => revision.max(note.floor.min(NotesUpdate::FLOOR_MAX).0),
            _ => revision,
        })
    }
}

/// The future of a cluster of which these directories are left.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// All shards, ascending.
    pub shards: Vec<ShardRecovery>,
    /// The nodes that the cluster goes on without.
    pub lost: Vec<NodeId>,
    /// Nodes whose directory is an older copy. It may lack entries that the node had.
    pub copies: Vec<NodeId>,
    /// The map from which the cluster goes on.
    pub map: ShardMap,
    /// The replicas that a node may make by itself, or have files of, although its log has no record of them.
    pub placed: BTreeMap<ReplicaPlace, ShardId>,
    /// The number of shards at the founding.
    pub founded_shards: u32,
}

/// The future of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRecovery {
    /// The shard.
    pub shard: ShardId,
    /// The replica that goes on.
    pub place: ReplicaPlace,
    /// What is left of the shard.
    pub left: Left,
}

/// What is left of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Left {
    /// All that was ever committed.
    Everything {
        /// Entries that may not have been committed, and are now.
        undecided: u64,
    },
    /// All up to the last entry of the replica that is kept. Later entries may have been committed without it.
    UpTo {
        /// The last entry.
        last: LogIndex,
        /// Entries that may not have been committed, and are now.
        undecided: u64,
        /// How many voters are left.
        voters_left: usize,
        /// How many there were.
        voters: usize,
    },
    /// Nothing: the shard begins anew, empty.
    Nothing,
}

/// A replica that may go on.
struct Candidate<'a> {
    place: ReplicaPlace,
    recovered: &'a RecoveredShard,
    configuration: Configuration,
    /// Term and index of its last entry.
    last: (Term, LogIndex),
    /// Whether the node's log, which all its shards share, has lost synced entries.
    may_miss_entries: bool,
    /// `None` in the meta shard.
    extent: Option<Extent>,
}

impl Candidate<'_> {
    /// The candidate with the highest rank goes on. As in an election, the newest log wins and not the longest: a long
    /// one of an old term may hold entries that a later leader has replaced.
    fn rank(&self) -> (Term, LogIndex) {
        self.last
    }
}

impl Recovery {
    /// Decides what becomes of each shard. `map` is the newest map that any of the directories has stored; without one
    /// it is that of the founding.
    #[must_use]
    pub fn plan(record: &BootstrapRecord, map: Option<&ShardMap>, survivors: &[SurvivingNode]) -> Self {
        let initial_map = record.layout();
        let newest = map.filter(|map| CheckedMap::new((*map).clone()).is_ok()).unwrap_or(&initial_map);
        let is_left = |node: NodeId| survivors.iter().any(|left| left.node == node);
        let is_member = |node: NodeId| newest.members.standing(node) != Standing::Removed;
        let known = newest.nodes.iter().map(|node| node.node);
        let lost = known.filter(|node| !is_left(*node) && is_member(*node)).collect();
        let copies: Vec<NodeId> =
            survivors.iter().filter(|left| is_older_copy(left, survivors)).map(|left| left.node).collect();

        // The lost nodes may have given out replica ids that no directory here knows, so new ids leap far ahead.
        let mut next_replica = highest_replica(newest, survivors).0 + RECOVERY_BUMP / 2;
        let mut held: BTreeMap<NodeId, usize> = survivors.iter().map(|left| (left.node, 0)).collect();
        let mut shards: Vec<ShardRecovery> = Vec::new();

        // The logs say which shards exist, not the map: it may be from before a split.
        let logged: BTreeSet<ShardId> =
            survivors.iter().flat_map(|left| left.recovered.shards.keys().copied()).collect();
        let candidates: BTreeMap<_, _> =
            logged.iter().map(|shard| (*shard, candidates(*shard, &initial_map, survivors))).collect();
        let best = |shard: ShardId| candidates.get(&shard)?.iter().max_by_key(|candidate| candidate.rank());
        let extents = logged.iter().filter_map(|shard| Some((*shard, best(*shard)?.extent.as_ref()?)));

        // An older copy of a directory may have a shard whose arc another one took back in an earlier recovery.
        let incarnation = |shard: ShardId| best(shard).map(|best| best.last.0.0 / TERM_BUMP);
        let all: Vec<_> = extents.collect();
        let extents = all.iter().copied().filter(|(shard, own)| {
            !all.iter().any(|(other, extent)| {
                (extent.arc.first..=extent.last_complete_position()).contains(&own.arc.first)
                    && incarnation(*other) > incarnation(*shard)
            })
        });

        let splits = extents.clone().flat_map(|(_, extent)| &extent.splits).chain(newest.members.splits.values());
        let named = newest.shards.iter().map(|row| row.shard).chain(splits.clone().map(|split| split.child));
        let arcs = divide_ring(newest, extents, named.chain(logged.iter().copied()).max().unwrap_or_default());

        for shard in std::iter::once(META_SHARD).chain(arcs.keys().copied()) {
            let (place, left) = match best(shard) {
                Some(best) => (best.place, surviving_data_of(best, arcs.get(&shard), &candidates[&shard], &copies)),
                // Nothing is left of this shard. It begins anew on the node that has got the fewest shards so far.
                None => {
                    next_replica += 1;
                    let emptiest = held.iter().min_by_key(|(_, shards)| **shards).map(|(node, _)| *node);
                    let node = emptiest.unwrap_or_default();
                    (ReplicaPlace { replica: ReplicaId(next_replica), node }, Left::Nothing)
                }
            };
            *held.entry(place.node).or_default() += 1;
            shards.push(ShardRecovery { shard, place, left });
        }

        let map = map_after(newest, &shards, &arcs, is_left);

        // Replicas that a log does not name yet get tombstones too, so all replicas that a map has placed are
        // collected.
        let groups = initial_map.shards.iter().chain(&newest.shards).map(|row| (row.shard, &row.replicas));
        let plans =
            newest.members.plans.iter().flat_map(|(shard, plan)| [(*shard, &plan.replicas), (*shard, &plan.others)]);
        let groups = groups.chain(plans).chain(splits.map(|split| (split.child, &split.replicas)));
        let removed =
            newest.members.removed.iter().map(|(&replica, &node)| (ReplicaPlace { replica, node }, FORGOTTEN_SHARD));
        let mut placed: BTreeMap<_, _> = removed.collect();
        placed.extend(groups.flat_map(|(shard, places)| places.iter().map(move |place| (*place, shard))));
        Self { shards, lost, copies, map, placed, founded_shards: record.shards }
    }

    /// Lets the map's version leap by the clock, and not by a constant. The revisions of all shards follow it.
    #[must_use]
    pub fn at(mut self, bump: Leap) -> Self {
        self.map.version.0 = bump.past(self.map.version.0 - RECOVERY_BUMP);
        // The clock's seconds put the rows above those of an earlier recovery from the same copy.
        let seconds = (bump.floor / 1_000_000).min(RECOVERY_BUMP / 2);
        self.map.shards.iter_mut().for_each(|row| row.epoch.0 += seconds);
        self
    }

    /// The states of shards that begin anew on this node. Their files must be durable before any record is.
    #[must_use]
    pub fn first_states(&self, node: NodeId) -> Vec<(ReplicaId, StateHeader)> {
        let anew = self.shards.iter().filter(|shard| shard.place.node == node && shard.left == Left::Nothing);
        anew.map(|shard| (shard.place.replica, self.first_state(shard))).collect()
    }

    /// The state of a shard that begins anew. Its terms are above those of all earlier incarnations. Its first command
    /// lets the revisions leap.
    #[must_use]
    pub fn first_state(&self, &ShardRecovery { shard, place, .. }: &ShardRecovery) -> StateHeader {
        let first = first_boundary(place, self.recoveries());
        let is_split_off = shard.0 > u64::from(self.founded_shards);
        let sessions_from = if is_split_off { shard.0 << SESSION_BITS } else { 0 };
        StateHeader {
            index: first.index,
            term: first.term,
            arc: self.arc(shard),
            epoch: Epoch(1),
            last_session: SessionId(sessions_from),
            terms: vec![(first.term, first.index)],
            configurations: vec![(first.index, first.configuration)],
            level: Level::NEWEST,
            ..StateHeader::default()
        }
    }

    /// The number of recoveries, with this one.
    fn recoveries(&self) -> u64 {
        self.map.recoveries()
    }

    /// The leap of a shard's revisions. `term` is the last one that its replica knew.
    fn revision_bump_for(&self, shard: ShardId, term: Term, least_revision: u64) -> Leap {
        let Leap { floor, step } = Leap::behind(self.map.version.0);
        if floor == 0 && self.shards.iter().any(|kept| kept.shard == shard && kept.left == Left::Nothing) {
            return Leap { floor: REVISIONS_PER_RECOVERY.saturating_mul(self.recoveries()), step };
        }

        let step = if least_revision < floor {
            // A replica takes the step if it is close to the floor. This step ends there too, but for the writes in the
            // log. A longer one would pass the clock, and a later recovery from a copy would give lower revisions.
            (floor - least_revision).min(LEAP_MIN)
        } else {
            // Without a clock, an older copy of a directory makes up for the recoveries that it has missed.
            let missed = self.recoveries().saturating_sub(term.0 / TERM_BUMP + 1);
            step + missed * RECOVERY_BUMP
        };
        Leap { floor, step }
    }

    /// The arc of a shard; `None` for the meta shard.
    #[must_use]
    pub fn arc(&self, shard: ShardId) -> Option<Arc> {
        self.map.shards.iter().find(|row| row.shard == shard)?.arc
    }

    /// The records for the log of a node, by shard: first those after which the kept replicas go on, then those that
    /// remove all others.
    #[must_use]
    pub fn records(&self, survivor: &SurvivingNode) -> [Vec<Vec<Record>>; 2] {
        let kept = |shard: ShardId| self.shards.iter().find(|kept| kept.shard == shard);
        let is_kept =
            |shard: ShardId, replica: ReplicaId| kept(shard).is_some_and(|kept| kept.place.replica == replica);

        let mut go_on = Vec::new();
        let mut removed = Vec::new();
        for (shard, recovered) in &survivor.recovered.shards {
            if is_kept(*shard, recovered.replica) {
                go_on.push(self.sole_voter_records(*shard, recovered, survivor));
            } else {
                removed.push(vec![Record::Tombstone { shard: *shard, replica: recovered.replica }]);
            }
        }

        // A map or the founding record names these replicas, but this log does not. Without a tombstone the node could
        // create them after its start, beside the replica that is kept.
        let is_unwritten = |shard: ShardId, place: ReplicaPlace| {
            let log = &survivor.recovered;
            place.node == survivor.node
                && !log.shards.contains_key(&shard)
                && log.shards.values().all(|logged| logged.replica != place.replica)
                && !log.tombstones.contains_key(&place.replica)
        };
        for (place, shard) in self.placed.iter().filter(|(place, shard)| is_unwritten(**shard, **place)) {
            removed.push(vec![
                creation_record(*shard, *place, self.recoveries()),
                Record::Tombstone { shard: *shard, replica: place.replica },
            ]);
        }

        let anew = self.shards.iter().filter(|shard| shard.place.node == survivor.node && shard.left == Left::Nothing);
        for shard in anew {
            let replica = shard.place.replica;
            let boundary = first_boundary(shard.place, self.recoveries());
            let hard_state = first_hard_state(&boundary);
            let begun = RecoveredShard { replica, hard_state, boundary, ..RecoveredShard::default() };
            let mut records = vec![creation_record(shard.shard, shard.place, self.recoveries())];
            records.append(&mut self.sole_voter_records(shard.shard, &begun, survivor));

            // These records go with the second batch, behind the tombstones: the node may still have a replica of this
            // shard that has no usable state.
            removed.push(records);
        }
        [go_on, removed]
    }

    /// The entries after which a replica alone votes, and the hard state that commits them.
    fn sole_voter_records(&self, shard: ShardId, recovered: &RecoveredShard, survivor: &SurvivingNode) -> Vec<Record> {
        let last = last_of(recovered);
        let known = recovered.hard_state.term.max(last.0);
        // The random part keeps two recoveries of one copy from giving the same tokens to writes.
        let term = Term(
            self.recoveries().max(known.0 / TERM_BUMP + 1) * TERM_BUMP
                + Leap::behind(self.map.version.0).step % (TERM_BUMP / 2),
        );
        debug_assert!(term > known, "the entries of a recovery have a term of their own");

        let mut index = last.1;
        let batch = match self.arc(shard) {
            None => vec![Command::Cluster(Box::new(ClusterCommand::Recover(self.map.clone())))],
            Some(arc) => {
                let bump = self.revision_bump_for(shard, known, survivor.least_revision(recovered));
                vec![Command::Recover { level: Level::NEWEST, last: arc.last, bump: Some(bump) }]
            }
        };
        let commands = (EntryKind::Commands, bytes::Bytes::new(), encode_batch(&batch));

        let changes =
            changes(configuration_of(recovered), ReplicaPlace { replica: recovered.replica, node: survivor.node });
        // raft reads a change from the context here. The data is for builds that propose one.
        let changes = changes.iter().map(|change| (EntryKind::ConfigurationV2, change.encode(), bytes::Bytes::new()));

        let mut records: Vec<Record> = std::iter::once(commands)
            .chain(changes)
            .map(|(kind, context, data)| {
                index = index.next();
                Record::Entry { shard, entry: LogEntry { index, term, kind, context, data } }
            })
            .collect();
        records.push(Record::HardState { shard, hard_state: HardState { term, vote: ReplicaId(0), commit: index } });
        records
    }
}

/// The replicas of a shard that have a state, and all entries above it.
fn candidates<'a>(shard: ShardId, initial_map: &ShardMap, survivors: &'a [SurvivingNode]) -> Vec<Candidate<'a>> {
    let initial = |node: NodeId, replica: ReplicaId| {
        let row = initial_map.shards.iter().find(|row| row.shard == shard);
        row.is_some_and(|row| row.replica_on(node) == Some(replica))
    };

    let candidate = |left: &'a SurvivingNode| {
        // The entries of the recovery would lie below the checkpoint of a truncated log, and never be applied.
        let recovered = left.recovered.shards.get(&shard).filter(|_| !left.truncated.contains(&shard))?;
        let place = ReplicaPlace { replica: recovered.replica, node: left.node };
        let begins_at = recovered.boundary.index;

        let header = left.checkpoints.get(&recovered.replica).map(|footer| &footer.header);
        let checkpoint = header.map(|header| header.index);
        let arc = header.map_or_else(|| initial_map.row(shard)?.arc, |header| header.arc);
        let later = recovered.entries.iter().filter(|entry| Some(entry.index) > checkpoint);

        // A replica needs a state from which its log goes on: a checkpoint that is not below the boundary, or the
        // founding's empty state if no entry was given up.
        let has_first = begins_at == LogIndex(1) && initial(left.node, recovered.replica);
        let has_state = begins_at > LogIndex(0) && (checkpoint >= Some(begins_at) || has_first);
        has_state.then(|| Candidate {
            place,
            recovered,
            configuration: configuration_of(recovered),
            last: last_of(recovered),
            may_miss_entries: left.has_lost_log || !left.truncated.is_empty(),
            extent: arc.map(|arc| Extent::new(arc, header.map_or(&[], |header| &header.offshoots), later)),
        })
    };
    survivors.iter().filter_map(candidate).collect()
}

/// Term and index of the last entry.
fn last_of(recovered: &RecoveredShard) -> (Term, LogIndex) {
    recovered.entries.last().map_or((recovered.boundary.term, recovered.boundary.index), |last| (last.term, last.index))
}

/// The group's replicas at the end of the log.
fn configuration_of(recovered: &RecoveredShard) -> Configuration {
    let changes = recovered.entries.iter().filter_map(|entry| change_of(&entry.context, entry.kind));
    changes.fold(recovered.boundary.configuration.clone(), |present, change| present.after(&change).unwrap_or(present))
}

/// Whether the node had used its directory since this copy was made, as far as the others know.
fn is_older_copy(left: &SurvivingNode, survivors: &[SurvivingNode]) -> bool {
    let refuses = |other: &SurvivingNode| other.starts.clone().meet(left.node, left.starts.own(), false).is_err();
    left.starts.refused_by().is_some() || survivors.iter().filter(|other| other.node != left.node).any(refuses)
}

fn surviving_data_of(best: &Candidate<'_>, arc: Option<&Arc>, candidates: &[Candidate<'_>], copies: &[NodeId]) -> Left {
    let committed = candidates.iter().map(|candidate| candidate.recovered.hard_state.commit).max().unwrap_or_default();
    let undecided = best.last.1.0.saturating_sub(committed.0);
    let has_all = |candidate: &Candidate<'_>| !copies.contains(&candidate.place.node) && !candidate.may_miss_entries;
    let is_left = |replica: ReplicaId| {
        candidates.iter().any(|candidate| candidate.place.replica == replica && has_all(candidate))
    };
    // The shard that had the rest of the arc may have taken writes.
    let takes_back = arc.map(|arc| arc.last) > best.extent.as_ref().map(|extent| extent.arc.last);
    if best.configuration.is_majority(is_left) && !takes_back {
        return Left::Everything { undecided };
    }
    let voters = best.configuration.all_voters();
    let voters_left = voters.clone().filter(|voter| is_left(*voter)).count();
    Left::UpTo { last: best.last.1, undecided, voters_left, voters: voters.count() }
}

/// The steps after which only this replica is in the group.
fn changes(mut present: Configuration, kept: ReplicaPlace) -> Vec<ConfigurationChange> {
    let mut changes = Vec::new();
    let mut take = |present: &mut Configuration, step: ConfigurationStep| {
        let change = ConfigurationChange { plan: present.plan, step };
        *present = present.after(&change).expect("the steps are those that the configuration admits");
        changes.push(change);
    };

    // A joint configuration admits no other change before it is left.
    if present.is_joint() {
        take(&mut present, ConfigurationStep::Leave);
    }
    if !present.nodes.contains_key(&kept.replica) {
        // Its group had removed it, and it has the newest log all the same.
        take(&mut present, ConfigurationStep::Add(kept));
    }

    // Only learners can be removed, so the other voters are demoted first.
    let demote: Vec<_> = present.voters.iter().copied().filter(|voter| *voter != kept.replica).collect();
    let promote: Vec<_> = present.learners.iter().copied().filter(|learner| *learner == kept.replica).collect();
    if !(demote.is_empty() && promote.is_empty()) {
        take(&mut present, ConfigurationStep::Vote { promote, demote });
        take(&mut present, ConfigurationStep::Leave);
    }
    for learner in present.learners.clone() {
        take(&mut present, ConfigurationStep::Remove(learner));
    }
    changes
}

/// The start of the log of a replica that begins anew, as if it had a snapshot there.
fn first_boundary(place: ReplicaPlace, recoveries: u64) -> Boundary {
    let configuration = Configuration {
        voters: vec![place.replica],
        nodes: BTreeMap::from([(place.replica, place.node)]),
        ..Configuration::default()
    };
    // Tokens of the lost shard are those of lower terms.
    Boundary { index: LogIndex(1), term: Term(recoveries * TERM_BUMP), configuration }
}

fn first_hard_state(first: &Boundary) -> HardState {
    HardState { term: first.term, vote: ReplicaId(0), commit: first.index }
}

/// The record of a replica that begins anew.
fn creation_record(shard: ShardId, place: ReplicaPlace, recoveries: u64) -> Record {
    let boundary = first_boundary(place, recoveries);
    Record::Create { shard, replica: place.replica, hard_state: first_hard_state(&boundary), boundary }
}

fn highest_replica(map: &ShardMap, survivors: &[SurvivingNode]) -> ReplicaId {
    let plans = map.members.plans.values().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
    let mapped = map.shards.iter().flat_map(|row| &row.replicas).chain(plans).map(|place| place.replica);
    let logged = survivors.iter().flat_map(|left| {
        let live = left.recovered.shards.values();
        let known = live.flat_map(|shard| configuration_of(shard).nodes.into_keys().chain([shard.replica]));
        known.chain(left.recovered.tombstones.keys().copied()).collect::<BTreeSet<_>>()
    });
    mapped.chain(logged).max().unwrap_or_default()
}

/// The map from which the cluster goes on: the nodes that are left, with one replica of each shard.
fn map_after(
    newest: &ShardMap,
    shards: &[ShardRecovery],
    arcs: &BTreeMap<ShardId, Arc>,
    is_left: impl Fn(NodeId) -> bool,
) -> ShardMap {
    let mut map = newest.clone();
    map.version = MapVersion(map.version.0 + RECOVERY_BUMP);
    let lost: Vec<NodeId> = map.nodes.iter().map(|node| node.node).filter(|node| !is_left(*node)).collect();
    map.nodes.retain(|node| is_left(node.node));

    // The epochs leap above all that the lost nodes may have given, so that no row of theirs counts as newer.
    let epoch = Epoch((newest.recoveries() + 1) * RECOVERY_BUMP);
    let row = |&ShardRecovery { shard, place, .. }| ShardRow {
        shard,
        arc: arcs.get(&shard).copied(),
        epoch,
        replicas: vec![place],
    };
    map.shards = shards.iter().map(row).collect();

    // The recovery ends all splits and moves that were under way. Their other replicas get tombstones.
    map.members.splits.clear();
    map.members.level = Level::NEWEST;
    map.members.plans.clear();
    map.members.removed.clear();
    map.members.hosts.0.retain(|member, host| !lost.contains(member) && !lost.contains(host));
    map.members.standings.extend(lost.into_iter().map(|node| (node, Standing::Removed)));
    map
}

#[cfg(test)]
mod tests;
