//! Decides when an update or a transaction retries after it has lost to another writer.
//!
//! If every loser simply retried, a key with many writers would spend its time on attempts that can't succeed. So the
//! calls of one client take turns:
//!
//! 1. After a conflict, a call joins the [queues] of the keys that it both read and wrote. It retries once it is at the
//!    front of all of them.
//! 2. A new call runs its closure, and checks for a queue just before it commits. If it has to wait, it runs the closure
//!    again afterwards. Calls that write nothing therefore never wait.
//! 3. A call that loses although it is at the front has lost to another client. It backs off and keeps its turn, so the
//!    whole queue backs off with it.
//! 4. A call whose turn comes too late for another run of its closure passes the turn on. Otherwise an overloaded key
//!    would give every turn to such a call, because the oldest call goes first.
//!
//! The queues are only a scheduling hint. Every commit still checks the revisions that were read, so a mistake here can
//! delay a call, but can't lose a write. Without conflicts there are no queues.

pub(crate) mod queues;
#[cfg(test)]
mod tests;

use std::{slice, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use self::queues::{KeyQueues, Speed, Ticket};
use super::retry_budget::{ABORT_BACKOFF_MAX, CONFLICT_BACKOFF_MAX, QUEUE_BACKOFF_MAX, RetryBudget};
use crate::model::{
    error::{Error, ErrorKind, Result},
    types::{DEADLINE_DEFAULT, Entry},
};

/// Minimum time for which a queue must be idle before a waiting call treats the calls ahead as stalled.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Number of conflicts that an update retries without a backoff, as long as no other call of its client wants the key.
const IMMEDIATE_RETRIES: u32 = 2;

/// Number of losses that the readers of a key may cause before its writer gets through. Up to this number, a queue's
/// backoff stays short, so that the retry arrives while its coordinator still treats the key as hot, and waits in line.
const READER_ABORTS_MAX: u32 = 2;

/// A closure counts as slow if it takes longer than this many commits.
const SLOW_CLOSURE_COMMITS: u32 = 4;

tokio::task_local! {
    /// Set while the closure of a transaction runs.
    static IN_CLOSURE: ();
}

/// Runs `future` as part of a transaction's closure. Calls that start inside it bypass the queues, because the
/// enclosing transaction may hold the turn that they would wait for.
pub(crate) fn in_closure<F: Future>(future: F) -> impl Future<Output = F::Output> {
    IN_CLOSURE.scope((), future)
}

/// What a call must do before its next attempt.
#[derive(Clone, Copy, Debug)]
#[must_use = "pass it to Contender::wait or Contender::wait_to_rerun"]
pub(crate) enum Delay {
    /// Wait for the calls that are ahead in a queue.
    Queue,
    Backoff(Duration),
}

/// The retry state of one update or transaction.
pub(crate) struct Contender<'a> {
    pub(crate) budget: RetryBudget,
    /// The client's queues, or `None` if this call bypasses them.
    queues: Option<&'a KeyQueues>,
    /// Created when the call first joins a queue.
    ticket: Option<Ticket<'a>>,
    /// Set when the first attempt is ready to write.
    speed: Option<Speed>,
    attempt_began: Instant,
    /// How long the latest attempt took to read its keys and run its closure.
    closure_time: Duration,
    conflicts: u32,
    aborts: u32,
    /// Names the call's keys in error messages.
    subject: &'static str,
}

impl<'a> Contender<'a> {
    /// Creates the state for a call that starts now and must finish within `timeout`.
    pub(crate) fn new(queues: &'a KeyQueues, timeout: Duration, subject: &'static str) -> Self {
        Self {
            budget: RetryBudget::within(timeout),
            queues: IN_CLOSURE.try_with(|()| ()).is_err().then_some(queues),
            ticket: None,
            speed: None,
            attempt_began: Instant::now(),
            closure_time: Duration::ZERO,
            conflicts: 0,
            aborts: 0,
            subject,
        }
    }

    /// Keeps the call out of all queues, as if it had started [inside a closure](in_closure).
    pub(crate) fn bypass_queues(&mut self) {
        self.queues = None;
    }

