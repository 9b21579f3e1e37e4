//! Offline recovery of a cluster that has permanently lost its quorum, using the surviving data directories.
//!
//! For each shard, recovery keeps the replica with the most up-to-date Raft log ([`Recovery::plan`]), comparing the
//! term of the last entry and then its index. Nothing is rewritten. Instead, ordinary entries that make the replica the
//! only voter are appended to its log in a new term, followed by a hard state that commits them
//! ([`Recovery::records`]). All other replicas get tombstones, and the cluster creates new ones once it is running. A
//! shard with no surviving replica is recreated empty. [`arcs`] resolves the splits that were in progress.
//!
//! Any entries that were committed without the kept replica can be lost. Conversely, the uncommitted entries at the end
//! of its log become committed, including writes that were reported to their clients as not applied.
//!
//! Invariant: a shard loses no data if a quorum of its voters survives, because the most up-to-date log in a quorum
//! contains all committed entries. Outdated copies of directories, and directories with a lost or truncated WAL, don't
//! count towards that quorum.
//!
//! [`execute_recovery`] applies the plan to the disks, and can safely be interrupted at any point.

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
        types::{
            Epoch, LogIndex, META_SHARD, MapVersion, NodeId, RECOVERY_BUMP, ReplicaId, SessionId, ShardId, TERM_BUMP,
            Term,
        },
    },
    replica::consensus::change_of,
    state::record::{Footer, SESSION_BITS, StateHeader},
    storage::log::record::{Boundary, EntryKind, HardState, LogEntry, Record, Recovered, RecoveredShard},
};

/// The amount by which each cluster recovery raises the revision of a shard whose data is lost. Only used if there is
/// no reliable wall clock to derive a revision from.
///
/// The shard restarts at this value times the number of recoveries. The value is large because the shard's last
/// revision is unknown.
const REVISIONS_PER_RECOVERY: u64 = 1 << 48;

/// The placeholder shard id for the tombstone of a removed replica, if the shard that it belonged to is no longer
/// known.
const FORGOTTEN_SHARD: ShardId = ShardId(u32::MAX as u64);

/// The contents of a surviving node's data directory, as input to a cluster recovery.
#[derive(Clone, Debug)]
pub struct SurvivingNode {
    /// The id of the node that owns the data directory.
    pub node: NodeId,
    /// The contents of the node's WAL.
    pub recovered: Recovered,
    /// The footer of each replica's newest checkpoint whose files are all intact.
    pub checkpoints: BTreeMap<ReplicaId, Footer>,
    /// The paths of each replica's [corrupt checkpoints](crate::checkpoint::CheckpointVerification::corrupt).
    pub damaged: BTreeMap<ReplicaId, Vec<String>>,
    /// The reasons why files were [skipped](crate::checkpoint::CheckpointVerification::skipped), for each replica that
    /// has such files.
    pub skipped: BTreeMap<ReplicaId, Vec<String>>,
    /// The shards whose [Raft logs were truncated](crate::checkpoint::CheckpointVerification::is_log_truncated) because
    /// the disk lost synced entries.
    pub truncated: BTreeSet<ShardId>,
    /// The startup history stored in the data directory, which is used to detect that a directory is an outdated copy.
    pub starts: Starts,
    /// Whether the node's WAL is missing or corrupt, in which case `recovered` was [reconstructed from its
    /// checkpoints](read_checkpoints).
    pub has_lost_log: bool,
}

impl SurvivingNode {
    /// Returns a lower bound on a replica's revision at the end of its Raft log. The bound starts from the last
    /// checkpoint's revision, and accounts for later revision bumps but not for ordinary writes.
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

/// A plan for recovering a cluster from its surviving data directories after quorum loss.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The recovery plan for each shard, sorted by shard id.
    pub shards: Vec<ShardRecovery>,
    /// The lost nodes, which the recovery removes from the cluster.
    pub lost: Vec<NodeId>,
    /// The nodes whose data directory is an outdated copy, such as an old disk snapshot. A copy may be missing entries
    /// that the node wrote later.
    pub copies: Vec<NodeId>,
    /// The shard map with which the recovered cluster starts.
    pub map: ShardMap,
    /// Every replica that a shard map assigned to a node, mapped to its shard. The recovery needs these to write
    /// tombstones, because a node may create such a replica at startup, or have files for it, even if its WAL has no
    /// record of it.
    pub placed: BTreeMap<ReplicaPlace, ShardId>,
    /// Number of shards that the cluster was bootstrapped with.
    pub founded_shards: u32,
}

