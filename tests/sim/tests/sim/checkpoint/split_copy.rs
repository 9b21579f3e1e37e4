//! Tests the creation of a split child's first checkpoint, on a node that copies the records early, late, or
//! concurrently with other checkpoints.

use std::assert_matches;

use kv_core::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    command::{Action, Command, Condition, Write},
    disk::StateStore,
    level::Level,
    ring,
    shard_map::{ReplicaPlace, Split},
    state::{
        ShardState, Tree,
        record::{SplitChild, StateHeader},
    },
    types::{Epoch, Key, LogIndex, NodeId, Position, ReplicaId, ShardId, Term, Value},
};

use crate::checkpoint::bench::{Bench, REPLICA, SHARD};

pub(super) const NEW: ReplicaId = ReplicaId(8);

/// A replica of a shard that initially owns the whole hash ring, used as the parent in split tests.
pub(super) struct Parent {
    pub(super) bench: Bench,
    pub(super) state: ShardState,
    pub(super) keys: Vec<Key>,
}

pub(super) fn split(child: u64, cut: u64) -> Box<Split> {
    let replicas = vec![ReplicaPlace { replica: NEW, node: NodeId(1) }];
    Box::new(Split { child: ShardId(child), cut: Position(cut), epoch: Epoch(child), replicas, ready: Vec::new() })
}

impl Parent {
    pub(super) fn new(keys: usize) -> Self {
        let index = LogIndex(1);
        let term = Term(1);
        let arc = ring::arcs(1).pop();
        let header = StateHeader {
            index,
            term,
            arc,
            level: Level::NEWEST,
            terms: vec![(term, index)],
            ..StateHeader::default()
        };
        let mut bench = Bench::new();
        bench.load(index, None, Some(header.clone()));
        let state = ShardState::from_header(header, Vec::new(), Vec::new()).expect("there are no records");
        let mut parent = Self { bench, state, keys: Vec::new() };
        parent.put(keys);
        parent
    }

    pub(super) fn put(&mut self, count: usize) {
        let keys: Vec<_> =
            (self.keys.len()..).take(count).map(|number| Key::new(format!("key-{number}")).expect("a key")).collect();
        let action = Action::Put(Value::new("value").expect("a value"));
        let write = |key: &Key| Write {
            key: key.clone(),
            action: action.clone(),
            condition: Condition::Always,
            return_previous: false,
            session: None,
        };
        self.checkpoint(&keys.iter().map(write).map(Command::Write).collect::<Vec<_>>());
        self.keys.extend(keys);
    }

    /// Applies `commands` as one log entry, and then writes and confirms a checkpoint. Other queued jobs run
    /// concurrently.
    pub(super) fn checkpoint(&mut self, commands: &[Command]) {
        let tree = Tree::new(&self.bench.store, REPLICA);
        let index = self.state.applied().0.next();
        self.state.apply(&tree, index, Term(1), commands, &mut Vec::new()).expect("the tree works");
        let (table, header) = self.state.freeze();
        self.bench.worker.submit(CheckpointJob::Write { shard: SHARD, replica: REPLICA, table, header });
        while !self.bench.worker.is_idle() {
            for event in self.bench.step().events {
                if let CheckpointEvent::Durable { footer, .. } = event {
                    self.bench.confirm(&footer);
                }
            }
        }
        self.state.drop_frozen(index);
    }

    pub(super) fn split(&mut self, split: Box<Split>) -> SplitChild {
        self.checkpoint(&[Command::Split(split)]);
        self.state.header().offshoots.last().expect("the shard is split").clone()
    }

    /// Creates the replica of a split's child shard by copying from the parent, then loads it and checks its keys.
    /// Returns the number of records that the checkpoint worker processed.
    pub(super) fn split_copy_and_load(&mut self, split_child: &SplitChild) -> usize {
        let split_copy =
            CheckpointJob::SplitCopy { from: REPLICA, to: NEW, split_child: Box::new(split_child.clone()) };
        let load = || CheckpointJob::Load {
            shard: split_child.shard(),
            replica: NEW,
            at_least: split_child.index,
            install: None,
            initial: None,
        };

        let mut records = 0;
        let mut events = Vec::new();
        for job in [split_copy, load()] {
            self.bench.worker.submit(job);
            while !self.bench.worker.is_idle() {
                let step = self.bench.step();
                records += step.records;
                events = step.events;
            }
        }
        assert_matches!(events[..], [CheckpointEvent::Loaded { .. }], "{events:?}");

        let own = self.keys.iter().filter(|key| split_child.arc().contains(ring::position(key.as_bytes())));
        let stored = self.bench.store.range(NEW, b"k", usize::MAX).expect("the tree is there");
        assert_eq!(stored.iter().filter(|(key, _)| key.starts_with(b"k")).count(), own.count());

        self.bench.worker.submit(load());
        assert_eq!(
            format!("{:?}", self.bench.run()),
            format!("{events:?}"),
            "a load that reads everything finds the same"
        );
        records
    }
}

