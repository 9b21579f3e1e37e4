//! Receiving a checkpoint from another replica.
//!
//! Files are fetched piece by piece into a staging directory and verified there; only then does raft see MsgSnapshot.
//! If a Ready brings the snapshot, one block holds the install and everything with it, and once that is synced the
//! files are switched. If none does, staging is thrown away.
//!
//! A stream that breaks off leaves the unfinished files in staging. A later stream of the same checkpoint sends only
//! the missing bytes, even from the middle of a file, so a large checkpoint may need several streams. Unfinished files
//! that no stream resumes are removed after the longest time of a stream, or at once if the disk gets full. The files
//! of another checkpoint replace them, and copy what both have in common. Staging does not outlive the process.
//!
//! A replica whose own checkpoint can't be read fetches one in the same way, without raft: its log goes on from there.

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

/// Ticks without a piece after which it is requested again.
const RESEND_TICKS: u64 = 20;
/// Ticks without progress after which a stream is given up.
const IDLE_TICKS_MAX: u64 = 400;

/// The receiving end of a replica for checkpoints.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    shard: ShardId,
    replica: ReplicaId,
    transfer: Option<Transfer>,
    /// The files of a transfer that broke off.
    partial: Option<PartialTransfer>,
    /// Ticks without a readable checkpoint.
    stateless_ticks: u64,
    /// The number of requests for a state. It picks the next peer.
    requests: usize,
}

/// What the sender hears at the end of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamEnd {
    /// The replica has all that the snapshot holds.
    Complete,
    Failed,
}

/// A checkpoint on its way to this replica. At most one per replica.
#[derive(Debug)]
struct Transfer {
    from: NodeId,
    stream: u64,
    manifest: Manifest,
    staging: StagingId,
    /// raft's message; `None` for a replica that lost its own checkpoint.
    message: Option<Box<RaftMessage>>,
    stage: Stage,
    idle_ticks: u64,
    ticks: u64,
}

#[derive(Debug)]
enum Stage {
    /// The checkpoint thread makes the directory.
    Staging,
    /// Pieces are fetched.
    Fetching(Pieces),
    /// The checkpoint thread syncs and verifies.
    Verifying(VerificationPacer),
    /// raft has the snapshot: a Ready of this turn brings it, or raft has no need of it.
    Stepped,
}

