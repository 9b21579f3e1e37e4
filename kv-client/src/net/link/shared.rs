//! The state shared by a link's callers, its task and the sending side of its stream: the operation queue and the
//! callers that are waiting for responses.
//!
//! Invariant: operations are sent, withdrawn and failed under the same lock, so an operation that is reported as not
//! sent is never sent.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Waker},
    time::Duration,
};

use kv_proto::{
    limits::{BATCH_BYTES_MAX, OUTSTANDING_MAX},
    v1,
};
use slotmap::{DefaultKey, DenseSlotMap, Key, KeyData};
use tokio::{
    runtime::RuntimeFlavor,
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    CLOSED, LinkError, PendingOp, QUEUE_OPERATIONS_MAX, Reply, ResponseTimeout, StreamOrdinal, is_sync_write,
    pacing::Pacing,
};
use crate::{model::poison::lock, net::convert::estimated_bytes};

/// Number of pending operations for which the timeout task sleeps 1 ms after each scan. The task scans all of a link's
/// operations for expired timeouts, and the sleep limits its CPU usage. With a full queue, timeouts fire up to 32 ms
/// late.
const OPERATIONS_PER_REST_MS: usize = 2_048;

/// How long a message must have been arriving before it counts as a slow transfer.
const SLOW_TRANSFER: Duration = Duration::from_millis(100);

/// The state of an operation that is either queued or in flight.
struct Slot {
    /// The operation's [sequence number](Queued::number) in the queue, or `None` once it is sent.
    queued: Option<u64>,
    /// Where to deliver the result, or `None` once the caller stops waiting. A sent operation keeps its slot until the
    /// response arrives, since it still counts against the node's in-flight limit.
    reply: Option<Reply>,
    timeout: ResponseTimeout,
}

/// An entry in a link's send queue. The operation's payload is stored here rather than in its `Slot`, because slots are
/// moved more often.
struct Queued {
    /// Sequence number that increases from the front of the queue to the back.
    number: u64,
    key: DefaultKey,
    /// The operation to send, or `None` if it was withdrawn.
    pending: Option<PendingOp>,
}

/// What the sending side of a stream should do next.
#[derive(Debug)]
pub(super) enum Next {
    /// Send this batch to the node.
    Batch(v1::BatchRequest),
    /// Poll again at this time, or earlier if woken.
    At(Instant),
    /// Nothing can be sent now. Poll again when woken.
    Wait,
    /// Terminate the stream, because the link started a newer stream or was closed.
    End,
}

/// The state of a link that is shared by its callers, its tasks and the sending side of its stream.
pub(super) struct Shared {
    pub(super) address: String,
    state: Mutex<State>,
    /// Notified when an operation is enqueued while no stream is open.
    demand: Notify,
    /// Wakes the timeout task when `check_at` moves to an earlier time.
    timer_wakeup: Notify,
}

struct State {
    /// The number of the link's newest stream. Older streams must not take operations from the queue.
    stream: u64,
    /// The current stream's position in the order in which this process opened its streams. It is set when the node's
    /// `Welcome` message completes the handshake.
    ordinal: StreamOrdinal,
    /// Maximum number of in-flight operations on the current stream, or `None` until `Welcome` is received.
    outstanding_max: Option<usize>,
    /// All queued and in-flight operations. An operation's key in this map is also its id on the stream. Keys are
    /// versioned, so a duplicate response can't complete a later operation that reuses the slot.
    slots: DenseSlotMap<DefaultKey, Slot>,
    /// The operations waiting to be sent, oldest first. May include entries that were withdrawn.
    queue: VecDeque<Queued>,
    /// Number of operations that were sent and are awaiting a response.
    outstanding: usize,
    /// When to next check for timeouts, or `None` if no caller is waiting. No operation times out before this time.
    check_at: Option<Instant>,
    pacing: Pacing,
    /// When data was last received from the node.
    last_contact: Option<Instant>,
    /// The last time that a slow transfer of a large message, to or from the node, made progress. Used to extend
    /// response timeouts.
    progress_at: Option<Instant>,
    /// When the first part of the currently incoming message arrived.
    first_part_at: Option<Instant>,
    /// The waker of the stream's sending side, if it is waiting.
    sender: Option<Waker>,
    /// Whether the link has been closed.
    closed: bool,
}

impl Shared {
    /// Creates the state for a link that has no stream yet. `flavor` is the kind of runtime that the link runs on.
    pub(super) fn new(address: String, flavor: RuntimeFlavor) -> Self {
        let state = State {
            stream: 0,
            ordinal: StreamOrdinal::ANY,
            outstanding_max: None,
            queue: VecDeque::new(),
            slots: DenseSlotMap::new(),
            outstanding: 0,
            check_at: None,
            pacing: Pacing::new(flavor),
            last_contact: None,
            progress_at: None,
            first_part_at: None,
            sender: None,
            closed: false,
        };
        Self { address, state: Mutex::new(state), demand: Notify::new(), timer_wakeup: Notify::new() }
    }

