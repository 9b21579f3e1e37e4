//! Sends checkpoints to other replicas, each as a stream of pieces.
//!
//! A stream runs only [a few pieces](super::piece_window) ahead of its receiver, so nothing queues here. raft always hears
//! how a snapshot that it wanted sent has ended, or it would wait for ever.
//!
//! Streams to new replicas share the rate `move_bytes_per_second`: a piece waits for the next tick while the node has
//! sent more than that. A majority may depend on a voter, so streams to voters have no rate, and places of their own.
//! Shards that take more than a second [move one at a time](super::large_move). Writes to a shard that moves
//! [add to the rate](super::write_credit).
//!
//! Invariant: however often a receiver asks, the node has one piece read at a time for each stream.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;

use super::{Replicas, large_move::LargeMoveSlot, piece_window::PieceWindow, write_credit::WriteCredit};
use crate::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob, FileDescription, Manifest},
        transfer::offers::index_of,
    },
    model::types::{LogIndex, NodeId, ReplicaId, ShardId},
    replica::{Replica, ShardStatus},
    state::record::StateHeader,
    turn::{
        Context,
        io::Output,
        message::{KEEP_STREAM, PeerMessage, RaftMessage, RaftMessageKind, SnapshotMark},
        settings::Settings,
    },
};

/// Streams out of a node at a time to new replicas, and as many to voters, each of another shard.
/// A further one is refused, and raft asks again.
const STREAMS_MAX: usize = 2;
/// Ticks without a request of the receiver's after which a stream is given up.
const IDLE_TICKS_MAX: u64 = 400;

/// The streams out of this node, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    streams: BTreeMap<u64, Stream>,
    /// Bytes that were sent to new replicas and that no tick has paid for yet.
    rate_debt_bytes: u64,
    /// Bytes that this tick allows beyond the rate.
    credit_bytes: u64,
    large_move: LargeMoveSlot,
}

#[derive(Debug)]
struct Stream {
    shard: ShardId,
    to: NodeId,
    reason: StreamReason,
    idle_ticks: u64,
    ticks: u64,
    window: PieceWindow,
    is_reading: bool,
    /// Whether the receiver is a new replica, so that the rate holds.
    is_new: bool,
    credit: WriteCredit,
    files: Vec<FileDescription>,
    /// The checkpoint of the newest file of which a piece was sent.
    sent_index: Option<LogIndex>,
    /// Bytes of all files up to the end of the last piece.
    sent_bytes: u64,
    /// The receiver has its pieces, and asks only to keep the stream.
    is_verifying: bool,
}

