//! The start of a node: from its log and its checkpoints, or as a founding member without either.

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

/// All that a node needs to start.
#[derive(Clone, Debug)]
pub struct OpenParams {
    /// The node.
    pub node: NodeId,
    /// The founding record of the cluster.
    pub record: BootstrapRecord,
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

impl OpenParams {
    /// The first start of a node, with its number in place of all that is random: for tests and tools, whose runs
    /// repeat.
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

/// A node can't begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Log and checkpoints contradict each other: something that was synced is gone. The node must not take part.
    #[error("log and checkpoints contradict each other: {what}")]
    Corrupt {
        /// The damage, in words.
        what: String,
    },
    /// Neither the founding record nor the map names the node.
    #[error("the cluster does not know this node")]
    NotMember,
}

impl Node {
    /// A node ready for its first turn, and the first outputs of that turn.
    ///
    /// # Errors
    /// If the node must not take part: see [`OpenError`].
    pub fn open(params: OpenParams, store: Box<dyn StateStore>, outputs: &mut Vec<Output>) -> Result<Self, OpenError> {
        let OpenParams { node, record, map: stored, users, mut recovered, footers, settings, seed, run, now } = params;

        // A node that joined later is only on the stored map.
        let is_in_map = |map: &ShardMap| map.nodes.iter().any(|known| known.node == node);
        if record.member(node).is_none() && !stored.as_ref().is_some_and(is_in_map) {
            return Err(OpenError::NotMember);
        }

        let initial_map = record.layout();
        let levels = Levels::new(&recovered);
        let lifecycle = ReplicaLifecycle::open(&recovered, outputs);

        // Replicas are opened from the log, so those of the founding must be in it first.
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

/// Logs the creation of the replicas that the founding has placed on this node and that its log does not have yet.
/// Returns the shards among them whose preferred leader this node is.
fn create_initial_replicas(
    node: NodeId,
    initial_map: &ShardMap,
    log: &mut Recovered,
    batcher: &mut Batcher,
) -> Vec<ShardId> {
    let mut preferred = Vec::new();
    for row in &initial_map.shards {
        let Some(replica) = row.replica_on(node) else { continue };
        // The founding record names a replica for ever. One that was removed must not come back without its votes.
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

/// Opens each replica that the log has, from its newest checkpoint.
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

        // Until members can change, a node has no replicas but those of the founding.
        if bootstrapped.is_none() && log.level < Level::MEMBERS {
            let what = format!("shard {shard} is logged as replica {replica}, which the bootstrap did not place here");
            return Err(OpenError::Corrupt { what });
        }
        let params = ReplicaInit {
            shard,
            recovered,
            checkpoint: footers.get(&replica).and_then(boundary_of),
            initial: bootstrapped.map(initial_header),
            seed: replica_seed(seed, shard),
        };
        replicas.insert(shard, Replica::open(params, settings).map_err(|bad| OpenError::Corrupt { what: bad.0 })?);
    }
    Ok(replicas)
}

/// Has all states loaded, first that of the meta shard and of shards whose preferred leader this node is. The replicas
/// of the new shards in `campaigning` campaign at once.
fn start_replicas(campaigning: &[ShardId], replicas: &mut Replicas, cx: &mut Context<'_>) {
    let is_preferred = |shard: ShardId| cx.map.row(shard).and_then(ShardRow::preferred_leader) == Some(cx.node);
    let mut order = replicas.shards().to_vec();

    // A node has many states to prove. Those come first that the cluster is waiting for: the map, and the shards that
    // this node is to lead.
    order.sort_unstable_by_key(|shard| (!is_preferred(*shard) && *shard != META_SHARD, *shard));
    for shard in order {
        replicas.work_on(shard, cx, |replica, cx| replica.load(cx));
    }
    for shard in campaigning {
        replicas.work_on(*shard, cx, |replica, cx| replica.campaign_first(cx.steady));
    }
}

/// The place of a checkpoint, with the configuration there.
pub(super) fn boundary_of(footer: &Footer) -> Option<Boundary> {
    let header = &footer.header;
    let (_, configuration) = header.configurations.iter().rev().find(|(from, _)| *from <= header.index)?;
    Some(Boundary { index: header.index, term: header.term, configuration: configuration.clone() })
}

/// A shard of a cluster that was just founded: as if a snapshot stood at index 1 of term 1.
fn initial_shard(row: &ShardRow, replica: ReplicaId) -> RecoveredShard {
    let (index, term) = (LogIndex(1), Term(1));
    RecoveredShard {
        replica,
        hard_state: HardState { term, vote: ReplicaId(0), commit: index },
        boundary: Boundary { index, term, configuration: configuration(row) },
        ..RecoveredShard::default()
    }
}

/// The state of a shard of a cluster that was just founded.
fn initial_header(row: &ShardRow) -> StateHeader {
    StateHeader {
        index: LogIndex(1),
        term: Term(1),
        arc: row.arc,
        epoch: row.epoch,
        terms: vec![(Term(1), LogIndex(1))],
        configurations: vec![(LogIndex(1), configuration(row))],
        ..StateHeader::default()
    }
}
