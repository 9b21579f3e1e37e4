//! Executes the steps of [backups](crate::model::backup), and retains the checkpoint files that they read.
//!
//! The checkpoint thread retains the files as it does for a Raft snapshot: they are pinned against compaction, and
//! remain readable even after a compaction that can't be postponed. The files are released if the node restarts, the
//! state is reloaded or the replica is removed, in which case the backup starts over.

use std::collections::{BTreeMap, VecDeque};

use super::Replicas;
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    model::{
        backup::{BackupAnswer, BackupStep, CutId, KEEP_MICROS, OFFER_ANSWER_MICROS, OfferedFiles},
        error::{Error, ErrorKind, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        types::{LogIndex, RequestId, ShardId, Time},
    },
    turn::{Context, io::Answer},
};

/// Maximum number of concurrent backups for which a replica retains files. Additional ones are rejected.
const BACKUPS_MAX: usize = 4;
/// Maximum number of disk reads in flight across all backups on this node. Additional reads are rejected.
const READS_MAX: usize = 32;
/// Maximum time for which a backup can retain files, even with renewals: one day, in microseconds.
const KEEP_MICROS_MAX: u64 = 24 * 3_600 * 1_000_000;

/// Identifies one shard's part of a backup, by the shard id and the id of the backup attempt.
type BackupKey = (ShardId, CutId);

/// The checkpoints that a node retains for backups in progress.
#[derive(Debug, Default)]
pub(crate) struct BackupFiles {
    retained: BTreeMap<BackupKey, RetainedCheckpoint>,
    /// The backup that each set of retained checkpoint files belongs to, keyed by the id under which the checkpoint
    /// thread tracks that set.
    streams: BTreeMap<u64, BackupKey>,
    /// Number of disk reads in flight across all backups.
    reads: usize,
}

#[derive(Debug, Default)]
struct RetainedCheckpoint {
    index: LogIndex,
    /// The id under which the checkpoint thread tracks this backup's retained files. `None` until a quorum of replicas
    /// has confirmed the checkpoint.
    stream: Option<u64>,
    /// The latest unanswered request for the checkpoint's file list, and the time at which it arrived.
    pending_request: Option<(RequestId, Time)>,
    offer: Option<OfferedFiles>,
    /// The read requests in flight, in the order in which their jobs were submitted and will complete.
    reads: VecDeque<RequestId>,
    since: Time,
    until: Time,
}

impl BackupFiles {
    /// Executes one step of the backup protocol, such as pausing writes or reading part of a file, on the local replica
    /// of a shard.
    #[cold]
    pub(crate) fn step(
        &mut self,
        request: RequestId,
        (shard, id): BackupKey,
        step: BackupStep,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        let taken = match step {
            BackupStep::Prepare | BackupStep::Hold { .. } | BackupStep::Mark | BackupStep::Prove => replicas
                .work_on(shard, cx, |replica, cx| replica.backup_step(request, id, step, cx))
                .ok_or_else(files_gone_error),
            BackupStep::Offer(index) => self.offer(request, (shard, id), index, replicas, cx),
            BackupStep::Read { file, offset } => self.read(request, (shard, id), file, offset, cx),
            BackupStep::Renew => {
                self.renew((shard, id), replicas, cx).map(|()| answer(request, BackupAnswer::Done, cx))
            }
            BackupStep::Release => {
                replicas.work_on(shard, cx, |replica, cx| replica.release_backup(id, cx));
                self.release((shard, id), cx);
                return answer(request, BackupAnswer::Done, cx);
            }
        };
        taken.unwrap_or_else(|error| cx.reply(request, Err(error)));
    }

    /// Handles a backup's request for the file list of the checkpoint at log index `index`. If that checkpoint isn't
    /// ready yet, the request waits for it.
    fn offer(
        &mut self,
        request: RequestId,
        name: BackupKey,
        index: LogIndex,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        if self.of_shard(name.0).filter(|other| *other != name).count() >= BACKUPS_MAX {
            let what = "four other backups are running, or finished within the last minute";
            return Err(Error::overloaded(what, RETRY_MUCH_LATER_MS));
        }
        let kept = self.retained.entry(name).or_insert_with(|| RetainedCheckpoint {
            index,
            since: cx.steady,
            ..RetainedCheckpoint::default()
        });
        if kept.index != index {
            return Err(Error::invalid("this backup has asked for another checkpoint before"));
        }

        // If an earlier request is still pending, the client has abandoned it.
        kept.answer(BackupAnswer::Pending, cx);
        kept.pending_request = Some((request, cx.steady));
        if let Some(offer) = kept.offer.clone() {
            kept.answer(BackupAnswer::Offered(offer), cx);
        }
        self.renew(name, replicas, cx).expect("the checkpoint was noted above");
        self.advance_one(name, replicas, cx);
        Ok(())
    }

    fn read(
        &mut self,
        request: RequestId,
        name: BackupKey,
        file: u32,
        offset: u64,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        if self.reads >= READS_MAX {
            return Err(Error::overloaded("too many backup reads are waiting for the disk", RETRY_SOON_MS));
        }
        let kept = self.retained.get_mut(&name).ok_or_else(files_gone_error)?;
        let (stream, offer) = kept.stream.zip(kept.offer.as_ref()).ok_or_else(files_gone_error)?;
        // Validate the range here, because the checkpoint thread would mistake a read that the OS rejects for
        // corruption.
        if offer.files.get(file as usize).is_none_or(|file| offset >= file.bytes) {
            return Err(Error::invalid("the offer has no such piece"));
        }

        kept.renew(cx.steady);
        kept.reads.push_back(request);
        self.reads += 1;
        cx.start_job(CheckpointJob::ReadPiece { stream, file, offset });
        Ok(())
    }

