//! One node of a script's cluster: its disk, key index, clock and, while it is running, its process.
//!
//! Nothing runs automatically. The cluster decides when the node runs an event loop turn, syncs a WAL block, or runs a
//! step of the checkpoint worker. A crash loses all unsynced data.

use kv_core::{
    bootstrap::BootstrapRecord,
    checkpoint::{Worker, job::CheckpointEvent, newest_footers},
    io::{Input, Output},
    log::{Log, LogSettings, record::LogBatch},
    node::{Node, OpenParams},
    settings::Settings,
    shard_map::ShardMap,
    types::{NodeId, ShardId, Time},
};

use crate::disk::{AMPLE_PLAN, MemoryStore, SimDisk, SimLogDisk};

/// Size of a WAL segment, in bytes.
const SEGMENT_BYTES: usize = 256 * 1024;
/// Simulated duration of one event loop turn, in microseconds.
const TURN_MICROS: u64 = 1;

/// A simulated machine that runs one node in a scripted test.
pub struct Host {
    id: NodeId,
    record: BootstrapRecord,
    settings: Settings,
    /// The latest shard map that the node has stored. It survives restarts.
    pub map: Option<ShardMap>,
    starts: u64,
    micros: u64,
    /// The machine's simulated disk, which holds the WAL and the checkpoint files.
    pub disk: SimDisk,
    /// A copy of the disk saved by the `image` script command, which `rollback` restores.
    pub image: Option<SimDisk>,
    /// The node's key index.
    pub store: MemoryStore,
    /// The running process, or `None` while the node is down.
    pub process: Option<Process>,
}

/// The in-memory state of a running node, which is lost in a crash.
pub struct Process {
    /// The kv-core node that this process runs.
    pub node: Node,
    /// The inputs queued for the node's next event loop turn.
    pub inbox: Vec<Input>,
    /// The WAL batch that is being written and is not yet synced, if any.
    pub writing: Option<LogBatch>,
    /// Whether the checkpoint worker has pending work.
    pub is_working: bool,
    log: Log<SimLogDisk>,
    worker: Worker,
}

impl Host {
    /// Creates a machine with an empty disk, without starting its process.
    #[must_use]
    pub fn new(id: NodeId, record: BootstrapRecord, mut settings: Settings) -> Self {
        settings.block_bytes_max = settings.block_bytes_max.min(SEGMENT_BYTES / 2);
        // Offset each clock, because the clocks of different nodes are unrelated.
        let micros = id.0 * 1_000_000;
        let disk = SimDisk::new();
        let store = MemoryStore::default();
        Self { id, record, settings, map: None, starts: 0, micros, disk, image: None, store, process: None }
    }

    /// Returns the bootstrap record of the node's cluster.
    #[must_use]
    pub fn record(&self) -> &BootstrapRecord {
        &self.record
    }

    /// Returns the settings that the node starts with.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the current time on the node's clock.
    #[must_use]
    pub fn now(&self) -> Time {
        Time(self.micros)
    }

    /// Starts the node's process. Returns the outputs produced during startup, before the first event loop turn.
    ///
    /// # Errors
    /// Fails if the node refuses to start.
    pub fn start(&mut self) -> Result<Vec<Output>, String> {
        self.starts += 1;
        let settings = LogSettings {
            segment_bytes: SEGMENT_BYTES,
            log_bytes_max: self.settings.log_bytes_max,
            spares_max: 2,
            ..LogSettings::default()
        };
        let opened = if self.starts == 1 {
            Log::create(self.disk.log(), settings).map(|log| (log, Default::default()))
        } else {
            Log::open(self.disk.log(), settings)
        };
        let (log, recovered) = opened.map_err(|error| error.to_string())?;

        let mut files = self.disk.files();
        let footers = newest_footers(&mut files).map_err(|error| error.to_string())?;
        let opening = OpenParams {
            users: None,
            node: self.id,
            record: self.record.clone(),
            map: self.map.clone(),
            recovered,
            footers,
            settings: self.settings.clone(),
            // With these seeds, node 2 campaigns first when node 1 is down, and split votes are rare.
            seed: self.id.0 * 77,
            run: (self.id.0 << 32) + (self.starts << 16),
            now: self.now(),
        };

        let mut outputs = Vec::new();
        self.store.begin(&self.disk, AMPLE_PLAN);
        let mut node =
            Node::open(opening, Box::new(self.store.clone()), &mut outputs).map_err(|error| error.to_string())?;
        node.watch_applied();

        let worker = Worker::new(Box::new(files), Box::new(self.store.clone()));
        self.process = Some(Process { node, inbox: Vec::new(), writing: None, is_working: false, log, worker });
        Ok(outputs)
    }

