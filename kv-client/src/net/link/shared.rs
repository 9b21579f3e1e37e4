//! The state that a link's callers, its task and the sending side of its stream share: the queue, and the callers that
//! wait for answers.
//!
//! The queue is first in, first out, and operations are numbered as they enter it. So the number of the last operation
//! taken out tells for every operation whether it may have been sent.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Waker},
};

use kv_core::types::{Epoch, ShardId, UserId};
use kv_proto::{
    limits::{BATCH_BYTES_MAX, OUTSTANDING_MAX},
    v1,
};
use slotmap::{DefaultKey, Key, KeyData, SlotMap};
use tokio::{
    runtime::RuntimeFlavor,
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{LinkError, Ordinal, QUEUE_OPERATIONS_MAX, pacing::Pacing};
use crate::model::poison::lock;

/// The channel that completes a caller.
pub(super) type Reply = oneshot::Sender<Result<Option<v1::result::Result>, LinkError>>;

/// An operation in the queue.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) user: UserId,
    pub(super) shard: ShardId,
    pub(super) epoch: Epoch,
    pub(super) operation: v1::op::Operation,
    pub(super) deadline: Instant,
    pub(super) streams_max: Ordinal,
    pub(super) bytes: usize,
    /// Whether the operation is neither held back nor lets others be held back.
    pub(super) is_urgent: bool,
    pub(super) reply: Reply,
}

/// The next step of a stream's sending side.
#[derive(Debug)]
pub(super) enum Next {
    /// Send this batch.
    Batch(v1::BatchRequest),
    /// Ask again at this time, or when woken before.
    At(Instant),
    /// Ask again when woken.
    Wait,
    /// End: the link has begun a newer stream, or is closed.
    End,
}

/// The shared part of a link.
#[derive(Debug)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// Notified when an operation enters the queue while no stream is open.
    demand: Notify,
}

#[derive(Debug)]
struct State {
    /// The number of the newest stream. Older ones must take no operations.
    stream: u64,
    /// Its place among all streams, from Welcome on.
    ordinal: Ordinal,
    /// Most operations that may be outstanding on it; `None` before Welcome.
    outstanding_max: Option<usize>,
    queue: VecDeque<Pending>,
    /// The number of the last operation that entered the queue; the first has number 1.
    entered: u64,
    /// The callers of the operations that were sent. An operation's id on the stream is its key here. Keys have a
    /// version, so that a repeated answer finds no later caller.
    outstanding: SlotMap<DefaultKey, Reply>,
    pacing: Pacing,
    /// The time of the node's last message.
    heard_at: Option<Instant>,
    /// The time at which a slow transfer last made progress, in either direction.
    progress_at: Option<Instant>,
    /// The waker of the sending side, if it waits.
    sender: Option<Waker>,
    /// Whether the link has been dropped.
    closed: bool,
}

impl Shared {
    /// The state of a link on a runtime of this kind, before its first stream.
    pub(super) fn new(flavor: RuntimeFlavor) -> Self {
        let state = State {
            stream: 0,
            ordinal: Ordinal::ANY,
            outstanding_max: None,
            queue: VecDeque::new(),
            entered: 0,
            outstanding: SlotMap::new(),
            pacing: Pacing::new(flavor),
            heard_at: None,
            progress_at: None,
            sender: None,
            closed: false,
        };
        Self { state: Mutex::new(state), demand: Notify::new() }
    }

    /// Puts an operation into the queue and returns its number.
    pub(super) fn push(&self, pending: Pending) -> Result<u64, LinkError> {
        let mut state = self.lock();
        if state.queue.len() >= QUEUE_OPERATIONS_MAX {
            return Err(LinkError::Full);
        }

        // A read or an async write must not wait, and takes the held operations with it.
        if pending.is_urgent {
            state.pacing.release();
        }
        state.queue.push_back(pending);
        state.entered += 1;
        let number = state.entered;

        let connected = state.outstanding_max.is_some();
        // A held message leaves by its timer or with the node's next answer, so the sender needs no wake-up for it.
        if state.pacing.is_holding() {
            drop(state);
        } else {
            wake(state);
        }
        if !connected {
            self.demand.notify_one();
        }
        Ok(number)
    }

    /// Whether the operation with this number has been taken out of the queue, and whether the link is connected.
    pub(super) fn was_sent(&self, number: u64) -> (bool, bool) {
        let state = self.lock();
        (number <= state.entered - state.queue.len() as u64, state.outstanding_max.is_some())
    }

    /// Most outstanding operations; before Welcome, the usual limit.
    pub(super) fn capacity(&self) -> usize {
        self.lock().outstanding_max.unwrap_or(OUTSTANDING_MAX)
    }

    /// The number of queued and outstanding operations.
    pub(super) fn load(&self) -> usize {
        let state = self.lock();
        state.queue.len() + state.outstanding.len()
    }

    /// The time of the node's last message, if it has sent any.
    pub(super) fn heard_at(&self) -> Option<Instant> {
        self.lock().heard_at
    }

    /// The time at which a slow transfer last made progress, if there was one.
    pub(super) fn progress_at(&self) -> Option<Instant> {
        self.lock().progress_at
    }

    /// Records that a further part of a long message has crossed the link.
    pub(super) fn note_progress(&self) {
        let mut state = self.lock();
        state.progress_at = Some(Instant::now());
        state.heard_at = state.progress_at;
    }