    /// Extends the time for which a replica retains a backup's files and, if it is the leader, postpones its regular
    /// checkpoints for the backup. Fails if the replica is doing neither.
    fn renew(&mut self, (shard, id): BackupKey, replicas: &mut Replicas, cx: &mut Context<'_>) -> Result<(), Error> {
        // Check before calling `work_on`, which wakes the replica. Renewals keep arriving for as long as files are
        // being copied.
        let is_paused = replicas.get(shard).is_some_and(|replica| replica.pauses_for(id));
        if is_paused {
            replicas.work_on(shard, cx, |replica, cx| replica.renew_pause(id, cx.steady));
        }
        match self.retained.get_mut(&(shard, id)) {
            Some(kept) => kept.renew(cx.steady),
            None if is_paused => {}
            None => return Err(files_gone_error()),
        }
        Ok(())
    }

    /// Responds to requests that have been waiting too long, and releases the checkpoints whose retention has expired.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        for name in self.retained.keys().copied().collect::<Vec<_>>() {
            self.advance_one(name, replicas, cx);
        }
    }

    /// Retains the files of the checkpoint of `shard` that a quorum just confirmed, if a backup is waiting for that
    /// checkpoint.
    pub(crate) fn confirmed(&mut self, shard: ShardId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        for name in self.of_shard(shard).collect::<Vec<_>>() {
            self.advance_one(name, replicas, cx);
        }
    }

    fn advance_one(&mut self, name: BackupKey, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let (shard, id) = name;
        let Some(kept) = self.retained.get_mut(&name) else { return };

        // Until the checkpoint thread retains the files, only keep waiting while this replica can still confirm the
        // mark's checkpoint.
        let replica = replicas.get(shard).filter(|replica| kept.stream.is_some() || replica.may_confirm(kept.index));
        let Some(replica) = replica.filter(|_| cx.steady < kept.until) else {
            return self.release(name, cx);
        };

        if kept.stream.is_none() && replica.confirmed_index() == Some(kept.index) {
            let stream = *kept.stream.insert(cx.unique.next_number());
            self.streams.insert(stream, name);
            cx.start_job(CheckpointJob::OfferForBackup { shard, replica: replica.id(), stream });

            // The files are now retained, so a later checkpoint can't replace them. The leader may resume proposing
            // marks.
            replicas.work_on(shard, cx, |replica, cx| replica.release_backup(id, cx));
        }

        // The checkpoint may take longer than the client's deadline, so respond with `Pending` in the meantime.
        if kept.pending_request.is_some_and(|(_, asked)| cx.steady.micros_since(asked) >= OFFER_ANSWER_MICROS) {
            kept.answer(BackupAnswer::Pending, cx);
        }
    }

    /// Handles a checkpoint thread event for `stream`. Returns the event unhandled if the stream doesn't belong to a
    /// backup.
    pub(crate) fn checkpoint_event(
        &mut self,
        stream: u64,
        event: CheckpointEvent,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> Option<CheckpointEvent> {
        let Some(&name) = self.streams.get(&stream) else { return Some(event) };
        let kept = self.retained.get_mut(&name).expect("a stream goes with its checkpoint");
        match event {
            CheckpointEvent::Offered { manifest, .. } if manifest.index == kept.index => {
                let data_bytes = replicas.get(name.0).map_or(0, |replica| replica.size().bytes);
                let offer = OfferedFiles { digest: manifest.digest, data_bytes, files: manifest.files };
                kept.answer(BackupAnswer::Offered(offer.clone()), cx);
                kept.offer = Some(offer);
            }
            CheckpointEvent::PieceRead { bytes, .. } if !bytes.is_empty() => {
                answer(kept.reads.pop_front()?, BackupAnswer::Piece(bytes), cx);
                self.reads -= 1;
            }
            // The checkpoint thread failed to list or read the files, or listed those of a different checkpoint.
            _ => self.release(name, cx),
        }
        None
    }

    fn release(&mut self, name: BackupKey, cx: &mut Context<'_>) {
        let Some(kept) = self.retained.remove(&name) else { return };
        if let Some(stream) = kept.stream {
            self.streams.remove(&stream);
            cx.start_job(CheckpointJob::Release { stream });
        }

        self.reads -= kept.reads.len();
        for request in kept.pending_request.map(|(request, _)| request).into_iter().chain(kept.reads) {
            cx.reply(request, Err(files_gone_error()));
        }
    }

    fn of_shard(&self, shard: ShardId) -> impl Iterator<Item = BackupKey> {
        self.retained.range((shard, CutId(0))..=(shard, CutId(u64::MAX))).map(|(name, _)| *name)
    }
}

impl RetainedCheckpoint {
    fn renew(&mut self, now: Time) {
        self.until = now.plus_micros(KEEP_MICROS).min(self.since.plus_micros(KEEP_MICROS_MAX));
    }

    /// Responds to the pending request for the checkpoint's file list, if there is one.
    fn answer(&mut self, with: BackupAnswer, cx: &mut Context<'_>) {
        if let Some((request, _)) = self.pending_request.take() {
            answer(request, with, cx);
        }
    }
}

fn answer(request: RequestId, answer: BackupAnswer, cx: &mut Context<'_>) {
    cx.reply(request, Ok(Answer::Backup(Box::new(answer))));
}

fn files_gone_error() -> Error {
    Error::not_applied(
        ErrorKind::NoQuorum,
        "the replica does not have the backup's checkpoint: it was busy, or has restarted",
    )
}
