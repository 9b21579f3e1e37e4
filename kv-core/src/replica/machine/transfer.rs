//! Receiving a checkpoint from another replica.
//!
//! Files are fetched piece by piece into a staging directory and verified there; only then does raft see MsgSnapshot.
//! If a Ready brings the snapshot, one block holds the install and everything with it, and once that is synced the
//! files are switched. If none does, staging is thrown away.
//!
//! A stream that breaks off leaves the unfinished files in staging. A later stream of the same checkpoint sends only the
//! missing bytes, even from the middle of a file, so a large checkpoint may need several streams. Unfinished files that
//! no stream resumes are removed after the longest time of a stream, or at once if the disk gets full. The files of
//! another checkpoint replace them, and copy what both have in common. Staging does not outlive the process.
//!
//! A replica whose own checkpoint can't be read fetches one in the same way, without raft: its log goes on from there.

use std::collections::VecDeque;

use super::{Fault, Machine, Phase};
use crate::{
    checkpoint::job::{CheckpointJob, MANIFEST_FILES_MAX, Manifest},
    model::{
        configuration::Configuration,
        shard_map::CheckedMap,
        types::{LogIndex, NodeId},
    },
    replica::consensus::{Consensus, INDEX_MAX, OUT_OF_RANGE, Verdict},
    state::record::StateHeader,
    storage::{
        disk::StateStore,
        log::record::{Install, StagingId},
    },
    turn::{
        Context,
        message::{KEEP_STREAM, PeerMessage, RaftMessage, SnapshotMark},
    },
};

/// Ticks without a piece after which it is asked for again.
const ASK_AGAIN_TICKS: u64 = 20;
/// Ticks without progress after which a stream is given up.
const QUIET_TICKS_MAX: u64 = 400;

/// A checkpoint on its way to this replica. At most one per replica.
#[derive(Debug)]
pub(super) struct Transfer {
    from: NodeId,
    stream: u64,
    manifest: Manifest,
    staging: StagingId,
    /// raft's message; `None` for a replica that lost its own checkpoint.
    message: Option<Box<RaftMessage>>,
    step: Step,
    quiet_ticks: u64,
    ticks: u64,
}

#[derive(Debug)]
enum Step {
    /// The checkpoint thread makes the directory.
    Staging,
    /// Pieces are fetched, one at a time: of these files, from these offsets on.
    Fetching { lacking: VecDeque<(u32, u64)>, writing: bool },
    /// The checkpoint thread syncs and verifies.
    Verifying,
    /// raft has the snapshot: a Ready of this turn brings it, or raft has no need of it.
    Stepped,
}

/// Staging that a stream has left unfinished for the next one.
#[derive(Debug)]
pub(super) struct PartialTransfer {
    staging: StagingId,
    ticks: u64,
}

impl Machine {
    /// A peer offers a checkpoint.
    ///
    /// # Errors
    /// If the offer proves that this replica's log is not the group's.
    pub(crate) fn offered<S: StateStore>(
        &mut self,
        (from, stream): (NodeId, u64),
        manifest: Manifest,
        message: Option<Box<RaftMessage>>,
        consensus: &mut Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        if self.is_quarantined() {
            return Ok(());
        }
        match self.check_offer(from, &manifest, message.as_deref(), consensus, cx.map) {
            Verdict::Step | Verdict::Drop => {}
            Verdict::Refuse(reason) => {
                point!(OfferRefused);
                cx.refuse_message(from, self.shard, reason);
                self.end_stream(from, stream, false, cx);
                return Ok(());
            }
            Verdict::Quarantine(reason) => {
                self.end_stream(from, stream, false, cx);
                return Err(Fault::BadLog(reason));
            }
        }
        if let Some(message) = &message
            && consensus.has_entry(manifest.index, manifest.term)
            && manifest.index <= consensus.commit()
        {
            point!(OfferOfWhatIsHere);
            consensus.answer_snapshot(message);
            self.end_stream(from, stream, true, cx);
            return Ok(());
        }
        self.receive((from, stream), manifest, message, consensus, cx);
        Ok(())
    }