    /// Enqueues an operation and returns its key. If the queue is full or the link is closed, fails the operation
    /// immediately and returns `None`.
    pub(super) fn push(&self, pending: PendingOp, timeout: ResponseTimeout, reply: Reply) -> Option<DefaultKey> {
        let (end, _) = timeout.end(None, None);
        let mut state = self.lock();
        if state.closed || state.queued() >= QUEUE_OPERATIONS_MAX {
            let failure = if state.closed { LinkError::NotSent(CLOSED.into()) } else { LinkError::Full };
            drop(state);
            self.fail(reply, failure);
            return None;
        }

        // Reads and async writes must not be delayed, and they flush any held operations.
        if !is_sync_write(&pending.operation) {
            state.pacing.release();
        }
        let number = state.queue.back().map_or(0, |last| last.number + 1);
        let key = state.slots.insert(Slot { queued: Some(number), reply: Some(reply), timeout });
        state.queue.push_back(Queued { number, key, pending: Some(pending) });

        // The timer is usually already set for an earlier operation, in which case it doesn't need updating.
        let is_earliest = state.check_at.is_none_or(|check_at| end < check_at);
        if is_earliest {
            state.check_at = Some(end);
        }

        let connected = state.outstanding_max.is_some();
        // A held message is sent when its timer fires or the node's next response arrives, so there is no need to wake
        // the sender.
        if state.pacing.is_holding() {
            drop(state);
        } else {
            wake(state);
        }
        if !connected {
            self.demand.notify_one();
        }
        if is_earliest {
            self.timer_wakeup.notify_one();
        }
        Some(key)
    }

    /// Detaches the caller from an operation, and removes the operation if it has not been sent yet.
    pub(super) fn withdraw(&self, key: DefaultKey) {
        let _dropped_without_the_lock = self.lock().withdraw(key);
    }

    /// Fails operations as their timeouts expire. Runs until aborted.
    pub(super) async fn run_timeouts(self: Arc<Self>) {
        loop {
            let Some(check_at) = self.lock().check_at else {
                self.timer_wakeup.notified().await;
                continue;
            };
            if timeout_at(check_at, self.timer_wakeup.notified()).await.is_ok() {
                continue;
            }

            let now = Instant::now();
            let late = self.lock().take_timed_out(now, &self.address);
            for (reply, failure) in late {
                self.fail(reply, failure);
            }

            let rest = Duration::from_millis((self.load() / OPERATIONS_PER_REST_MS) as u64);
            if !rest.is_zero() {
                sleep_until(now + rest).await;
            }
        }
    }

    /// Fails the operation `key` if its timeout has expired. Returns the time at which to check again, or `None` if the
    /// operation timed out or its caller is no longer waiting.
    pub(super) fn time_out_if_due(&self, key: DefaultKey, now: Instant) -> Option<Instant> {
        let mut state = self.lock();
        let (end, is_silent) = state.end_of(state.slots.get(key)?)?;
        if now < end {
            return Some(end);
        }

        let (reply, failure) = state.time_out(key, is_silent, &self.address)?;
        drop(state);
        self.fail(reply, failure);
        None
    }

    /// Returns the maximum number of in-flight operations, or the default limit until the node's `Welcome` is received.
    pub(super) fn capacity(&self) -> usize {
        self.lock().outstanding_max.unwrap_or(OUTSTANDING_MAX)
    }

    /// Returns the number of queued and in-flight operations.
    pub(super) fn load(&self) -> usize {
        self.lock().slots.len()
    }

    /// Records that part of an incoming message arrived. Once the message has been arriving for `SLOW_TRANSFER`, each
    /// further part counts as progress, which extends response timeouts.
    pub(super) fn record_partial_message(&self) {
        let now = Instant::now();
        let first_part_at = *self.lock().first_part_at.get_or_insert(now);
        if now - first_part_at >= SLOW_TRANSFER {
            self.record_progress();
        }
    }

    /// Records that a slow transfer of a large message, to or from the node, made progress. This extends response
    /// timeouts.
    pub(super) fn record_progress(&self) {
        let mut state = self.lock();
        state.progress_at = Some(Instant::now());
        state.last_contact = state.progress_at;
    }

    /// Waits until the queue is non-empty.
    pub(super) async fn wait_for_demand(&self) {
        while self.lock().queued() == 0 {
            self.demand.notified().await;
        }
    }

    /// Starts a new stream, which terminates the sending side of the previous one.
    pub(super) fn begin(&self, stream: u64) {
        let mut state = self.lock();
        state.stream = stream;
        state.pacing.release();
        wake(state);
    }