    /// Waits until the queue has an operation.
    pub(super) async fn demanded(&self) {
        while self.lock().queue.is_empty() {
            self.demand.notified().await;
        }
    }

    /// Begins a new stream. The sending side of the previous one ends.
    pub(super) fn begin(&self, stream: u64) {
        let mut state = self.lock();
        state.stream = stream;
        state.pacing.release();
        wake(state);
    }

    /// Records that the node has welcomed the newest stream: operations may be sent on it.
    pub(super) fn opened(&self, ordinal: Ordinal, outstanding_max: usize) {
        let mut state = self.lock();
        state.ordinal = ordinal;
        state.outstanding_max = Some(outstanding_max);
        state.heard_at = Some(Instant::now());
        wake(state);
    }

    /// The next message of a stream: all operations in the queue that fit into it, once it may leave.
    pub(super) fn next(&self, stream: u64, now: Instant, context: &Context<'_>) -> Next {
        let mut state = self.lock();
        if state.closed || stream < state.stream {
            return Next::End;
        }

        let outstanding = state.outstanding.len();
        if !state.queue.is_empty()
            && let Some(until) = state.pacing.hold(now, outstanding)
        {
            state.sender = Some(context.waker().clone());
            return Next::At(until);
        }

        let outstanding_max = state.outstanding_max.unwrap_or(0);
        let mut ops = Vec::new();
        let mut bytes = 0;
        let mut is_full = false;
        while state.outstanding.len() < outstanding_max {
            let Some(next) = state.queue.front() else { break };
            // The first operation always goes, so that one which exceeds the limit can't block the queue.
            if !ops.is_empty() && bytes + next.bytes > BATCH_BYTES_MAX {
                is_full = true;
                break;
            }
            let Some(next) = state.queue.pop_front() else { break };

            // The caller has stopped waiting, and relies on the operation not being sent any more.
            if next.reply.is_closed() {
                continue;
            }
            // The cluster may have been restored before this stream was opened. The caller must check its locks first.
            if next.streams_max < state.ordinal {
                let _gone = next.reply.send(Err(LinkError::NewStream));
                continue;
            }

            bytes += next.bytes;
            // The time left is computed now, so that the wait in the queue counts.
            let left_ms = next.deadline.saturating_duration_since(now).as_millis();
            ops.push(v1::Op {
                id: state.outstanding.insert(next.reply).data().as_ffi(),
                shard: next.shard.0,
                user: next.user.0,
                epoch: next.epoch.0,
                deadline_ms: u32::try_from(left_ms).unwrap_or(u32::MAX).max(1),
                operation: Some(next.operation),
            });
        }

        if ops.is_empty() {
            state.sender = Some(context.waker().clone());
            return Next::Wait;
        }
        state.pacing.sent(is_full);
        Next::Batch(v1::BatchRequest { ops })
    }

    /// Completes the callers of these results. A result without a waiting caller is dropped.
    pub(super) fn complete(&self, results: Vec<v1::Result>) {
        let mut replies = Vec::with_capacity(results.len());
        let mut state = self.lock();
        for result in results {
            if let Some(reply) = state.outstanding.remove(KeyData::from_ffi(result.id).into()) {
                replies.push((reply, result));
            }
        }
        state.heard_at = Some(Instant::now());
        state.pacing.release();
        let is_something_held = !state.queue.is_empty();
        drop(state);

        // The callers are completed without the lock, which their next operations need.
        for (reply, result) in replies {
            // The send fails if the caller has stopped waiting.
            let _gone = reply.send(match result.result {
                Some(v1::result::Result::Error(error)) if result.denied => Err(LinkError::Denied(error.message.into())),
                answer => Ok(answer),
            });
        }
        if is_something_held {
            // The sender is woken after the callers. On a runtime with one thread their next operations then leave in
            // the same message.
            wake(self.lock());
        }
    }

    /// Fails the callers that wait, because the node denies the stream.
    pub(super) fn denied(&self, reason: &str) {
        let queued = std::mem::take(&mut self.lock().queue);
        let denial = LinkError::TurnedAway(reason.into());
        for pending in queued {
            let _gone = pending.reply.send(Err(denial.clone()));
        }
    }

    /// Fails all callers, because the stream broke or could not be opened.
    pub(super) fn broken(&self, reason: &str) {
        let reason: Arc<str> = reason.into();
        let mut state = self.lock();
        state.outstanding_max = None;
        state.pacing.release();
        let sent: Vec<_> = state.outstanding.drain().map(|(_, reply)| reply).collect();
        let queued = std::mem::take(&mut state.queue);
        wake(state);

        // Only operations that have left the queue may have reached the node. The others certainly had no effect.
        for reply in sent {
            let _gone = reply.send(Err(LinkError::Broken(reason.clone())));
        }
        for pending in queued {
            let _gone = pending.reply.send(Err(LinkError::NotSent(reason.clone())));
        }
    }

    /// Closes the link permanently.
    pub(super) fn close(&self, reason: &str) {
        self.lock().closed = true;
        self.broken(reason);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No code that holds the lock can panic in the middle of a change.
        lock(&self.state)
    }
}

/// Releases the lock and wakes the sending side, if it waits.
fn wake(mut state: MutexGuard<'_, State>) {
    let sender = state.sender.take();
    drop(state);
    if let Some(sender) = sender {
        sender.wake();
    }
}
