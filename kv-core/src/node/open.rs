//! Node startup, either from an existing WAL and checkpoints, or from scratch as an initial member of a new cluster.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Node,
    coordinator::Coordinator,
    environment::{NodeEnvironment, clock::Clock},
    members::{
        levels::Levels, lifecycle::ReplicaLifecycle, map_sync::MapSync, peers::Peers, pings::Pings,
        planning::PlannerDriver, repair::FailureDetector, setting_sync::SettingSync, user_sync::UserSync,
    },
    pacing::Pacer,
    replicas::{
        Replicas, backup_files::BackupFiles, maintenance::Maintenance, replica_seed, snapshot_sender::SnapshotSender,
    },
    snapshots::{Loopback, Snapshots},
    splits::Splits,
};
use crate::{
    membership::bootstrap::{BootstrapRecord, configuration},
    model::{
        level::Level,
        shard_map::{ShardMap, ShardRow},
        types::{LogIndex, META_SHARD, NodeId, ReplicaId, ShardId, Term, Time},
        users::Users,
    },
    replica::{Replica, ReplicaInit},
    state::record::{Footer, StateHeader},
    storage::{
        disk::StateStore,
        log::record::{Boundary, HardState, Record, Recovered, RecoveredShard},
    },
    turn::{
        Context, Outbox, PeerHealth, TurnBudget, UniqueNumbers, WritePressure, batcher::Batcher, io::Output,
        settings::Settings,
    },
};

/// The stored state and configuration needed to start a node.
#[derive(Clone, Debug)]
pub struct OpenParams {
    /// The id of the node to start.
    pub node: NodeId,
    /// The cluster's bootstrap record.
    pub record: BootstrapRecord,
    /// The newest shard map that the node has stored. It can only be `None` for one of the cluster's initial members.
    pub map: Option<ShardMap>,
    /// The user table that the node has stored, or `None` if authentication is disabled.
    pub users: Option<Arc<Users>>,
    /// The contents of the node's WAL, which are empty if the WAL was just created.
    pub recovered: Recovered,
    /// The footer of each replica's newest readable checkpoint.
    pub footers: BTreeMap<ReplicaId, Footer>,
    /// The node's local configuration.
    pub settings: Settings,
    /// The random seed for election timeouts and for the hash function used to look up records. It should be hard to
    /// guess.
    pub seed: u64,
    /// A random id that differs each time the node starts. ReadIndex requests and snapshot streams are tagged with it,
    /// so that responses to requests from before a restart are not mistaken for current ones.
    pub run: u64,
    /// The current time, which must not be later than the time of the first turn.
    pub now: Time,
}

