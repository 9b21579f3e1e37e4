//! Streams checkpoints to other replicas in chunks, called pieces.
//!
//! A stream runs only [a few pieces](super::piece_window) ahead of its receiver, so nothing queues up here. The outcome
//! of every snapshot that Raft requests is reported back to Raft, which would otherwise wait forever.
//!
//! Streams to new replicas share the `move_bytes_per_second` rate limit: while the node is over the limit, the next
//! piece waits for a tick. A quorum may depend on a voter, so streams to voters aren't rate limited and have their own
//! concurrency slots. Shards that take more than a second to transfer [move one at a time](super::large_move). Writes
//! to a moving shard [raise the rate limit](super::write_credit).
//!
//! Invariant: each stream has at most one piece read in flight, no matter how many requests its receiver sends.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;

use super::{Replicas, large_move::LargeMoveSlot, piece_window::PieceWindow, write_credit::WriteCredit};
use crate::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob, FileDescription, Manifest},
        transfer::offers::index_of,
    },
    model::types::{LogIndex, NodeId, ReplicaId, ShardId},
    node::environment::NodeEnvironment,
    replica::{Replica, ShardStatus},
    state::record::StateHeader,
    turn::{
        Context,
        io::Output,
        message::{KEEP_STREAM, PeerMessage, RaftMessage, RaftMessageKind, SnapshotMark},
        settings::Settings,
    },
};

/// Maximum number of concurrent outgoing snapshot streams per node. Streams to new replicas and streams to voters are
/// counted separately, and a shard can have only one of each kind. Additional streams are rejected, and Raft retries
/// them later.
const STREAMS_MAX: usize = 2;
/// Number of ticks without a request from the receiver after which a snapshot stream is aborted.
const IDLE_TICKS_MAX: u64 = 400;

/// Manages this node's outgoing snapshot streams, keyed by stream number.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    streams: BTreeMap<u64, Stream>,
    /// Number of snapshot bytes sent to new replicas that still count against the rate limit. It drains on every tick,
    /// at the allowed rate.
    rate_debt_bytes: u64,
    /// Number of snapshot bytes that may be sent in the current tick on top of the rate limit, to keep up with writes
    /// to the shards being moved.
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
    /// Whether the receiver is a new replica of the shard, in which case the stream is rate limited.
    is_new: bool,
    credit: WriteCredit,
    files: Vec<FileDescription>,
    /// The log index of the newest checkpoint file from which this stream has sent any data.
    sent_index: Option<LogIndex>,
    /// The stream's progress in bytes: the offset at which the last chunk sent ends, counted across all of the
    /// snapshot's files.
    sent_bytes: u64,
    /// Whether the receiver has all the snapshot data that it needs, and only sends keepalives while verifying it.
    is_verifying: bool,
}

/// Why a checkpoint is being streamed to another node.
#[derive(Debug)]
enum StreamReason {
    /// Raft requested a snapshot for a follower.
    Snapshot { replica: ReplicaId, message: Box<RaftMessage> },
    /// The receiving replica lost its own checkpoint, and requested a replacement whose log index is in the given
    /// range.
    State(RangeInclusive<LogIndex>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamOutcome {
    Complete,
    Aborted,
}

impl SnapshotSender {
    /// Starts streaming a snapshot to a follower, in response to a Raft snapshot message.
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
            self.close_stale_streams(shard, to, replicas, cx);
            self.open(shard, to, StreamReason::Snapshot { replica, message: Box::new(message) }, replicas, cx)
        });

