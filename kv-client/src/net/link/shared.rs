//! The state that a link's callers, its task and the sending side of its stream share: the queue, and the callers that
//! wait for answers.
//!
//! Invariant: an operation is sent, withdrawn and failed under one lock. So one that is reported as not sent never leaves.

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

/// A search for late waits looks at all operations. It then rests a millisecond for each so many of them, so that the
/// searches of a full queue take little CPU. Its waits then end up to 32 ms late.
const OPERATIONS_PER_REST_MS: usize = 2_048;

/// A message that has been arriving for this time is a slow transfer.
const SLOW_TRANSFER: Duration = Duration::from_millis(100);

/// An operation that is queued, or sent and not answered yet.
struct Slot {
    /// Its [number](Queued::number) in the queue; `None` once it is sent.
    queued: Option<u64>,
    /// `None` once nobody waits. A sent operation stays until its answer, since it counts against the node's limit.
    reply: Option<Reply>,
    timeout: ResponseTimeout,
}

/// A place in the queue. The message is here and not in its slot, which is moved more often.
struct Queued {
    /// It rises along the queue.
    number: u64,
    key: DefaultKey,
    /// `None` if it was withdrawn.
    pending: Option<PendingOp>,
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
pub(super) struct Shared {
    pub(super) address: String,
    state: Mutex<State>,
    /// Notified when an operation enters the queue while no stream is open.
    demand: Notify,
    /// Notified when `check_at` has become earlier.
    timer_wakeup: Notify,
}

struct State {
    /// The number of the newest stream. Older ones must take no operations.
    stream: u64,
    /// Its place among all streams, from Welcome on.
    ordinal: StreamOrdinal,
    /// Most operations that may be outstanding on it; `None` before Welcome.
    outstanding_max: Option<usize>,
    /// An operation's id on the stream is its key here. Keys have a version, so that a repeated answer finds no later
    /// caller.
    slots: DenseSlotMap<DefaultKey, Slot>,
    /// The operations to send, oldest first. Some may have been withdrawn since.
    queue: VecDeque<Queued>,
    /// The number of slots that were sent.
    outstanding: usize,
    /// No wait ends before this time. `None` if nobody waits.
    check_at: Option<Instant>,
    pacing: Pacing,
    /// The time of the node's last message.
    last_contact: Option<Instant>,
    /// The time at which a slow transfer last made progress, in either direction.
    progress_at: Option<Instant>,
    /// The time at which the node's next message began to arrive.
    first_part_at: Option<Instant>,
    /// The waker of the sending side, if it waits.
    sender: Option<Waker>,
    /// Whether the link has been closed.
    closed: bool,
}

impl Shared {
    /// The state of a link on a runtime of this kind, before its first stream.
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

    /// Puts an operation into the queue and returns its key. Without room, it fails the operation at once.
    pub(super) fn push(&self, pending: PendingOp, timeout: ResponseTimeout, reply: Reply) -> Option<DefaultKey> {
        let (end, _) = timeout.end(None, None);
        let mut state = self.lock();
        if state.closed || state.queued() >= QUEUE_OPERATIONS_MAX {
            let failure = if state.closed { LinkError::NotSent(CLOSED.into()) } else { LinkError::Full };
            drop(state);
            self.fail(reply, failure);
            return None;
        }

        // A read or an async write must not wait, and takes the held operations with it.
        if !is_sync_write(&pending.operation) {
            state.pacing.release();
        }
        let number = state.queue.back().map_or(0, |last| last.number + 1);
        let key = state.slots.insert(Slot { queued: Some(number), reply: Some(reply), timeout });
        state.queue.push_back(Queued { number, key, pending: Some(pending) });

        // The timer is mostly set for an earlier operation, and then need not be touched.
        let is_earliest = state.check_at.is_none_or(|check_at| end < check_at);
        if is_earliest {
            state.check_at = Some(end);
        }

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
        if is_earliest {
            self.timer_wakeup.notify_one();
        }
        Some(key)
    }

    /// Forgets an operation's caller, and the operation too unless it was sent.
    pub(super) fn withdraw(&self, key: DefaultKey) {
        let _dropped_without_the_lock = self.lock().withdraw(key);
    }

    /// Fails each operation whose patience has ended. Runs until it is aborted.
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

    /// Fails one operation if its patience has ended. Otherwise returns the time to check again, if it still waits.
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

    /// Most outstanding operations; before Welcome, the usual limit.
    pub(super) fn capacity(&self) -> usize {
        self.lock().outstanding_max.unwrap_or(OUTSTANDING_MAX)
    }

    /// The number of queued and outstanding operations.
    pub(super) fn load(&self) -> usize {
        self.lock().slots.len()
    }

