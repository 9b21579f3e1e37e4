//! A simulated machine: the parts that outlive a process (disk, key index and clock), and the process while it runs.
//!
//! A process has the same parts that the server runs: the WAL, the checkpoint worker and the node. Here the
//! simulation's events drive them. A process starts as it does in the server: a new data directory gets its WAL and
//! then its identity file, both synced, and a directory with an identity file must have an intact WAL. In runs that
//! start from empty directories, the process first takes part in cluster bootstrap
//! ([`crate::simulator::world::bootstrap`]). In other runs its bootstrap record already exists. A power loss drops
//! unsynced data. A call that is in progress at that time is interrupted after a random number of disk operations, so
//! that crashes land inside writes, syncs, renames and recoveries.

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

/// A CPU-starved node runs for `1 / STARVED_DIVISOR` of each throttling period.
pub(crate) const STARVED_DIVISOR: u64 = 20;

/// Number of parallel connections (lanes) between two nodes.
pub const LANES: usize = Lane::Snapshot as usize + 1;

/// Number of WAL batches after which the simulated WAL thread has an idle moment, which it uses to prepare the next
/// segment.
const SYNCS_BETWEEN_IDLE: u64 = 16;

/// Name of the identity file, which marks a data directory as belonging to a node.
pub(crate) const IDENTITY: &str = "identity";

/// A simulated machine that hosts one node: its clock, its disk and its process, if one is running.
pub struct Machine {
    id: NodeId,
    /// The machine's local clock, which may drift or jump.
    pub clock: Clock,
    /// The machine's simulated disk, which outlives its processes.
    pub disk: SimDisk,
    /// The machine's key index, which outlives its processes.
    pub store: MemoryStore,
    /// Random number generator for this machine's random choices.
    pub rng: Rng,
    /// Sequence number of the newest process that was started or scheduled on this machine. Events for earlier
    /// processes are ignored.
    pub start: u64,
    /// The running process, or `None` if the node is not running.
    pub process: Option<Process>,
    /// The reason the node refuses to start, or `None` if it may start.
    pub refused: Option<String>,
    /// A copy of the disk from before its WAL was corrupted. It is kept until a start finds the WAL to be valid.
    pub(crate) before_corruption: Option<SimDisk>,
    /// Simulated time until which the machine's threads are paused.
    pub paused_until: u64,
    /// Simulated time until which the disk is stalled and completes no calls.
    pub stalled_until: u64,
    /// Factor by which the disk is slower than normal.
    pub slow_factor: u64,
    /// The CPU throttling in effect, or `None` if the machine gets the whole processor.
    pub starved: Option<CpuThrottle>,
    /// Length of a pause to inject between the node's next event loop turn and the execution of its outputs, in
    /// microseconds.
    pub pause_in_turn: Option<u64>,
    /// Length of a pause to inject after the node's next WAL sync, in microseconds.
    pub pause_after_sync: Option<u64>,
    /// The time of the node's last event loop turn, both in simulated microseconds and on the machine's own clock.
    pub last_turn: (u64, Time),
    /// If set, a power loss interrupts the next start after this many disk operations.
    pub crash_after_operations: Option<u64>,
    /// If set, a power loss interrupts the next WAL append that needs more than this many disk operations, such as one
    /// that starts a segment or copies entries.
    pub(crate) crash_in_long_append: Option<u64>,
    /// The machine's bootstrap state, if it is an initial member in a run that simulates cluster bootstrap.
    pub(crate) member: Option<Member>,
    /// Feature level of the build that the machine is running or will start next.
    pub(crate) build: Level,
    /// Minimum feature level that the process requires of its peers. The process has no connections to peers whose
    /// builds are below this level.
    pub(crate) required: Level,
    /// The response that the machine received when it joined the cluster. `None` for an initial member, or if the
    /// machine has not joined yet.
    pub(crate) join_response: Option<JoinResponse>,
    bootstrap_record: BootstrapRecord,
}

/// Simulated CPU throttling, under which a node runs only at the start of each period.
#[derive(Clone, Copy, Debug)]
pub struct CpuThrottle {
    /// Length of a throttling period, in microseconds.
    pub period: u64,
    /// Offset in microseconds at which each CPU throttling period starts, relative to a multiple of the period's
    /// length.
    pub phase: u64,
}

/// The result of successfully starting a process.
pub(crate) enum StartOutcome {
    /// The node is running. Holds the contents recovered from its WAL.
    Node(Recovered),
    /// The cluster is not bootstrapped yet. Holds the bootstrapper's initial outputs, which must be performed first.
    Bootstrapping(Vec<BootstrapOutput>),
}