/// The reason for a stream.
#[derive(Debug)]
enum StreamReason {
    /// Raft wants a follower to have a snapshot.
    Snapshot { replica: ReplicaId, message: Box<RaftMessage> },
    /// A replica lost its own checkpoint; one at these indexes is of use to it.
    State(RangeInclusive<LogIndex>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamOutcome {
    Complete,
    Aborted,
}

impl SnapshotSender {
    /// Raft wants a snapshot sent.
    pub(crate) fn send_snapshot(
        &mut self,
        shard: ShardId,
        message: RaftMessage,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        debug_assert_eq!(message.kind, RaftMessageKind::Snapshot, "all other messages of raft leave at once");
        let replica = message.to;
        let index = wanted_index(&message);
        let to = replicas.run(shard, cx, |own, _| own.node_of(replica)).flatten();
        let is_begun = to.is_some_and(|to| {
            self.forget_streams(shard, to, replicas, cx);
            self.open(shard, to, StreamReason::Snapshot { replica, message: Box::new(message) }, replicas, cx)
        });

        // raft waits for the end of every snapshot that it has asked for. If no stream could begin, it hears of a
        // failure and asks again.
        replicas.work_on(shard, cx, |own, cx| {
            // This runs even without a stream, so that the files of a receiver that waits for its next round stay
            // pinned.
            own.retain_log_for(replica, index, cx.settings.stream_ticks_max);
            if !is_begun {
                own.snapshot_sent(replica, false);
            }
        });
    }

    /// A peer without a readable checkpoint asks for one at these indexes.
    pub(crate) fn handle_state_request(
        &mut self,
        from: NodeId,
        shard: ShardId,
        useful: RangeInclusive<LogIndex>,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        // The checkpoint may be begun in this turn, whether the replica was quiescent or not.
        replicas.touch(shard);
        let Some(replica) = replicas.get_mut(shard) else { return };

        let serves = replica.state().is_some();
        match replica.confirmed_index() {
            Some(index) if serves && useful.contains(&index) => {
                self.open(shard, from, StreamReason::State(useful), replicas, cx);
            }
            // The peer needs a newer checkpoint than this replica has.
            index if index.is_none_or(|index| index < *useful.start()) => {
                point!(StateTooOldToGive);
                replica.request_checkpoint();
            }
            // The peer's log does not reach this checkpoint. The leader gives up its log up to there, so that raft has
            // to send a snapshot.
            Some(_) if serves && replica.leads() => {
                point!(StateTooNewToGive);
                replicas.run(shard, cx, |replica, cx| {
                    replica.request_checkpoint();
                    replica.unpin_log(cx);
                });
            }
            _ => {}
        }
    }

    /// Has the checkpoint thread choose a checkpoint for a new stream; false if there is no room for one.
    fn open(
        &mut self,
        shard: ShardId,
        to: NodeId,
        reason: StreamReason,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> bool {
        debug_assert!(self.streams.len() <= 2 * STREAMS_MAX, "the streams stay within their bound");

        // New replicas and voters have separate places, so that moves never keep a voter waiting that a majority may
        // need. A shard that takes more than a second at the rate of moves must also wait for other long moves.
        let is_new = cx.map.row(shard).is_some_and(|row| row.replica_on(to).is_none());
        let is_full = self.streams.values().filter(|other| other.is_new == is_new).count() >= STREAMS_MAX;
        let is_in_the_way = |other: &Stream| other.shard == shard && (other.is_new == is_new || other.to == to);
        let bytes = replicas.get(shard).map_or(0, |replica| replica.size().bytes);
        let is_long = is_new && (1..bytes).contains(&cx.settings.move_bytes_per_second);
        if is_full || self.streams.values().any(is_in_the_way) || (is_long && !self.large_move.admits(shard, to)) {
            point!(StreamRefused);
            return false;
        }

        let Some(replica) = replicas.get(shard).map(Replica::id) else { return false };
        let number = cx.unique.next_number();
        cx.outputs.push(job(CheckpointJob::Offer { shard, replica, stream: number }));
        let stream = Stream {
            shard,
            to,
            reason,
            idle_ticks: 0,
            ticks: 0,
            is_reading: false,
            window: PieceWindow::default(),
            is_new,
            credit: WriteCredit::new(appended_bytes(shard, replicas)),
            files: Vec::new(),
            sent_index: None,
            sent_bytes: 0,
            is_verifying: false,
        };
        self.streams.insert(number, stream);
        true
    }

    /// Takes the checkpoint thread's report on a checkpoint that is being sent.
    pub(crate) fn checkpoint_event(&mut self, event: CheckpointEvent, replicas: &mut Replicas, cx: &mut Context<'_>) {
        match event {
            CheckpointEvent::Offered { stream, manifest, header } => {
                self.offer(stream, manifest, &header, replicas, cx)
            }
            CheckpointEvent::OfferFailed { stream } => self.end(stream, StreamOutcome::Aborted, replicas, cx),
            CheckpointEvent::PieceRead { stream, file, offset, bytes } => {
                self.piece_read(stream, file, offset, bytes, cx);
                self.read_next_piece(stream, cx.settings, cx.outputs);
            }
            _ => debug_assert!(false, "the node gives the snapshot sender only its own events"),
        }
    }

    /// The checkpoint to send is known: the receiver is offered it, if it is of use.
    fn offer(
        &mut self,
        number: u64,
        manifest: Manifest,
        header: &StateHeader,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        let Some(stream) = self.streams.get_mut(&number) else {
            // The stream has ended while the checkpoint thread was choosing. Nobody else would release the files.
            return cx.outputs.push(job(CheckpointJob::Release { stream: number }));
        };

        let shard = stream.shard;
        let configuration = header.configurations.iter().rev().find(|(from, _)| *from <= header.index);
        let message = match &mut stream.reason {
            StreamReason::State(useful) if useful.contains(&manifest.index) => None,
            StreamReason::State(_) => return self.end(number, StreamOutcome::Aborted, replicas, cx),
            StreamReason::Snapshot { message, .. } => {
                // A checkpoint that is older than raft has asked for does not serve, so a newer one is made.
                let Some((_, configuration)) = configuration.filter(|_| manifest.index >= wanted_index(message)) else {
                    self.end(number, StreamOutcome::Aborted, replicas, cx);
                    if let Some(replica) = replicas.get_mut(shard) {
                        replica.request_checkpoint();
                    }
                    return;
                };

                // The checkpoint thread may have chosen a newer checkpoint than raft has named. The message must
                // describe the files that are sent.
                let (index, term) = (manifest.index, manifest.term);
                message.snapshot = Some(Box::new(SnapshotMark { index, term, configuration: configuration.clone() }));
                Some(message.clone())
            }
        };

        stream.files = manifest.files.clone();
        cx.send(stream.to, PeerMessage::SnapshotOffer { shard, stream: number, manifest, message });
    }

    /// The receiver asks for a piece.
    pub(crate) fn handle_piece_request(
        &mut self,
        from: NodeId,
        number: u64,
        file: u32,
        offset: u64,
        ahead: u32,
        cx: &mut Context<'_>,
    ) {
        let Some(stream) = self.streams.get_mut(&number).filter(|stream| stream.to == from) else { return };
        stream.idle_ticks = 0;
        self.large_move.record_request(stream.shard, from);
        stream.is_verifying = file == KEEP_STREAM && stream.sent_bytes > 0;
        point!(PieceAskedTwice if stream.is_reading && file != KEEP_STREAM);

        // `KEEP_STREAM` asks for no piece. It only says that the receiver is still at work.
        if file != KEEP_STREAM {
            stream.window.request(file, offset, ahead);
            self.read_next_piece(number, cx.settings, cx.outputs);
        }
    }

    /// Has a piece read, if the receiver and the rate allow it.
    fn read_next_piece(&mut self, number: u64, settings: &Settings, outputs: &mut Vec<Output>) {
        let Some(stream) = self.streams.get_mut(&number).filter(|stream| !stream.is_reading) else { return };
        let Some((file, offset)) = stream.window.next() else { return };

        // A rate of 0 means no limit. Otherwise the piece waits until ticks have paid for the bytes that were sent.
        let rate_debt_bytes = self.rate_debt_bytes.saturating_sub(self.credit_bytes);
        if stream.is_new && (1..=rate_debt_bytes).contains(&settings.move_bytes_per_tick()) {
            point!(PieceWaitedForTheRate);
        } else {
            stream.is_reading = true;
            outputs.push(job(CheckpointJob::ReadPiece { stream: number, file, offset }));
        }
    }

    fn piece_read(&mut self, number: u64, file: u32, offset: u64, bytes: Bytes, cx: &mut Context<'_>) {
        let Some(stream) = self.streams.get_mut(&number) else { return };
        debug_assert!(stream.is_reading, "one piece of a stream is read at a time");
        stream.is_reading = false;
        let description = stream.files.get(file as usize);
        stream.window.record_sent(file, offset, bytes.len() as u64, description.map_or(0, |file| file.bytes));

        // When the stream ends, the files up to this index are pinned, so that a further round can build on them.
        stream.sent_index = stream.sent_index.max(description.and_then(index_of));
        let before: u64 = stream.files.iter().take(file as usize).map(|file| file.bytes).sum();
        stream.sent_bytes = offset.saturating_add(before + bytes.len() as u64);

        if stream.is_new {
            self.rate_debt_bytes += cx.paced_bytes(stream.shard, bytes.len() as u64);
        }
        let message = PeerMessage::SnapshotChunk { shard: stream.shard, stream: number, file, offset, bytes };
        cx.send(stream.to, message);
    }

    /// The receiver is done.
    pub(crate) fn receiver_ended(
        &mut self,
        from: NodeId,
        number: u64,
        is_complete: bool,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        if self.streams.get(&number).is_some_and(|stream| stream.to == from) {
            self.end(number, if is_complete { StreamOutcome::Complete } else { StreamOutcome::Aborted }, replicas, cx);
        }
    }

    /// Ends a stream, and tells raft.
    fn end(&mut self, number: u64, ending: StreamOutcome, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let Some(stream) = self.close(number, replicas, cx) else { return };
        if let StreamReason::Snapshot { replica, .. } = stream.reason {
            replicas.work_on(stream.shard, cx, |own, _| own.snapshot_sent(replica, ending == StreamOutcome::Complete));
        }
    }

    /// Forgets streams to a replica without telling raft: they are for an earlier snapshot that raft wanted sent, and
    /// their end must not be taken for that of the new one.
    fn forget_streams(&mut self, shard: ShardId, to: NodeId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        while let Some((&number, _)) = self.streams.iter().find(|(_, stream)| (stream.shard, stream.to) == (shard, to))
        {
            point!(StreamForgotten);
            self.close(number, replicas, cx);
        }
    }

    /// Removes a stream. The files that it has sent are pinned before its offer lets go of them.
    fn close(&mut self, number: u64, replicas: &mut Replicas, cx: &mut Context<'_>) -> Option<Stream> {
        let stream = self.streams.remove(&number)?;
        if let (StreamReason::Snapshot { replica, .. }, Some(index)) = (&stream.reason, stream.sent_index) {
            replicas.work_on(stream.shard, cx, |own, cx| own.retain_files_for(*replica, index, cx));
        }
        cx.outputs.push(job(CheckpointJob::Release { stream: number }));
        Some(stream)
    }

    /// Has the pieces read that have waited for the rate. Gives up streams whose receiver asks for nothing, that take
    /// too long, or whose replica no longer leads.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        self.pace(replicas, cx);
        // A move is done when the map names the receiver as a replica of the shard.
        self.large_move.tick(|shard, to| cx.map.row(shard).is_none_or(|row| row.replica_on(to).is_some()));

        let mut over = Vec::new();
        for (number, stream) in &mut self.streams {
            stream.ticks += 1;
            stream.idle_ticks += 1;
            let is_too_slow = stream.ticks > cx.settings.stream_ticks(stream.is_verifying);
            let is_deposed =
                matches!(stream.reason, StreamReason::Snapshot { .. }) && replicas.leading(stream.shard).is_none();
            point!(StreamOfTheDeposed if is_deposed);
            point!(StreamReceiverIdle if stream.idle_ticks > IDLE_TICKS_MAX);
            if stream.idle_ticks > IDLE_TICKS_MAX || is_too_slow || is_deposed {
                over.push(*number);
            }
        }
        for number in over {
            self.end(number, StreamOutcome::Aborted, replicas, cx);
        }
    }

    fn pace(&mut self, replicas: &Replicas, cx: &mut Context<'_>) {
        // Bytes that went without a limit must not count against one that is set later.
        let rate = cx.settings.move_bytes_per_tick();
        let paid = rate.saturating_add(std::mem::take(&mut self.credit_bytes));
        self.rate_debt_bytes = if rate == 0 { 0 } else { self.rate_debt_bytes.saturating_sub(paid) };

        for stream in self.streams.values_mut().filter(|stream| stream.is_new && !stream.is_verifying) {
            let credit = stream.credit.tick(appended_bytes(stream.shard, replicas));
            self.credit_bytes += cx.paced_bytes(stream.shard, credit);
        }

        for number in self.streams.keys().copied().collect::<Vec<_>>() {
            self.read_next_piece(number, cx.settings, cx.outputs);
        }
    }

    /// The status of a replica, with the progress of the snapshot that it sends.
    pub(crate) fn status_of(&self, replica: &Replica) -> ShardStatus {
        let mut status = replica.status();
        for stream in self.streams.values().filter(|stream| stream.shard == status.shard) {
            if let Some(follower) = status.followers.iter_mut().find(|follower| follower.node == stream.to) {
                follower.snapshot_bytes = stream.files.iter().map(|file| file.bytes).sum();
                follower.snapshot_sent_bytes = stream.sent_bytes.min(follower.snapshot_bytes);
            }
        }
        status
    }
}

/// The lowest index of a checkpoint that serves as the snapshot of this message.
fn wanted_index(message: &RaftMessage) -> LogIndex {
    message.snapshot.as_ref().map_or(LogIndex(0), |mark| mark.index)
}

fn appended_bytes(shard: ShardId, replicas: &Replicas) -> u64 {
    replicas.get(shard).map_or(0, Replica::appended_bytes)
}

fn job(job: CheckpointJob) -> Output {
    Output::Checkpoint(Box::new(job))
}
