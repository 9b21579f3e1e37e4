//! Receives a checkpoint (a Raft snapshot) from another replica.
//!
//! The files are fetched piece by piece into a staging directory and verified there. Only then is the `MsgSnapshot`
//! passed to raft. If raft returns the snapshot in a `Ready`, the install record and the rest of that `Ready` are
//! written in a single WAL block, and the files are moved into place once the block is synced. If raft ignores the
//! snapshot, the staging directory is deleted.
//!
//! An interrupted stream leaves its incomplete files in the staging directory. A later stream for the same checkpoint
//! sends only the missing bytes, resuming in the middle of a file if necessary, so a large checkpoint can be
//! transferred over several streams. If no stream resumes them, the incomplete files are deleted after the maximum
//! stream duration, or immediately if the disk fills up. A transfer of a different checkpoint replaces them, after
//! copying the data that both checkpoints share. Staged files do not survive a process restart.
//!
//! A replica whose own checkpoint is unreadable fetches one in the same way, but without involving raft: its existing
//! log continues from the fetched checkpoint.

use super::{Fault, Phase, load::Loads, offer::Offer, pieces::Pieces, verification::VerificationPacer};
use crate::{
    checkpoint::job::{CheckpointJob, Manifest},
    model::{
        configuration::Configuration,
        types::{LogIndex, NodeId, ReplicaId, ShardId},
    },
    replica::consensus::{
        Consensus,
        validate::{self, MessageAction},
    },
    state::record::StateHeader,
    storage::log::record::{Install, StagingId},
    turn::{
        Context,
        message::{KEEP_STREAM, PIECES_AHEAD_MAX, PeerMessage, RaftMessage, SnapshotMark},
    },
};

/// Number of ticks to wait for a snapshot piece before requesting it again.
const RESEND_TICKS: u64 = 20;
/// Number of ticks without progress after which a snapshot stream is aborted.
const IDLE_TICKS_MAX: u64 = 400;

/// The receiving side of Raft snapshot transfers for one replica.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    shard: ShardId,
    replica: ReplicaId,
    transfer: Option<Transfer>,
    /// The files received so far in an interrupted snapshot transfer, kept so that a later attempt can resume the
    /// transfer.
    partial: Option<PartialTransfer>,
    /// Number of ticks that the replica has spent without a readable checkpoint.
    stateless_ticks: u64,
    /// Number of checkpoint requests sent so far. Used to choose the next peer in round-robin order.
    requests: usize,
}

/// The result that is reported to the sender at the end of a snapshot stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamEnd {
    /// The receiving replica has everything that the snapshot contains.
    Complete,
    Failed,
}

/// An incoming checkpoint transfer. A replica has at most one at a time.
#[derive(Debug)]
struct Transfer {
    from: NodeId,
    stream: u64,
    manifest: Manifest,
    staging: StagingId,
    /// The Raft snapshot message, or `None` if the replica requested the checkpoint because it lost its own.
    message: Option<Box<RaftMessage>>,
    stage: Stage,
    idle_ticks: u64,
    ticks: u64,
}

#[derive(Debug)]
enum Stage {
    /// The checkpoint thread is creating the staging directory.
    Staging,
    /// The files are being fetched from the sender, piece by piece.
    Fetching(Pieces),
    /// The checkpoint thread is syncing and verifying the staged files.
    Verifying(VerificationPacer),
    /// The snapshot was passed to raft, which either returns it in a `Ready` during this event loop turn or ignores it.
    Stepped,
}

/// A staging directory left incomplete by an interrupted snapshot stream, which the next stream can resume.
#[derive(Debug)]
struct PartialTransfer {
    staging: StagingId,
    ticks: u64,
}

impl SnapshotReceiver {
    pub(super) fn new(shard: ShardId, replica: ReplicaId) -> Self {
        Self { shard, replica, transfer: None, partial: None, stateless_ticks: 0, requests: 0 }
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.transfer.is_some()
    }

    /// Returns whether the files of an interrupted snapshot transfer are being kept, so that the transfer can be
    /// resumed.
    pub(super) fn has_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// Drops the incoming snapshot transfer, because the replica is being taken out of service.
    pub(super) fn abandon(&mut self) {
        self.transfer = None;
    }

    /// Resets the retry timer, so that the next tick requests a checkpoint from a peer.
    pub(super) fn request_state_on_next_tick(&mut self) {
        self.stateless_ticks = 0;
    }