/// The recovery plan for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRecovery {
    /// The id of the shard being recovered.
    pub shard: ShardId,
    /// The replica that becomes the shard's only voter, and its node.
    pub place: ReplicaPlace,
    /// How much of the shard's data survives the recovery.
    pub left: Left,
}

/// Describes how much of a shard's data survives a cluster recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Left {
    /// Every entry that was ever committed in the shard survives.
    Everything {
        /// Number of Raft log entries that weren't known to be committed, but that the recovery commits.
        undecided: u64,
    },
    /// The shard's data survives up to the end of the best surviving replica's Raft log. Any later entries that the
    /// other replicas committed are lost.
    UpTo {
        /// The index of the last Raft log entry of the replica that the recovery keeps.
        last: LogIndex,
        /// Number of Raft log entries that weren't known to be committed, but that the recovery commits.
        undecided: u64,
        /// Number of the shard's voters that survived with a complete Raft log.
        voters_left: usize,
        /// Number of voters that the shard had before the recovery.
        voters: usize,
    },
    /// No usable replica survived, so the shard is recreated empty.
    Nothing,
}

/// A surviving replica that the recovery could keep for its shard.
struct Candidate {
    place: ReplicaPlace,
    configuration: Configuration,
    /// The term and index of the replica's last Raft log entry.
    last: (Term, LogIndex),
    /// The highest log index that the replica knows to be committed.
    committed: LogIndex,
    /// Whether the replica may be missing entries, because its node's shared WAL lost data that had been synced.
    may_miss_entries: bool,
    /// The hash ranges for which the replica has records, or `None` for the meta shard.
    extent: Option<Extent>,
}

impl Candidate {
    /// Returns the candidate's rank. The recovery keeps the replica with the highest rank. As in a Raft election, the
    /// most up-to-date log wins rather than the longest, because a long log from an old term may contain entries that a
    /// later leader replaced.
    fn rank(&self) -> (Term, LogIndex) {
        self.last
    }
}

