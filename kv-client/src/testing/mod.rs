//! An in-memory store for testing applications. [`MemoryKv::client`] returns a regular [`Client`] backed by it.
//!
//! The store behaves like a single-shard cluster that never fails on its own. [`MemoryKv::fail`] injects the failures
//! that can occur in a real cluster, so a test can check how the application handles conflicts, overload and unknown
//! outcomes. Every write is immediately durable, every read is linearizable, and calls never exceed their deadlines.
//!
//! Keys expire exactly on time according to Tokio's clock. A test can pause that clock, or call [`MemoryKv::advance`].
//! Watch history covers the last 16 MiB of changes, and is cleared by [`MemoryKv::forget_history`]. Beyond it, a
//! watch can [catch up](crate::Watch::catch_up) on the last 24 hours, or about the last 100,000 deletes.

mod failure;
mod snapshot;
mod store;
mod watcher;

use std::{
    collections::VecDeque,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kv_core::{range::KeyRange, topic::Wait, watch::WatchToken};

use self::{failure::Target, snapshot::CopiedRange, store::Store};
use crate::{
    api::{
        backend::{Backend, LocalStore},
        client::Client,
    },
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        operation::{Answer, Feed, Operation, Subscription},
        poison::lock,
        snapshot::View,
    },
};

pub use failure::Failure;

/// A fault to inject into a single call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call is rejected with this error kind, and has no effect.
    Refuse(ErrorKind),
    /// Simulates a lost request: the operation has no effect, and the call fails with a timeout. A write reports its
    /// outcome as unknown.
    LoseRequest,
    /// Simulates a lost response: the operation takes effect, but the call fails with a timeout. A write reports its
    /// outcome as unknown.
    LoseAnswer,
}

/// An in-memory key-value store for tests, with support for fault injection.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
/// use kv_client::{Outcome, testing::{Fault, MemoryKv}};
///
/// let kv = MemoryKv::new();
/// let client = kv.client();
/// kv.fail_next(Fault::LoseAnswer);
/// let error = client.put("hello", "world").await.unwrap_err();
/// assert_eq!(error.outcome(), Outcome::Unknown);
/// assert!(client.get("hello").await?.is_some(), "this write took effect");
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct MemoryKv {
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for MemoryKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryKv").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct State {
    store: Store,
    faults: VecDeque<Fault>,
    /// The active failure rules, in the order in which the test added them. Exhausted rules are removed.
    failures: Vec<Failure>,
    interruption: Option<Interruption>,
}

/// An action scheduled by [`MemoryKv::interrupt_after`] to run before a later operation.
struct Interruption {
    operations_left: usize,
    action: Box<dyn FnOnce() + Send>,
}

impl MemoryKv {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a client backed by this store. All clients of a store see the same entries.
    #[must_use]
    pub fn client(&self) -> Client {
        Client { backend: Backend::local(self.clone()) }
    }

    /// Adds a rule that makes matching operations fail: see [`Failure`]. If several rules match an operation, the one
    /// that was added first applies.
    pub fn fail(&self, failure: Failure) {
        self.lock().failures.push(failure);
    }

    /// Removes all pending failures, faults and interruptions.
    pub fn heal(&self) {
        let mut state = self.lock();
        state.failures.clear();
        state.faults.clear();
        let interruption = state.interruption.take();
        // Release the lock first, since the action may own values that access the store when dropped.
        drop(state);
        drop(interruption);
    }

    /// Schedules `action` to run after the next `operations` reads and writes, just before the following one. The
    /// action may use the store. Calling this again replaces the pending action.
    ///
    /// By trying each value of `operations` in turn, a test can inject a crash or a competing write between any two
    /// steps of an application.
    pub fn interrupt_after(&self, operations: usize, action: impl FnOnce() + Send + 'static) {
        let _replaced =
            self.lock().interruption.replace(Interruption { operations_left: operations, action: Box::new(action) });
    }

    /// Injects a fault into the next call, regardless of its operation. Multiple faults are queued and consumed in
    /// order, one per call.
    pub fn fail_next(&self, fault: Fault) {
        self.lock().faults.push_back(fault);
    }

    /// Advances the store's clock, so that keys expire without the test having to wait. Tokio's clock is unaffected, so
    /// the holder of a lock that expires this way only finds out at its next renewal, like a process that was paused.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let kv = kv_client::testing::MemoryKv::new();
    /// kv.client().put("session/7", "ada").ttl(Duration::from_hours(1)).await?;
    /// kv.advance(Duration::from_hours(1));
    /// assert_eq!(kv.client().get("session/7").await?, None);
    /// # Ok(()) }
    /// ```
    pub fn advance(&self, time: Duration) {
        let store = &mut self.lock().store;
        store.advanced = store.advanced.saturating_add(time);
        store.expire();
        store.changed.notify_waiters();
    }