    /// Records that the node completed the handshake on the link's newest stream, so operations may now be sent on that
    /// stream.
    pub(super) fn opened(&self, ordinal: StreamOrdinal, outstanding_max: usize) {
        let mut state = self.lock();
        state.ordinal = ordinal;
        state.outstanding_max = Some(outstanding_max);
        state.last_contact = Some(Instant::now());
        state.first_part_at = None;
        wake(state);
    }

    /// Returns what the sending side of a stream should do next. If operations are queued and needn't be delayed for
    /// batching, returns as many of them as fit into one message.
    pub(super) fn next(&self, stream: u64, now: Instant, context: &Context<'_>) -> Next {
        let mut state = self.lock();
        if state.closed || stream < state.stream {
            return Next::End;
        }

        // A hold must run to completion even if all of its operations were withdrawn. Otherwise later operations would
        // never wake the sender.
        let outstanding = state.outstanding;
        if (state.queued() > 0 || state.pacing.is_holding())
            && let Some(until) = state.pacing.hold(now, outstanding)
        {
            state.sender = Some(context.waker().clone());
            return Next::At(until);
        }

        let (ops, held_back) = state.take_batch(now);
        if ops.is_empty() {
            state.sender = Some(context.waker().clone());
        }
        drop(state);

        for reply in held_back {
            self.fail(reply, LinkError::NewStream);
        }
        if ops.is_empty() { Next::Wait } else { Next::Batch(v1::BatchRequest { ops }) }
    }

    /// Delivers each result to its caller. Results that no caller is waiting for are dropped.
    pub(super) fn complete(&self, mut results: Vec<v1::Result>) {
        let mut state = self.lock();
        let replies: Vec<_> =
            results.iter().map(|result| state.take_answered(KeyData::from_ffi(result.id).into())).collect();
        state.last_contact = Some(Instant::now());
        state.first_part_at = None;
        state.pacing.release();
        let is_something_held = state.queued() > 0;
        drop(state);

        // Complete the callers without holding the lock, since they need it to enqueue their next operations.
        for (reply, result) in replies.into_iter().zip(&mut results) {
            match (reply, &mut result.result) {
                (None, _) => {}
                (Some(reply), Some(v1::result::Result::Error(error))) if result.denied => {
                    self.fail(reply, LinkError::Denied(error.message.as_str().into()));
                }
                (Some(Reply::Channel(channel)), answer) => drop(channel.send(Ok(answer.take()))),
                (Some(Reply::Caller(caller)), answer) => caller.on_response(answer.take()),
            }
        }
        if is_something_held {
            // Wake the sender after the callers. On a single-threaded runtime, their next operations then go out in the
            // same message.
            wake(self.lock());
        }
    }

    /// Fails all pending operations because the node denied access to the stream.
    pub(super) fn fail_denied(&self, reason: &str) {
        self.fail_all(reason, LinkError::StreamDenied);
    }

    /// Fails all pending operations because the stream broke or could not be opened.
    pub(super) fn fail_broken(&self, reason: &str) {
        self.fail_all(reason, LinkError::NotSent);
    }

    /// Closes the link permanently.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.fail_broken(CLOSED);
    }

    fn fail_all(&self, reason: &str, not_sent: fn(Arc<str>) -> LinkError) {
        let reason: Arc<str> = reason.into();
        let mut state = self.lock();
        state.outstanding_max = None;
        state.pacing.release();
        let queue = std::mem::take(&mut state.queue);
        let queued: Vec<_> = queue.into_iter().filter_map(|queued| state.slots.remove(queued.key)?.reply).collect();
        let sent: Vec<_> = state.slots.drain().filter_map(|(_, slot)| slot.reply).collect();
        state.outstanding = 0;
        wake(state);

        // Only operations that left the queue may have reached the node. Those still queued definitely had no effect.
        for reply in sent {
            self.fail(reply, LinkError::Broken(reason.clone()));
        }
        for reply in queued {
            self.fail(reply, not_sent(reason.clone()));
        }
    }

    /// Delivers a failure to a caller. Must be called without holding the state lock.
    fn fail(&self, reply: Reply, failure: LinkError) {
        match reply {
            // The send fails if the caller just stopped waiting, which is harmless.
            Reply::Channel(channel) => drop(channel.send(Err(failure))),
            Reply::Caller(caller) => caller.on_failure(failure, &self.address),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Poisoning can be ignored, because no code that holds the lock can panic partway through an update.
        lock(&self.state)
    }
}

impl State {
    fn queued(&self) -> usize {
        self.slots.len() - self.outstanding
    }

