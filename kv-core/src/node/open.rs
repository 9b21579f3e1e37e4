//! The start of a node: from its log and its checkpoints, or as a founding member without either.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Node, map::MapKeeper, members::MemberKeeper, planning::PlanKeeper, repair::RepairKeeper,
    replica_loops::replica_seed, replicas::Replicas, snapshot_sender::Streams, splits::SplitKeeper, users::UserKeeper,
};
use crate::{
    checkpoint::job::CheckpointJob,
    membership::founding::{FoundingRecord, configuration},
    model::{
        configuration::Configuration,
        level::Level,
        shard_map::{ShardMap, ShardRow},
        types::{LogIndex, NodeId, ReplicaId, ShardId, Term, Time},
        users::Users,
    },
    replica::{Replica, ReplicaOpening},
    state::record::{Footer, StateHeader},
    storage::{
        disk::StateStore,
        log::record::{Boundary, HardState, Record, Recovered, RecoveredShard},
    },
    turn::{Unique, batcher::Batcher, io::Output, rounds::LeadershipRounds, settings::Settings},
};

/// All that a node needs to start.
#[derive(Clone, Debug)]
pub struct Opening {
    /// The node.
    pub node: NodeId,
    /// The founding record of the cluster.
    pub record: FoundingRecord,
    /// The newest map that the node has stored; `None` if it has none, and was a founding member.
    pub map: Option<ShardMap>,
    /// The table of users that the node has stored; `None` while authentication is off.
    pub users: Option<Arc<Users>>,
    /// The content of the log; empty if it was just made.
    pub recovered: Recovered,
    /// The newest readable checkpoint of each replica.
    pub footers: BTreeMap<ReplicaId, Footer>,
    /// Settings.
    pub settings: Settings,
    /// For election timeouts, and for the hash by which records are found. It should be hard to guess.
    pub seed: u64,
    /// A random number for this start: rounds, probes and streams go by it, so that nothing of an earlier start answers
    /// them.
    pub run: u64,
    /// The time of the first turn or earlier.
    pub now: Time,
}

impl Opening {
    /// The first start of a node, with its number in place of all that is random: for tests and tools, whose runs
    /// repeat.
    #[must_use]
    pub fn first(node: NodeId, record: FoundingRecord, settings: Settings, now: Time) -> Self {
        Self {
            node,
            record,
            map: None,
            users: None,
            recovered: Recovered::default(),
            footers: BTreeMap::new(),
            settings,
            seed: node.0,
            run: node.0 << 32,
            now,
        }
    }
}

/// A node can't begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// Log and checkpoints contradict each other: something that was synced is gone. The node must not take part.
    Damaged {
        /// The damage, in words.
        what: String,
    },
    /// Neither the founding record nor the map names the node.
    NotMember,
}

impl std::fmt::Display for OpenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Damaged { what } => write!(f, "log and checkpoints contradict each other: {what}"),
            Self::NotMember => f.write_str("the cluster does not know this node"),
        }
    }
}

impl std::error::Error for OpenError {}

