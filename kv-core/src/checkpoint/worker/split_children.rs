//! The lane of shards that were split off: makes their first checkpoints, and finds what is left of them afterwards.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Worker, reason};
use crate::{
    checkpoint::{
        context::{Context, Failure, Progress, Slice, Step},
        job::{CheckpointEvent, CheckpointJob},
        tasks::split_copy::{Goal, SplitCopyTask},
        tree::Scan,
    },
    model::types::{ReplicaId, ShardId},
    state::record::StateHeader,
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StateStore, StoreError},
};

/// Leftovers in one report: one entry discards them.
const LEFTOVERS_MAX: usize = 1_024;
/// Bytes of their keys past which a report ends.
const LEFTOVERS_BYTES_MAX: usize = 64 * 1024;
/// Number of records that are read from the tree in one call. Values may have 1 MiB each, and are all returned at once.
const RANGE_RECORDS: usize = 16;

/// The work of this lane.
#[derive(Default)]
pub(super) struct SplitChildren {
    pub(super) jobs: VecDeque<CheckpointJob>,
    task: Option<Task>,
}

enum Task {
    SplitCopy(Box<SplitCopyTask>),
    Leftovers(LeftoverTask),
}

/// Looks through a replica's tree for records of shards that were split off.
///
/// The search sums all records, and ends only if the sum is that of the checkpoint. A stray that a damaged tree lacks
/// would else stay in the files for ever. A tree of files needs no sum, since each of its reads is verified.
struct LeftoverTask {
    shard: ShardId,
    replica: ReplicaId,
    /// As much of the state's header as says what is a stray.
    header: Box<StateHeader>,
    from: Bytes,
    keys: Vec<Bytes>,
    bytes: usize,
}

impl SplitChildren {
    pub(super) fn has_work(&self) -> bool {
        self.task.is_some() || !self.jobs.is_empty()
    }
}

impl<F: FileDisk, S: StateStore> Worker<F, S> {
    /// Runs a step of the current task, or begins the next one. Returns whether there was work.
    pub(super) fn split_children(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        let Some(task) = &mut self.split_children.task else {
            let Some(job) = self.split_children.jobs.pop_front() else { return Ok(false) };
            if let CheckpointJob::Prepare { from, to, .. } = &job
                && !self.cx.prepared.contains_key(to)
                && self.merge.as_ref().is_some_and(|(_, task)| task.replica() == *from)
            {
                // The files are about to be replaced.
                self.split_children.jobs.push_back(job);
                return Ok(false);
            }
            self.split_children.task = Some(match job {
                CheckpointJob::Prepare { from, to, split } => {
                    Task::SplitCopy(Box::new(SplitCopyTask::new(from, to, Goal::Base(split))))
                }
                CheckpointJob::SplitCopy { from, to, split_child } => {
                    Task::SplitCopy(Box::new(SplitCopyTask::new(from, to, Goal::First(split_child))))
                }
                CheckpointJob::FindLeftovers { shard, replica, header, from } => {
                    Task::Leftovers(LeftoverTask { shard, replica, header, from, keys: Vec::new(), bytes: 0 })
                }
                _ => unreachable!("submit puts only these here"),
            });
            return Ok(true);
        };
        let result = match task {
            Task::SplitCopy(task) => task.step(&mut self.cx, step),
            Task::Leftovers(task) => task.step(&mut self.cx, step).map_err(Failure::from),
        };
        match result {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => {}
            Err(failure) => {
                let reason = match failure {
                    // Without room it is tried again after a while.
                    Failure::Disk(error) if error.kind == DiskErrorKind::Full => error.message,
                    failure => reason(failure)?,
                };
                match &self.split_children.task {
                    Some(Task::SplitCopy(task)) => {
                        task.abandon(&mut self.cx)?;
                        let (shard, replica) = (task.shard(), task.to());
                        step.events.push(CheckpointEvent::SplitCopyFailed { shard, replica, reason });
                    }
                    Some(Task::Leftovers(task)) => step.events.push(task.put_off()),
                    None => {}
                }
            }
        }
        self.split_children.task = None;
        Ok(true)
    }

