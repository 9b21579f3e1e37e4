//! Tests that tamper with the files before each individual step of writing three checkpoints and compacting them.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use kv_core::{
    checkpoint::{
        Worker,
        job::{CheckpointEvent, CheckpointJob},
    },
    disk::{FileDisk, StateStore},
    state::{memtable::Memtable, record::StateHeader},
    types::{LogIndex, ReplicaId, ShardId, Term},
};

use crate::{
    disk::{DataDirectory, FileGuard, GuardedFiles, KeyIndex},
    telemetry::metrics::{Metrics, unregistered_counter},
};

const SHARD: ShardId = ShardId(1);
const REPLICA: ReplicaId = ReplicaId(1);
const INDEXES: [u8; 3] = [2, 3, 4];
const FOREIGN: &[u8] = b"not written by the node";

struct Node {
    worker: Worker,
    index: KeyIndex,
    files: GuardedFiles,
    confirmed: LogIndex,
    _directory: DataDirectory,
}

fn header(index: u8) -> StateHeader {
    StateHeader { index: LogIndex(index.into()), term: Term(1), ..StateHeader::default() }
}

impl Node {
    fn start(path: &Path) -> Self {
        let directory = DataDirectory::open(path, Default::default()).unwrap();
        let metrics = Metrics::new();
        let guard = Arc::new(FileGuard::new(directory.root().clone(), &Arc::default(), &metrics).unwrap());
        let files = GuardedFiles::checkpoints(&guard, 256).unwrap();
        let index = KeyIndex::open(files.inventory(), 1 << 20, 256, &metrics);
        files.connect(index.clone(), unregistered_counter());

        let worker = Worker::new(Box::new(files.clone()), Box::new(index.clone())).with_compaction_trigger(2);
        let mut node = Self { worker, index, files, confirmed: LogIndex(0), _directory: directory };
        let initial = Some(header(1));
        let load =
            CheckpointJob::Load { shard: SHARD, replica: REPLICA, at_least: LogIndex(1), install: None, initial };
        node.run(load, &mut || {});
        node
    }

