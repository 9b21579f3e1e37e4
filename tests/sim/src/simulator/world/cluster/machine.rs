//! A machine: the parts that outlive a process (disk, key index, clock), and the process while it runs.
//!
//! A process has the parts that the shell runs: log, checkpoint worker and node. Here the world's events drive them. It
//! starts as the shell starts it: a new directory gets its log and then its identity, both synced; a directory with an
//! identity must have a whole log. In runs that begin from empty directories the process first takes part in a founding
//! ([`crate::simulator::world::bootstrap`]); in the others its founding record is ready. Loss of power drops all that was not synced.
//! A call that is under way at that moment is cut after a random number of disk operations, so that crashes land inside
//! writes, syncs, renames and recoveries.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use fastrand::Rng;
use kv_core::{
    bootstrap::{self, BootstrapOutput, BootstrapRecord},
    checkpoint::{
        Worker,
        job::{CheckpointEvent, CheckpointJob},
        newest_footers,
    },
    disk::{DiskErrorKind, FileDisk, LogDisk},
    identity::{MAP_PATH, STARTS_PATH},
    inbox::Inbox,
    io::{Input, Operation, Output},
    level::Level,
    log::{
        Log, LogError, LogSettings,
        record::{LogBatch, LogReport, Recovered},
    },
    message::Lane,
    node::{self, Node, OpenLogError, OpenParams, ShardStatus},
    state::record::Footer,
    types::{Digest, Durability, Incarnation, LogIndex, NodeId, ReplicaId, RequestId, ShardId, Time},
    users::USERS_PATH,
};

use super::{
    clock::Clock,
    cold_store::ColdStore,
    member::{JoinResponse, Member},
};
use crate::{
    disk::{MemoryStore, SimDisk, SimLogDisk},
    simulator::plan::Plan,
};

/// A starved node runs for one part in so many of each period.
pub(crate) const STARVED_PART: u64 = 20;

/// Connections between two nodes.
pub const LANES: usize = Lane::Snapshot as usize + 1;

/// The log's thread finds time to prepare a segment once in so many batches.
const SYNCS_BETWEEN_IDLE: u64 = 16;

/// The file that marks the directory as a node's.
pub(crate) const IDENTITY: &str = "identity";

/// One machine.
pub struct Machine {
    id: NodeId,
    /// Its clock.
    pub clock: Clock,
    /// Its disk.
    pub disk: SimDisk,
    /// Its key index.
    pub store: MemoryStore,
    /// Draws this machine's random choices.
    pub rng: Rng,
    /// The number of the newest process that was started or is scheduled; events for earlier ones are ignored.
    pub start: u64,
    /// The process, while one runs.
    pub process: Option<Process>,
    /// Why the node refuses to start, if it does.
    pub refused: Option<String>,
    /// The disk as it was before its log was damaged, until a start has found the log good.
    pub(crate) before_corruption: Option<SimDisk>,
    /// The machine's threads stand still until this time.
    pub paused_until: u64,
    /// The disk answers no call until this time.
    pub stalled_until: u64,
    /// How many times slower than usual the disk is.
    pub slow_factor: u64,
    /// The machine's share of the processor, if it does not get all of it.
    pub starved: Option<CpuThrottle>,
    /// For how long the machine stands still between its next turn and the outputs of that turn.
    pub pause_in_turn: Option<u64>,
    /// For how long the machine stands still after the next sync of its log.
    pub pause_after_sync: Option<u64>,
    /// The time of the last turn, in simulated time and on the machine's clock.
    pub last_turn: (u64, Time),
    /// A crash cuts the next start short after this many disk operations.
    pub crash_after_operations: Option<u64>,
    /// The machine's part in the founding, in runs that begin with one.
    pub(crate) member: Option<Member>,
    /// The level of the build that the machine starts next, or runs.
    pub(crate) build: Level,
    /// The process has no connections with builds below this level.
    pub(crate) required: Level,
    /// The answer that the machine got when it joined; `None` for a founding member, and before it joins.
    pub(crate) join_response: Option<JoinResponse>,
    bootstrap_record: BootstrapRecord,
}

/// A share of the processor: the node runs only at the beginning of each period.
#[derive(Clone, Copy, Debug)]
pub struct CpuThrottle {
    /// Length of a period, in microseconds.
    pub period: u64,
    /// The time at which a period begins, modulo its length.
    pub phase: u64,
}

/// The result of a start that did not fail.
pub(crate) enum StartOutcome {
    /// The node runs.
    Node(Recovered),
    /// The cluster is not founded yet: these outputs of the founder are to be carried out first.
    Bootstrapping(Vec<BootstrapOutput>),
}