    /// Whether a shard that is split off is being copied from this replica, or will need its next deltas.
    pub(super) fn is_being_copied(&self, replica: ReplicaId) -> bool {
        matches!(&self.split_children.task, Some(Task::SplitCopy(task)) if task.from() == replica)
            || self.cx.prepared.values().any(|base| base.from == replica)
    }

    /// Drops all work for a replica that is gone, or on its files.
    pub(super) fn drop_split_children(&mut self, replica: ReplicaId, step: &mut Step) -> Result<(), DiskError> {
        let mut dropped = Vec::new();
        self.split_children.jobs.retain(|job| match job {
            CheckpointJob::Prepare { from, to, split } if replica == *from || replica == *to => {
                dropped.push((split.child, *to));
                false
            }
            CheckpointJob::SplitCopy { from, to, split_child } if replica == *from || replica == *to => {
                dropped.push((split_child.shard(), *to));
                false
            }
            CheckpointJob::FindLeftovers { replica: of, .. } => *of != replica,
            _ => true,
        });
        let is_of = |task: &mut Task| match task {
            Task::SplitCopy(task) => replica == task.from() || replica == task.to(),
            Task::Leftovers(task) => replica == task.replica,
        };
        if let Some(Task::SplitCopy(task)) = self.split_children.task.take_if(is_of) {
            task.abandon(&mut self.cx)?;
            dropped.push((task.shard(), task.to()));
        }
        let reason = "the replica that it comes from is gone";
        step.events.extend(dropped.into_iter().map(|(shard, replica)| CheckpointEvent::SplitCopyFailed {
            shard,
            replica,
            reason: reason.to_owned(),
        }));
        Ok(())
    }
}

impl LeftoverTask {
    /// Reports the records found so far. The search is to go on behind them.
    fn put_off(&self) -> CheckpointEvent {
        let (shard, replica, next) = (self.shard, self.replica, Some(self.from.clone()));
        CheckpointEvent::Leftovers { shard, replica, keys: self.keys.clone(), next }
    }

    fn step<F, S: StateStore>(&mut self, cx: &mut Context<F, S>, step: &mut Step) -> Result<Progress, StoreError> {
        let mut slice: Slice = cx.slice();
        // A tree that is being made anew lacks records.
        let Some(known) = cx.replicas.get_mut(&self.replica).filter(|known| known.is_loaded) else {
            return Err(StoreError("the key index is being proven".to_owned()));
        };
        let scan = cx.searches.entry(self.replica).or_insert_with(Scan::new);
        if scan.position() != self.from {
            *scan = Scan::new();
        }
        let mut is_end = false;
        while !slice.is_full() && !is_end && self.keys.len() < LEFTOVERS_MAX && self.bytes < LEFTOVERS_BYTES_MAX {
            let read = scan.read(&cx.store, self.replica, &mut slice, RANGE_RECORDS, |key| {
                if self.header.is_leftover(key) {
                    self.bytes += key.len();
                    self.keys.push(Bytes::copy_from_slice(key));
                }
            });
            if let (Err(error), Some(_)) = (&read, cx.store.file_trees()) {
                known.is_loaded = false;
                let (shard, replica, reason) = (self.shard, self.replica, error.to_string());
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
            is_end = read?;
            scan.sessions.clear();
            scan.resident.clear();
            self.from = Bytes::copy_from_slice(scan.position());
        }
        slice.report(step);
        if !is_end && self.keys.len() < LEFTOVERS_MAX && self.bytes < LEFTOVERS_BYTES_MAX {
            return Ok(Progress::More);
        }
        let (shard, replica, keys) = (self.shard, self.replica, std::mem::take(&mut self.keys));
        let proof = if is_end && cx.store.file_trees().is_none() { scan.prove(known) } else { Ok(is_end) };
        let is_proven = proof.unwrap_or_else(|error| {
            known.is_loaded = false;
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason: error.to_string() });
            false
        });
        if is_proven {
            cx.searches.remove(&replica);
        }
        let next = (!is_proven).then(|| self.from.clone());
        step.events.push(CheckpointEvent::Leftovers { shard, replica, keys, next });
        Ok(Progress::Done)
    }
}
