//! Takes the steps of [backups](crate::model::backup), and keeps the files that they read.
//!
//! The checkpoint thread keeps them as it does for a snapshot: they are pinned against merges, and outlive one that
//! can't wait. A restart, a reload of the state or the removal of the replica lets them go, and the backup begins anew.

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

/// Most backups for which a replica keeps files. A further one is refused.
const BACKUPS_MAX: usize = 4;
/// Most reads of all backups that wait for the disk. A further one is refused.
const READS_MAX: usize = 32;
/// No renewal keeps files for longer than a day.
const KEEP_MICROS_MAX: u64 = 24 * 3_600 * 1_000_000;

/// A replica's part in a backup.
type BackupKey = (ShardId, CutId);

/// The checkpoints that a node keeps for backups.
#[derive(Debug, Default)]
pub(crate) struct BackupFiles {
    retained: BTreeMap<BackupKey, RetainedCheckpoint>,
    /// Those that the checkpoint thread keeps, by their numbers there.
    streams: BTreeMap<u64, BackupKey>,
    /// The number of all their reads that wait for the disk.
    reads: usize,
}

#[derive(Debug, Default)]
struct RetainedCheckpoint {
    index: LogIndex,
    /// Its number at the checkpoint thread, once the checkpoint is confirmed.
    stream: Option<u64>,
    /// The last request for the offer and the time of its arrival, until it is answered.
    pending_request: Option<(RequestId, Time)>,
    offer: Option<OfferedFiles>,
    /// In the order of their jobs, and so of their events.
    reads: VecDeque<RequestId>,
    since: Time,
    until: Time,
}

impl BackupFiles {
    /// Takes a step for a replica that is here.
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

    /// Begins to wait for the checkpoint of a mark, or goes on with that.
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

        // The caller has given an earlier request up.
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
        // The checkpoint thread would take a read that the system refuses for damage.
        if offer.files.get(file as usize).is_none_or(|file| offset >= file.bytes) {
            return Err(Error::invalid("the offer has no such piece"));
        }

        kept.renew(cx.steady);
        kept.reads.push_back(request);
        self.reads += 1;
        cx.start_job(CheckpointJob::ReadPiece { stream, file, offset });
        Ok(())
    }

    /// Renews the files, and the pause in the leader's marks. Fails if the replica has neither.
    fn renew(&mut self, (shard, id): BackupKey, replicas: &mut Replicas, cx: &mut Context<'_>) -> Result<(), Error> {
        // Work on a replica wakes it, and renewals go on for as long as files are copied.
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

    /// After a tick: answers the requests that have waited long, and lets the checkpoints go whose time is over.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        for name in self.retained.keys().copied().collect::<Vec<_>>() {
            self.advance_one(name, replicas, cx);
        }
    }

    /// Pins a checkpoint of this shard that was just confirmed, if a backup waits for it.
    pub(crate) fn confirmed(&mut self, shard: ShardId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        for name in self.of_shard(shard).collect::<Vec<_>>() {
            self.advance_one(name, replicas, cx);
        }
    }

    fn advance_one(&mut self, name: BackupKey, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let (shard, id) = name;
        let Some(kept) = self.retained.get_mut(&name) else { return };

        // Until the checkpoint thread keeps the files, the wait goes on only while the mark's checkpoint can still be
        // confirmed here.
        let replica = replicas.get(shard).filter(|replica| kept.stream.is_some() || replica.may_confirm(kept.index));
        let Some(replica) = replica.filter(|_| cx.steady < kept.until) else {
            return self.release(name, cx);
        };

        if kept.stream.is_none() && replica.confirmed_index() == Some(kept.index) {
            let stream = *kept.stream.insert(cx.unique.next_number());
            self.streams.insert(stream, name);
            cx.start_job(CheckpointJob::OfferForBackup { shard, replica: replica.id(), stream });

            // The files are kept, so a later checkpoint can't take their place. The leader may propose marks again.
            replicas.work_on(shard, cx, |replica, cx| replica.release_backup(id, cx));
        }

        // The checkpoint may take longer than the caller's deadline, so the request is answered as pending in between.
        if kept.pending_request.is_some_and(|(_, asked)| cx.steady.micros_since(asked) >= OFFER_ANSWER_MICROS) {
            kept.answer(BackupAnswer::Pending, cx);
        }
    }

    /// Takes an event about a stream, or gives it back if that is of no backup.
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
            // The checkpoint thread has failed to offer or read the files, or has offered those of another checkpoint.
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

    /// Answers the request for the offer, if one waits.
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