/// Staging that a stream has left unfinished for the next one.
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

    /// Whether the files of a broken stream wait for the next one.
    pub(super) fn has_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// Forgets the transfer of a replica that is taken out of service.
    pub(super) fn abandon(&mut self) {
        self.transfer = None;
    }

    /// Has the next tick request a state from a peer.
    pub(super) fn request_state_on_next_tick(&mut self) {
        self.stateless_ticks = 0;
    }

    /// A peer offers a checkpoint.
    ///
    /// # Errors
    /// If the offer proves that this replica's log is not the group's.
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

        // The log has already committed the snapshot's entry, so the leader gets its answer without any files.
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

    /// Begins to receive the files of an offer, or goes on with them.
    fn receive(
        &mut self,
        Offer { from, stream, manifest, message }: Offer,
        loads: &Loads,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        let staging = manifest.staging();
        // A second stream must not touch files that are being installed. And until a load has ended, the replica does
        // not know which files it already has.
        if consensus.is_installing() || loads.is_running() {
            point!(OfferWhileInstalling);
            return self.end_stream(from, stream, StreamEnd::Failed, cx);
        }

        if let Some(old) = &mut self.transfer {
            // While the checkpoint thread still makes the last directory, a peer that offers one checkpoint after
            // another must not fill its queue. And complete files stay even if their sender has lost patience, because
            // a further round builds on them.
            let is_same_sender =
                old.from == from && old.message.as_ref().map(|old| old.term) == message.as_ref().map(|new| new.term);
            let is_busy = matches!((&old.stage, is_same_sender), (Stage::Staging, _) | (Stage::Verifying(_), true));
            if old.staging != staging && is_busy {
                point!(OfferWhileStaging);
                return self.end_stream(from, stream, StreamEnd::Failed, cx);
            }

            if old.staging == staging {
                // The same files again, from the same sender or another: the transfer goes on where it is.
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
        // The checkpoint thread takes the shared files over from the unfinished directory, and removes the rest.
        self.partial = None;
        let job = CheckpointJob::Stage { replica: self.replica, manifest: manifest.clone() };
        cx.start_job(job);
        let stage = Stage::Staging;
        self.transfer = Some(Transfer { from, stream, manifest, staging, message, stage, idle_ticks: 0, ticks: 0 });
    }

    /// Staging is ready: these files are lacking.
    pub(crate) fn staged(&mut self, staging: StagingId, missing: &[(u32, u64)], cx: &mut Context<'_>) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        if matches!(transfer.stage, Stage::Staging) {
            transfer.idle_ticks = 0;
            transfer.stage = Stage::Fetching(Pieces::new(missing));
            self.request_next_piece(cx);
        }
    }

    /// A piece of a file has come.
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

        // An empty piece means that the sender could not read its file. The pieces so far stay for the next stream.
        if bytes.is_empty() {
            point!(PieceUnreadable);
            return self.suspend_transfer(cx);
        }
        *idle_ticks = 0;
        cx.start_job(CheckpointJob::WritePiece { replica: self.replica, staging: *staging, file, offset, bytes });
    }

    /// A piece is in staging.
    pub(crate) fn piece_written(&mut self, staging: StagingId, file: u32, next_offset: u64, cx: &mut Context<'_>) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        let bytes = transfer.manifest.files.get(file as usize).map_or(0, |file| file.bytes);
        let Stage::Fetching(pieces) = &mut transfer.stage else { return };
        pieces.written(file, next_offset, bytes);

        // The request leaves before the next write begins, since `request_next_piece` sends nothing during a write.
        self.request_next_piece(cx);
        self.write_next_piece(cx);
    }

    /// Requests the next piece, or has the files verified if none is lacking.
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

    /// A job has verified so many bytes, and more are left.
    pub(crate) fn verified_part(&mut self, staging: StagingId, bytes: u64, cx: &mut Context<'_>) {
        let bytes = cx.paced_bytes(self.shard, bytes);
        if let Some(Transfer { stage: Stage::Verifying(verification), .. }) = self.transfer_at(staging) {
            verification.end_job(bytes);
            self.verify_next_part(cx);
        }
    }

    /// The staged files are those of the manifest. raft gets the snapshot now. A replica without a state takes
    /// the files without raft: then this returns what it must install.
    ///
    /// # Errors
    /// If the snapshot proves that this replica's log is not the group's.
    pub(super) fn verified(
        &mut self,
        staging: StagingId,
        header: &StateHeader,
        phase: &Phase,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<Option<Install>, Fault> {
        let Some(transfer) = self.transfer_at(staging) else { return Ok(None) };
        // The verified files must hold the state that the offer has named, and no other snapshot may be on its way into
        // the log.
        let configuration = header.configurations.last().map(|(_, configuration)| configuration.clone());
        let is_expected = matches!(transfer.stage, Stage::Verifying(_))
            && !consensus.is_installing()
            && (header.index, header.term) == (transfer.manifest.index, transfer.manifest.term);
        let Some(configuration) = configuration.filter(|_| is_expected) else {
            self.drop_transfer(StreamEnd::Failed, cx);
            return Ok(None);
        };

        let Some(message) = &mut transfer.message else {
            return Ok(self.take_state(configuration, phase, consensus, cx));
        };

        // raft gets the configuration from the verified files, in place of the one that the sender has claimed.
        let (index, term) = (header.index, header.term);
        message.snapshot = Some(Box::new(SnapshotMark { index, term, configuration }));
        let from = transfer.from;
        let message = message.clone();
        let digest = transfer.manifest.digest;
        transfer.stage = Stage::Stepped;

        // The log went on while the files came: an entry that was committed meanwhile may differ from the snapshot.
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

    /// raft had no need of the snapshot: the log went on meanwhile. That is a success for the sender.
    pub(crate) fn snapshot_refused(&mut self, cx: &mut Context<'_>) {
        point!(SnapshotOvertaken);
        self.drop_transfer(StreamEnd::Complete, cx);
    }

    /// The block with the install is synced: the sender has succeeded.
    pub(super) fn install_synced(&mut self, cx: &mut Context<'_>) {
        if let Some(transfer) = self.transfer.take() {
            self.end_stream(transfer.from, transfer.stream, StreamEnd::Complete, cx);
        }
    }

    /// A replica without state takes over a checkpoint that its own log goes on from.
    fn take_state(
        &mut self,
        configuration: Configuration,
        phase: &Phase,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Option<Install> {
        let transfer = self.transfer.as_ref()?;
        let (index, term) = (transfer.manifest.index, transfer.manifest.term);

        // The log stays as it is, so it must go on from this state: it must hold the same entry at that index, and have
        // handed it out.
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

    /// Staging can't be made, or its files are not those of the manifest.
    pub(crate) fn stage_failed(&mut self, staging: StagingId, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.transfer_at(staging).is_some() && !consensus.is_installing() {
            point!(StagingFailed);
            self.drop_transfer(StreamEnd::Failed, cx);
        }
    }

    /// Each tick: requests again a piece that does not come, and a checkpoint if there is none.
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

        // A peer that sends a piece now and then must not hold the transfer for ever. But a snapshot that raft has
        // taken can't be withdrawn: its install is on the way to the disk.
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
            // The checkpoint thread is at work here: the sender must not take the silence for an end.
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

        // A verification that has paused for the rate of moves goes on here.
        self.verify_next_part(cx);
    }

    /// Without a state: requests one from a peer, at once and then now and again.
    fn request_state(&mut self, phase: &Phase, consensus: &Consensus, cx: &mut Context<'_>) {
        if !matches!(phase, Phase::Stateless) {
            return;
        }
        self.stateless_ticks += 1;
        let (at_least, at_most) = (consensus.log().boundary().index, consensus.applicable_index());
        // A new replica has no log that could go on from another's state. raft sends it a snapshot.
        if self.stateless_ticks % RESEND_TICKS != 1 || at_least == LogIndex(0) {
            return;
        }
        // Another peer each time: the last one may be without state itself, or have given its replica up.
        self.requests = self.requests.wrapping_add(1);
        let peers = consensus.other_nodes();
        if let Some(to) = peers.get(self.requests % peers.len().max(1)) {
            cx.send(*to, PeerMessage::StateAsk { shard: self.shard, at_least, at_most });
        }
    }

    fn transfer_at(&mut self, staging: StagingId) -> Option<&mut Transfer> {
        self.transfer.as_mut().filter(|transfer| transfer.staging == staging)
    }

    /// Ends the stream, and keeps the pieces that have come for the next one.
    fn suspend_transfer(&mut self, cx: &mut Context<'_>) {
        let stage = self.transfer.as_ref().map(|transfer| &transfer.stage);
        // Only unfinished files are kept. Files that are being verified may turn out not to match the manifest, and if
        // they do match, no stream is left to install them.
        if !matches!(stage, Some(Stage::Staging | Stage::Fetching(_))) {
            return self.drop_transfer(StreamEnd::Failed, cx);
        }
        let Some(transfer) = self.transfer.take() else { return };
        self.partial = Some(PartialTransfer { staging: transfer.staging, ticks: 0 });
        self.end_stream(transfer.from, transfer.stream, StreamEnd::Failed, cx);
    }

    /// Each tick: throws staging away if no stream has gone on with it for too long, or if the disk is full.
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