impl Recovery {
    /// Plans the recovery of every shard. `map` is the newest shard map stored in any of the directories. If there is
    /// no valid map, the bootstrap layout is used.
    #[must_use]
    pub fn plan(record: &BootstrapRecord, map: Option<&ShardMap>, survivors: &[SurvivingNode]) -> Self {
        let initial_map = record.layout();
        let newest = valid_map_or(map, &initial_map);
        let is_left = |node: NodeId| survivors.iter().any(|left| left.node == node);
        let is_member = |node: NodeId| newest.members.standing(node) != Standing::Removed;
        let known = newest.nodes.iter().map(|node| node.node);
        let lost = known.filter(|node| !is_left(*node) && is_member(*node)).collect();
        let copies: Vec<NodeId> =
            survivors.iter().filter(|left| is_older_copy(left, survivors)).map(|left| left.node).collect();

        // The lost nodes may have allocated replica ids that no surviving directory contains, so start new ids far
        // ahead.
        let mut next_replica = highest_replica(newest, survivors).0 + RECOVERY_BUMP / 2;
        let mut held: BTreeMap<NodeId, usize> = survivors.iter().map(|left| (left.node, 0)).collect();
        let mut shards: Vec<ShardRecovery> = Vec::new();

        // Use the WALs to determine which shards exist, because the shard map may predate a split.
        let logged: BTreeSet<ShardId> =
            survivors.iter().flat_map(|left| left.recovered.shards.keys().copied()).collect();
        let candidates: BTreeMap<_, _> =
            logged.iter().map(|shard| (*shard, candidates(*shard, &initial_map, survivors))).collect();
        let best = |shard: ShardId| candidates.get(&shard)?.iter().max_by_key(|candidate| candidate.rank());
        let extents = logged.iter().filter_map(|shard| Some((*shard, best(*shard)?.extent.as_ref()?)));

        // An outdated copy of a directory may contain a shard whose arc another shard took back in an earlier recovery.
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
                // No replica of this shard survived. Recreate it on the node that has been assigned the fewest shards
                // so far.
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

        // Collect every replica that any map has placed, because those that are not yet in a WAL need tombstones too.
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

    /// Makes the recovery advance the shard map's version by `bump`, which is based on the wall clock, instead of by a
    /// constant. This also determines how far each shard's revision advances.
    #[must_use]
    pub fn at(mut self, bump: Leap) -> Self {
        self.map.version.0 = bump.past(self.map.version.0 - RECOVERY_BUMP);
        // Adding the clock's seconds makes the epochs higher than those of an earlier recovery from the same copy.
        let seconds = (bump.floor / 1_000_000).min(RECOVERY_BUMP / 2);
        self.map.shards.iter_mut().for_each(|row| row.epoch.0 += seconds);
        self
    }

    /// Returns the initial states of the shards that the recovery recreates empty on `node`. These states must be
    /// durable on disk before any WAL record is written.
    #[must_use]
    pub fn first_states(&self, node: NodeId) -> Vec<(ReplicaId, StateHeader)> {
        let recreated = self.shards.iter().filter(|shard| shard.place.node == node && shard.left == Left::Nothing);
        recreated.map(|shard| (shard.place.replica, self.first_state(shard))).collect()
    }

    /// Returns the initial state of a shard that the recovery recreates empty. The Raft term is higher than any that
    /// the shard had before. The revision is bumped separately, by the first command in the shard's log.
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

    /// Returns the number of times that the cluster has been recovered from quorum loss, including this recovery.
    fn recoveries(&self) -> u64 {
        self.map.recoveries()
    }

    /// Computes how far a cluster recovery advances the revision of `shard`, to get past any revision that the lost
    /// nodes may have issued. `term` is the last Raft term of the replica from which the shard is recovered.
    fn revision_bump_for(&self, shard: ShardId, term: Term, least_revision: u64) -> Leap {
        let Leap { floor, step } = Leap::behind(self.map.version.0);
        if floor == 0 && self.shards.iter().any(|kept| kept.shard == shard && kept.left == Left::Nothing) {
            return Leap { floor: REVISIONS_PER_RECOVERY.saturating_mul(self.recoveries()), step };
        }

        let step = if least_revision < floor {
            // A replica that is close to the floor adds the step instead of jumping. Choose a step that also lands on
            // the floor, apart from the writes in the Raft log. A larger step would overtake the clock, and a later
            // recovery from a copy would then produce lower revisions.
            (floor - least_revision).min(LEAP_MIN)
        } else {
            // Without a clock, an outdated copy of a directory must also add the bumps of the recoveries that it
            // missed.
            let missed = self.recoveries().saturating_sub(term.0 / TERM_BUMP + 1);
            step + missed * RECOVERY_BUMP
        };
        Leap { floor, step }
    }

    /// Returns the range of the hash ring that `shard` owns after the recovery, or `None` for the meta shard.
    #[must_use]
    pub fn arc(&self, shard: ShardId) -> Option<Arc> {
        self.map.shards.iter().find(|row| row.shard == shard)?.arc
    }

    /// Returns the records that the recovery appends to a surviving node's WAL, in two batches that are each grouped by
    /// shard. The first batch makes each replica that is kept the only voter of its shard. The second removes all other
    /// replicas, and recreates the lost shards empty.
    #[must_use]
    pub fn records(&self, survivor: &SurvivingNode) -> [Vec<Vec<Record>>; 2] {
        let kept = |shard: ShardId| self.shards.iter().find(|kept| kept.shard == shard);
        let is_kept =
            |shard: ShardId, replica: ReplicaId| kept(shard).is_some_and(|kept| kept.place.replica == replica);

        let mut kept_records = Vec::new();
        let mut removed = Vec::new();
        for (shard, recovered) in &survivor.recovered.shards {
            if is_kept(*shard, recovered.replica) {
                kept_records.push(self.sole_voter_records(*shard, recovered, survivor));
            } else {
                removed.push(vec![Record::Tombstone { shard: *shard, replica: recovered.replica }]);
            }
        }

        // These replicas are in a shard map or the bootstrap record, but not in this WAL. Without a tombstone, the node
        // could create them after it starts, alongside the kept replica.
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

        let recreated =
            self.shards.iter().filter(|shard| shard.place.node == survivor.node && shard.left == Left::Nothing);
        for shard in recreated {
            let replica = shard.place.replica;
            let boundary = first_boundary(shard.place, self.recoveries());
            let hard_state = first_hard_state(&boundary);
            let begun = RecoveredShard { replica, hard_state, boundary, ..RecoveredShard::default() };
            let mut records = vec![creation_record(shard.shard, shard.place, self.recoveries())];
            records.append(&mut self.sole_voter_records(shard.shard, &begun, survivor));

            // Put these records in the second batch, after the tombstones, because the node may still have a replica of
            // this shard that has no usable state.
            removed.push(records);
        }
        [kept_records, removed]
    }

    /// Returns the Raft entries that make a replica its shard's only voter, followed by the hard state that commits
    /// them.
    fn sole_voter_records(&self, shard: ShardId, recovered: &RecoveredShard, survivor: &SurvivingNode) -> Vec<Record> {
        let last = last_of(recovered);
        let known = recovered.hard_state.term.max(last.0);
        // The random component keeps two recoveries of the same copy from issuing the same write tokens.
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

        let changes = sole_voter_changes(
            configuration_of(recovered),
            ReplicaPlace { replica: recovered.replica, node: survivor.node },
        );
        // Replicas read a configuration change from the entry's context. The data field, which raft-rs fills in for a
        // proposed change, can therefore stay empty.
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

/// Returns the stored shard map if there is a valid one, and otherwise the map from the cluster's bootstrap.
fn valid_map_or<'a>(stored: Option<&'a ShardMap>, initial_map: &'a ShardMap) -> &'a ShardMap {
    stored.filter(|map| CheckedMap::new((*map).clone()).is_ok()).unwrap_or(initial_map)
}

/// Returns the surviving replicas of `shard` that a recovery could keep. Each has a usable checkpoint or initial state,
/// and a Raft log that continues from there.
fn candidates(shard: ShardId, initial_map: &ShardMap, survivors: &[SurvivingNode]) -> Vec<Candidate> {
    let initial = |node: NodeId, replica: ReplicaId| {
        let row = initial_map.shards.iter().find(|row| row.shard == shard);
        row.is_some_and(|row| row.replica_on(node) == Some(replica))
    };

    let candidate = |left: &SurvivingNode| {
        // Skip a truncated Raft log. The recovery's entries would have indexes below its checkpoint, and would never be
        // applied.
        let recovered = left.recovered.shards.get(&shard).filter(|_| !left.truncated.contains(&shard))?;
        let place = ReplicaPlace { replica: recovered.replica, node: left.node };
        let begins_at = recovered.boundary.index;

        let header = left.checkpoints.get(&recovered.replica).map(|footer| &footer.header);
        let checkpoint = header.map(|header| header.index);
        let arc = header.map_or_else(|| initial_map.row(shard)?.arc, |header| header.arc);
        let later = recovered.entries.iter().filter(|entry| Some(entry.index) > checkpoint);

        // A replica needs a state that its Raft log continues from: either a checkpoint at or after the log's
        // truncation point, or the empty bootstrap state if the log was never truncated.
        let has_first = begins_at == LogIndex(1) && initial(left.node, recovered.replica);
        let has_state = begins_at > LogIndex(0) && (checkpoint >= Some(begins_at) || has_first);
        has_state.then(|| Candidate {
            place,
            configuration: configuration_of(recovered),
            last: last_of(recovered),
            // The stored commit index may be stale, and a checkpoint only contains committed entries.
            committed: recovered.hard_state.commit.max(checkpoint.unwrap_or(begins_at)),
            may_miss_entries: left.has_lost_log || !left.truncated.is_empty(),
            extent: arc.map(|arc| Extent::new(arc, header.map_or(&[], |header| &header.offshoots), later)),
        })
    };
    survivors.iter().filter_map(candidate).collect()
}

/// Returns the term and index of a replica's last Raft log entry, or of the log's truncation point if it is empty.
fn last_of(recovered: &RecoveredShard) -> (Term, LogIndex) {
    recovered.entries.last().map_or((recovered.boundary.term, recovered.boundary.index), |last| (last.term, last.index))
}

/// Returns the Raft configuration as of the end of a replica's log.
fn configuration_of(recovered: &RecoveredShard) -> Configuration {
    let changes = recovered.entries.iter().filter_map(|entry| change_of(&entry.context, entry.kind));
    changes.fold(recovered.boundary.configuration.clone(), |present, change| present.after(&change).unwrap_or(present))
}

/// Checks whether the data directory `left` is an outdated copy, such as an old disk snapshot. It is if the startup
/// histories in the surviving directories show that its node ran again after the copy was made.
fn is_older_copy(left: &SurvivingNode, survivors: &[SurvivingNode]) -> bool {
    let refuses = |other: &SurvivingNode| other.starts.clone().meet(left.node, left.starts.own(), false).is_err();
    left.starts.refused_by().is_some() || survivors.iter().filter(|other| other.node != left.node).any(refuses)
}

fn surviving_data_of(best: &Candidate, arc: Option<&Arc>, candidates: &[Candidate], copies: &[NodeId]) -> Left {
    let committed = candidates.iter().map(|candidate| candidate.committed).max().unwrap_or_default();
    let undecided = best.last.1.0.saturating_sub(committed.0);
    let has_all = |candidate: &Candidate| !copies.contains(&candidate.place.node) && !candidate.may_miss_entries;
    let is_left = |replica: ReplicaId| {
        candidates.iter().any(|candidate| candidate.place.replica == replica && has_all(candidate))
    };
    // If the shard takes back part of the ring, the lost shard that owned that part may have accepted writes.
    let reclaims_arc = arc.map(|arc| arc.last) > best.extent.as_ref().map(|extent| extent.arc.last);
    if best.configuration.is_majority(is_left) && !reclaims_arc {
        return Left::Everything { undecided };
    }
    let voters = best.configuration.all_voters();
    let voters_left = voters.clone().filter(|voter| is_left(*voter)).count();
    Left::UpTo { last: best.last.1, undecided, voters_left, voters: voters.count() }
}

/// Returns the Raft configuration changes that lead from the configuration `present` to one whose only member is the
/// replica `kept`.
fn sole_voter_changes(mut present: Configuration, kept: ReplicaPlace) -> Vec<ConfigurationChange> {
    let mut changes = Vec::new();
    let mut take = |present: &mut Configuration, step: ConfigurationStep| {
        let change = ConfigurationChange { plan: present.plan, step };
        *present = present.after(&change).expect("the steps are those that the configuration admits");
        changes.push(change);
    };

    // A joint configuration must be left before any other change is allowed.
    if present.is_joint() {
        take(&mut present, ConfigurationStep::Leave);
    }
    if !present.nodes.contains_key(&kept.replica) {
        // The replica was removed from its Raft group, but still has the most up-to-date log.
        take(&mut present, ConfigurationStep::Add(kept));
    }

    // Only learners can be removed, so demote the other voters first.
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

/// Returns the initial Raft log position and configuration for a replica that a cluster recovery recreates empty. The
/// replica starts as if it had a snapshot at that position.
fn first_boundary(place: ReplicaPlace, recoveries: u64) -> Boundary {
    let configuration = Configuration {
        voters: vec![place.replica],
        nodes: BTreeMap::from([(place.replica, place.node)]),
        ..Configuration::default()
    };
    // The bumped term ensures that all write tokens issued by the lost shard have lower terms.
    Boundary { index: LogIndex(1), term: Term(recoveries * TERM_BUMP), configuration }
}

fn first_hard_state(first: &Boundary) -> HardState {
    HardState { term: first.term, vote: ReplicaId(0), commit: first.index }
}

/// Returns the WAL record that creates an empty replica during a recovery.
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

/// Builds the shard map for the recovered cluster, which contains only the surviving nodes and one replica per shard.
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

    // Bump the epochs past any that the lost nodes may have issued, so that none of their shard map rows counts as
    // newer.
    let epoch = Epoch((newest.recoveries() + 1) * RECOVERY_BUMP);
    let row = |&ShardRecovery { shard, place, .. }| ShardRow {
        shard,
        arc: arcs.get(&shard).copied(),
        epoch,
        replicas: vec![place],
    };
    map.shards = shards.iter().map(row).collect();

    // The recovery terminates all splits and moves that were in progress. Their other replicas get tombstones.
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
