//! The work of the checkpoint thread, in bounded steps.
//!
//! Five lanes take turns: pieces for peers; files from peers; loading and writing states; merges; shards that were split
//! off. Within a lane jobs
//! run one after the other, in the given order. So jobs of one replica never access its files at the same time, and a
//! long merge delays neither a checkpoint nor a stream. A slice of the scrub runs when there is nothing else to do, or
//! after [`SCRUB_WAITS_STEPS_MAX`] other steps. A step handles some hundred records, or syncs one file, so that a
//! simulated crash can happen between any two steps. Only a scan over a tree of files passes any number of deleted keys.

mod merges;
mod split_children;
mod states;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
};

use self::states::StateTask;
use super::worker::split_children::SplitChildren;
use crate::{
    checkpoint::{
        chain::{directory, set_directory, sets},
        confirmed::note_confirmed,
        context::{Context, Failure, Progress, ReplicaFiles, SLICE_RECORDS_MAX, Step},
        format::file_reader::Damaged,
        job::{CheckpointEvent, CheckpointJob},
        tasks::{
            merge::{MERGE_FILES, MergeBounds, MergeTask},
            scrub::scrub,
        },
        transfer::{
            offers::{DamagedFile, Offers},
            staging::{StageTask, VerifyTask, discard, write_piece},
        },
    },
    model::types::{Digest, LogIndex, ReplicaId, ShardId},
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk, StateStore},
        log::record::StagingId,
    },
};

/// Runs the jobs of a node's replicas on its disks.
pub struct Worker<F, S> {
    cx: Context<F, S>,
    offer_jobs: VecDeque<CheckpointJob>,
    staging_jobs: VecDeque<CheckpointJob>,
    staging: Option<StagingTask>,
    state_jobs: VecDeque<CheckpointJob>,
    state: Option<StateTask>,
    /// Number of checkpoints in a row that have overtaken a load.
    overtaken: u32,
    merges: VecDeque<(ShardId, ReplicaId)>,
    merge: Option<(ShardId, MergeTask)>,
    /// Replicas whose files could not be merged for lack of room, with the number of scrub slices after which the merge
    /// is tried again. Nothing else may trigger the merge, since a full disk refuses writes.
    merges_without_room: BTreeMap<ReplicaId, u32>,
    split_children: SplitChildren,
    /// The lane that has the next turn.
    turn: usize,
    /// The next slice of the scrub, if one was asked for.
    scrub: Option<(ShardId, ReplicaId)>,
    /// Number of steps for which it has waited.
    scrub_waited: u32,
    /// Whether the first step was taken.
    has_begun: bool,
    /// Whether the disk has failed. Then no more work is done.
    is_stopped: bool,
}

enum StagingTask {
    Stage(Box<StageTask>),
    Verify(VerifyTask),
}

const LANES: usize = 5;
/// Number of steps of other work after which a slice of the scrub runs.
const SCRUB_WAITS_STEPS_MAX: u32 = 64;

impl<F: FileDisk, S: StateStore> Worker<F, S> {
    /// A worker that knows no replica yet. Each must be loaded before any other job.
    pub fn new(files: F, store: S) -> Self {
        let replicas = BTreeMap::new();
        Self {
            cx: Context {
                slice_records_max: SLICE_RECORDS_MAX,
                merge_bounds: MergeBounds::of(MERGE_FILES),
                files,
                store,
                replicas,
                offers: Offers::default(),
                stagings: BTreeMap::new(),
                scrubs: BTreeMap::new(),
                searches: BTreeMap::new(),
                prepared: BTreeMap::new(),
                copied: BTreeMap::new(),
            },
            offer_jobs: VecDeque::new(),
            staging_jobs: VecDeque::new(),
            staging: None,
            state_jobs: VecDeque::new(),
            state: None,
            overtaken: 0,
            merges: VecDeque::new(),
            merge: None,
            merges_without_room: BTreeMap::new(),
            split_children: SplitChildren::default(),
            turn: 0,
            scrub: None,
            scrub_waited: 0,
            has_begun: false,
            is_stopped: false,
        }
    }

