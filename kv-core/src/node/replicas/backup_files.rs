//! Takes the steps of [backups](crate::model::backup), and keeps the files that they read.
//!
//! The checkpoint thread keeps them as it does for a snapshot: they are pinned against merges, and outlive one that
//! can't wait. A restart, a reload of the state or the removal of the replica lets them go, and the backup begins anew.

use std::collections::{BTreeMap, VecDeque};

use super::Replicas;
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    model::{
        backup::{BackupAnswer, BackupStep, CutId, KEEP_MICROS, OfferedFiles},
        error::{Error, ErrorKind, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        types::{LogIndex, RequestId, ShardId, Time},
    },
    storage::disk::StateStore,
    turn::{Context, io::Answer},
};

/// Most backups for which a replica keeps files. A further one is refused.
const BACKUPS_MAX: usize = 4;
/// Most reads of all backups that wait for the disk. A further one is refused.
const READS_MAX: usize = 32;
/// A replica waits for so many microseconds until the checkpoint is confirmed.
const CONFIRM_MICROS_MAX: u64 = 20_000_000;
/// No renewal keeps files for longer than a day.
const KEEP_MICROS_MAX: u64 = 24 * 3_600 * 1_000_000;

/// The checkpoints that a node keeps for backups.
#[derive(Debug, Default)]
pub(crate) struct BackupFiles {
    kept: BTreeMap<(ShardId, CutId), Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    index: LogIndex,
    /// Its number at the checkpoint thread, once the checkpoint is confirmed.
    stream: Option<u64>,
    /// The request for the offer, until it is answered.
    offer: Option<RequestId>,
    /// The bytes of each offered file.
    sizes: Vec<u64>,
    /// In the order of their jobs, and so of their events.
    reads: VecDeque<RequestId>,
    since: Time,
    until: Time,
}

impl BackupFiles {
    /// Takes a step for a replica that is here.
    #[cold]
    pub(crate) fn step<S: StateStore>(
        &mut self,
        request: RequestId,
        (shard, id): (ShardId, CutId),
        step: BackupStep,
        replicas: &mut Replicas,
        cx: &mut Context<'_, S>,
    ) {
        let taken = match step {
            BackupStep::Prepare | BackupStep::Hold | BackupStep::Mark | BackupStep::Prove => {
                replicas.work_on(shard, cx, |replica, cx| replica.cut_step(request, id, step, cx)).ok_or_else(gone)
            }
            BackupStep::Offer(index) => self.offer(request, (shard, id), index, replicas, cx),
            BackupStep::Read { .. } if self.kept.values().map(|kept| kept.reads.len()).sum::<usize>() >= READS_MAX => {
                Err(Error::overloaded("too many reads of backups wait for the disk", RETRY_SOON_MS))
            }
            BackupStep::Read { file, offset } => self.renew((shard, id), cx.steady).and_then(|(stream, kept)| {
                // The checkpoint thread would take a read that the system refuses for damage.
                if kept.sizes.get(file as usize).is_none_or(|size| offset >= *size) {
                    return Err(Error::invalid("the offer has no such piece"));
                }
                kept.reads.push_back(request);
                cx.start_job(CheckpointJob::ReadPiece { stream, file, offset });
                Ok(())
            }),
            BackupStep::Renew => self.renew((shard, id), cx.steady).map(|_| answer(request, BackupAnswer::Done, cx)),
            BackupStep::Release => {
                replicas.work_on(shard, cx, |replica, cx| replica.release_cut(id, cx));
                self.kept.remove(&(shard, id)).into_iter().for_each(|kept| kept.release(cx));
                return answer(request, BackupAnswer::Done, cx);
            }
        };
        taken.unwrap_or_else(|error| cx.reply(request, Err(error)));
    }