    /// Runs a checkpoint job to completion, and responds to its events as a replica would.
    fn run(&mut self, job: CheckpointJob, before_step: &mut dyn FnMut()) {
        self.worker.submit(job);
        while !self.worker.is_idle() {
            before_step();
            for event in self.worker.step().events {
                match event {
                    CheckpointEvent::NoSpace { shard, replica, table, header } => {
                        self.worker.submit(CheckpointJob::Write { shard, replica, table, header });
                    }
                    CheckpointEvent::Durable { shard, replica, footer, .. } => {
                        let index = footer.header.index;
                        self.worker.submit(CheckpointJob::Confirmed { shard, replica, index, digest: footer.digest });
                    }
                    CheckpointEvent::Loaded { .. } | CheckpointEvent::Inserted { .. } => {}
                    CheckpointEvent::Confirmed { index, .. } => self.confirmed = index,
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    fn write(&mut self, index: u8, before_step: &mut dyn FnMut()) {
        let mut table = Memtable::default();
        table.set(&[b'k', index], Some(&[index; 100]));
        let job = CheckpointJob::Write { shard: SHARD, replica: REPLICA, table: table.into(), header: header(index) };
        self.run(job, before_step);
    }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn foreign_files(directory: &Path) -> usize {
    files_below(directory).iter().filter(|path| fs::read(path).unwrap() == FOREIGN).count()
}

/// Runs a series of checkpoint writes repeatedly, each time calling `tamper` on the data directory before a different
/// step of the checkpoint worker. Checks that the worker keeps running, that all records survive a restart, and that no
/// file from another program is deleted.
fn survives_at_every_step(tamper: impl Fn(&Path)) {
    for moment in 1.. {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let mut node = Node::start(&data);

        let mut steps = 0;
        let mut foreign = 0;
        for index in INDEXES {
            node.write(index, &mut || {
                steps += 1;
                if steps == moment {
                    tamper(&data);
                    foreign = foreign_files(&data);
                }
            });
        }
        node.files.check_all();
        assert_eq!(node.files.take_destroyed(), [""; 0], "step {moment}");
        drop(node);

        let node = Node::start(&data);
        for index in INDEXES {
            assert_eq!(node.index.get(REPLICA, &[b'k', index]).unwrap().unwrap()[..], [index; 100], "step {moment}");
        }
        assert_eq!(foreign_files(&data), foreign, "step {moment}");

        if moment > steps {
            return assert!(!data.join("checkpoints/r1/set-1/delta-3").exists(), "the steps include a merge");
        }
    }
}

#[test]
fn the_whole_directory_may_be_deleted_at_any_step() {
    survives_at_every_step(|data| fs::remove_dir_all(data).unwrap());
}

#[test]
fn files_that_take_the_names_of_checkpoints_at_any_step_are_kept() {
    survives_at_every_step(|data| {
        for path in files_below(&data.join("checkpoints")) {
            fs::remove_file(&path).unwrap();
            for name in [path.with_extension("saved"), path.with_extension(""), path] {
                fs::write(name, FOREIGN).unwrap();
            }
        }
    });
}

#[test]
fn an_unfinished_file_may_be_truncated_at_any_step() {
    survives_at_every_step(|data| {
        let unfinished = files_below(data).into_iter().filter(|path| path.extension().is_some_and(|it| it == "new"));
        unfinished.for_each(|path| fs::write(path, "").unwrap());
    });
}

#[test]
fn a_closed_file_behind_a_dangling_link_is_waited_for() {
    let directory = tempfile::tempdir().unwrap();
    let [data, disk, unmounted] = ["data", "disk", "unmounted"].map(|name| directory.path().join(name));
    fs::create_dir(&data).unwrap();
    fs::create_dir_all(disk.join("r1/set-1")).unwrap();
    symlink(&disk, data.join("checkpoints")).unwrap();
    let paths: Vec<_> = (0..20).map(|index| format!("r1/set-1/delta-{index}")).collect();
    paths.iter().for_each(|path| fs::write(disk.join(path), "records").unwrap());

    // The guard keeps only eight of the files open.
    let data = DataDirectory::open(&data, Default::default()).unwrap();
    let guard = Arc::new(FileGuard::new(data.root().clone(), &Arc::default(), &Metrics::new()).unwrap());
    let mut files = GuardedFiles::checkpoints(&guard, 256).unwrap();
    fs::rename(&disk, &unmounted).unwrap();

    let reader = thread::spawn(move || paths.iter().map(|path| files.size(path).unwrap()).collect::<Vec<_>>());
    while !guard.has_missing_files() && !reader.is_finished() {
        thread::yield_now();
    }
    fs::rename(&unmounted, &disk).unwrap();
    assert_eq!(reader.join().unwrap(), [Some(7); 20]);
}

#[test]
fn a_file_is_found_if_its_disk_returns_right_after_a_failed_read() {
    let directory = tempfile::tempdir().unwrap();
    let [data, disk, unmounted] = ["data", "disk", "unmounted"].map(|name| directory.path().join(name));
    let path = "r1/set-1/delta-1";
    fs::create_dir(&data).unwrap();
    fs::create_dir_all(disk.join("r1/set-1")).unwrap();
    fs::write(disk.join(path), "records").unwrap();
    symlink(&disk, data.join("checkpoints")).unwrap();

    let data = DataDirectory::open(&data, Default::default()).unwrap();
    let guard = Arc::new(FileGuard::new(data.root().clone(), &Arc::default(), &Metrics::new()).unwrap());
    let files = GuardedFiles::checkpoints(&guard, 256).unwrap();
    fs::rename(&disk, &unmounted).unwrap();

    let content = files.run_read("read", path, |_| {
        fs::read_to_string(disk.join(path)).inspect_err(|_| fs::rename(&unmounted, &disk).unwrap())
    });
    assert_eq!(content.unwrap().as_deref(), Some("records"));
}

#[test]
fn a_file_awaiting_repair_blocks_confirmations_but_not_the_worker() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path());
    node.write(2, &mut || {});

    // Block the repair by creating a directory at the path of the temporary copy.
    let base = directory.path().join("checkpoints/r1/set-1/base-2");
    fs::create_dir(base.with_extension("back.new")).unwrap();
    fs::remove_file(&base).unwrap();
    node.write(3, &mut || {});
    assert_eq!(node.confirmed, LogIndex(2));

    fs::remove_dir(base.with_extension("back.new")).unwrap();
    node.write(4, &mut || {});
    assert_eq!(node.confirmed, LogIndex(4));
}