    /// Sets the size of the pieces in which files are read for peers. Only simulations set it, since their files would
    /// fit into one piece of [`CHUNK_BYTES_MAX`](crate::checkpoint::transfer::offers::CHUNK_BYTES_MAX).
    #[must_use]
    pub fn with_chunks_of(mut self, bytes_max: usize) -> Self {
        self.cx.offers.chunk_bytes_max = bytes_max.clamp(1, crate::turn::message::CHUNK_BYTES_MAX);
        self
    }

    /// Sets the most records of one step. Only simulations set it, since they have few records; the default is
    /// [`SLICE_RECORDS_MAX`].
    #[must_use]
    pub fn with_slices_of(mut self, records_max: usize) -> Self {
        self.cx.slice_records_max = records_max.clamp(1, SLICE_RECORDS_MAX);
        self
    }

    /// Sets the number of deltas at which they are merged. Only simulations set it, since they are too short to make
    /// [`MERGE_FILES`].
    #[must_use]
    pub fn with_merges_of(mut self, deltas: usize) -> Self {
        self.cx.merge_bounds = MergeBounds::of(deltas);
        self
    }

    /// Takes a job; [`Worker::step`] works on it.
    pub fn submit(&mut self, job: CheckpointJob) {
        let queue = match &job {
            CheckpointJob::Scrub { shard, replica } => {
                self.scrub.get_or_insert((*shard, *replica));
                return;
            }
            // The table is dropped here, with the job, because that takes a while.
            CheckpointJob::Free { .. } => return,
            CheckpointJob::Load { .. }
            | CheckpointJob::Write { .. }
            | CheckpointJob::Forget { .. }
            | CheckpointJob::Destroy { .. } => &mut self.state_jobs,
            CheckpointJob::Offer { .. }
            | CheckpointJob::ReadPiece { .. }
            | CheckpointJob::Release { .. }
            | CheckpointJob::Confirmed { .. } => &mut self.offer_jobs,
            CheckpointJob::Stage { .. }
            | CheckpointJob::WritePiece { .. }
            | CheckpointJob::Verify { .. }
            | CheckpointJob::Discard { .. } => &mut self.staging_jobs,
            CheckpointJob::Prepare { .. } | CheckpointJob::SplitCopy { .. } | CheckpointJob::FindLeftovers { .. } => {
                &mut self.split_children.jobs
            }
        };
        queue.push_back(job);
    }

    /// Does one bounded step of work, if there is any.
    pub fn step(&mut self) -> Step {
        let mut step = Step::default();
        if !std::mem::replace(&mut self.has_begun, true) {
            self.remove_trees_without_files();
        }
        if !self.is_stopped {
            let mut is_done = self.scrub_waited >= SCRUB_WAITS_STEPS_MAX && self.scrub(&mut step);
            for _ in 0..LANES {
                if is_done {
                    break;
                }
                let lane = self.turn;
                self.turn = (self.turn + 1) % LANES;
                match self.lane(lane, &mut step) {
                    Ok(done) => is_done = done,
                    Err(error) => {
                        (self.is_stopped, is_done) = (true, true);
                        step.events.push(CheckpointEvent::DiskFailed { reason: error.message });
                    }
                }
            }
            if is_done {
                self.scrub_waited = if self.scrub.is_some() { self.scrub_waited + 1 } else { 0 };
            } else {
                self.scrub(&mut step);
            }
        }
        step.idle = self.is_idle();
        step
    }