/// A node's running process: the core node, its WAL and its checkpoint worker.
pub struct Process {
    /// The core node that this process runs.
    pub node: Node,
    pub(super) store: ColdStore,
    log: Log<SimLogDisk>,
    pub(crate) worker: Worker,
    /// Shards whose state is loaded, but whose checkpoint files may not have been read and verified yet.
    pub(crate) unverified: Vec<ShardId>,
    /// Inputs queued for the node's next event loop turn.
    pub inbox: Inbox<Input>,
    /// The batch that the WAL is currently writing, if any.
    pub writing: Option<LogBatch>,
    /// Simulated time at which the WAL received the batch that it is writing.
    pub writing_since: u64,
    /// Outputs of the last event loop turn that are held back because the node was paused before performing them.
    pub held: Vec<Output>,
    /// Whether the node was paused between running an event loop turn and executing that turn's outputs. The outputs
    /// are kept in `held` until the node resumes.
    pub holds: bool,
    /// Whether the node's next event loop turn is already scheduled.
    pub turn_scheduled: bool,
    /// Whether the checkpoint worker's next step is already scheduled.
    pub step_scheduled: bool,
    /// Simulated time until which the node's event loop thread is busy.
    pub busy_until: u64,
    /// Time that the node's event loop has been busy since the simulator last reported CPU usage to the node, in
    /// microseconds.
    pub busy_micros: u64,
    /// The requests that the node has not responded to yet, each with its client, shard, operation and arrival time.
    pub serving: BTreeMap<RequestId, (usize, ShardId, Operation, u64)>,
}

/// An opened data directory, with the contents that its node starts from.
pub(crate) struct Directory {
    pub(crate) log: Log<SimLogDisk>,
    pub(crate) recovered: Recovered,
    pub(crate) footers: BTreeMap<ReplicaId, Footer>,
}

/// The reason that a simulated process failed to start.
pub enum StartError {
    /// The WAL or a replica's state is corrupt, so the node refuses to start.
    Corrupt(String),
    /// A disk operation failed during the start.
    Disk(String),
    /// The node was started with settings that differ from those stored in its data directory.
    SettingsMismatch(String),
    /// The data directory was written by a newer build than the one being started.
    BuildTooOld,
}

/// Returns the bootstrap record for the cluster that `plan` describes.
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

    let has_groups = plan.founding.from_empty && plan.replication > 1 && plan.nodes >= 2 * plan.replication;
    BootstrapRecord {
        placement: if has_groups { bootstrap::Placement::ByZones } else { bootstrap::Placement::ByLoad },
        level: plan.bootstrap_level(),
        members,
        shards: plan.shards as u32,
        replication: plan.replication as u32,
        durability: if plan.operated.async_by_default { Durability::Async } else { Durability::Sync },
    }
}