impl<S: StateStore> Node<S> {
    /// A node ready for its first turn, and the first outputs of that turn.
    ///
    /// # Errors
    /// If the node must not take part: see [`OpenError`].
    pub fn open(opening: Opening, store: S, outputs: &mut Vec<Output>) -> Result<Self, OpenError> {
        let Opening { node, record, map: stored, users, mut recovered, footers, settings, seed, run, now } = opening;
        let is_in_map = |map: &ShardMap| map.nodes.iter().any(|known| known.node == node);
        if record.member(node).is_none() && !stored.as_ref().is_some_and(is_in_map) {
            return Err(OpenError::NotMember);
        }
        let map = record.layout();
        let repair = RepairKeeper::default();
        let is_first_start = recovered.shards.is_empty();
        let members =
            MemberKeeper::new(is_first_start, recovered.level, recovered.tombstones.keys().copied().collect());
        for replica in recovered.tombstones.keys() {
            // A crash may have left some of its files.
            outputs.push(Output::Checkpoint(Box::new(CheckpointJob::Destroy { replica: *replica })));
        }
        let mut batcher = Batcher::new(settings.block_bytes_max);
        let mut replicas = BTreeMap::new();
        let mut first = Vec::new();
        for row in &map.shards {
            let Some(replica) = row.replica_on(node) else { continue };
            let is_removed = recovered.tombstones.contains_key(&replica) && !mutant!("B33");
            if is_removed || recovered.shards.contains_key(&row.shard) {
                continue;
            }
            let shard = founded_shard(row, replica);
            batcher.push(vec![Record::Create {
                shard: row.shard,
                replica,
                hard_state: shard.hard_state,
                boundary: shard.boundary.clone(),
            }]);
            if row.preferred_leader() == Some(node) {
                first.push(row.shard);
            }
            recovered.shards.insert(row.shard, shard);
        }
        for (shard, recovered_shard) in recovered.shards {
            let replica = recovered_shard.replica;
            let row = map.shards.iter().find(|row| row.shard == shard);
            let founded = row.filter(|row| row.replica_on(node) == Some(replica));
            if founded.is_none() && recovered.level < Level::MEMBERS {
                let what =
                    format!("shard {shard} is logged as replica {replica}, which the founding did not place here");
                return Err(OpenError::Damaged { what });
            }
            let opening = ReplicaOpening {
                shard,
                recovered: recovered_shard,
                checkpoint: footers.get(&replica).and_then(place_of),
                initial: founded.map(founded_header),
                seed: replica_seed(seed, shard),
            };
            let opened = Replica::open(opening, &settings).map_err(|bad| OpenError::Damaged { what: bad.0 })?;
            replicas.insert(shard, opened);
        }
        let mut opened = Self {
            id: node,
            settings,
            durability: record.durability,
            replication: record.replication as usize,
            store,
            replicas: Replicas::new(replicas),
            batcher,
            rounds: LeadershipRounds::new(run),
            unique: Unique::new(run),
            streams: Streams::default(),
            keeper: MapKeeper::new(map, stored),
            members,
            planning: PlanKeeper::new(record.members.len()),
            repair,
            splits: SplitKeeper::default(),
            users: UserKeeper::new(users),
            transactions: Default::default(),
            seed,
            disk_free_bytes: u64::MAX,
            disk_full: false,
            disk_spent: false,
            log_full: false,
            log_full_ticks: 0,
            steady: Time(0),
            scan_bytes_left: 0,
            has_applied: false,
            scrubbed: (ShardId(0), 0),
            kept_full: false,
            log_stalled: false,
            stopping: false,
            stands_aside: false,
            last_turn: now,
            tables_bytes: 0,
            tables_bytes_now: 0,
            sessions_bytes: 0,
            apply_bytes_left: 0,
            answer_bytes_left: 0,
            dirty: Vec::new(),
            unfinished: Vec::new(),
            changed: Vec::new(),
            watched: None,
        };
        opened.begin(&first, now, outputs);
        Ok(opened)
    }

    /// Has all states loaded, first that of the meta shard and of shards whose preferred leader this node is. The
    /// preferred leaders of new shards campaign.
    fn begin(&mut self, first: &[ShardId], now: Time, outputs: &mut Vec<Output>) {
        let map = self.keeper.checked();
        let is_other = |shard: ShardId| map.row(shard).and_then(ShardRow::preferred_leader) != Some(self.id);
        let mut order: Vec<_> = self.replicas.shards().iter().map(|shard| (is_other(*shard), *shard)).collect();
        order.sort_unstable_by_key(|(other, shard)| (*other && *shard != crate::model::types::META_SHARD, *shard));
        for (_, shard) in order {
            self.with_replica(shard, now, outputs, |replica, cx| replica.load(cx));
            self.dirty(shard);
        }
        for shard in first {
            self.with_replica(*shard, now, outputs, |replica, cx| replica.campaign_first(cx.steady));
        }
    }
}

/// The place of a checkpoint, with the configuration there.
fn place_of(footer: &Footer) -> Option<Boundary> {
    let header = &footer.header;
    let (_, configuration) = header.configurations.iter().rev().find(|(from, _)| *from <= header.index)?;
    Some(Boundary { index: header.index, term: header.term, configuration: configuration.clone() })
}

/// A shard of a cluster that was just founded: as if a snapshot stood at index 1 of term 1.
fn founded_shard(row: &ShardRow, replica: ReplicaId) -> RecoveredShard {
    let (index, term) = (LogIndex(1), Term(1));
    RecoveredShard {
        replica,
        hard_state: HardState { term, vote: ReplicaId(0), commit: index },
        boundary: Boundary { index, term, configuration: founded_configuration(row) },
        ..RecoveredShard::default()
    }
}

fn founded_configuration(row: &ShardRow) -> Configuration {
    configuration(row)
}

/// The state of a shard of a cluster that was just founded.
fn founded_header(row: &ShardRow) -> StateHeader {
    StateHeader {
        index: LogIndex(1),
        term: Term(1),
        arc: row.arc,
        epoch: row.epoch,
        terms: vec![(Term(1), LogIndex(1))],
        configurations: vec![(LogIndex(1), founded_configuration(row))],
        ..StateHeader::default()
    }
}