    /// Whether nothing is left to do until the next job.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_work = !self.offer_jobs.is_empty()
            || !self.staging_jobs.is_empty()
            || self.staging.is_some()
            || !self.state_jobs.is_empty()
            || self.state.is_some()
            || !self.merges.is_empty()
            || self.merge.is_some()
            || self.split_children.has_work()
            || self.scrub.is_some();
        self.is_stopped || !has_work
    }

    /// Whether a merge is under way or waits.
    #[must_use]
    pub fn has_merges(&self) -> bool {
        self.merge.is_some() || !self.merges.is_empty()
    }

    /// The disk with the checkpoint files.
    pub fn files(&mut self) -> &mut F {
        &mut self.cx.files
    }

    /// Runs a step of a lane. Returns whether it had work.
    fn lane(&mut self, lane: usize, step: &mut Step) -> Result<bool, DiskError> {
        match lane {
            0 => self.offers(step),
            1 => self.stagings(step),
            2 => self.states(step),
            3 => self.merges(step),
            _ => self.split_children(step),
        }
    }

    /// Runs the slice of the scrub that was asked for. Returns whether there was one.
    fn scrub(&mut self, step: &mut Step) -> bool {
        let Some((shard, replica)) = self.scrub.take() else { return false };
        self.scrub_waited = 0;
        self.count_scrub_for_merge(shard, replica);
        if self.merge.as_ref().is_some_and(|(_, task)| task.replica() == replica && !task.may_be_abandoned()) {
            // The merge may have replaced a file already, while `known` still describes the old one.
            return true;
        }
        if let Err(failure) = scrub(&mut self.cx, replica, step) {
            let reason = match failure {
                Failure::Disk(error) => error.message,
                Failure::Store(error) => error.to_string(),
                Failure::Files(Damaged(reason)) => reason,
            };
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
        }
        true
    }

    fn offers(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        let Some(job) = self.offer_jobs.pop_front() else { return Ok(false) };
        let cx = &mut self.cx;
        match job {
            CheckpointJob::Offer { shard, replica, stream } => {
                let known = cx.replicas.get(&replica);
                step.events.push(cx.offers.offer(&mut cx.files, stream, (shard, replica), known));
            }
            CheckpointJob::ReadPiece { stream, file, offset } => {
                let (event, damage) = cx.offers.read(&mut cx.files, stream, file, offset);
                if let CheckpointEvent::PieceRead { bytes, .. } = &event {
                    step.bytes += bytes.len();
                }
                step.events.push(event);
                if let Some(DamagedFile { shard, replica, reason }) = damage
                    && let Some(known) = cx.replicas.get_mut(&replica).filter(|known| known.is_loaded)
                {
                    point!(OfferedFileRotten);
                    known.is_loaded = false;
                    step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
                }
            }
            CheckpointJob::Confirmed { shard, replica, index, digest } => {
                self.note_confirmed(shard, replica, (index, digest), step)?;
            }
            CheckpointJob::Release { stream } => cx.offers.release(&mut cx.files, stream)?,
            _ => unreachable!("submit puts only these here"),
        }
        Ok(true)
    }

    fn stagings(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        let (id, result) = match &mut self.staging {
            Some(StagingTask::Stage(task)) => (task.id(), task.step(&mut self.cx, step)),
            Some(StagingTask::Verify(task)) => (task.id(), task.step(&mut self.cx, step)),
            None => {
                let Some(job) = self.staging_jobs.pop_front() else { return Ok(false) };
                let (id, result) = self.begin_staging(job, step);
                (id, result.map(|()| Progress::More))
            }
        };
        if !matches!(result, Ok(Progress::More)) {
            self.staging = None;
        }
        if let Err(failure) = result {
            let reason = match failure {
                // The disk has no room for a peer's files, which is no reason to stop.
                Failure::Disk(error) if error.kind == DiskErrorKind::Full => error.message,
                failure => reason(failure)?,
            };
            let (replica, staging) = id;
            discard(&mut self.cx, replica, staging)?;
            step.events.push(CheckpointEvent::StageFailed { replica, staging, reason });
        }
        Ok(true)
    }

    fn begin_staging(&mut self, job: CheckpointJob, step: &mut Step) -> ((ReplicaId, StagingId), Result<(), Failure>) {
        match job {
            CheckpointJob::Stage { replica, manifest } => {
                let task = StageTask::new(replica, manifest);
                let id = task.id();
                self.staging = Some(StagingTask::Stage(Box::new(task)));
                (id, Ok(()))
            }
            CheckpointJob::Verify { replica, staging } => {
                self.staging = Some(StagingTask::Verify(VerifyTask::new(replica, staging)));
                ((replica, staging), Ok(()))
            }
            CheckpointJob::WritePiece { replica, staging, file, offset, bytes } => {
                let id = (replica, staging);
                let written = write_piece(&mut self.cx, id, (file, offset), &bytes);
                step.bytes += bytes.len();
                (id, written.map(|event| step.events.push(event)))
            }
            CheckpointJob::Discard { replica, staging } => {
                ((replica, staging), discard(&mut self.cx, replica, staging).map_err(Failure::from))
            }
            _ => unreachable!("submit puts only these here"),
        }
    }

    /// Removes the trees that have no files. The index is never synced, so a crash can bring back the tree of a copy that
    /// was deleted, and that no tombstone names. After a failure the next start tries again.
    fn remove_trees_without_files(&mut self) {
        let trees = self.cx.store.trees();
        if !trees.is_empty()
            && let Ok(names) = self.cx.files.list("")
        {
            let names = BTreeSet::from_iter(names);
            for tree in trees.into_iter().filter(|tree| !names.contains(&directory(*tree))) {
                let _left = self.cx.store.remove(tree);
            }
        }
    }

    /// Removes everything of a replica. A crash in between leaves a part, which the next start removes.
    fn destroy(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        point!(ReplicaDestroyed);
        let is_of = |job: &CheckpointJob| match job {
            CheckpointJob::Stage { replica: of, .. }
            | CheckpointJob::WritePiece { replica: of, .. }
            | CheckpointJob::Verify { replica: of, .. }
            | CheckpointJob::Discard { replica: of, .. } => *of == replica,
            _ => false,
        };
        self.staging_jobs.retain(|job| !is_of(job));
        self.staging.take_if(|task| {
            let (of, _) = match task {
                StagingTask::Stage(task) => task.id(),
                StagingTask::Verify(task) => task.id(),
            };
            of == replica
        });
        let cx = &mut self.cx;
        cx.offers.drop_replica(replica);
        cx.drop_scans(replica);
        cx.prepared.remove(&replica);
        cx.copied.remove(&replica);
        cx.stagings.retain(|(of, _), _| *of != replica);
        cx.replicas.remove(&replica);
        let root = directory(replica);
        if cx.files.list("")?.contains(&root) {
            cx.files.remove(&root)?;
            cx.files.sync_directory("")?;
        }
        // The tree is a cache. What is left of it is never read, and the next start tries again.
        let _left = cx.store.remove(replica);
        Ok(())
    }

    /// Durably notes that a checkpoint is confirmed, if the replica still has it.
    fn note_confirmed(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        (index, digest): (LogIndex, Digest),
        step: &mut Step,
    ) -> Result<(), DiskError> {
        if !self.abandon_conflicting_merge(replica, index)? {
            // The replica will report it again; by then the merge is over.
            return Ok(());
        }
        let Some(known) = self.cx.replicas.get_mut(&replica).filter(|known| known.is_loaded) else { return Ok(()) };
        let is_here = |note| known.files.iter().any(|file| (file.index, file.digest) == note);
        if !is_here((index, digest)) || index < known.confirmed {
            return Ok(());
        }
        let directory = set_directory(replica, known.set);
        match note_confirmed(&mut self.cx.files, &directory, (index, digest), is_here) {
            // Without room there is no note. The replica will report it again.
            Err(error) if error.kind == DiskErrorKind::Full => return Ok(()),
            other => other?,
        }
        known.confirmed = index;
        step.events.push(CheckpointEvent::Confirmed { shard, replica, index });
        self.merge_if_due(shard, replica);
        Ok(())
    }
}

