//! The lane of merges. It merges the files of one replica at a time.
//!
//! This module decides when a merge begins, what its failures mean, and when it is abandoned.
//! [`crate::checkpoint::tasks::merge`] does the merge itself.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    checkpoint::{
        job::CheckpointEvent,
        step::{Failure, Progress, StepReport},
        tasks::{
            context::WorkerContext,
            merge::{self, MERGE_FILES, MergeBounds, MergeTask},
        },
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StateStore},
};

/// Number of scrub slices after which a merge without room is tried again. A replica has a slice each second, or, with
/// more replicas on its node, one in as many seconds as there are replicas.
const SCRUBS_WITHOUT_ROOM: u32 = 16;

pub(super) struct MergeLane {
    /// The numbers of files at which merges are due.
    pub(super) bounds: MergeBounds,
    queued: VecDeque<(ShardId, ReplicaId)>,
    running: Option<(ShardId, MergeTask)>,
    /// Replicas whose files could not be merged for lack of room, with the number of scrub slices after which the merge
    /// is tried again. Nothing else may trigger the merge, since a full disk refuses writes.
    without_room: BTreeMap<ReplicaId, u32>,
}

impl MergeLane {
    pub(super) fn new() -> Self {
        Self {
            bounds: MergeBounds::of(MERGE_FILES),
            queued: VecDeque::new(),
            running: None,
            without_room: BTreeMap::new(),
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.running.is_some() || !self.queued.is_empty()
    }

    /// The merge that is under way.
    pub(super) fn running(&self) -> Option<&MergeTask> {
        self.running.as_ref().map(|(_, task)| task)
    }

    /// Runs a step of the current merge, or begins the next one. Returns whether there was work. `copying` is the
    /// replica from which a split child is being copied.
    pub(super) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        copying: Option<ReplicaId>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        let Some((shard, task)) = &mut self.running else {
            let Some((shard, replica)) = self.queued.pop_front() else { return Ok(false) };
            let bounds = self.bounds;
            let known = cx.replicas.get(&replica).filter(|known| known.is_loaded);
            let due = known.and_then(|known| Some((known, merge::due(known, bounds)?)));
            // A merge would take the files away that a split copies. The first checkpoint after the split asks again.
            let is_copied = || copying == Some(replica) || cx.prepared.values().any(|base| base.from == replica);
            let due = due.filter(|(known, _)| known.files.len() >= bounds.files_max || !is_copied());
            self.running = due.map(|(known, places)| (shard, MergeTask::new(replica, known, places)));
            return Ok(true);
        };
        let (shard, replica) = (*shard, task.replica());
        match task.step(cx, step) {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => {}
            // Without room the deltas stay as they are. The merge is tried again after the next checkpoint, or after a
            // while.
            Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                point!(MergeHadNoRoom);
                self.without_room.insert(replica, SCRUBS_WITHOUT_ROOM);
                task.abandon(&mut cx.files)?;
            }
            Err(failure) => {
                let reason = failure.reason()?;
                task.abandon(&mut cx.files)?;
                if let Some(known) = cx.replicas.get_mut(&replica) {
                    known.is_loaded = false;
                }
                point!(MergeFoundDamage);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        self.running = None;
        Ok(true)
    }

    /// Called when a checkpoint is confirmed. Abandons a merge that would remove its file, if that is still possible;
    /// returns `false` if not.
    pub(super) fn abandon_conflicting(
        &mut self,
        files: &mut impl FileDisk,
        replica: ReplicaId,
        confirmed: LogIndex,
    ) -> Result<bool, DiskError> {
        let Some((_, task)) = &self.running else { return Ok(true) };
        if task.replica() != replica || !task.conflicts_with(confirmed) {
            return Ok(true);
        }
        let may = task.may_be_abandoned();
        if may {
            self.abandon(files, replica)?;
        }
        Ok(may)
    }

    /// Queues a merge of a replica's files if one is due.
    pub(super) fn queue_if_due<F, S>(&mut self, cx: &WorkerContext<F, S>, shard: ShardId, replica: ReplicaId) {
        let bounds = self.bounds;
        let is_due = cx.replicas.get(&replica).is_some_and(|known| merge::due(known, bounds).is_some());
        if is_due && !self.is_merging(replica) {
            self.queued.push_back((shard, replica));
        }
    }

    /// Called for each slice of the scrub, as a measure of time. After some of them, queues the merge of files that had
    /// no room.
    pub(super) fn count_scrub<F, S>(&mut self, cx: &WorkerContext<F, S>, shard: ShardId, replica: ReplicaId) {
        let Some(scrubs) = self.without_room.get_mut(&replica) else { return };
        *scrubs -= 1;
        if *scrubs == 0 {
            self.without_room.remove(&replica);
            self.queue_if_due(cx, shard, replica);
        }
    }

    /// Whether a merge of a replica's files is running or queued.
    pub(super) fn is_merging(&self, replica: ReplicaId) -> bool {
        self.queued.iter().any(|(_, queued)| *queued == replica)
            || self.running.as_ref().is_some_and(|(_, task)| task.replica() == replica)
    }

    /// Abandons the merge of a replica, whether it is running or queued.
    pub(super) fn abandon(&mut self, files: &mut impl FileDisk, replica: ReplicaId) -> Result<(), DiskError> {
        self.queued.retain(|(_, queued)| *queued != replica);
        if let Some((_, task)) = self.running.take_if(|(_, task)| task.replica() == replica) {
            point!(MergeAbandoned);
            task.abandon(files)?;
        }
        Ok(())
    }
}
