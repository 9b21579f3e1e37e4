//! Per-key queues, in which the calls of one client take turns at a contended key.
//!
//! A queue admits the calls at its front. It normally admits one, because only one of several concurrent writers can
//! commit. Unlike a mutex, it admits more calls when running them one at a time doesn't help:
//!
//! * After a call that wrote nothing, such as a purchase that found the stock empty, it admits one more. The next calls
//!   will probably write nothing either, and so won't conflict.
//! * If the admitted calls stall, for example because the application has stopped polling them, it evicts them and
//!   admits twice as many.
//!
//! The next write resets the number to one.
//!
//! A key has a separate queue for each [`Speed`], so that quick calls don't wait behind much slower ones. The calls at
//! the front of these queues compete with each other like the calls of different clients.
//!
//! All queues order their calls by the same [`Priority`], so calls with several keys can't wait for each other in a
//! cycle. A queue exists only while a call is in it. Memory is therefore bounded by the application's calls in flight,
//! each of which is in at most 128 queues, the limit on the keys of a transaction.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{api::operations::retry_budget::BACKOFF_DOUBLINGS_MAX, model::poison::lock};

/// Classifies a call by how long its first attempt took to read its keys and run its closure.
#[derive(Clone, Copy)]
pub(super) enum Speed {
    Quick,
    Medium,
    Slow,
}

impl Speed {
    pub(super) fn of(duration: Duration) -> Self {
        match duration.as_millis() {
            ..10 => Self::Quick,
            10..80 => Self::Medium,
            80.. => Self::Slow,
        }
    }
}

/// The queues of a client and its clones.
#[derive(Default)]
pub(crate) struct KeyQueues {
    /// The queues by key, with one map for each [`Speed`].
    queues: [Mutex<HashMap<Bytes, Queue>>; 3],
    next_call: AtomicU64,
}

impl KeyQueues {
    fn lock(&self, speed: Speed) -> MutexGuard<'_, HashMap<Bytes, Queue>> {
        lock(&self.queues[speed as usize])
    }

    pub(super) fn has_any(&self, speed: Speed, keys: &[Bytes]) -> bool {
        let queues = self.lock(speed);
        keys.iter().any(|key| queues.contains_key(key))
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.queues.iter().map(|queues| lock(queues).len()).sum()
    }
}

/// Determines a call's position in every queue. The call with the earliest `time` goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    time: Instant,
    /// A unique number that breaks ties.
    call: u64,
}

/// Why a call leaves a queue, which determines how many calls the queue admits next.
#[derive(Clone, Copy)]
enum Exit {
    Wrote,
    WroteNothing,
    /// The call wanted to write the key, but had a conflict on another key, or is running out of time.
    LostElsewhere,
}

struct Queue {
    /// The calls in order of priority, including the admitted ones.
    calls: VecDeque<(Priority, Arc<Notify>)>,
    /// The number of calls at the front that may run.
    limit: usize,
    /// When the queue last admitted a call. While an admitted call backs off, this is the end of its backoff.
    idle_since: Instant,
    /// How often admitted calls have lost to other clients, minus one for each commit. Each call starts its backoff
    /// from this number, so that the client as a whole backs off.
    losses: u32,
}

impl Queue {
    fn new() -> Self {
        Self { calls: VecDeque::new(), limit: 1, idle_since: Instant::now(), losses: 0 }
    }

    fn position(&self, priority: Priority) -> Result<usize, usize> {
        self.calls.binary_search_by_key(&priority, |(priority, _)| *priority)
    }

    /// Returns whether the call has to wait. A call that was evicted doesn't.
    fn blocks(&self, priority: Priority) -> bool {
        self.position(priority).is_ok_and(|position| position >= self.limit)
    }

    /// Admits the first `limit` calls, and wakes all of them but the first `already_admitted`.
    fn admit(&mut self, limit: usize, already_admitted: usize) {
        self.limit = limit;
        self.idle_since = Instant::now();
        self.calls.iter().take(limit).skip(already_admitted).for_each(|(_, wake)| wake.notify_one());
    }

    /// Removes a call, and admits the next ones if it had been admitted.
    fn remove(&mut self, priority: Priority, exit: Exit) {
        let position = self.position(priority).ok();
        if let Some(position) = position {
            self.calls.remove(position);
        }

        let was_admitted = position.is_some_and(|position| position < self.limit);
        match exit {
            Exit::Wrote => {
                self.losses = self.losses.saturating_sub(1);
                self.admit(1, 0);
            }
            Exit::WroteNothing if was_admitted => self.admit(self.limit + 1, self.limit - 1),
            Exit::LostElsewhere if was_admitted => self.admit(self.limit, self.limit - 1),
            Exit::WroteNothing | Exit::LostElsewhere => {}
        }
    }

    /// Evicts the admitted calls, and admits twice as many. The evicted calls keep running, and rejoin the queue if
    /// they have another conflict.
    fn evict_stalled(&mut self) {
        self.calls.drain(..self.limit);
        self.admit(2 * self.limit, 0);
    }
}

