//! The disks of a node, with a checkpoint worker on them.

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
    /// The newest confirmed checkpoint, according to the last load.
    pub(crate) confirmed: Option<LogIndex>,
}

/// The result of a load.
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

    /// The same disks with a new worker, as after a restart.
    pub(crate) fn restart(self) -> Self {
        Self::on(self.disk, self.store)
    }

    /// Another disk with the same contents, and an empty key index.
    pub(crate) fn fork(&self) -> Self {
        Self::on(self.disk.fork(), MemoryStore::default())
    }

    /// Lets the worker work until it is idle.
    pub(crate) fn run(&mut self) -> Vec<CheckpointEvent> {
        let mut events = Vec::new();
        while !self.worker.is_idle() {
            events.append(&mut self.step().events);
        }
        // Any scrub may report this, and it says nothing about the replica's state.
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

    /// Loads the initial state from an empty disk.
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

    /// Writes checkpoints, each to its end, and returns the last that was reported as durable. Ends early if the disk
    /// fails.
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
                    // Without power, reads fail too.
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

    /// Tells the worker that a majority agrees with this checkpoint.
    pub(crate) fn confirm(&mut self, footer: &Footer) {
        let index = footer.header.index;
        let digest = footer.digest;
        self.worker.submit(CheckpointJob::Confirmed { shard: SHARD, replica: REPLICA, index, digest });
    }

    /// All files except the notes about confirmed checkpoints.
    pub(crate) fn checkpoint_files(&self) -> Vec<String> {
        self.disk.paths().into_iter().filter(|path| !path.contains("confirmed-")).collect()
    }

    /// Checks that the loaded state is that of a checkpoint, in the tree too, and returns the checkpoint's index.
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

    /// All records in the tree.
    pub(crate) fn tree(&self) -> Records {
        let records = self.store.range(REPLICA, b"", usize::MAX).expect("the tree is there");
        records.into_iter().collect()
    }

    /// Lets a second pass in which the scrub reads nothing.
    pub(crate) fn pass_second(&mut self) {
        self.submit_scrub(ReplicaId(0), false, u64::MAX);
    }

    /// Asks for a slice of the scrub, which also tells the worker about the disk.
    pub(crate) fn submit_scrub(&mut self, replica: ReplicaId, is_disk_full: bool, free_bytes: u64) {
        self.worker.submit(CheckpointJob::Scrub { shard: SHARD, replica, is_disk_full, free_bytes });
    }

    /// Lets so many seconds pass, with a slice of the scrub in each, and returns the events.
    pub(crate) fn scrub(&mut self, slices: usize) -> Vec<CheckpointEvent> {
        let slice = |_| {
            self.submit_scrub(REPLICA, false, u64::MAX);
            self.run()
        };
        (0..slices).flat_map(slice).collect()
    }
}

/// The result of writing checkpoints.
pub(crate) struct WriteOutcome {
    pub(crate) durable: Option<LogIndex>,
    pub(crate) failed: Option<String>,
}