    /// Dequeues the operations for the next outgoing message.
    ///
    /// An operation can't use the current stream if its fencing tokens were last validated before the stream was
    /// opened. Such operations are removed without being sent, and their reply handles are returned in the second
    /// vector.
    fn take_batch(&mut self, now: Instant) -> (Vec<v1::Op>, Vec<Reply>) {
        let capacity = self.outstanding_max.unwrap_or(0).saturating_sub(self.outstanding);
        let mut ops = Vec::with_capacity(self.queued().min(capacity));
        let mut held_back = Vec::new();
        let mut bytes = 0;
        let mut is_full = false;
        let mut taken = 0;
        for Queued { key, pending, .. } in &mut self.queue {
            if ops.len() == capacity {
                break;
            }
            taken += 1;
            let Some(next) = pending else { continue };

            // The cluster may have been restored before this stream was opened, so the caller must revalidate its locks
            // first.
            if next.streams_max < self.ordinal {
                held_back.extend(self.slots.remove(*key).and_then(|slot| slot.reply));
                continue;
            }

            // Always include the first operation, so that an oversized one can't block the queue.
            bytes += estimated_bytes(&next.operation);
            if !ops.is_empty() && bytes > BATCH_BYTES_MAX {
                taken -= 1;
                is_full = true;
                break;
            }

            // Compute the remaining time now, so that time spent in the queue counts against the deadline.
            let left_ms = next.deadline.saturating_duration_since(now).as_millis();
            self.slots[*key].queued = None;
            ops.push(v1::Op {
                id: key.data().as_ffi(),
                shard: next.shard.0,
                user: next.user.0,
                epoch: next.epoch.0,
                deadline_ms: u32::try_from(left_ms).unwrap_or(u32::MAX).max(1),
                operation: pending.take().map(|next| next.operation),
            });
        }

        self.queue.drain(..taken);
        if self.queue.is_empty() {
            // After a burst, the ring buffer would otherwise keep cycling through megabytes of memory.
            self.queue.shrink_to(OUTSTANDING_MAX);
        }
        self.outstanding += ops.len();
        if !ops.is_empty() {
            self.pacing.sent(is_full);
        }
        (ops, held_back)
    }

    /// Removes an in-flight operation and returns its caller, if any. `key` comes from the node and is untrusted: it
    /// may refer to any slot.
    fn take_answered(&mut self, key: DefaultKey) -> Option<Reply> {
        let reply = self.slots.get_mut(key).filter(|slot| slot.queued.is_none())?.reply.take();
        self.slots.remove(key);
        self.outstanding -= 1;
        reply
    }

    fn withdraw(&mut self, key: DefaultKey) -> Option<Reply> {
        let slot = self.slots.get_mut(key)?;
        let reply = slot.reply.take();
        if let Some(number) = slot.queued {
            self.slots.remove(key);
            let at = self.queue.partition_point(|queued| queued.number < number);
            self.queue[at].pending = None;

            // The queue for a frozen node never drains, so the entries of withdrawn operations would otherwise
            // accumulate.
            if self.queue.len() > 2 * self.queued() {
                self.queue.retain(|queued| queued.pending.is_some());
            }
        }
        reply
    }

    /// Returns when an operation [times out](ResponseTimeout::end), and whether it does so because the node is
    /// unresponsive. Returns `None` if the caller is no longer waiting.
    ///
    /// Any message from the node counts as a sign that it is responsive, even a response to a different operation.
    fn end_of(&self, slot: &Slot) -> Option<(Instant, bool)> {
        slot.reply.as_ref().map(|_| slot.timeout.end(self.last_contact, self.progress_at))
    }

    /// Removes and returns the callers whose operations timed out, and schedules the next timeout check.
    fn take_timed_out(&mut self, now: Instant, address: &str) -> Vec<(Reply, LinkError)> {
        let mut late = Vec::new();
        self.check_at = None;
        for (key, slot) in &self.slots {
            match self.end_of(slot) {
                Some((end, is_silent)) if end <= now => late.push((key, is_silent)),
                Some((end, _)) => self.check_at = Some(self.check_at.unwrap_or(end).min(end)),
                None => {}
            }
        }
        late.into_iter().filter_map(|(key, is_silent)| self.time_out(key, is_silent, address)).collect()
    }

    fn time_out(&mut self, key: DefaultKey, is_silent: bool, address: &str) -> Option<(Reply, LinkError)> {
        let was_sent = self.slots.get(key)?.queued.is_none();
        let failure = match (was_sent, self.outstanding_max) {
            _ if is_silent => LinkError::Unresponsive { was_sent },
            (true, _) => LinkError::TimedOut,
            (false, Some(_)) => LinkError::Congested,
            (false, None) => LinkError::NotSent(format!("{address}: no connection in time").into()),
        };
        Some((self.withdraw(key)?, failure))
    }
}

/// Releases the lock and wakes the stream's sending side if it is waiting.
fn wake(mut state: MutexGuard<'_, State>) {
    let sender = state.sender.take();
    drop(state);
    if let Some(sender) = sender {
        sender.wake();
    }
}