impl<F, S> fmt::Debug for Worker<F, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("state_jobs", &self.state_jobs.len()).finish_non_exhaustive()
    }
}

/// Removes all sets of a replica's files. After a crash in between some sets are left, and the replica will find again
/// that its state differs.
fn forget<F: FileDisk, S: StateStore>(cx: &mut Context<F, S>, replica: ReplicaId) -> Result<(), DiskError> {
    cx.offers.drop_replica(replica);
    cx.drop_scans(replica);
    cx.copied.remove(&replica);
    if cx.store.file_trees().is_some() {
        // The tree would keep the files open, and so their room. Otherwise the next load replaces it.
        let _left = cx.store.remove(replica);
    }
    let root = directory(replica);
    let names = cx.files.list(&root)?;
    let numbers = sets(&names);
    for number in &numbers {
        cx.files.remove(&set_directory(replica, *number))?;
    }
    if !numbers.is_empty() {
        cx.files.sync_directory(&root)?;
    }
    let set = numbers.last().copied().unwrap_or(0);
    cx.replicas.insert(replica, ReplicaFiles { set, has_failed: true, ..ReplicaFiles::default() });
    Ok(())
}

/// The description of a failure, for people. A failure of the disk is returned as an error.
fn reason(failure: Failure) -> Result<String, DiskError> {
    match failure {
        Failure::Disk(error) => Err(error),
        Failure::Store(error) => Ok(error.to_string()),
        Failure::Files(Damaged(reason)) => Ok(reason),
    }
}
