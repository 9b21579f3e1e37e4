//! A test harness that runs a checkpoint worker on a node's simulated disks.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_core::{
    checkpoint::{
        StepReport, Worker,
        job::{CheckpointEvent, CheckpointJob},
    },
    disk::StateStore,
    log::record::Install,
    state::record::{Footer, StateHeader},
    types::{LogIndex, ReplicaId, SessionId, ShardId},
};
use kv_sim::disk::{AMPLE_PLAN, MemoryStore, SimDisk};

use crate::checkpoint::history::{History, Records};

pub(crate) const SHARD: ShardId = ShardId(1);
pub(crate) const REPLICA: ReplicaId = ReplicaId(7);

pub(crate) struct Bench {
    pub(crate) disk: SimDisk,
    pub(crate) store: MemoryStore,
    pub(crate) worker: Worker,
    /// The log index of the newest confirmed checkpoint, as reported by the last load.
    pub(crate) confirmed: Option<LogIndex>,
}

/// The result of loading a replica's state from its checkpoint files.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a test has one at a time")]
pub(crate) enum LoadOutcome {
    Loaded(Footer, Vec<(SessionId, Bytes)>),
    Failed(String),
    DiskFailed(String),
}

impl Bench {
    pub(crate) fn new() -> Self {
        Self::on(SimDisk::new(), MemoryStore::default())
    }

    pub(crate) fn on(disk: SimDisk, store: MemoryStore) -> Self {
        store.begin(&disk, AMPLE_PLAN);
        let worker = Worker::new(Box::new(disk.files()), Box::new(store.clone()));
        Self { disk, store, worker, confirmed: None }
    }

    /// Simulates a restart by creating a new checkpoint worker on the same disks.
    pub(crate) fn restart(self) -> Self {
        Self::on(self.disk, self.store)
    }

    /// Returns a new test harness with a copy of this harness's disk. The in-memory key index is not copied, and starts
    /// out empty.
    pub(crate) fn fork(&self) -> Self {
        Self::on(self.disk.fork(), MemoryStore::default())
    }

    /// Steps the checkpoint worker until it is idle, and returns the events that it emitted.
    pub(crate) fn run(&mut self) -> Vec<CheckpointEvent> {
        let mut events = Vec::new();
        while !self.worker.is_idle() {
            events.append(&mut self.step().events);
        }
        // Any scrub may emit this event, and it says nothing about the replica's state.
        events.retain(|event| !matches!(event, CheckpointEvent::CompactionHeadroom { .. }));
        events
    }

    pub(crate) fn step(&mut self) -> StepReport {
        self.worker.step()
    }

    pub(crate) fn load(
        &mut self,
        at_least: LogIndex,
        install: Option<Install>,
        initial: Option<StateHeader>,
    ) -> LoadOutcome {
        self.worker.submit(CheckpointJob::Load { shard: SHARD, replica: REPLICA, at_least, install, initial });
        let mut events = self.run();
        self.store.fail_read_after(u64::MAX);
        assert_eq!(events.len(), 1, "{events:?}");
        match events.remove(0) {
            CheckpointEvent::Loaded { footer, sessions, confirmed, .. } => {
                self.confirmed = confirmed;
                LoadOutcome::Loaded(footer, sessions)
            }
            CheckpointEvent::LoadFailed { reason, .. } => LoadOutcome::Failed(reason),
            CheckpointEvent::DiskFailed { reason } => LoadOutcome::DiskFailed(reason),
            other => panic!("{other:?}"),
        }
    }

    /// Creates a harness with an empty disk, and loads the history's initial state.
    pub(crate) fn bootstrap(history: &History) -> Self {
        let mut bench = Self::new();
        let loaded = bench.load(LogIndex(1), None, Some(history.initial()));
        bench.check(history, loaded);
        bench
    }

    pub(crate) fn submit_write(&mut self, history: &History, number: usize) {
        let point = &history.points[number];
        self.worker.submit(CheckpointJob::Write {
            shard: SHARD,
            replica: REPLICA,
            table: point.table.clone(),
            header: point.footer.header.clone(),
        });
    }

