//! One node of a script's cluster: its disk, its key index, its clock, and the process while it runs.
//!
//! Nothing happens by itself. The cluster decides when the node takes a turn, syncs a block, or does a step of the
//! checkpoint worker. A crash loses all unsynced data.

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

/// The size of a segment of the log, in bytes.
const SEGMENT_BYTES: usize = 256 * 1024;
/// The time that a turn takes, in microseconds.
const TURN_MICROS: u64 = 1;

/// A machine.
pub struct Host {
    id: NodeId,
    record: BootstrapRecord,
    settings: Settings,
    /// The newest map that the node has stored.
    pub map: Option<ShardMap>,
    starts: u64,
    micros: u64,
    /// Its disk.
    pub disk: SimDisk,
    /// An earlier image of its disk.
    pub image: Option<SimDisk>,
    /// Its key index.
    pub store: MemoryStore,
    /// The process, if it runs.
    pub process: Option<Process>,
}

/// A running process.
pub struct Process {
    /// The node.
    pub node: Node,
    /// The inputs that wait for the next turn.
    pub inbox: Vec<Input>,
    /// The batch that the log's thread is writing.
    pub writing: Option<LogBatch>,
    /// Whether the checkpoint worker has work.
    pub is_working: bool,
    log: Log<SimLogDisk>,
    worker: Worker,
}

impl Host {
    /// A machine with an empty disk.
    #[must_use]
    pub fn new(id: NodeId, record: BootstrapRecord, mut settings: Settings) -> Self {
        settings.block_bytes_max = settings.block_bytes_max.min(SEGMENT_BYTES / 2);
        // The clocks of different nodes are unrelated.
        let micros = id.0 * 1_000_000;
        let disk = SimDisk::new();
        let store = MemoryStore::default();
        Self { id, record, settings, map: None, starts: 0, micros, disk, image: None, store, process: None }
    }

    /// The founding record of its cluster.
    #[must_use]
    pub fn record(&self) -> &BootstrapRecord {
        &self.record
    }

    /// Its settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The time on the node's clock.
    #[must_use]
    pub fn now(&self) -> Time {
        Time(self.micros)
    }

    /// Starts the process, and returns the outputs that precede those of its first turn.
    ///
    /// # Errors
    /// If the node refuses to start.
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
            // With these seeds node 2 campaigns first when node 1 is gone, and votes are rarely split.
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

    /// Simulates a loss of power: all unsynced data is lost. Returns the batch that was being written.
    pub fn crash(&mut self) -> Option<LogBatch> {
        let process = self.process.take();
        self.disk.crash_keeping(|| false, |_, _| false);
        process.and_then(|process| process.writing)
    }

    /// Alters a replica's state without a log entry; returns false if there is none.
    pub fn diverge_state(&mut self, shard: ShardId) -> bool {
        self.process.as_mut().is_some_and(|process| process.node.corrupt_state(shard, 0))
    }

    /// Gives the next turn an input, if the process runs.
    pub fn push_input(&mut self, input: Input) {
        if let Some(process) = &mut self.process {
            process.inbox.push(input);
        }
    }

    /// Advances the clock by a tick.
    pub fn tick(&mut self) {
        self.micros += self.settings.tick_micros;
        self.push_input(Input::Tick);
    }

    /// Lets time pass without a tick, as in a stall.
    pub fn wait(&mut self, micros: u64) {
        self.micros += micros;
    }

    /// Takes a turn, if there are inputs or remaining work.
    pub fn turn(&mut self) -> Option<Vec<Output>> {
        let now = self.micros + TURN_MICROS;
        let process = self.process.as_mut().filter(|process| !process.inbox.is_empty() || process.node.has_more())?;
        self.micros = now;
        let mut outputs = Vec::new();
        process.node.turn(Time(now), &mut process.inbox, &mut outputs);
        Some(outputs)
    }

    /// Writes and syncs the batch that the log's thread was given, and reports it to the node.
    ///
    /// # Errors
    /// If the disk fails: the process must stop.
    pub fn sync(&mut self) -> Result<Option<LogBatch>, String> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let Some(batch) = process.writing.take() else { return Ok(None) };
        let report = process.log.append(&batch).map_err(|error| error.to_string())?;
        process.inbox.push(Input::Synced(report));
        Ok(Some(batch))
    }

    /// Lets the checkpoint worker do one step, and gives its events to the next turn.
    ///
    /// # Errors
    /// If the disk fails: the process must stop.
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
    /// Gives the checkpoint worker a job.
    pub fn submit(&mut self, job: kv_core::checkpoint::job::CheckpointJob) {
        self.worker.submit(job);
        self.is_working = true;
    }
}