    /// Records that a part of the node's next message has come.
    pub(super) fn record_partial_message(&self) {
        let now = Instant::now();
        let first_part_at = *self.lock().first_part_at.get_or_insert(now);
        if now - first_part_at >= SLOW_TRANSFER {
            self.record_progress();
        }
    }

    /// Records that a further part of a long message has crossed the link.
    pub(super) fn record_progress(&self) {
        let mut state = self.lock();
        state.progress_at = Some(Instant::now());
        state.last_contact = state.progress_at;
    }

    /// Waits until the queue has an operation.
    pub(super) async fn wait_for_demand(&self) {
        while self.lock().queued() == 0 {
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
    pub(super) fn opened(&self, ordinal: StreamOrdinal, outstanding_max: usize) {
        let mut state = self.lock();
        state.ordinal = ordinal;
        state.outstanding_max = Some(outstanding_max);
        state.last_contact = Some(Instant::now());
        state.first_part_at = None;
        wake(state);
    }

    /// The next message of a stream: all operations in the queue that fit into it, once it may leave.
    pub(super) fn next(&self, stream: u64, now: Instant, context: &Context<'_>) -> Next {
        let mut state = self.lock();
        if state.closed || stream < state.stream {
            return Next::End;
        }

        // A hold must come to its end even if all its operations were withdrawn, or no later one would wake the sender.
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

    /// Completes the callers of these results. A result without a waiting caller is dropped.
    pub(super) fn complete(&self, mut results: Vec<v1::Result>) {
        let mut state = self.lock();
        let replies: Vec<_> =
            results.iter().map(|result| state.take_answered(KeyData::from_ffi(result.id).into())).collect();
        state.last_contact = Some(Instant::now());
        state.first_part_at = None;
        state.pacing.release();
        let is_something_held = state.queued() > 0;
        drop(state);

        // The callers are completed without the lock, which their next operations need.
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
            // The sender is woken after the callers. On a runtime with one thread their next operations then leave in
            // the same message.
            wake(self.lock());
        }
    }

    /// Fails the callers that wait, because the node denies the stream.
    pub(super) fn fail_denied(&self, reason: &str) {
        self.fail_all(reason, LinkError::StreamDenied);
    }

    /// Fails all callers, because the stream broke or could not be opened.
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

        // Only operations that have left the queue may have reached the node. The others certainly had no effect.
        for reply in sent {
            self.fail(reply, LinkError::Broken(reason.clone()));
        }
        for reply in queued {
            self.fail(reply, not_sent(reason.clone()));
        }
    }

    /// Fails a caller. The lock must not be held.
    fn fail(&self, reply: Reply, failure: LinkError) {
        match reply {
            // The send fails if the caller has just stopped waiting.
            Reply::Channel(channel) => drop(channel.send(Err(failure))),
            Reply::Caller(caller) => caller.on_failure(failure, &self.address),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No code that holds the lock can panic in the middle of a change.
        lock(&self.state)
    }
}

impl State {
    fn queued(&self) -> usize {
        self.slots.len() - self.outstanding
    }

    /// Takes the operations of one message from the queue, and the callers for which the stream is too new.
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

            // The cluster may have been restored before this stream was opened. The caller must check its locks first.
            if next.streams_max < self.ordinal {
                held_back.extend(self.slots.remove(*key).and_then(|slot| slot.reply));
                continue;
            }

            // The first operation always goes, so that one which exceeds the limit can't block the queue.
            bytes += estimated_bytes(&next.operation);
            if !ops.is_empty() && bytes > BATCH_BYTES_MAX {
                taken -= 1;
                is_full = true;
                break;
            }

            // The time left is computed now, so that the wait in the queue counts.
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
            // After a burst the queue would go round in megabytes of memory.
            self.queue.shrink_to(OUTSTANDING_MAX);
        }
        self.outstanding += ops.len();
        if !ops.is_empty() {
            self.pacing.sent(is_full);
        }
        (ops, held_back)
    }

    /// Forgets a sent operation, and returns its caller. The key comes from the node, and may name any slot.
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

            // Nothing leaves the queue of a frozen node, so the places of withdrawn operations would pile up.
            if self.queue.len() > 2 * self.queued() {
                self.queue.retain(|queued| queued.pending.is_some());
            }
        }
        reply
    }

    /// The [end](ResponseTimeout::end) of an operation's wait, if its caller waits. Any message of the node shows that it is
    /// alive, also one for another caller.
    fn end_of(&self, slot: &Slot) -> Option<(Instant, bool)> {
        slot.reply.as_ref().map(|_| slot.timeout.end(self.last_contact, self.progress_at))
    }

    /// Withdraws the operations whose patience has ended, and plans the next check.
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

/// Releases the lock and wakes the sending side, if it waits.
fn wake(mut state: MutexGuard<'_, State>) {
    let sender = state.sender.take();
    drop(state);
    if let Some(sender) = sender {
        sender.wake();
    }
}