    fn check_offer(
        &self,
        from: NodeId,
        manifest: &Manifest,
        message: Option<&RaftMessage>,
        consensus: &Consensus,
        map: &CheckedMap,
    ) -> Verdict {
        if manifest.files.is_empty() || manifest.files.len() > MANIFEST_FILES_MAX {
            return Verdict::Refuse("an offer of no files, or of too many");
        }
        if manifest.index.0 > INDEX_MAX || manifest.term > consensus.term_max() || manifest.term.0 == 0 {
            return Verdict::Refuse(OUT_OF_RANGE);
        }
        let is_plain = |name: &str| {
            !name.is_empty()
                && name.len() <= 64
                && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        };
        if !manifest.files.iter().all(|file| is_plain(&file.name)) {
            return Verdict::Refuse("an offer of a file whose name is none of ours");
        }
        let Some(message) = message else {
            if !matches!(self.phase, Phase::Stateless) {
                return Verdict::Refuse("an offer that was not asked for");
            }
            // Any peer may answer, so this proves nothing of the group's log. It is of no use here.
            if consensus.has_parted(manifest.index, manifest.term) {
                return Verdict::Refuse("an offer of a state that is not of this log");
            }
            return Verdict::Step;
        };
        let mark = message.snapshot.as_ref();
        if !mark.is_some_and(|mark| mark.index == manifest.index && mark.term == manifest.term) {
            return Verdict::Refuse("an offer whose files and message differ");
        }
        if message.term < consensus.term() {
            return Verdict::Refuse("an offer of a leader of the past");
        }
        consensus.judge(from, message, map)
    }

    /// Begins to receive the files of an offer, or goes on with them.
    fn receive<S: StateStore>(
        &mut self,
        (from, stream): (NodeId, u64),
        manifest: Manifest,
        message: Option<Box<RaftMessage>>,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) {
        let staging = manifest.staging();
        // A second stream of the same files must not touch files that are being switched to.
        if consensus.is_installing() || self.checkpointing.is_switching_to(staging) {
            point!(OfferWhileInstalling);
            return self.end_stream(from, stream, false, cx);
        }
        if let Some(old) = &mut self.transfer {
            // A peer that offers one checkpoint after another must not fill the checkpoint thread's queue: it is still
            // making the last directory.
            if old.staging != staging && matches!(old.step, Step::Staging) {
                point!(OfferWhileStaging);
                return self.end_stream(from, stream, false, cx);
            }
            if old.staging == staging {
                // The same files again, from the same sender or another: the transfer goes on where it is.
                point!(StreamGoesOn);
                (old.from, old.stream, old.message) = (from, stream, message);
                old.quiet_ticks = 0;
                return self.ask_for_next_piece(cx);
            }
            point!(StreamReplaced);
            self.suspend_transfer(cx);
        }
        point!(StreamResumed if self.partial.as_ref().is_some_and(|partial| partial.staging == staging));
        // The checkpoint thread copies from it what these files share with it, and throws the rest away.
        self.partial = None;
        let job = CheckpointJob::Stage { replica: self.replica, manifest: manifest.clone() };
        cx.start_job(job);
        let step = Step::Staging;
        self.transfer = Some(Transfer { from, stream, manifest, staging, message, step, quiet_ticks: 0, ticks: 0 });
    }