/// A running process.
pub struct Process {
    /// The node.
    pub node: Node,
    pub(super) store: ColdStore,
    log: Log<SimLogDisk>,
    pub(crate) worker: Worker,
    /// The shards whose state is loaded, but whose files may not have been read yet.
    pub(crate) unverified: Vec<ShardId>,
    /// The inputs that wait for the next turn.
    pub inbox: Inbox<Input>,
    /// The batch that the log is writing.
    pub writing: Option<LogBatch>,
    /// The time at which the log got that batch.
    pub writing_since: u64,
    /// The outputs of the last turn, if the node stands still before any of them takes effect.
    pub held: Vec<Output>,
    /// Whether the node stands still with such outputs.
    pub holds: bool,
    /// Whether a turn is scheduled.
    pub turn_scheduled: bool,
    /// Whether a step of the checkpoint worker is scheduled.
    pub step_scheduled: bool,
    /// The time until which the node's thread is busy.
    pub busy_until: u64,
    /// The time that its turns have taken since the node was last told.
    pub busy_micros: u64,
    /// Requests without an answer: the client, the shard, the operation, and the time of its arrival.
    pub serving: BTreeMap<RequestId, (usize, ShardId, Operation, u64)>,
}

/// The contents of a directory at the moment when its node begins.
pub(crate) struct Directory {
    pub(crate) log: Log<SimLogDisk>,
    pub(crate) recovered: Recovered,
    pub(crate) footers: BTreeMap<ReplicaId, Footer>,
}

/// The reason why a process did not start.
pub enum StartError {
    /// The log or a state is damaged, and the node refuses to start.
    Corrupt(String),
    /// The disk failed.
    Disk(String),
    /// The settings of this start differ from those of the directory.
    SettingsMismatch(String),
    /// The directory was written by a newer build than the one that starts.
    BuildTooOld,
}

/// The record that founds the cluster of a plan.
#[must_use]
pub fn bootstrap_record(plan: &Plan) -> BootstrapRecord {
    let members = (1..=plan.nodes)
        .map(|id| bootstrap::Member {
            node: NodeId(id),
            incarnation: Incarnation(u128::from(plan.seed) << 64 | u128::from(id)),
            peer_address: format!("node-{id}:7201"),
            zone: String::new(),
            weight: 1,
        })
        .collect();

    let has_groups = plan.founding.from_empty
        && plan.bootstrap_level() >= Level::ZONE_PLACEMENT
        && plan.replication > 1
        && plan.nodes >= 2 * plan.replication;
    BootstrapRecord {
        placement: if has_groups { bootstrap::Placement::ByZones } else { bootstrap::Placement::ByLoad },
        members,
        shards: plan.shards as u32,
        replication: plan.replication as u32,
        durability: if plan.operated.async_by_default { Durability::Async } else { Durability::Sync },
    }
}

impl Machine {
    /// A machine with an empty disk.
    #[must_use]
    pub fn new(id: NodeId, clock: Clock, plan: &Plan) -> Self {
        Self {
            id,
            clock,
            disk: SimDisk::new(),
            store: MemoryStore::default(),
            rng: plan.stream(&format!("machine {id}")),
            start: 0,
            process: None,
            refused: None,
            before_corruption: None,
            paused_until: 0,
            stalled_until: 0,
            slow_factor: 1,
            starved: None,
            pause_in_turn: None,
            pause_after_sync: None,
            last_turn: (0, Time(0)),
            crash_after_operations: None,
            member: (plan.founding.from_empty && id.0 <= plan.nodes)
                .then(|| Member::new(id, plan, plan.founding.cut_percent)),
            build: if id.0 <= plan.members.older { plan.members.older_build(id.0) } else { plan.members.newest() },
            required: Level::FIRST,
            join_response: None,
            bootstrap_record: bootstrap_record(plan),
        }
    }

    /// Starts the process. The outputs that precede those of its first turn are appended to `outputs`.
    ///
    /// # Errors
    /// If the node refuses to start, or its disk fails during the start.
    pub(crate) fn open(
        &mut self,
        plan: &Plan,
        now: u64,
        outputs: &mut Vec<Output>,
    ) -> Result<StartOutcome, StartError> {
        if let Some(operations) = self.crash_after_operations.take() {
            self.disk.power_off_after(operations);
        }

        self.required = Level::FIRST;
        let began_with = self.begin_counting();
        let opened = match self.member {
            Some(_) => self.try_open_member(plan, now, outputs),
            None => self.try_open(plan, now, outputs),
        };

        if let Some(member) = self.member.as_mut().filter(|_| opened.is_err() || self.disk.is_off()) {
            member.end();
        }
        if self.disk.is_off() {
            self.process = None;
            self.lose_power();
            return Err(StartError::Disk("the power was lost during the start".to_owned()));
        }

        self.end_counting(began_with);
        // Removes a countdown to a loss of power that the start did not reach.
        self.disk.kill();
        match &opened {
            Ok(_) => self.before_corruption = None,
            Err(StartError::Corrupt(reason)) => self.refused = Some(reason.clone()),
            Err(_) => {}
        }
        opened
    }