    /// Simulates a power failure, which loses all unsynced data. Returns the WAL batch that was being written, if any.
    pub fn crash(&mut self) -> Option<LogBatch> {
        let process = self.process.take();
        self.disk.crash_keeping(|| false, |_, _| false);
        process.and_then(|process| process.writing)
    }

    /// Corrupts the state of the node's replica of `shard`, bypassing the Raft log. Returns false if there is no state
    /// to corrupt.
    pub fn diverge_state(&mut self, shard: ShardId) -> bool {
        self.process.as_mut().is_some_and(|process| process.node.corrupt_state(shard, 0))
    }

    /// Queues an input for the node's next event loop turn. Does nothing if the node is down.
    pub fn push_input(&mut self, input: Input) {
        if let Some(process) = &mut self.process {
            process.inbox.push(input);
        }
    }

    /// Advances the node's clock by one tick, and queues the tick as an input.
    pub fn tick(&mut self) {
        self.micros += self.settings.tick_micros;
        self.push_input(Input::Tick);
    }

    /// Advances the node's clock without delivering a tick, as if the process had stalled.
    pub fn wait(&mut self, micros: u64) {
        self.micros += micros;
    }

    /// Runs one event loop turn and returns its outputs. Returns `None` if the node is down, or has neither inputs nor
    /// remaining work.
    pub fn turn(&mut self) -> Option<Vec<Output>> {
        let now = self.micros + TURN_MICROS;
        let process = self.process.as_mut().filter(|process| !process.inbox.is_empty() || process.node.has_more())?;
        self.micros = now;
        let mut outputs = Vec::new();
        process.node.turn(Time(now), &mut process.inbox, &mut outputs);
        Some(outputs)
    }

    /// Writes and syncs the pending WAL batch, and reports the sync to the node. Returns the batch, or `None` if there
    /// was none.
    ///
    /// # Errors
    /// Fails on a disk error, after which the caller must stop the process.
    pub fn sync(&mut self) -> Result<Option<LogBatch>, String> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let Some(batch) = process.writing.take() else { return Ok(None) };
        let report = process.log.append(&batch).map_err(|error| error.to_string())?;
        process.inbox.push(Input::Synced(report));
        Ok(Some(batch))
    }

    /// Runs one step of the checkpoint worker. Queues the resulting events for the node's next event loop turn, and
    /// also returns them.
    ///
    /// # Errors
    /// Fails on a disk error, after which the caller must stop the process.
    pub fn step(&mut self) -> Result<Vec<CheckpointEvent>, String> {
        let Some(process) = self.process.as_mut().filter(|process| process.is_working) else { return Ok(Vec::new()) };
        let step = process.worker.step();
        process.is_working = !step.idle;
        for event in &step.events {
            if let CheckpointEvent::DiskFailed { reason } = event {
                return Err(reason.clone());
            }
            process.inbox.push(Input::Checkpoint(Box::new(event.clone())));
        }
        Ok(step.events)
    }
}

impl Process {
    /// Submits a job to the checkpoint worker.
    pub fn submit(&mut self, job: kv_core::checkpoint::job::CheckpointJob) {
        self.worker.submit(job);
        self.is_working = true;
    }
}