        // Raft waits for the outcome of every snapshot that it requests. If no stream could be opened, report a failure
        // so that Raft retries.
        replicas.work_on(shard, cx, |own, cx| {
            // Do this even without a stream, so that the files stay pinned for a receiver that is waiting for its next
            // transfer round.
            own.retain_log_for(replica, index, cx.settings.stream_ticks_max);
            if !is_begun {
                own.snapshot_sent(replica, false);
            }
        });
    }

    /// Handles a request from a peer that has no readable checkpoint and needs one whose log index is in `useful`.
    pub(crate) fn handle_state_request(
        &mut self,
        from: NodeId,
        shard: ShardId,
        useful: RangeInclusive<LogIndex>,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        // Touch the replica so that a checkpoint can start in this turn, even if the replica was quiescent.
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
            // The peer's Raft log doesn't reach this checkpoint. The leader truncates its own log up to the checkpoint,
            // which forces Raft to send a snapshot.
            Some(_) if serves && replica.leads() => {
                point!(StateTooNewToGive);
                replicas.run(shard, cx, |replica, cx| {
                    replica.request_checkpoint();
                    replica.truncate_log_to_checkpoint(cx);
                });
            }
            _ => {}
        }
    }

    /// Opens a new stream and requests that the checkpoint thread choose a checkpoint for it. Returns `false` if a
    /// concurrency limit doesn't allow the stream, or the replica doesn't exist.
    fn open(
        &mut self,
        shard: ShardId,
        to: NodeId,
        reason: StreamReason,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> bool {
        debug_assert!(self.streams.len() <= 2 * STREAMS_MAX, "the streams stay within their bound");

        // New replicas and voters have separate slots, so that moves never delay a voter that may be needed for a
        // quorum. A shard that takes more than a second at the move rate limit must also wait for other large moves.
        let is_new = cx.map.row(shard).is_some_and(|row| row.replica_on(to).is_none());
        let is_full = self.streams.values().filter(|other| other.is_new == is_new).count() >= STREAMS_MAX;
        let conflicts = |other: &Stream| other.shard == shard && (other.is_new == is_new || other.to == to);
        let bytes = replicas.get(shard).map_or(0, |replica| replica.size().bytes);
        let is_large = is_new && (1..bytes).contains(&cx.settings.move_bytes_per_second);
        if is_full || self.streams.values().any(conflicts) || (is_large && !self.large_move.admits(shard, to)) {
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

    /// Handles an event from the checkpoint thread about a checkpoint that is being streamed.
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

    /// Offers the receiver the checkpoint that the checkpoint thread chose, or aborts the stream if the receiver can't
    /// use that checkpoint.
    fn offer(
        &mut self,
        number: u64,
        manifest: Manifest,
        header: &StateHeader,
        replicas: &mut Replicas,
        cx: &mut Context<'_>,
    ) {
        let Some(stream) = self.streams.get_mut(&number) else {
            // The stream was closed while the checkpoint thread was choosing a checkpoint. Release the files here,
            // because nothing else would.
            return cx.outputs.push(job(CheckpointJob::Release { stream: number }));
        };

        let shard = stream.shard;
        let configuration = header.configurations.iter().rev().find(|(from, _)| *from <= header.index);
        let message = match &mut stream.reason {
            StreamReason::State(useful) if useful.contains(&manifest.index) => None,
            StreamReason::State(_) => return self.end(number, StreamOutcome::Aborted, replicas, cx),
            StreamReason::Snapshot { message, .. } => {
                // A checkpoint older than the index that Raft requested is unusable, so request a newer one.
                let Some((_, configuration)) = configuration.filter(|_| manifest.index >= wanted_index(message)) else {
                    self.end(number, StreamOutcome::Aborted, replicas, cx);
                    if let Some(replica) = replicas.get_mut(shard) {
                        replica.request_checkpoint();
                    }
                    return;
                };

                // The checkpoint thread may have chosen a newer checkpoint than the one in Raft's message. Update the
                // message to describe the files that are actually sent.
                let (index, term) = (manifest.index, manifest.term);
                message.snapshot = Some(Box::new(SnapshotMark { index, term, configuration: configuration.clone() }));
                Some(message.clone())
            }
        };

        stream.files = manifest.files.clone();
        cx.send(stream.to, PeerMessage::SnapshotOffer { shard, stream: number, manifest, message });
    }

    /// Handles a receiver's request for a piece of a checkpoint file, or a keepalive.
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

        // `KEEP_STREAM` is a keepalive. It requests no piece, and only signals that the receiver is still working.
        if file != KEEP_STREAM {
            stream.window.request(file, offset, ahead);
            self.read_next_piece(number, cx.settings, cx.outputs);
        }
    }

    /// Starts reading a stream's next piece, if the receiver's window and the rate limit allow it.
    fn read_next_piece(&mut self, number: u64, settings: &Settings, outputs: &mut Vec<Output>) {
        let Some(stream) = self.streams.get_mut(&number).filter(|stream| !stream.is_reading) else { return };
        let Some((file, offset)) = stream.window.next() else { return };

        // A rate of 0 means unlimited. Otherwise the piece waits until enough ticks have passed to cover the bytes
        // already sent.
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

        // When the stream closes, the files up to this index are pinned so that the next transfer round can build on
        // them.
        stream.sent_index = stream.sent_index.max(description.and_then(index_of));
        let before: u64 = stream.files.iter().take(file as usize).map(|file| file.bytes).sum();
        stream.sent_bytes = offset.saturating_add(before + bytes.len() as u64);

        if stream.is_new {
            self.rate_debt_bytes += cx.paced_bytes(stream.shard, bytes.len() as u64);
        }
        let message = PeerMessage::SnapshotChunk { shard: stream.shard, stream: number, file, offset, bytes };
        cx.send(stream.to, message);
    }

    /// Closes a stream after its receiver reported that the transfer completed or failed.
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

    /// Closes a stream and, if Raft requested it, reports the outcome to Raft.
    fn end(&mut self, number: u64, ending: StreamOutcome, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let Some(stream) = self.close(number, replicas, cx) else { return };
        if let StreamReason::Snapshot { replica, .. } = stream.reason {
            replicas.work_on(stream.shard, cx, |own, _| own.snapshot_sent(replica, ending == StreamOutcome::Complete));
        }
    }

    /// Closes the shard's snapshot streams to node `to` without notifying Raft. They belong to an earlier snapshot
    /// request, and Raft must not mistake their outcome for that of the new request.
    fn close_stale_streams(&mut self, shard: ShardId, to: NodeId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        while let Some((&number, _)) = self.streams.iter().find(|(_, stream)| (stream.shard, stream.to) == (shard, to))
        {
            point!(StreamForgotten);
            self.close(number, replicas, cx);
        }
    }

    /// Removes an outgoing checkpoint stream, and drops the stream's hold on its files. If Raft requested the stream,
    /// the replica first takes over protecting the already sent files from compaction, so that they are never left
    /// unprotected.
    fn close(&mut self, number: u64, replicas: &mut Replicas, cx: &mut Context<'_>) -> Option<Stream> {
        let stream = self.streams.remove(&number)?;
        if let (StreamReason::Snapshot { replica, .. }, Some(index)) = (&stream.reason, stream.sent_index) {
            replicas.work_on(stream.shard, cx, |own, cx| own.retain_files_for(*replica, index, cx));
        }
        cx.outputs.push(job(CheckpointJob::Release { stream: number }));
        Some(stream)
    }

    /// Resumes piece reads that were waiting for the rate limit. Aborts streams whose receiver is idle, that are taking
    /// too long, or whose sending replica is no longer the leader.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        self.pace(replicas, cx);
        // A move is finished once the shard map lists the receiver as a replica of the shard.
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
        // Bytes sent while there was no rate limit must not count against a limit that is set later.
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

    /// Returns a replica's status, including the progress of any snapshots that it is sending.
    pub(in crate::node) fn status_of(&self, replica: &Replica, node: &NodeEnvironment) -> ShardStatus {
        let mut status = replica.status(node.clock.steady(), &node.settings);
        for stream in self.streams.values().filter(|stream| stream.shard == status.shard) {
            if let Some(follower) = status.followers.iter_mut().find(|follower| follower.node == stream.to) {
                follower.snapshot_bytes = stream.files.iter().map(|file| file.bytes).sum();
                follower.snapshot_sent_bytes = stream.sent_bytes.min(follower.snapshot_bytes);
            }
        }
        status
    }
}

/// Returns the minimum log index that a checkpoint needs in order to satisfy this Raft snapshot message.
fn wanted_index(message: &RaftMessage) -> LogIndex {
    message.snapshot.as_ref().map_or(LogIndex(0), |mark| mark.index)
}

fn appended_bytes(shard: ShardId, replicas: &Replicas) -> u64 {
    replicas.get(shard).map_or(0, Replica::appended_bytes)
}

fn job(job: CheckpointJob) -> Output {
    Output::Checkpoint(Box::new(job))
}