#[test]
fn after_the_cut_only_the_last_changes_are_handled() {
    let mut parent = Parent::new(10_000);
    parent.bench.worker.submit(CheckpointJob::Prepare { from: REPLICA, to: NEW, split: split(2, 1 << 63) });
    parent.put(500);
    parent.put(10);
    let split_child = parent.split(split(2, 1 << 63));
    let records = parent.split_copy_and_load(&split_child);
    assert!((10..=20).contains(&records), "{records}");
}

#[test]
fn a_copy_from_before_an_earlier_split_is_not_used() {
    let mut parent = Parent::new(100);
    parent.bench.worker.submit(CheckpointJob::Prepare { from: REPLICA, to: NEW, split: split(3, 1 << 62) });
    parent.bench.run();
    parent.split(split(2, 1 << 63));
    let split_child = parent.split(split(3, 1 << 62));
    parent.split_copy_and_load(&split_child);
}

#[test]
fn nothing_is_copied_once_the_split_is_settled() {
    let mut parent = Parent::new(100);
    let split_child = Box::new(parent.split(split(2, 1 << 63)));
    parent.checkpoint(&[Command::Settle(split_child.shard())]);
    parent.bench.worker.submit(CheckpointJob::SplitCopy { from: REPLICA, to: NEW, split_child });
    let events = parent.bench.run();
    assert_matches!(events[..], [CheckpointEvent::SplitCopyFailed { .. }], "{events:?}");
}

#[test]
fn a_start_removes_the_tree_of_a_deleted_copy_that_a_crash_has_brought_back() {
    let bench = Parent::new(10).bench;
    kv_core::file_tree::FileTrees::store_index(&bench.store, NEW, 1, b"index");
    let mut bench = bench.restart();
    bench.step();
    assert_eq!(bench.store.trees(), [REPLICA]);
}

#[test]
fn a_search_for_leftovers_that_fails_reports_those_that_it_has_passed() {
    let mut parent = Parent::new(700);
    let child = parent.split(split(2, 1)).shard();
    parent.checkpoint(&[Command::Settle(child)]);
    parent.bench.store.fail_read_after(2);
    let mut found = Vec::new();
    let mut from = Some(bytes::Bytes::new());
    while let Some(key) = from {
        let header = Box::new(parent.state.header().clone());
        parent.bench.worker.submit(CheckpointJob::FindLeftovers { shard: SHARD, replica: REPLICA, header, from: key });
        let Some(CheckpointEvent::Leftovers { keys, next, .. }) = parent.bench.run().pop() else { panic!("no report") };
        found.push(keys.len());
        from = next;
        parent.bench.load(parent.state.applied().0, None, None);
    }
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0] > 0, "{found:?}");
    assert_eq!(found[0] + found[1], 700, "{found:?}");
}

#[test]
fn a_search_for_leftovers_does_not_end_in_a_tree_that_lacks_one() {
    let mut parent = Parent::new(100);
    let child = parent.split(split(2, 1)).shard();
    parent.checkpoint(&[Command::Settle(child)]);
    parent.bench.store.hide_random_key(REPLICA, &mut fastrand::Rng::with_seed(1)).unwrap();
    let header = Box::new(parent.state.header().clone());
    let from = bytes::Bytes::new();
    parent.bench.worker.submit(CheckpointJob::FindLeftovers { shard: SHARD, replica: REPLICA, header, from });
    let events = parent.bench.run();
    assert_matches!(
        events[..],
        [CheckpointEvent::TreeFailed { .. }, CheckpointEvent::Leftovers { next: Some(_), .. }],
        "{events:?}"
    );
}