    /// Staging is ready: these files are lacking.
    pub(crate) fn staged<S: StateStore>(
        &mut self,
        staging: StagingId,
        lacking: &[(u32, u64)],
        cx: &mut Context<'_, S>,
    ) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        if matches!(transfer.step, Step::Staging) {
            transfer.quiet_ticks = 0;
            transfer.step = Step::Fetching { lacking: lacking.iter().copied().collect(), writing: false };
            self.ask_for_next_piece(cx);
        }
    }

    /// A piece of a file has come.
    pub(crate) fn piece_received<S: StateStore>(
        &mut self,
        (from, stream): (NodeId, u64),
        file: u32,
        offset: u64,
        bytes: bytes::Bytes,
        cx: &mut Context<'_, S>,
    ) {
        let replica = self.replica;
        let Some(transfer) = &mut self.transfer else { return };
        if (transfer.from, transfer.stream) != (from, stream) {
            return;
        }
        let staging = transfer.staging;
        let Step::Fetching { lacking, writing } = &mut transfer.step else { return };
        if *writing || lacking.front() != Some(&(file, offset)) {
            point!(PieceOutOfTurn);
            return;
        }
        if bytes.is_empty() {
            point!(PieceUnreadable);
            return self.suspend_transfer(cx);
        }
        *writing = true;
        transfer.quiet_ticks = 0;
        let job = CheckpointJob::WritePiece { replica, staging, file, offset, bytes };
        cx.start_job(job);
    }

    /// A piece is in staging.
    pub(crate) fn piece_written<S: StateStore>(
        &mut self,
        staging: StagingId,
        file: u32,
        next_offset: u64,
        cx: &mut Context<'_, S>,
    ) {
        let Some(transfer) = self.transfer_at(staging) else { return };
        let bytes = transfer.manifest.files.get(file as usize).map_or(0, |file| file.bytes);
        let Step::Fetching { lacking, writing } = &mut transfer.step else { return };
        let Some((_, offset)) = lacking.front_mut().filter(|(first, _)| *first == file) else { return };
        *writing = false;
        *offset = next_offset;
        if next_offset >= bytes {
            lacking.pop_front();
        }
        self.ask_for_next_piece(cx);
    }

    /// Asks the sender for the next piece, or has the files verified if none is lacking.
    fn ask_for_next_piece<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let Some(transfer) = &mut self.transfer else { return };
        let Step::Fetching { lacking, writing: false } = &transfer.step else { return };
        match lacking.front().copied() {
            Some((file, offset)) => {
                let stream = transfer.stream;
                cx.send(transfer.from, PeerMessage::SnapshotWant { shard: self.shard, stream, file, offset });
            }
            None => {
                transfer.step = Step::Verifying;
                let job = CheckpointJob::Verify { replica: self.replica, staging: transfer.staging };
                cx.start_job(job);
            }
        }
    }

    /// The staged files are those of the manifest. They are given to raft, or to a replica without state.
    ///
    /// # Errors
    /// If the snapshot proves that this replica's log is not the group's.
    pub(crate) fn verified<S: StateStore>(
        &mut self,
        staging: StagingId,
        header: &StateHeader,
        consensus: &mut Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        let Some(transfer) = self.transfer_at(staging) else { return Ok(()) };
        let configuration = header.configurations.last().map(|(_, configuration)| configuration.clone());
        let is_expected = matches!(transfer.step, Step::Verifying)
            && !consensus.is_installing()
            && (header.index, header.term) == (transfer.manifest.index, transfer.manifest.term);
        let Some(configuration) = configuration.filter(|_| is_expected) else {
            self.drop_transfer(false, cx);
            return Ok(());
        };
        let Some(message) = &mut transfer.message else {
            self.take_state(configuration, consensus, cx);
            return Ok(());
        };
        let (index, term) = (header.index, header.term);
        message.snapshot = Some(Box::new(SnapshotMark { index, term, configuration }));
        let (from, message, digest) = (transfer.from, message.clone(), transfer.manifest.digest);
        transfer.step = Step::Stepped;
        // The log went on while the files came: an entry that was decided meanwhile may differ from the snapshot.
        match consensus.judge(from, &message, cx.map) {
            Verdict::Quarantine(reason) => {
                self.drop_transfer(false, cx);
                return Err(Fault::BadLog(reason));
            }
            Verdict::Step => consensus.step_snapshot(&message, staging, digest, header.level),
            Verdict::Drop | Verdict::Refuse(_) => self.drop_transfer(false, cx),
        }
        Ok(())
    }

    /// raft had no need of the snapshot: the log went on meanwhile. That is a success for the sender.
    pub(crate) fn snapshot_refused<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        point!(SnapshotOvertaken);
        self.drop_transfer(true, cx);
    }

    /// The block with the install is synced: the files are switched, and loaded.
    pub(crate) fn install_synced<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        if let Some(transfer) = self.transfer.take() {
            self.end_stream(transfer.from, transfer.stream, true, cx);
        }
        self.load(consensus, cx);
    }

    /// A replica without state takes over a checkpoint that its own log goes on from.
    fn take_state<S: StateStore>(
        &mut self,
        configuration: Configuration,
        consensus: &mut Consensus,
        cx: &mut Context<'_, S>,
    ) {
        let Some(transfer) = &self.transfer else { return };
        let (index, term) = (transfer.manifest.index, transfer.manifest.term);
        let fits = matches!(self.phase, Phase::Stateless)
            && consensus.log().boundary().index <= index
            && index <= consensus.handed_out()
            && consensus.log().term_at(index) == Some(term);
        if !fits {
            return self.drop_transfer(false, cx);
        }
        let (staging, digest) = (transfer.staging, transfer.manifest.digest);
        point!(StateTaken);
        self.end_stream(transfer.from, transfer.stream, true, cx);
        self.transfer = None;
        self.begin_install(Install { index, term, configuration, staging, digest }, consensus);
        self.load(consensus, cx);
    }

    /// Staging can't be made, or its files are not those of the manifest.
    pub(crate) fn stage_failed<S: StateStore>(
        &mut self,
        staging: StagingId,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) {
        if self.transfer_at(staging).is_some() && !consensus.is_installing() {
            point!(StagingFailed);
            self.drop_transfer(false, cx);
        }
    }

    /// Each tick: asks again for a piece that does not come, and for a checkpoint if there is none.
    pub(crate) fn tick_transfer<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        let Some(transfer) = &mut self.transfer else {
            self.tick_partial(cx);
            return self.ask_for_state(consensus, cx);
        };
        transfer.ticks += 1;
        let ticks_max = cx.settings.stream_ticks(matches!(transfer.step, Step::Verifying));
        if transfer.ticks > ticks_max && !matches!(transfer.step, Step::Stepped) {
            point!(StreamTooLong);
            return self.suspend_transfer(cx);
        }
        match transfer.step {
            Step::Fetching { .. } => {
                transfer.quiet_ticks += 1;
                if transfer.quiet_ticks > QUIET_TICKS_MAX {
                    point!(StreamStalled);
                    self.suspend_transfer(cx);
                } else if transfer.quiet_ticks.is_multiple_of(ASK_AGAIN_TICKS) {
                    point!(PieceAskedAgain);
                    self.ask_for_next_piece(cx);
                }
            }
            // The checkpoint thread is at work here: the sender must not take the silence for an end.
            Step::Staging | Step::Verifying if transfer.ticks.is_multiple_of(ASK_AGAIN_TICKS) => {
                let (stream, file) = (transfer.stream, KEEP_STREAM);
                cx.send(transfer.from, PeerMessage::SnapshotWant { shard: self.shard, stream, file, offset: 0 });
            }
            Step::Staging | Step::Verifying | Step::Stepped => {}
        }
    }

    fn ask_for_state<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        if !matches!(self.phase, Phase::Stateless) || !self.checkpointing.is_time_to_ask(ASK_AGAIN_TICKS) {
            return;
        }
        // A new replica has no log that could go on from another's state. raft sends it a snapshot.
        if consensus.log().boundary().index == LogIndex(0) {
            return;
        }
        // Another peer each time: the last one may be without state itself, or have given its replica up.
        if let Some(to) = self.checkpointing.next_to_ask(&consensus.other_nodes()) {
            let (at_least, at_most) = (consensus.log().boundary().index, consensus.handed_out());
            cx.send(to, PeerMessage::StateAsk { shard: self.shard, at_least, at_most });
        }
    }

    fn transfer_at(&mut self, staging: StagingId) -> Option<&mut Transfer> {
        self.transfer.as_mut().filter(|transfer| transfer.staging == staging)
    }

    /// Ends the stream, and keeps the pieces that have come for the next one.
    fn suspend_transfer<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let step = self.transfer.as_ref().map(|transfer| &transfer.step);
        // Files that are being verified may turn out to be others than the manifest's, or whole when there is no stream
        // to take them.
        if !matches!(step, Some(Step::Staging | Step::Fetching { .. })) {
            return self.drop_transfer(false, cx);
        }
        let Some(transfer) = self.transfer.take() else { return };
        self.partial = Some(PartialTransfer { staging: transfer.staging, ticks: 0 });
        self.end_stream(transfer.from, transfer.stream, false, cx);
    }

    /// Each tick: throws staging away if no stream has gone on with it for too long, or if the disk is full.
    fn tick_partial<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let Some(partial) = &mut self.partial else { return };
        partial.ticks += 1;
        if partial.ticks > cx.settings.stream_ticks_max || cx.pressure.is_disk_full() {
            point!(StagingLeftTooLong);
            let job = CheckpointJob::Discard { replica: self.replica, staging: partial.staging };
            cx.start_job(job);
            self.partial = None;
        }
    }

    fn drop_transfer<S: StateStore>(&mut self, complete: bool, cx: &mut Context<'_, S>) {
        let Some(transfer) = self.transfer.take() else { return };
        let job = CheckpointJob::Discard { replica: self.replica, staging: transfer.staging };
        cx.start_job(job);
        self.end_stream(transfer.from, transfer.stream, complete, cx);
    }

    fn end_stream<S: StateStore>(&self, to: NodeId, stream: u64, complete: bool, cx: &mut Context<'_, S>) {
        cx.send(to, PeerMessage::SnapshotEnd { shard: self.shard, stream, complete });
    }
}