    fn offer<S: StateStore>(
        &mut self,
        request: RequestId,
        (shard, id): (ShardId, CutId),
        index: LogIndex,
        replicas: &mut Replicas,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Error> {
        let others = self.kept.range((shard, CutId(0))..=(shard, CutId(u64::MAX))).count();
        if others >= BACKUPS_MAX || self.kept.contains_key(&(shard, id)) {
            return Err(Error::overloaded(
                "four other backups run, or have ended within a minute",
                RETRY_MUCH_LATER_MS,
            ));
        }
        let (since, until) = (cx.steady, cx.steady.plus_micros(CONFIRM_MICROS_MAX));
        let mut kept = Kept { index, offer: Some(request), since, until, ..Kept::default() };
        if kept.advance((shard, id), replicas, cx) {
            self.kept.insert((shard, id), kept);
        }
        Ok(())
    }

    fn renew(&mut self, name: (ShardId, CutId), now: Time) -> Result<(u64, &mut Kept), Error> {
        let kept = self.kept.get_mut(&name).filter(|kept| kept.offer.is_none()).ok_or_else(gone)?;
        kept.until = now.plus_micros(KEEP_MICROS).min(kept.since.plus_micros(KEEP_MICROS_MAX));
        Ok((kept.stream.ok_or_else(gone)?, kept))
    }

    /// After a tick or a confirmation: pins the checkpoints that are confirmed, and lets those go whose time is over.
    pub(crate) fn advance<S: StateStore>(&mut self, replicas: &mut Replicas, cx: &mut Context<'_, S>) {
        self.kept.retain(|name, kept| kept.advance(*name, replicas, cx));
    }

    /// Takes an event about a stream, or gives it back if that is of no backup.
    pub(crate) fn checkpoint_event<S: StateStore>(
        &mut self,
        stream: u64,
        event: CheckpointEvent,
        replicas: &Replicas,
        cx: &mut Context<'_, S>,
    ) -> Option<CheckpointEvent> {
        let Some((&name, kept)) = self.kept.iter_mut().find(|(_, kept)| kept.stream == Some(stream)) else {
            return Some(event);
        };
        match event {
            CheckpointEvent::Offered { manifest, .. } if manifest.index == kept.index => {
                kept.sizes = manifest.files.iter().map(|file| file.bytes).collect();
                let data_bytes = replicas.get(name.0).map_or(0, |replica| replica.size().bytes);
                let files = OfferedFiles { digest: manifest.digest, data_bytes, files: manifest.files };
                answer(kept.offer.take()?, BackupAnswer::Offered(files), cx);
            }
            CheckpointEvent::PieceRead { bytes, .. } if !bytes.is_empty() => {
                answer(kept.reads.pop_front()?, BackupAnswer::Piece(bytes), cx);
            }
            _ => self.kept.remove(&name)?.release(cx),
        }
        None
    }
}

impl Kept {
    /// False if it has let the files go.
    fn advance<S: StateStore>(
        &mut self,
        (shard, id): (ShardId, CutId),
        replicas: &mut Replicas,
        cx: &mut Context<'_, S>,
    ) -> bool {
        let replica = replicas.get(shard).filter(|replica| self.stream.is_some() || replica.may_confirm(self.index));
        let Some(replica) = replica.filter(|_| cx.steady < self.until) else {
            self.release(cx);
            return false;
        };
        if self.stream.is_none() && replica.confirmed_index() == Some(self.index) {
            let stream = *self.stream.insert(cx.unique.next_number());
            self.until = cx.steady.plus_micros(KEEP_MICROS);
            cx.start_job(CheckpointJob::Keep { shard, replica: replica.id(), stream });
            // The leader's next mark can't take this checkpoint's place any more.
            replicas.work_on(shard, cx, |replica, cx| replica.release_cut(id, cx));
        }
        true
    }

    fn release<S: StateStore>(&self, cx: &mut Context<'_, S>) {
        self.stream.into_iter().for_each(|stream| cx.start_job(CheckpointJob::Release { stream }));
        self.offer.iter().chain(&self.reads).for_each(|request| cx.reply(*request, Err(gone())));
    }
}

fn answer<S: StateStore>(request: RequestId, answer: BackupAnswer, cx: &mut Context<'_, S>) {
    cx.reply(request, Ok(Answer::Backup(Box::new(answer))));
}

fn gone() -> Error {
    Error::not_applied(
        ErrorKind::NoQuorum,
        "the replica does not have the backup's checkpoint: it was busy, or has restarted",
    )
}