    /// Checks whether the call must wait for other calls before it writes `keys`. Joins the keys' queues if any exists.
    pub(crate) fn before_write(&mut self, keys: &[Bytes]) -> Option<Delay> {
        self.closure_time = self.attempt_began.elapsed();
        let speed = *self.speed.get_or_insert(Speed::of(self.closure_time));
        let joined = self.ticket.as_ref().map_or(&[][..], Ticket::keys);
        if joined == keys {
            return None;
        }
        let keys = if self.queues?.has_any(speed, keys) { keys } else { &[] };
        self.join(keys).then_some(Delay::Queue)
    }

    /// Records the end of a write that started at `began`, and passes the call's turn on if the write succeeded.
    pub(crate) fn after_write(&mut self, began: Instant, has_succeeded: bool) {
        self.budget.record_write(began);
        if has_succeeded && let Some(ticket) = &mut self.ticket {
            ticket.leave_after_write();
        }
    }

    /// Returns whether an update's write should ask for the entry that it conflicts with, which saves an immediate
    /// retry its read. After one conflict another is likely. Without contention, the entry would only waste bandwidth.
    pub(crate) fn wants_conflicting_entry(&self) -> bool {
        (1..IMMEDIATE_RETRIES).contains(&self.conflicts)
    }

    /// Handles an update's `conflict`, and waits for the retry. Returns the conflict's entry if the retry is immediate,
    /// because after any delay that entry would be out of date.
    pub(crate) async fn retry_update(&mut self, keys: &[Bytes], conflict: Error) -> Result<Option<Entry>> {
        let delay = self.after_conflict(keys, None);
        let is_immediate = self.conflicts <= IMMEDIATE_RETRIES && self.ticket.as_ref().is_none_or(Ticket::is_alone);
        let entry = conflict.into_current_entry().filter(|_| is_immediate);
        self.wait_to_rerun(if is_immediate { Delay::Backoff(Duration::ZERO) } else { delay }).await.map(|()| entry)
    }

    /// Handles a failed revision check. `keys` are those that the attempt both read and wrote, and `changed` is the key
    /// that another writer changed, if known.
    pub(crate) fn after_conflict(&mut self, keys: &[Bytes], changed: Option<&[u8]>) -> Delay {
        self.conflicts += 1;
        match changed.map(|changed| keys.iter().find(|key| *key == changed)) {
            None => self.after_loss(keys, keys, CONFLICT_BACKOFF_MAX),
            Some(Some(changed)) => self.after_loss(keys, slice::from_ref(changed), CONFLICT_BACKOFF_MAX),
            // The attempt only read that key. Taking turns at its other keys would just hold up their writers.
            Some(None) => {
                self.leave_after_loss(&[]);
                self.after_loss(&[], &[], CONFLICT_BACKOFF_MAX)
            }
        }
    }

    /// Handles a commit that the cluster aborted, usually because another transaction had locked one of `keys`.
    pub(crate) fn after_abort(&mut self, keys: &[Bytes]) -> Delay {
        self.aborts += 1;
        self.after_loss(keys, keys, ABORT_BACKOFF_MAX)
    }

    /// Returns whether the closure should run again after an abort and `delay`, instead of its commit being resent. The
    /// transaction that caused the abort has probably changed one of the keys, so it is usually best to read them
    /// again. But it may only have read a key, and then a slow closure would be repeated for nothing.
    pub(crate) fn should_rerun(&self, delay: Delay) -> bool {
        matches!(delay, Delay::Queue) || self.closure_time <= SLOW_CLOSURE_COMMITS * self.budget.write_time()
    }