    /// Handles a peer's offer to send a checkpoint.
    ///
    /// # Errors
    /// Fails if the offer shows that this replica's Raft log has diverged from the group's log.
    pub(super) fn handle_offer(
        &mut self,
        offer: Offer,
        phase: &Phase,
        loads: &Loads,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let Offer { from, stream, ref manifest, ref message } = offer;
        match offer.check(phase, consensus, cx.map) {
            MessageAction::Step | MessageAction::Drop => {}
            MessageAction::Refuse(reason) => {
                point!(OfferRefused);
                cx.refuse_message(from, self.shard, reason);
                self.end_stream(from, stream, StreamEnd::Failed, cx);
                return Ok(());
            }
            MessageAction::Quarantine(reason) => {
                self.end_stream(from, stream, StreamEnd::Failed, cx);
                return Err(Fault::BadLog(reason));
            }
        }

        // The snapshot's last entry is already committed in the local log, so respond to the leader without fetching
        // any files.
        if let Some(message) = message
            && consensus.has_entry(manifest.index, manifest.term)
            && manifest.index <= consensus.commit()
        {
            point!(OfferOfWhatIsHere);
            consensus.answer_snapshot(message);
            self.end_stream(from, stream, StreamEnd::Complete, cx);
            return Ok(());
        }

        self.receive(offer, loads, consensus, cx);
        Ok(())
    }

    /// Starts or resumes receiving the files of an offered checkpoint.
    fn receive(
        &mut self,
        Offer { from, stream, manifest, message }: Offer,
        loads: &Loads,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        let staging = manifest.staging();
        // A second stream must not modify files that are being installed. And while a load is running, the replica
        // doesn't know which files it already has.
        if consensus.is_installing() || loads.is_running() {
            point!(OfferWhileInstalling);
            return self.end_stream(from, stream, StreamEnd::Failed, cx);
        }

        if let Some(old) = &mut self.transfer {
            // While the checkpoint thread is still creating the previous staging directory, a peer that offers one
            // checkpoint after another must not be able to fill the thread's queue. Complete files are also kept even
            // if their sender has timed out, because a follow-up round builds on them.
            let is_same_sender =
                old.from == from && old.message.as_ref().map(|old| old.term) == message.as_ref().map(|new| new.term);
            let is_busy = matches!((&old.stage, is_same_sender), (Stage::Staging, _) | (Stage::Verifying(_), true));
            if old.staging != staging && is_busy {
                point!(OfferWhileStaging);
                return self.end_stream(from, stream, StreamEnd::Failed, cx);
            }

            if old.staging == staging {
                // The same files were offered again, possibly by a different sender. Continue the transfer from its
                // current position.
                point!(StreamContinued);
                old.from = from;
                old.stream = stream;
                old.message = message;
                old.idle_ticks = 0;
                return self.request_next_piece(cx);
            }

            point!(StreamReplaced);
            self.suspend_transfer(cx);
        }

        point!(StreamResumed if self.partial.as_ref().is_some_and(|partial| partial.staging == staging));
        // The checkpoint thread reuses the shared files from the incomplete staging directory, and deletes the rest.
        self.partial = None;
        let job = CheckpointJob::Stage { replica: self.replica, manifest: manifest.clone() };
        cx.start_job(job);
        let stage = Stage::Staging;
        self.transfer = Some(Transfer { from, stream, manifest, staging, message, stage, idle_ticks: 0, ticks: 0 });
    }