    /// Discards the store's change history, as a restart of all nodes does. All open snapshots are lost.
    ///
    /// A watch that has missed a change of its keys receives [`Event::HistoryLost`](crate::Event::HistoryLost), unless
    /// it can [catch up](crate::Watch::catch_up). To make a catch-up fail too, delete a key and then
    /// [advance](Self::advance) the clock by a day.
    pub fn forget_history(&self) {
        self.lock().store.forget_history();
    }

    fn run_with_faults(
        &self,
        operation: Operation,
        apply: impl FnOnce(&mut Store, Operation) -> Result<Answer>,
    ) -> Result<Answer> {
        let mut state = self.lock();
        if let Some(due) = state.interruption.take_if(|next| next.operations_left == 0) {
            drop(state);
            (due.action)();
            state = self.lock();
        } else if let Some(next) = &mut state.interruption {
            next.operations_left -= 1;
        }
        match state.failure(Target::Operation(&operation)) {
            None => apply(&mut state.store, operation),
            Some((error, happens)) => {
                // The caller never sees this result, even if it is an error.
                if happens {
                    let _answer = apply(&mut state.store, operation);
                }
                Err(error)
            }
        }
    }

    /// Waits until a topic partition has messages available. Failures are never injected here, because the client makes
    /// this call internally and the application never sees it.
    async fn await_messages(&self, wait: Wait) -> Result<Answer> {
        let changed = self.lock().store.changed.clone();
        loop {
            let change = changed.notified();
            let Some(pause) = self.lock().store.time_to_wait(&wait) else { return Ok(Answer::Awaited(true)) };
            let _or_a_delivery_is_due = tokio::time::timeout(pause, change).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl LocalStore for MemoryKv {
    fn run(&self, operation: Operation) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            match operation {
                Operation::AwaitMessages(wait) => self.await_messages(*wait).await,
                operation => self.run_with_faults(operation, Store::apply),
            }
        })
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Box<dyn View>> {
        let mut state = self.lock();
        match state.failure(Target::Snapshot(range)) {
            None => Ok(Box::new(CopiedRange::new(self.clone(), &mut state.store, range))),
            Some((error, _)) => Err(error),
        }
    }

    fn subscribe(&self, subscription: Subscription) -> Result<(WatchToken, Feed)> {
        let mut state = self.lock();
        match state.failure(Target::Watch(&subscription.range)) {
            None => watcher::follow(self.clone(), &mut state.store, subscription),
            Some((error, _)) => Err(error),
        }
    }
}

impl State {
    /// Returns the error to inject into this call, if any, along with whether the call should still take effect.
    fn failure(&mut self, target: Target<'_>) -> Option<(Error, bool)> {
        let lost = |message: &'static str| {
            let outcome = if target.is_write() { Outcome::Unknown } else { Outcome::NotApplied };
            Error::not_applied(ErrorKind::Timeout, message).with_outcome(outcome)
        };
        match self.faults.pop_front() {
            None => {
                let triggered = self.failures.iter_mut().find_map(|failure| failure.trigger(target));
                self.failures.retain(|failure| !failure.is_exhausted());
                triggered
            }
            Some(Fault::Refuse(kind)) => Some((Error::not_applied(kind, "refused by a planned fault"), false)),
            Some(Fault::LoseRequest) => Some((lost("the request was lost by a planned fault"), false)),
            Some(Fault::LoseAnswer) => Some((lost("the answer was lost by a planned fault"), true)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::{Durability, Entry, Previous, Revision};

    #[tokio::test]
    async fn writes_are_conditional_and_versioned() {
        let client = MemoryKv::new().client();
        let created = client.put("b", "1").if_revision(Revision(0)).await.unwrap().revision.unwrap();
        let error = client.put("b", "2").if_revision(Revision(0)).await.unwrap_err();
        assert_eq!((error.kind(), error.current()), (ErrorKind::Conflict, Some(created)), "0 stands for an absent key");
        let client = MemoryKv::new().client();
        let first = client.put("a", "1").if_absent().return_previous().await.unwrap();
        assert_eq!((first.revision, first.previous), (Some(Revision(1)), Previous::Absent));
        let error = client.put("a", "2").if_revision(Revision(9)).await.unwrap_err();
        assert_eq!((error.kind(), error.current()), (ErrorKind::Conflict, Some(Revision(1))));
        let second = client.put("a", "2").if_revision(Revision(1)).await.unwrap();
        assert_eq!(second.revision, Some(Revision(2)));
        let gone = client.delete("a").return_previous().await.unwrap();
        let previous = Previous::Entry(Entry { value: "2".into(), revision: Revision(2) });
        assert_eq!((gone.revision, gone.previous), (Some(Revision(3)), previous));
        assert_eq!(client.delete("a").await.unwrap().revision, Some(Revision(0)));
        assert_eq!(client.get("a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn injected_faults_fire_once_each_in_order() {
        let kv = MemoryKv::new();
        let client = kv.client();
        kv.fail_next(Fault::Refuse(ErrorKind::Overloaded));
        kv.fail_next(Fault::LoseRequest);
        let refused = client.put("a", "1").await.unwrap_err();
        assert_eq!((refused.kind(), refused.is_retryable()), (ErrorKind::Overloaded, true));
        let lost = client.put("a", "1").await.unwrap_err();
        assert_eq!((lost.kind(), lost.outcome()), (ErrorKind::Timeout, Outcome::Unknown));
        assert_eq!(client.get("a").await.unwrap(), None);
        client.put("a", "1").await.unwrap();
    }

    #[tokio::test]
    async fn bounds_and_options_are_checked_before_anything_is_sent() {
        let client = MemoryKv::new().client();
        let kind = |error: Error| error.kind();
        assert_eq!(client.get("").await.map_err(kind), Err(ErrorKind::Invalid));
        assert_eq!(client.put("a", vec![0; 1024 * 1024 + 1]).await.map_err(kind), Err(ErrorKind::Invalid));
        let both = client.put("a", "1").if_absent().durability(Durability::Async).await;
        assert_eq!(both.map_err(kind), Err(ErrorKind::Invalid));
        let many = client.get_many(["a", ""]).await;
        assert!(many[0].is_ok());
        assert!(many[1].is_err());
    }

    #[tokio::test]
    async fn a_failure_applies_to_the_chosen_operations_the_given_number_of_times() {
        let kv = MemoryKv::new();
        let client = kv.client();
        let kind_and_outcome = |error: Error| (error.kind(), error.outcome());
        kv.fail(Failure::new(ErrorKind::Overloaded).gets().key("a").times(2));
        kv.fail(Failure::new(ErrorKind::Unavailable).puts().outcome(Outcome::Unknown));
        kv.fail(Failure::new(ErrorKind::Timeout).deletes().after_the_fact());
        client.get("b").await.unwrap();
        for _ in 0..2 {
            assert_eq!(
                client.get("a").await.map_err(kind_and_outcome),
                Err((ErrorKind::Overloaded, Outcome::NotApplied))
            );
        }
        client.get("a").await.unwrap();
        assert_eq!(
            client.put("a", "1").await.map_err(kind_and_outcome),
            Err((ErrorKind::Unavailable, Outcome::Unknown))
        );
        assert_eq!(client.get("a").await.unwrap(), None, "this write did not take effect");
        client.put("a", "1").await.unwrap();
        assert_eq!(client.delete("a").await.map_err(kind_and_outcome), Err((ErrorKind::Timeout, Outcome::Unknown)));
        assert_eq!(client.get("a").await.unwrap(), None, "this delete took effect");

        kv.fail(Failure::new(ErrorKind::Unavailable).always());
        for _ in 0..10 {
            assert_eq!(
                client.get("a").await.map_err(kind_and_outcome),
                Err((ErrorKind::Unavailable, Outcome::NotApplied))
            );
        }
        kv.heal();
        client.get("a").await.unwrap();
    }

    #[tokio::test]
    async fn a_conflict_has_the_current_entry_if_the_write_asked_for_the_previous_one() {
        let client = MemoryKv::new().client();
        client.put_copy("a", String::from("1").as_str()).await.unwrap();
        let unasked = client.put("a", "2").if_absent().await.unwrap_err();
        assert_eq!(unasked.current_entry(), None);
        let asked = client.put("a", "2").if_absent().return_previous().await.unwrap_err();
        let entry = asked.current_entry().unwrap();
        assert_eq!((&entry.value[..], Some(entry.revision)), (&b"1"[..], asked.current()));
        let absent = client.put("b", "2").if_revision(Revision(1)).return_previous().await.unwrap_err();
        assert_eq!((absent.current(), absent.current_entry()), (None, None));
    }
}