    /// Joins the queues of `keys`. If no call is ahead, returns a backoff, which applies to the whole queues of
    /// `contended`, a subset of `keys`. If the call is alone, the backoff is at most `backoff_max`.
    fn after_loss(&mut self, keys: &[Bytes], contended: &[Bytes], backoff_max: Duration) -> Delay {
        if self.join(keys) {
            return Delay::Queue;
        }

        let backoff = match self.ticket.as_ref().and_then(|ticket| ticket.record_loss(contended)) {
            Some(queue_losses @ ..=READER_ABORTS_MAX) => self.budget.backoff(queue_losses, ABORT_BACKOFF_MAX),
            Some(queue_losses) => self.budget.backoff(queue_losses, QUEUE_BACKOFF_MAX),
            None => {
                // Only an outside writer is in the way, so don't hold up the writers of the call's other keys.
                self.leave_after_loss(contended);
                self.budget.backoff(self.conflicts + self.aborts, backoff_max)
            }
        };
        if let Some(ticket) = &self.ticket {
            ticket.keep_turn_until(contended, Instant::now() + backoff);
        }
        Delay::Backoff(backoff)
    }

    fn leave_after_loss(&mut self, kept: &[Bytes]) {
        if let Some(ticket) = &mut self.ticket {
            ticket.leave_after_loss(kept);
        }
    }

    /// Joins the queues of `keys` and leaves all others. Returns whether the call has to wait.
    fn join(&mut self, keys: &[Bytes]) -> bool {
        let (Some(queues), Some(speed)) = (self.queues, self.speed) else { return false };
        if keys.is_empty() && self.ticket.is_none() {
            return false;
        }

        // Calls go in order of arrival, except that a short deadline moves a call forward. Ordering by deadline alone
        // would let a stream of calls with short deadlines starve one with a long deadline.
        let priority = self.budget.began() + self.budget.total().min(DEADLINE_DEFAULT) / 2;
        self.ticket.get_or_insert_with(|| Ticket::new(queues, speed, priority)).join(keys)
    }

    /// [Waits](Self::wait) until the closure may run again, and passes the turn on if that run would probably end too
    /// late to commit. The call still runs its closure, because its last run may have been unusually slow, for example
    /// during an election. If it finishes in time, it rejoins the queues at its old position.
    pub(crate) async fn wait_to_rerun(&mut self, delay: Delay) -> Result<()> {
        self.wait(delay).await?;

        // Without a margin, the turn would go to a call that fails if it is only slightly slower than before.
        if !self.budget.has_time_to_write_after(self.closure_time * 9 / 8) {
            self.leave_after_loss(&[]);
        }
        Ok(())
    }

    /// Waits until the next attempt may start.
    ///
    /// # Errors
    /// Fails with `Timeout` if too little time would be left for that attempt.
    pub(crate) async fn wait(&mut self, delay: Delay) -> Result<()> {
        let may_retry = match (delay, &self.ticket) {
            (Delay::Queue, Some(ticket)) => ticket.wait(self.stall_timeout(), self.budget.last_attempt_at()).await,
            (Delay::Backoff(backoff), _) if self.budget.has_time_after(backoff) => {
                // Even a sleep of zero lasts until the timer's next tick.
                if !backoff.is_zero() {
                    sleep(backoff).await;
                }
                true
            }
            _ => false,
        };
        self.attempt_began = Instant::now();
        if may_retry && self.budget.has_time_to_write_after(Duration::ZERO) {
            Ok(())
        } else {
            Err(self.timeout_error(delay))
        }
    }

    /// Returns how long this call waits for a queue to move before it treats the calls ahead as stalled. The time grows
    /// with the duration of the call's own last attempt, since the others probably have the same round trip time and a
    /// similar closure.
    fn stall_timeout(&self) -> Duration {
        (4 * self.attempt_began.elapsed()).max(STALL_TIMEOUT_MIN).min(self.budget.total() / 4)
    }

    fn timeout_error(&self, delay: Delay) -> Error {
        let Self { conflicts, aborts, subject, .. } = self;
        let message = match delay {
            Delay::Queue => format!(
                "other calls of this client were writing {subject} until the deadline; make fewer concurrent calls, or \
                 set a longer deadline"
            ),
            Delay::Backoff(_) if aborts > conflicts => format!(
                "the transaction was aborted {aborts} times before the deadline: other transactions held its keys, or \
                 one of its shards did not answer"
            ),
            Delay::Backoff(_) => format!("other writers changed {subject} {conflicts} times before the deadline"),
        };
        Error::not_applied(ErrorKind::Timeout, message)
    }
}
