//! The lane of merges. It merges the files of one replica at a time.
//!
//! This module decides when a merge begins, what its failures mean, and when it is abandoned. [`crate::checkpoint::tasks::merge`]
//! does the merge itself.

use super::{Worker, reason};
use crate::{
    checkpoint::{
        context::{Failure, Progress, Step},
        job::CheckpointEvent,
        tasks::merge::{self, MergeTask},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StateStore},
};

/// Number of scrub slices after which a merge without room is tried again. A replica has a slice each second, or, with
/// more replicas on its node, one in as many seconds as there are replicas.
const SCRUBS_WITHOUT_ROOM: u32 = 16;

impl<F: FileDisk, S: StateStore> Worker<F, S> {
    /// Runs a step of the current merge, or begins the next one. Returns whether there was work.
    pub(super) fn merges(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        let Some((shard, task)) = &mut self.merge else {
            let Some((shard, replica)) = self.merges.pop_front() else { return Ok(false) };
            let bounds = self.cx.merge_bounds;
            let known = self.cx.replicas.get(&replica).filter(|known| known.is_loaded);
            let due = known.and_then(|known| Some((known, merge::due(known, bounds)?)));
            // A merge would take the files away that a split copies. The first checkpoint after the split asks again.
            let due = due.filter(|(known, _)| known.files.len() >= bounds.files_max || !self.is_being_copied(replica));
            self.merge = due.map(|(known, places)| (shard, MergeTask::new(replica, known, places)));
            return Ok(true);
        };
        let (shard, replica) = (*shard, task.replica());
        match task.step(&mut self.cx, step) {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => {}
            // Without room the deltas stay as they are. The merge is tried again after the next checkpoint, or after a
            // while.
            Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                point!(MergeHadNoRoom);
                self.merges_without_room.insert(replica, SCRUBS_WITHOUT_ROOM);
                task.abandon(&mut self.cx.files)?;
            }
            Err(failure) => {
                let reason = reason(failure)?;
                task.abandon(&mut self.cx.files)?;
                if let Some(known) = self.cx.replicas.get_mut(&replica) {
                    known.is_loaded = false;
                }
                point!(MergeFoundDamage);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        self.merge = None;
        Ok(true)
    }

    /// Called when a checkpoint is confirmed. Abandons a merge that would remove its file, if that is still possible;
    /// returns `false` if not.
    pub(super) fn abandon_conflicting_merge(
        &mut self,
        replica: ReplicaId,
        confirmed: LogIndex,
    ) -> Result<bool, DiskError> {
        let Some((_, task)) = &self.merge else { return Ok(true) };
        if task.replica() != replica || !task.conflicts_with(confirmed) {
            return Ok(true);
        }
        let may = task.may_be_abandoned();
        if may {
            self.abandon_merge(replica)?;
        }
        Ok(may)
    }

    /// Queues a merge of a replica's files if one is due.
    pub(super) fn merge_if_due(&mut self, shard: ShardId, replica: ReplicaId) {
        let bounds = self.cx.merge_bounds;
        let is_due = self.cx.replicas.get(&replica).is_some_and(|known| merge::due(known, bounds).is_some());
        if is_due && !self.is_merging(replica) {
            self.merges.push_back((shard, replica));
        }
    }

    /// Called for each slice of the scrub, as a measure of time. After some of them, queues the merge of files that had
    /// no room.
    pub(super) fn count_scrub_for_merge(&mut self, shard: ShardId, replica: ReplicaId) {
        let Some(scrubs) = self.merges_without_room.get_mut(&replica) else { return };
        *scrubs -= 1;
        if *scrubs == 0 {
            self.merges_without_room.remove(&replica);
            self.merge_if_due(shard, replica);
        }
    }

    /// Whether a merge of a replica's files is running or queued.
    pub(super) fn is_merging(&self, replica: ReplicaId) -> bool {
        self.merges.iter().any(|(_, queued)| *queued == replica)
            || self.merge.as_ref().is_some_and(|(_, task)| task.replica() == replica)
    }

    /// Abandons the merge of a replica, whether it is running or queued.
    pub(super) fn abandon_merge(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        self.merges.retain(|(_, queued)| *queued != replica);
        if let Some((_, task)) = self.merge.take_if(|(_, task)| task.replica() == replica) {
            point!(MergeAbandoned);
            task.abandon(&mut self.cx.files)?;
        }
        Ok(())
    }
}