impl OpenParams {
    /// Returns the parameters for a node's first start, with all random values derived from the node id. Intended for
    /// tests and tools that need reproducible runs.
    #[must_use]
    pub fn first(node: NodeId, record: BootstrapRecord, settings: Settings, now: Time) -> Self {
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

/// The reason why a node could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The WAL and the checkpoints are inconsistent, which means that synced data was lost. The node must not
    /// participate in the cluster.
    #[error("log and checkpoints contradict each other: {what}")]
    Corrupt {
        /// A human-readable description of the corruption.
        what: String,
    },
    /// The node is in neither the bootstrap record nor the stored shard map.
    #[error("the cluster does not know this node")]
    NotMember,
}

impl Node {
    /// Creates a node that is ready for its first turn, and appends its startup effects to `outputs`.
    ///
    /// # Errors
    /// Fails if the node must not participate in the cluster. See [`OpenError`].
    pub fn open(params: OpenParams, store: Box<dyn StateStore>, outputs: &mut Vec<Output>) -> Result<Self, OpenError> {
        let OpenParams { node, record, map: stored, users, mut recovered, footers, settings, seed, run, now } = params;

        // A node that joined after bootstrap only appears in the stored shard map.
        let is_in_map = |map: &ShardMap| map.nodes.iter().any(|known| known.node == node);
        if record.member(node).is_none() && !stored.as_ref().is_some_and(is_in_map) {
            return Err(OpenError::NotMember);
        }

        let initial_map = record.layout();
        let levels = Levels::new(&recovered);
        let lifecycle = ReplicaLifecycle::open(&recovered, outputs);

        // Replicas are opened from the WAL, so the initial replicas must be added to it first.
        let mut outbox = Outbox::new(run, &settings);
        let campaigning = create_initial_replicas(node, &initial_map, &mut recovered, &mut outbox.batcher);
        let replicas = open_replicas(node, &initial_map, recovered, &footers, &settings, seed)?;
        let (map_sync, map) = MapSync::open(initial_map, stored);

        let mut opened = Self {
            setting_sync: SettingSync::new(&settings, record.replication),
            environment: NodeEnvironment {
                node,
                cluster: record.cluster_id(),
                settings,
                clock: Clock::new(now),
                map,
                store,
                unique: UniqueNumbers::new(run),
                pressure: WritePressure::default(),
                health: PeerHealth::default(),
                budget: TurnBudget::default(),
                outbox,
            },
            replicas: Replicas::new(replicas, record.durability, seed),
            pacer: Pacer::default(),
            maintenance: Maintenance::default(),
            snapshot_sender: SnapshotSender::default(),
            backup_files: BackupFiles::default(),
            peers: Peers::new(node),
            pings: Pings::default(),
            map_sync,
            user_sync: UserSync::new(users),
            levels,
            lifecycle,
            failure_detector: FailureDetector::default(),
            claims: Default::default(),
            planning: PlannerDriver::new(&record),
            splits: Splits::default(),
            coordinator: Coordinator::default(),
            snapshots: Snapshots::default(),
            loopback: Loopback::new(),
        };

        start_replicas(&campaigning, &mut opened.replicas, &mut opened.environment.context(outputs));
        Ok(opened)
    }
}

/// Writes WAL creation records for the replicas that this node is assigned at cluster bootstrap, skipping those that
/// the WAL already has. Returns the newly created shards for which this node is the preferred leader.
fn create_initial_replicas(
    node: NodeId,
    initial_map: &ShardMap,
    log: &mut Recovered,
    batcher: &mut Batcher,
) -> Vec<ShardId> {
    let mut preferred = Vec::new();
    for row in &initial_map.shards {
        let Some(replica) = row.replica_on(node) else { continue };
        // The bootstrap record lists its replicas forever. A removed replica must not be recreated, because it would
        // have lost its Raft votes.
        if log.tombstones.contains_key(&replica) || log.shards.contains_key(&row.shard) {
            continue;
        }
        let bootstrapped = initial_shard(row, replica);
        let hard_state = bootstrapped.hard_state;
        let boundary = bootstrapped.boundary.clone();
        batcher.push(vec![Record::Create { shard: row.shard, replica, hard_state, boundary }]);
        if row.preferred_leader() == Some(node) {
            preferred.push(row.shard);
        }
        log.shards.insert(row.shard, bootstrapped);
    }
    preferred
}

/// Opens every replica in the recovered WAL from its newest checkpoint.
fn open_replicas(
    node: NodeId,
    initial_map: &ShardMap,
    log: Recovered,
    footers: &BTreeMap<ReplicaId, Footer>,
    settings: &Settings,
    seed: u64,
) -> Result<BTreeMap<ShardId, Replica>, OpenError> {
    let mut replicas = BTreeMap::new();
    for (shard, recovered) in log.shards {
        let replica = recovered.replica;
        let row = initial_map.shards.iter().find(|row| row.shard == shard);
        let bootstrapped = row.filter(|row| row.replica_on(node) == Some(replica));

        // Until membership can change, a node can only have the replicas that were placed on it at bootstrap.
        if bootstrapped.is_none() && log.level.max(initial_map.members.level) < Level::MEMBERS {
            let what = format!("shard {shard} is logged as replica {replica}, which the bootstrap did not place here");
            return Err(OpenError::Corrupt { what });
        }
        let params = ReplicaInit {
            shard,
            recovered,
            checkpoint: footers.get(&replica).and_then(boundary_of),
            initial: bootstrapped.map(|row| initial_header(row, initial_map.members.level)),
            seed: replica_seed(seed, shard),
        };
        replicas.insert(shard, Replica::open(params, settings).map_err(|bad| OpenError::Corrupt { what: bad.0 })?);
    }
    Ok(replicas)
}

/// Starts loading the state of all replicas. The meta shard and the shards for which this node is the preferred leader
/// go first. The replicas of the newly created shards in `campaigning` start an election immediately.
fn start_replicas(campaigning: &[ShardId], replicas: &mut Replicas, cx: &mut Context<'_>) {
    let is_preferred = |shard: ShardId| cx.map.row(shard).and_then(ShardRow::preferred_leader) == Some(cx.node);
    let mut order = replicas.shards().to_vec();

    // A node has many states to load and verify. Prioritize those that the cluster is waiting for: the meta shard, and
    // the shards that this node should lead.
    order.sort_unstable_by_key(|shard| (!is_preferred(*shard) && *shard != META_SHARD, *shard));
    for shard in order {
        replicas.work_on(shard, cx, |replica, cx| replica.load(cx));
    }
    for shard in campaigning {
        replicas.work_on(*shard, cx, |replica, cx| replica.campaign_first(cx.steady));
    }
}

/// Returns the Raft log position of a checkpoint, along with the Raft configuration at that position.
pub(super) fn boundary_of(footer: &Footer) -> Option<Boundary> {
    let header = &footer.header;
    let (_, configuration) = header.configurations.iter().rev().find(|(from, _)| *from <= header.index)?;
    Some(Boundary { index: header.index, term: header.term, configuration: configuration.clone() })
}

/// Returns the Raft state of a replica in a newly bootstrapped cluster, which starts as if it had a snapshot at index
/// 1, term 1.
fn initial_shard(row: &ShardRow, replica: ReplicaId) -> RecoveredShard {
    let (index, term) = (LogIndex(1), Term(1));
    RecoveredShard {
        replica,
        hard_state: HardState { term, vote: ReplicaId(0), commit: index },
        boundary: Boundary { index, term, configuration: configuration(row) },
        ..RecoveredShard::default()
    }
}

/// Returns the state machine header of a shard in a cluster that was just bootstrapped at `level`.
fn initial_header(row: &ShardRow, level: Level) -> StateHeader {
    StateHeader {
        // The meta shard gets the level from a command that also stores the initial shard map.
        level: if row.shard == META_SHARD { Level::FIRST } else { level },
        index: LogIndex(1),
        term: Term(1),
        arc: row.arc,
        epoch: row.epoch,
        terms: vec![(Term(1), LogIndex(1))],
        configurations: vec![(LogIndex(1), configuration(row))],
        ..StateHeader::default()
    }
}