    /// Starts fetching files once the staging directory is ready. `missing` lists each incomplete file with the offset
    /// to resume from.
    pub(crate) fn staged(&mut self, staging: StagingId, missing: &[(u32, u64)], cx: &mut Context<'_>) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        if matches!(transfer.stage, Stage::Staging) {
            transfer.idle_ticks = 0;
            transfer.stage = Stage::Fetching(Pieces::new(missing));
            self.request_next_piece(cx);
        }
    }

    /// Handles a piece of a checkpoint file received from the sender.
    pub(crate) fn piece_received(
        &mut self,
        from: NodeId,
        stream: u64,
        file: u32,
        offset: u64,
        bytes: bytes::Bytes,
        cx: &mut Context<'_>,
    ) {
        let Some(transfer) = &mut self.transfer else { return };
        if (transfer.from, transfer.stream) != (from, stream) {
            return;
        }
        let Stage::Fetching(pieces) = &mut transfer.stage else { return };
        pieces.receive(file, offset, bytes);
        self.write_next_piece(cx);
    }

    fn write_next_piece(&mut self, cx: &mut Context<'_>) {
        let Some(Transfer { stage: Stage::Fetching(pieces), staging, idle_ticks, .. }) = &mut self.transfer else {
            return;
        };
        let Some((file, offset, bytes)) = pieces.begin_write() else { return };

        // An empty piece means that the sender could not read the file. Keep the pieces received so far for the next
        // stream.
        if bytes.is_empty() {
            point!(PieceUnreadable);
            return self.suspend_transfer(cx);
        }
        *idle_ticks = 0;
        cx.start_job(CheckpointJob::WritePiece { replica: self.replica, staging: *staging, file, offset, bytes });
    }

    /// Records that a piece of an incoming snapshot was written to the staging directory, and moves on to the next
    /// piece.
    pub(crate) fn piece_written(&mut self, staging: StagingId, file: u32, next_offset: u64, cx: &mut Context<'_>) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        let bytes = transfer.manifest.files.get(file as usize).map_or(0, |file| file.bytes);
        let Stage::Fetching(pieces) = &mut transfer.stage else { return };
        pieces.written(file, next_offset, bytes);

        // Send the request before starting the next write, because `request_next_piece` sends nothing while a write is
        // in progress.
        self.request_next_piece(cx);
        self.write_next_piece(cx);
    }

    /// Requests the next piece, or starts verifying the files if they are all complete.
    fn request_next_piece(&mut self, cx: &mut Context<'_>) {
        let Some(transfer) = &mut self.transfer else { return };
        let Stage::Fetching(pieces) = &transfer.stage else { return };
        let Some((file, offset)) = pieces.wanted() else {
            let bytes = cx.paced_bytes(self.shard, pieces.fetched_bytes());
            transfer.stage = Stage::Verifying(VerificationPacer::new(bytes, transfer.ticks));
            return self.verify_next_part(cx);
        };
        if !pieces.is_writing() {
            let shard = self.shard;
            let stream = transfer.stream;
            cx.send(transfer.from, PeerMessage::SnapshotWant { shard, stream, file, offset, ahead: PIECES_AHEAD_MAX });
        }
    }

    fn verify_next_part(&mut self, cx: &mut Context<'_>) {
        if let Some(Transfer { stage: Stage::Verifying(verification), staging, ticks, .. }) = &mut self.transfer
            && let Some(bytes_max) = verification.begin_job(self.shard, *ticks, cx)
        {
            cx.start_job(CheckpointJob::Verify { replica: self.replica, staging: *staging, bytes_max });
        }
    }

    /// Records that a job verified `bytes` bytes of the staged files without reaching their end, and continues the
    /// verification.
    pub(crate) fn verified_part(&mut self, staging: StagingId, bytes: u64, cx: &mut Context<'_>) {
        let bytes = cx.paced_bytes(self.shard, bytes);
        if let Some(Transfer { stage: Stage::Verifying(verification), .. }) = self.transfer_at(staging) {
            verification.end_job(bytes);
            self.verify_next_part(cx);
        }
    }

    /// Passes a received snapshot to raft, now that its files have been verified against the manifest.
    ///
    /// If the replica requested these files because it lost its own state, raft is not involved. This then returns an
    /// `Install`, with which the caller must replace the state.
    ///
    /// # Errors
    /// Fails if the snapshot shows that this replica's Raft log has diverged from the group's log.
    pub(super) fn verified(
        &mut self,
        staging: StagingId,
        header: &StateHeader,
        phase: &Phase,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<Option<Install>, Fault> {
        let Some(transfer) = self.transfer_at(staging) else { return Ok(None) };
        // The verified files must contain the state named in the offer, and no other snapshot install may be in
        // progress.
        let configuration = header.configurations.last().map(|(_, configuration)| configuration.clone());
        let is_expected = matches!(transfer.stage, Stage::Verifying(_))
            && !consensus.is_installing()
            && (header.index, header.term) == (transfer.manifest.index, transfer.manifest.term);
        let Some(configuration) = configuration.filter(|_| is_expected) else {
            self.drop_transfer(StreamEnd::Failed, cx);
            return Ok(None);
        };

        let Some(message) = &mut transfer.message else {
            return Ok(self.accept_checkpoint(configuration, phase, consensus, cx));
        };

        // Give raft the configuration from the verified files instead of the one that the sender claimed.
        let (index, term) = (header.index, header.term);
        message.snapshot = Some(Box::new(SnapshotMark { index, term, configuration }));
        let from = transfer.from;
        let message = message.clone();
        let digest = transfer.manifest.digest;
        transfer.stage = Stage::Stepped;

        // Validate the message again. The log may have advanced during the transfer, and a newly committed entry may
        // conflict with the snapshot.
        match validate::check_message(consensus, from, &message, cx.map) {
            MessageAction::Quarantine(reason) => {
                self.drop_transfer(StreamEnd::Failed, cx);
                return Err(Fault::BadLog(reason));
            }
            MessageAction::Step => consensus.step_snapshot(&message, staging, digest, header.level),
            MessageAction::Drop | MessageAction::Refuse(_) => self.drop_transfer(StreamEnd::Failed, cx),
        }
        Ok(None)
    }

    /// Ends a snapshot transfer that turned out to be unnecessary, and reports success to the sender. Called when raft
    /// ignores the snapshot because the log caught up during the transfer.
    pub(crate) fn snapshot_refused(&mut self, cx: &mut Context<'_>) {
        point!(SnapshotOvertaken);
        self.drop_transfer(StreamEnd::Complete, cx);
    }

    /// Reports success to the sender of a Raft snapshot, now that the WAL record of the snapshot's installation is
    /// durable.
    pub(super) fn install_synced(&mut self, cx: &mut Context<'_>) {
        if let Some(transfer) = self.transfer.take() {
            self.end_stream(transfer.from, transfer.stream, StreamEnd::Complete, cx);
        }
    }

    /// Accepts a peer's checkpoint as the replacement for this replica's lost state, and returns the details that the
    /// caller needs to install it. Fails the transfer if the replica's Raft log does not continue from that checkpoint.
    fn accept_checkpoint(
        &mut self,
        configuration: Configuration,
        phase: &Phase,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Option<Install> {
        let transfer = self.transfer.as_ref()?;
        let (index, term) = (transfer.manifest.index, transfer.manifest.term);

        // The log is left unchanged, so it must continue from this checkpoint: it must have the same entry at that
        // index, and raft must already have handed that entry out for applying.
        let fits = matches!(phase, Phase::Stateless)
            && consensus.log().boundary().index <= index
            && index <= consensus.applicable_index()
            && consensus.log().term_at(index) == Some(term);
        if !fits {
            self.drop_transfer(StreamEnd::Failed, cx);
            return None;
        }

        let staging = transfer.staging;
        let digest = transfer.manifest.digest;
        point!(StateTaken);
        self.end_stream(transfer.from, transfer.stream, StreamEnd::Complete, cx);
        self.transfer = None;
        Some(Install { index, term, configuration, staging, digest })
    }

    /// Fails the transfer because the staging directory could not be created, or because its files don't match the
    /// manifest.
    pub(crate) fn stage_failed(&mut self, staging: StagingId, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.transfer_at(staging).is_some() && !consensus.is_installing() {
            point!(StagingFailed);
            self.drop_transfer(StreamEnd::Failed, cx);
        }
    }

    /// Handles transfer timeouts, retries overdue piece requests, and requests a checkpoint from a peer if the replica
    /// has none. Called on every tick.
    pub(super) fn tick(&mut self, phase: &Phase, consensus: &Consensus, cx: &mut Context<'_>) {
        let Some(transfer) = &mut self.transfer else {
            self.tick_partial(cx);
            return self.request_state(phase, consensus, cx);
        };
        debug_assert!(self.partial.is_none(), "a replica stages one checkpoint at a time");
        debug_assert!(
            !matches!(transfer.stage, Stage::Stepped) || consensus.is_installing(),
            "a transfer ends when raft has refused or installed its snapshot"
        );

        // A peer that trickles pieces must not keep the transfer open forever. However, a snapshot that raft has
        // accepted can't be withdrawn, because its install is already being written to disk.
        transfer.ticks += 1;
        let ticks_max = cx.settings.stream_ticks(matches!(transfer.stage, Stage::Verifying(_)));
        if transfer.ticks > ticks_max && !matches!(transfer.stage, Stage::Stepped) {
            point!(StreamTooLong);
            return self.suspend_transfer(cx);
        }

        if let Stage::Verifying(verification) = &mut transfer.stage {
            verification.tick(cx.settings.move_bytes_per_tick());
        }
        match transfer.stage {
            Stage::Fetching(_) => {
                transfer.idle_ticks += 1;
                if transfer.idle_ticks > IDLE_TICKS_MAX {
                    point!(StreamStalled);
                    self.suspend_transfer(cx);
                } else if transfer.idle_ticks.is_multiple_of(RESEND_TICKS) {
                    point!(PieceRetried);
                    self.request_next_piece(cx);
                }
            }
            // The checkpoint thread is busy. Send a keepalive, so that the sender doesn't time out the stream.
            Stage::Staging | Stage::Verifying(_) if transfer.ticks.is_multiple_of(RESEND_TICKS) => {
                let keep = PeerMessage::SnapshotWant {
                    shard: self.shard,
                    stream: transfer.stream,
                    file: KEEP_STREAM,
                    offset: 0,
                    ahead: 0,
                };
                cx.send(transfer.from, keep);
            }
            Stage::Staging | Stage::Verifying(_) | Stage::Stepped => {}
        }

        // Resume the verification if it was paused by the rate limit for replica moves.
        self.verify_next_part(cx);
    }

    /// Requests a checkpoint from a peer if the replica has lost its state. The first request is sent immediately, and
    /// retries follow every `RESEND_TICKS` ticks.
    fn request_state(&mut self, phase: &Phase, consensus: &Consensus, cx: &mut Context<'_>) {
        if !matches!(phase, Phase::Stateless) {
            return;
        }
        self.stateless_ticks += 1;
        let (at_least, at_most) = (consensus.log().boundary().index, consensus.applicable_index());
        // A new replica has no log that could continue from a peer's checkpoint. raft sends it a snapshot instead.
        if self.stateless_ticks % RESEND_TICKS != 1 || at_least == LogIndex(0) {
            return;
        }
        // Try a different peer each time. The previous one may have no state either, or may have removed its replica.
        self.requests = self.requests.wrapping_add(1);
        let peers = consensus.other_nodes();
        if let Some(to) = peers.get(self.requests % peers.len().max(1)) {
            cx.send(*to, PeerMessage::StateAsk { shard: self.shard, at_least, at_most });
        }
    }

    fn transfer_at(&mut self, staging: StagingId) -> Option<&mut Transfer> {
        self.transfer.as_mut().filter(|transfer| transfer.staging == staging)
    }

    /// Aborts the stream, but keeps the pieces received so far so that the next stream can resume the transfer.
    fn suspend_transfer(&mut self, cx: &mut Context<'_>) {
        let stage = self.transfer.as_ref().map(|transfer| &transfer.stage);
        // Only keep incomplete files. Files that are being verified may turn out not to match the manifest, and if they
        // do match, there is no stream left to install them.
        if !matches!(stage, Some(Stage::Staging | Stage::Fetching(_))) {
            return self.drop_transfer(StreamEnd::Failed, cx);
        }
        let Some(transfer) = self.transfer.take() else { return };
        self.partial = Some(PartialTransfer { staging: transfer.staging, ticks: 0 });
        self.end_stream(transfer.from, transfer.stream, StreamEnd::Failed, cx);
    }

    /// Deletes the staged files of an interrupted transfer if no stream resumed it in time, or if the disk is full.
    /// Called on every tick.
    fn tick_partial(&mut self, cx: &mut Context<'_>) {
        let Some(partial) = &mut self.partial else { return };
        partial.ticks += 1;
        if partial.ticks > cx.settings.stream_ticks_max || cx.pressure.is_disk_full() {
            point!(StagingLeftTooLong);
            let job = CheckpointJob::Discard { replica: self.replica, staging: partial.staging };
            cx.start_job(job);
            self.partial = None;
        }
    }

    fn drop_transfer(&mut self, end: StreamEnd, cx: &mut Context<'_>) {
        let Some(transfer) = self.transfer.take() else { return };
        let job = CheckpointJob::Discard { replica: self.replica, staging: transfer.staging };
        cx.start_job(job);
        self.end_stream(transfer.from, transfer.stream, end, cx);
    }

    fn end_stream(&self, to: NodeId, stream: u64, end: StreamEnd, cx: &mut Context<'_>) {
        cx.send(to, PeerMessage::SnapshotEnd { shard: self.shard, stream, complete: end == StreamEnd::Complete });
    }
}