impl Machine {
    /// Creates a machine with an empty disk and no running process.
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
            crash_in_long_append: None,
            member: (plan.founding.from_empty && id.0 <= plan.nodes)
                .then(|| Member::new(id, plan, plan.founding.cut_percent)),
            build: if id.0 <= plan.members.older { plan.bootstrap_level() } else { Level::NEWEST },
            required: Level::FIRST,
            join_response: None,
            bootstrap_record: bootstrap_record(plan),
        }
    }

    /// Starts the machine's process. Outputs that the node produces before its first turn are appended to `outputs`.
    ///
    /// # Errors
    /// Fails if the node refuses to start, or if its disk fails during the start.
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
        // Cancel any power-loss countdown that the start did not reach.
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
            // Store the map before the identity file, so that a directory with an identity always knows its cluster.
            self.store_first_map().map_err(disk)?;
        }
        let (log, recovered) = self.open_log(plan.log_settings(), bootstrapped)?;
        if !bootstrapped {
            files.write(IDENTITY, 0, &self.id.0.to_le_bytes()).map_err(disk)?;
        }
        // Sync the file even if it already existed: after a kill, a directory entry may be visible without being
        // durable.
        files.sync(IDENTITY).map_err(disk)?;
        files.sync_directory("").map_err(disk)?;
        let footers = newest_footers(&mut files).map_err(|error| StartError::Disk(format!("{error:?}")))?;
        self.begin(plan, now, Directory { log, recovered, footers }, outputs).map(StartOutcome::Node)
    }

    /// Opens the WAL, or creates it on the first start.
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

    /// Starts the node from an opened data directory and the machine's bootstrap record.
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
        // Replicas must compute the same digests with and without a hash cache.
        let memory_bytes = if opening.run.is_multiple_of(3) { u64::MAX } else { 0 };
        let mut node = Node::open(opening, Box::new(store.clone()), outputs)
            .map_err(|error| StartError::Corrupt(error.to_string()))?;
        node.watch_applied();

        let worker = Worker::new(Box::new(self.disk.files()), Box::new(self.store.clone()))
            .with_chunks_of(plan.chunk_bytes_max)
            .with_step_records_max(plan.slice_records_max)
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

    /// Returns the id of the machine's node.
    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the bootstrap record that the node has adopted or will adopt.
    pub(crate) fn record(&self) -> &BootstrapRecord {
        &self.bootstrap_record
    }

    /// Replaces the machine's bootstrap record.
    pub(crate) fn adopt_bootstrap_record(&mut self, record: BootstrapRecord) {
        self.bootstrap_record = record;
    }

    /// Writes the running process's pending WAL batch, and injects the power loss of [`Self::crash_in_long_append`].
    pub(crate) fn write_log(&mut self) -> Result<(LogBatch, LogReport), String> {
        let process = self.process.as_mut().expect("only a running process has a WAL batch");
        let Some(operations) = self.crash_in_long_append else { return process.write_log() };

        self.disk.power_off_after(operations);
        let written = process.write_log();
        if written.is_ok() {
            // Cancel the countdown.
            self.disk.kill();
        } else {
            self.crash_in_long_append = None;
        }
        written
    }

    /// Limits the disk's free space to `free` bytes, or removes the limit if `free` is `None`.
    pub fn bound_free_bytes(&mut self, free: Option<u64>) {
        let used = self.disk.bytes_used();
        self.disk.set_bytes_max(free.map(|free| used + free));
    }

    /// Clears all faults injected into the machine's disk, including any limit on free space.
    pub fn heal_disk(&mut self) {
        self.disk.set_bytes_max(None);
        self.disk.kill();
    }

    /// Stops the process abruptly, possibly in the middle of a disk call. If `power` is true, the machine also loses
    /// power and with it unsynced data.
    pub fn stop(&mut self, power: bool) {
        if let Some(member) = &mut self.member {
            member.end();
        }
        if let Some(mut process) = self.process.take() {
            // The WAL and checkpoint threads may be in the middle of a disk call.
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

    /// Returns the time until which the machine's threads are paused or throttled. The result is at most `now` if they
    /// are running.
    #[must_use]
    pub fn frozen_until(&self, now: u64) -> u64 {
        let throttled = self.starved.map_or(0, |starved| {
            let into = (now + starved.period - starved.phase) % starved.period;
            if into < starved.period / STARVED_DIVISOR { 0 } else { now + starved.period - into }
        });
        self.paused_until.max(throttled)
    }

    /// Returns the simulated time at which the node's own clock read `own_micros` microseconds less than it did at the
    /// node's last event loop turn.
    #[must_use]
    pub fn micros_before_turn(&self, own_micros: u64) -> u64 {
        let (at, own) = self.last_turn;
        self.clock.shown_at(own.minus_micros(own_micros), at)
    }

    /// Returns the number of WAL segments that were recycled. Segment numbers are never reused, so this follows from
    /// the oldest segment's number.
    #[must_use]
    pub fn segments_recycled(&self) -> u64 {
        let segments = self.disk.log().segments().unwrap_or_default();
        segments.first().map_or(0, |(oldest, _)| oldest.0 - 1)
    }

    /// Returns the status that the node reports for its replica of `shard`, or `None` if the node is down or has no
    /// such replica.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.process.as_ref()?.node.shard_status(shard)
    }

    /// Returns the applied index of the node's replica of `shard`, and the digest of its entire state at that index.
    #[must_use]
    pub fn state_digest(&self, shard: ShardId) -> Option<(LogIndex, Digest)> {
        let node = &self.process.as_ref()?.node;
        Some((node.shard_status(shard)?.applied, node.state_digest(shard).ok()??))
    }
}

impl Process {
    /// Runs one turn of the node's event loop.
    ///
    /// # Errors
    /// Returns the panic message if the node panics.
    pub fn turn(&mut self, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) -> Result<(), String> {
        catch_unwind(AssertUnwindSafe(|| self.node.turn(now, inputs, outputs))).map_err(|panic| panic_message(&*panic))
    }

    /// Writes and syncs the pending WAL batch, and returns it with the WAL's report.
    ///
    /// # Errors
    /// Fails if the WAL failed, in which case the process must stop.
    pub fn write_log(&mut self) -> Result<(LogBatch, LogReport), String> {
        let batch = self.writing.take().ok_or("no batch is being written")?;
        let report = self.log.append(&batch).map_err(|error| error.to_string())?;
        // The real WAL thread does this when it has no batch to write.
        if batch.number.0.is_multiple_of(SYNCS_BETWEEN_IDLE) {
            match self.log.prepare_next() {
                Err(LogError::Disk(error)) if error.kind == DiskErrorKind::Full => {}
                other => other.map(drop).map_err(|error| error.to_string())?,
            }
        }
        Ok((batch, report))
    }

    /// Submits a job to the checkpoint worker.
    pub fn submit(&mut self, job: CheckpointJob) {
        self.worker.submit(job);
    }

    /// Checks whether the checkpoint worker has a compaction in progress or pending.
    #[must_use]
    pub fn has_compactions(&self) -> bool {
        self.worker.has_compactions()
    }

    /// Runs one step of the checkpoint worker. Returns the resulting events, and whether the worker is now idle.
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

/// Extracts the message from a panic payload.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "without words".to_owned())
}