/// One call's places in the queues of its keys. Dropping the ticket leaves all queues.
pub(super) struct Ticket<'a> {
    queues: &'a KeyQueues,
    speed: Speed,
    priority: Priority,
    keys: Vec<Bytes>,
    wake: Arc<Notify>,
}

impl<'a> Ticket<'a> {
    /// Creates a ticket that is in no queue yet. Tickets with an earlier `priority` go first.
    pub(super) fn new(queues: &'a KeyQueues, speed: Speed, priority: Instant) -> Self {
        let priority = Priority { time: priority, call: queues.next_call.fetch_add(1, Ordering::Relaxed) };
        Self { queues, speed, priority, keys: Vec::new(), wake: Arc::default() }
    }

    pub(super) fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Joins the queues of `keys`, creating them if necessary, and leaves all other queues. Returns whether the call
    /// has to wait.
    pub(super) fn join(&mut self, keys: &[Bytes]) -> bool {
        self.leave(|key| !keys.contains(key), Exit::WroteNothing);
        self.keys = keys.to_vec();

        let mut queues = self.queues.lock(self.speed);
        let mut is_blocked = false;
        for key in keys {
            let queue = queues.entry(key.clone()).or_insert_with(Queue::new);
            if let Err(position) = queue.position(self.priority) {
                queue.calls.insert(position, (self.priority, self.wake.clone()));
            }
            is_blocked |= queue.blocks(self.priority);
        }
        is_blocked
    }

    /// Returns whether no other call is in any of this call's queues.
    pub(super) fn is_alone(&self) -> bool {
        let queues = self.queues.lock(self.speed);
        self.keys.iter().filter_map(|key| queues.get(key)).all(|queue| queue.calls.len() == 1)
    }

    /// Leaves all queues after the call has written their keys.
    pub(super) fn leave_after_write(&mut self) {
        self.leave(|_| true, Exit::Wrote);
    }

    /// Leaves all queues but those of `kept`, after a conflict that had nothing to do with the other keys.
    pub(super) fn leave_after_loss(&mut self, kept: &[Bytes]) {
        self.leave(|key| !kept.contains(key), Exit::LostElsewhere);
    }

    fn leave(&mut self, is_left: impl Fn(&Bytes) -> bool, exit: Exit) {
        let mut queues = self.queues.lock(self.speed);
        for key in self.keys.extract_if(.., |key| is_left(key)) {
            let Some(queue) = queues.get_mut(&key) else { continue };
            queue.remove(self.priority, exit);
            if queue.calls.is_empty() {
                queues.remove(&key);
            }
        }
    }

    /// Records in the queues of `keys` that this call, although admitted, has lost to another writer. Returns the
    /// highest number of losses among those queues that also contain other calls, if there are any.
    pub(super) fn record_loss(&self, keys: &[Bytes]) -> Option<u32> {
        let mut losses = None;
        self.for_each_queue(keys, |queue| {
            queue.losses = (queue.losses + 1).min(BACKOFF_DOUBLINGS_MAX);
            queue.limit = 1;
            if queue.calls.len() > 1 {
                losses = losses.max(Some(queue.losses));
            }
        });
        losses
    }

    /// Prevents the queues of `keys` from mistaking a backoff that lasts until `end` for a stall.
    pub(super) fn keep_turn_until(&self, keys: &[Bytes], end: Instant) {
        self.for_each_queue(keys, |queue| queue.idle_since = queue.idle_since.max(end));
    }

    fn for_each_queue(&self, keys: &[Bytes], mut update: impl FnMut(&mut Queue)) {
        let mut queues = self.queues.lock(self.speed);
        for key in keys {
            if let Some(queue) = queues.get_mut(key) {
                update(queue);
            }
        }
    }

    /// Waits until all of the call's queues admit it, and evicts the calls ahead whenever a queue has been idle for
    /// `stall_timeout`. Returns `false` if the call is still waiting at `give_up_at`.
    pub(super) async fn wait(&self, stall_timeout: Duration, give_up_at: Instant) -> bool {
        // Every waiting call watches for stalls, because the call next in line may not be polled either.
        while let Some(stalls_at) = self.check_queues(stall_timeout) {
            if Instant::now() >= give_up_at {
                return false;
            }
            let _woken_or_due = timeout_at(stalls_at.min(give_up_at), self.wake.notified()).await;
        }
        true
    }

    /// Evicts any stalled calls ahead of this one. Returns `None` if this call is admitted, or otherwise the time at
    /// which a queue that blocks it will count as stalled.
    fn check_queues(&self, stall_timeout: Duration) -> Option<Instant> {
        let mut stalls_at = None;
        self.for_each_queue(&self.keys, |queue| {
            if queue.blocks(self.priority) && queue.idle_since + stall_timeout <= Instant::now() {
                queue.evict_stalled();
            }
            if queue.blocks(self.priority) {
                stalls_at = stalls_at.into_iter().chain([queue.idle_since + stall_timeout]).min();
            }
        });
        stalls_at
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.leave(|_| true, Exit::WroteNothing);
    }
}