    fn try_open(&mut self, plan: &Plan, now: u64, outputs: &mut Vec<Output>) -> Result<StartOutcome, StartError> {
        let disk = |error: kv_core::disk::DiskError| StartError::Disk(error.to_string());
        let mut files = self.disk.files();
        let bootstrapped = files.size(IDENTITY).map_err(disk)?.is_some();
        if !bootstrapped {
            // Before the identity: a directory that has one knows its cluster.
            self.store_first_map().map_err(disk)?;
        }
        let (log, recovered) = self.open_log(plan.log_settings(), bootstrapped)?;
        if !bootstrapped {
            files.write(IDENTITY, 0, &self.id.0.to_le_bytes()).map_err(disk)?;
        }
        // The file is synced even if it existed: after a kill a name may be visible that the disk does not hold yet.
        files.sync(IDENTITY).map_err(disk)?;
        files.sync_directory("").map_err(disk)?;
        let footers = newest_footers(&mut files).map_err(|error| StartError::Disk(format!("{error:?}")))?;
        self.begin(plan, now, Directory { log, recovered, footers }, outputs).map(StartOutcome::Node)
    }

    /// Opens the log, or creates it at the first start.
    pub(crate) fn open_log(
        &self,
        settings: LogSettings,
        has_identity: bool,
    ) -> Result<(Log<SimLogDisk>, Recovered), StartError> {
        let names = self.disk.files().list("").map_err(|error| StartError::Disk(error.to_string()))?;
        let is_beside =
            |name: &String| [IDENTITY, STARTS_PATH, MAP_PATH, USERS_PATH].iter().any(|other| name.starts_with(other));
        let has_checkpoints = !names.iter().all(is_beside);
        let settings = LogSettings { level_max: self.build, ..settings };
        node::open_log(|| Ok(self.disk.log()), settings, has_identity, has_checkpoints).map_err(|error| match error {
            OpenLogError::Log(error) => start_error(error),
            other => StartError::Corrupt(other.to_string()),
        })
    }

    /// Starts the node with the contents of the directory and the founding record.
    pub(crate) fn begin(
        &mut self,
        plan: &Plan,
        now: u64,
        directory: Directory,
        outputs: &mut Vec<Output>,
    ) -> Result<Recovered, StartError> {
        let Directory { log, recovered, footers } = directory;
        let opening = OpenParams {
            node: self.id,
            record: self.bootstrap_record.clone(),
            map: self.stored_map().map_err(|error| StartError::Disk(error.to_string()))?,
            users: self.stored_users(plan).map_err(|error| StartError::Disk(error.to_string()))?,
            recovered: recovered.clone(),
            footers,
            settings: plan.node_settings(self.build),
            seed: self.rng.u64(..),
            run: self.rng.u64(..),
            now: self.clock.at(now),
        };

        self.store.begin(&self.disk, Plan::indexes(opening.seed));
        let store = ColdStore::new(self.store.clone(), plan, opening.run);
        let block_bytes = plan.storage.compressed_block_bytes(opening.seed);
        // Replicas with and without a cache of hashes must come to the same digests.
        let memory_bytes = if opening.run.is_multiple_of(3) { u64::MAX } else { 0 };
        let mut node = Node::open(opening, Box::new(store.clone()), outputs)
            .map_err(|error| StartError::Corrupt(error.to_string()))?;
        node.watch_applied();

        let worker = Worker::new(Box::new(self.disk.files()), Box::new(self.store.clone()))
            .with_chunks_of(plan.chunk_bytes_max)
            .with_slices_of(plan.slice_records_max)
            .with_compaction_trigger(plan.merge_deltas)
            .with_compression(block_bytes)
            .with_memory(memory_bytes)
            .with_all_values_large();
        self.process = Some(Process {
            node,
            store,
            log,
            worker,
            unverified: Vec::new(),
            inbox: Inbox::new(plan.inbox),
            writing: None,
            writing_since: now,
            held: Vec::new(),
            holds: false,
            turn_scheduled: false,
            step_scheduled: false,
            busy_until: now,
            busy_micros: 0,
            serving: BTreeMap::new(),
        });
        Ok(recovered)
    }

    /// The node's id.
    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    /// The founding record that the node has adopted or will adopt.
    pub(crate) fn record(&self) -> &BootstrapRecord {
        &self.bootstrap_record
    }