    /// Writes and confirms the given checkpoints of `history` one after another, stopping early if the disk fails. The
    /// result has the log index of the last checkpoint that became durable.
    pub(crate) fn write(&mut self, history: &History, numbers: impl IntoIterator<Item = usize>) -> WriteOutcome {
        let mut durable = None;
        for number in numbers {
            self.submit_write(history, number);

            let mut inserted = false;
            let mut events: VecDeque<_> = self.run().into();
            while let Some(event) = events.pop_front() {
                match event {
                    CheckpointEvent::Durable { footer, .. } => {
                        assert_eq!(footer, history.points[number].footer);
                        durable = Some(footer.header.index);
                        self.confirm(&footer);
                        events.extend(self.run());
                    }
                    CheckpointEvent::Confirmed { index, .. } => assert_eq!(Some(index), durable),
                    CheckpointEvent::Inserted { index, .. } => {
                        assert_eq!(Some(index), durable);
                        inserted = true;
                    }
                    CheckpointEvent::DiskFailed { reason } => return WriteOutcome { durable, failed: Some(reason) },
                    // Reads also fail while the power is off.
                    CheckpointEvent::TreeFailed { reason, .. } if self.disk.is_off() => {
                        return WriteOutcome { durable, failed: Some(reason) };
                    }
                    other => panic!("{other:?}"),
                }
            }
            assert!(inserted);
        }

        WriteOutcome { durable, failed: None }
    }

    /// Notifies the worker that a quorum of replicas agrees on this checkpoint's digest.
    pub(crate) fn confirm(&mut self, footer: &Footer) {
        let index = footer.header.index;
        let digest = footer.digest;
        self.worker.submit(CheckpointJob::Confirmed { shard: SHARD, replica: REPLICA, index, digest });
    }

    /// Returns the paths of all files on the disk, except the marker files for confirmed checkpoints.
    pub(crate) fn checkpoint_files(&self) -> Vec<String> {
        self.disk.paths().into_iter().filter(|path| !path.contains("confirmed-")).collect()
    }

    /// Asserts that the loaded state and the key index match one of the history's checkpoints, and returns that
    /// checkpoint's log index.
    pub(crate) fn check(&self, history: &History, loaded: LoadOutcome) -> LogIndex {
        let LoadOutcome::Loaded(footer, sessions) = loaded else { panic!("{loaded:?}") };
        let point = history.at(footer.header.index);
        assert_eq!(footer, point.footer);
        assert_eq!(self.tree(), point.records);
        let expected: Vec<_> = point.records.iter().filter(|(key, _)| key[0] == b's').collect();
        assert_eq!(sessions.len(), expected.len());
        for ((session, value), (key, expected)) in sessions.iter().zip(expected) {
            assert_eq!((&session.0.to_be_bytes()[..], value), (&key[1..], expected));
        }
        footer.header.index
    }

    /// Returns all of the replica's records, read through the key index.
    pub(crate) fn tree(&self) -> Records {
        let records = self.store.range(REPLICA, b"", usize::MAX).expect("the tree is there");
        records.into_iter().collect()
    }

    /// Advances the checkpoint worker's time by one second. The worker counts each scrub job as a second, so this
    /// submits a scrub job for a nonexistent replica, which leaves the test replica untouched.
    pub(crate) fn pass_second(&mut self) {
        self.submit_scrub(ReplicaId(0), false, u64::MAX);
    }

    /// Submits a scrub job, which rereads the next part of a replica's files to detect corruption. The job also reports
    /// the disk's free space to the checkpoint worker.
    pub(crate) fn submit_scrub(&mut self, replica: ReplicaId, is_disk_full: bool, free_bytes: u64) {
        self.worker.submit(CheckpointJob::Scrub { shard: SHARD, replica, is_disk_full, free_bytes });
    }

    /// Runs `slices` scrub jobs, and returns the emitted events. Each job rereads the next part of the replica's files,
    /// and counts as one second of the checkpoint worker's time.
    pub(crate) fn scrub(&mut self, slices: usize) -> Vec<CheckpointEvent> {
        let slice = |_| {
            self.submit_scrub(REPLICA, false, u64::MAX);
            self.run()
        };
        (0..slices).flat_map(slice).collect()
    }
}

/// The result of writing a series of checkpoints: the index of the last durable one, and the disk error that stopped
/// the series, if any.
pub(crate) struct WriteOutcome {
    pub(crate) durable: Option<LogIndex>,
    pub(crate) failed: Option<String>,
}