    /// Adopts another founding record.
    pub(crate) fn adopt_bootstrap_record(&mut self, record: BootstrapRecord) {
        self.bootstrap_record = record;
    }

    /// Limits the free space of the disk, or removes the limit.
    pub fn bound_free_bytes(&mut self, free: Option<u64>) {
        let used = self.disk.bytes_used();
        self.disk.set_bytes_max(free.map(|free| used + free));
    }

    /// Removes all faults of the disk.
    pub fn heal_disk(&mut self) {
        self.disk.set_bytes_max(None);
        self.disk.kill();
    }

    /// Ends the process, wherever it is. If the power is lost, so is all that was not synced.
    pub fn stop(&mut self, power: bool) {
        if let Some(member) = &mut self.member {
            member.end();
        }
        if let Some(mut process) = self.process.take() {
            // The threads for log and checkpoints may be in the middle of a call.
            if !self.disk.is_off() && self.rng.u32(..4) > 0 {
                self.disk.power_off_after(self.rng.u64(..6));
                if process.writing.is_some() {
                    let _cut_short = process.write_log();
                }
                if process.step_scheduled {
                    let _cut_short = process.step();
                }
            }
        }

        self.store.drop_pins();
        if power {
            self.disk.crash(&mut self.rng);
        } else {
            self.disk.kill();
        }
    }

    /// The time until which the machine's threads stand still; not later than `now` if they run.
    #[must_use]
    pub fn frozen_until(&self, now: u64) -> u64 {
        let throttled = self.starved.map_or(0, |starved| {
            let into = (now + starved.period - starved.phase) % starved.period;
            if into < starved.period / STARVED_PART { 0 } else { now + starved.period - into }
        });
        self.paused_until.max(throttled)
    }

    /// The simulated time that lies `own_micros` before the last turn, as measured by the node's own clock.
    #[must_use]
    pub fn micros_before_turn(&self, own_micros: u64) -> u64 {
        let (at, own) = self.last_turn;
        self.clock.shown_at(own.minus_micros(own_micros), at)
    }

    /// How many log segments were given up. Segment numbers are never used twice, so the oldest number tells.
    #[must_use]
    pub fn segments_recycled(&self) -> u64 {
        let segments = self.disk.log().segments().unwrap_or_default();
        segments.first().map_or(0, |(oldest, _)| oldest.0 - 1)
    }

    /// The status of a replica, as its node reports it.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.process.as_ref()?.node.shard_status(shard)
    }

    /// The digest of a replica's whole state, with the applied index of that state.
    #[must_use]
    pub fn state_digest(&self, shard: ShardId) -> Option<(LogIndex, Digest)> {
        let node = &self.process.as_ref()?.node;
        Some((node.shard_status(shard)?.applied, node.state_digest(shard).ok()??))
    }
}

impl Process {
    /// Lets the node take a turn.
    ///
    /// # Errors
    /// The message of the panic, if the node panics.
    pub fn turn(&mut self, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) -> Result<(), String> {
        catch_unwind(AssertUnwindSafe(|| self.node.turn(now, inputs, outputs))).map_err(|panic| panic_message(&*panic))
    }

    /// Writes and syncs the batch that waits for the log, and returns it with the log's report.
    ///
    /// # Errors
    /// If the log failed: the process must stop.
    pub fn write_log(&mut self) -> Result<(LogBatch, LogReport), String> {
        let batch = self.writing.take().ok_or("no batch is being written")?;
        let report = self.log.append(&batch).map_err(|error| error.to_string())?;
        // The log's thread does this when it has no batch to write.
        if batch.number.0.is_multiple_of(SYNCS_BETWEEN_IDLE) {
            match self.log.prepare_next() {
                Err(LogError::Disk(error)) if error.kind == DiskErrorKind::Full => {}
                other => other.map(drop).map_err(|error| error.to_string())?,
            }
        }
        Ok((batch, report))
    }

    /// Gives the checkpoint worker a job.
    pub fn submit(&mut self, job: CheckpointJob) {
        self.worker.submit(job);
    }

    /// Whether the checkpoint worker merges files or has a merge to begin.
    #[must_use]
    pub fn has_compactions(&self) -> bool {
        self.worker.has_compactions()
    }

    /// Lets the checkpoint worker do one step; the flag is true if it has nothing left to do.
    pub fn step(&mut self) -> (Vec<CheckpointEvent>, bool) {
        let step = self.worker.step();
        (step.events, step.idle)
    }
}

pub(crate) fn start_error(error: LogError) -> StartError {
    match error {
        LogError::Disk(error) => StartError::Disk(error.to_string()),
        LogError::Format { version, .. } if u32::from(version) <= Level::NEWEST.0 => StartError::BuildTooOld,
        other => StartError::Corrupt(other.to_string()),
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "without words".to_owned())
}
