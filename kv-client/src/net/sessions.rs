//! Client sessions, which ensure that a retried write is applied at most once.
//!
//! The client has one session per shard, opened on the first write to that shard. kv-core's sequence window tracks
//! which sequence numbers are in flight. This module shares that window between concurrent calls, and releases a
//! sequence number when its [`Stamp`] is dropped. A renewal that finds the window full uses a second session.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use kv_core::{
    router::Window as Sequences,
    types::{Sequence, ShardId},
};
use kv_proto::v1;
use tokio::{
    runtime::{self, Handle},
    sync::Notify,
    task::AbortHandle,
    time::Instant,
};

use crate::model::{error::Result, poison::lock};

/// Maximum time to wait for a session that is being opened by a task on another Tokio runtime. That runtime may have
/// stalled, so after this time the waiting caller tries to open the session itself.
const FOREIGN_OPENING_WAIT: Duration = Duration::from_secs(1);

/// A client's write sessions, indexed by shard.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    shards: Mutex<BTreeMap<ShardId, Arc<ShardSession>>>,
}

impl Sessions {
    /// Returns the session state for `shard`, creating an empty one if necessary.
    pub(crate) fn of(&self, shard: ShardId) -> Arc<ShardSession> {
        lock(&self.shards).entry(shard).or_default().clone()
    }

    /// Allocates the next write sequence number in the shard's [current](ShardSession::current) session. Returns `None`
    /// if there is no current session, or if it already has the maximum number of writes in flight.
    pub(crate) fn try_stamp(&self, shard: ShardId, restores: u64) -> Option<Stamp> {
        let window = lock(&self.shards).get(&shard)?.current(restores)?;
        let sequence = lock(&window.sequences).take()?;
        Some(Stamp { window, sequence })
    }

    /// Aborts all in-progress attempts to open a session.
    pub(crate) fn close(&self) {
        for opening in lock(&self.shards).values().filter_map(|session| lock(&session.opening).take()) {
            opening.task.abort();
        }
    }
}

/// The client's session state for one shard: the current session, if any, and the latest attempt to open one.
#[derive(Debug, Default)]
pub(crate) struct ShardSession {
    current: Mutex<Option<Arc<Window>>>,
    /// The most recent attempt to open a session, which may already have finished.
    opening: Mutex<Option<Opening>>,
}

/// An attempt to open a session. It runs in its own task, and any number of callers can wait for it.
#[derive(Clone, Debug)]
pub(crate) struct Opening {
    /// The time by which the attempt to open the session finishes at the latest.
    pub(crate) deadline: Instant,
    /// Resolves to the result of opening the session, or to `None` if the task was cancelled or panicked.
    pub(crate) window: Shared<BoxFuture<'static, Option<Result<Arc<Window>>>>>,
    /// The latest reason why the session could not be opened. A caller that times out while waiting includes it in its
    /// error.
    pub(crate) last_error: LastError,
    task: AbortHandle,
    runtime: runtime::Id,
    began: Instant,
}

/// A shared cell holding the latest reason why a session could not be opened, if known.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastError(Arc<Mutex<Option<Arc<str>>>>);

impl LastError {
    pub(crate) fn set(&self, reason: Option<Arc<str>>) {
        *lock(&self.0) = reason;
    }

    pub(crate) fn get(&self) -> Option<Arc<str>> {
        lock(&self.0).clone()
    }
}

impl Opening {
    /// Spawns a task that opens a session. The future returned by `open` is responsible for finishing before
    /// `deadline`.
    pub(crate) fn begin<F>(deadline: Instant, open: impl FnOnce(LastError) -> F) -> Self
    where
        F: Future<Output = Result<Arc<Window>>> + Send + 'static,
    {
        let last_error = LastError::default();
        let opening = tokio::spawn(open(last_error.clone()));
        let task = opening.abort_handle();
        Self {
            deadline,
            window: opening.map(|opened| opened.ok()).boxed().shared(),
            last_error,
            task,
            runtime: Handle::current().id(),
            began: Instant::now(),
        }
    }

    /// Returns a handle for waiting on this attempt to open a session, or `None` if the attempt has already finished or
    /// timed out.
    fn join(&self) -> Option<Self> {
        let is_foreign = self.runtime != Handle::current().id();
        let deadline = if is_foreign { self.deadline.min(self.began + FOREIGN_OPENING_WAIT) } else { self.deadline };
        (!self.task.is_finished() && Instant::now() < deadline).then(|| Self { deadline, ..self.clone() })
    }
}

impl ShardSession {
    /// Returns the shard's current session, unless the session predates a cluster restore. `restores` is the number of
    /// cluster restores that the client has detected so far.
    pub(crate) fn current(&self, restores: u64) -> Option<Arc<Window>> {
        lock(&self.current).clone().filter(|window| window.restores >= restores)
    }

    /// Joins the in-progress attempt to open a session, or starts one with `begin` if there is none.
    pub(crate) fn opening(&self, begin: impl FnOnce() -> Opening) -> Opening {
        let mut opening = lock(&self.opening);
        opening.as_ref().and_then(Opening::join).unwrap_or_else(|| opening.insert(begin()).clone())
    }

    /// Makes a newly opened session the shard's current session. Returns the window that tracks the session's in-flight
    /// sequence numbers.
    pub(crate) fn opened(&self, session: u64, restores: u64) -> Arc<Window> {
        let sequences = Sequences::default();
        let floor = AtomicU64::new(sequences.floor().0);
        let window = Arc::new(Window {
            session,
            restores,
            sequences: Mutex::new(sequences),
            floor,
            capacity_freed: Notify::new(),
        });
        *lock(&self.current) = Some(window.clone());
        window
    }

    /// Discards a session that expired on the shard, unless it was already replaced.
    pub(crate) fn expired(&self, session: u64) {
        let mut current = lock(&self.current);
        if current.as_ref().is_some_and(|window| window.session == session) {
            *current = None;
        }
    }
}

/// An open session and its window of in-flight sequence numbers.
#[derive(Debug)]
pub(crate) struct Window {
    session: u64,
    /// Number of restores that the client had detected when the session was opened.
    restores: u64,
    sequences: Mutex<Sequences>,
    /// A copy of the floor (lowest unanswered sequence number) of `sequences`, which can be read without taking the
    /// lock.
    floor: AtomicU64,
    capacity_freed: Notify,
}

impl Window {
    /// Takes the next sequence number, or returns `None` if the window is full.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Stamp> {
        let sequence = lock(&self.sequences).take()?;
        Some(Stamp { window: self.clone(), sequence })
    }

    /// Takes the next sequence number, waiting while the window is full.
    pub(crate) async fn take_when_available(self: &Arc<Self>) -> Stamp {
        loop {
            // Register for the notification first, so that a sequence number released in between isn't missed.
            let mut capacity_freed = std::pin::pin!(self.capacity_freed.notified());
            capacity_freed.as_mut().enable();
            if let Some(stamp) = self.take() {
                return stamp;
            }
            capacity_freed.await;
        }
    }

    fn close(&self, sequence: Sequence) {
        let mut sequences = lock(&self.sequences);
        let was_full = sequences.is_full();
        sequences.close(sequence);
        self.floor.store(sequences.floor().0, Ordering::Release);
        let has_capacity = was_full && !sequences.is_full();
        drop(sequences);
        if has_capacity {
            self.capacity_freed.notify_waiters();
        }
    }
}

/// A write's sequence number within its session. The number serves as the write's idempotency key, and is released when
/// the stamp is dropped.
#[derive(Debug)]
pub(crate) struct Stamp {
    window: Arc<Window>,
    sequence: Sequence,
}

impl Stamp {
    /// Returns the id of the stamp's session.
    pub(crate) fn session(&self) -> u64 {
        self.window.session
    }

    /// Returns whether this write's session was opened before the latest cluster restore. `restores` is the number of
    /// restores that the client has detected so far.
    pub(crate) fn is_before(&self, restores: u64) -> bool {
        self.window.restores < restores
    }

    /// Converts the stamp into its wire message. Besides the session id and sequence number, the message carries the
    /// session's lowest unanswered sequence number, which may have advanced since the write's last attempt.
    pub(crate) fn to_wire(&self) -> v1::SessionStamp {
        let floor = self.window.floor.load(Ordering::Acquire);
        v1::SessionStamp { session: self.window.session, sequence: self.sequence.0, floor }
    }
}

impl Drop for Stamp {
    fn drop(&mut self) {
        self.window.close(self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use kv_core::router::WINDOW_MAX;

    use super::*;

    #[test]
    fn dropping_a_stamp_releases_its_sequence_number() {
        let window = ShardSession::default().opened(7, 0);
        let stamps: Vec<_> = (0..4).map(|_| window.take().unwrap()).collect();
        let [first, second, third, fourth] = <[Stamp; 4]>::try_from(stamps).unwrap();
        assert_eq!(fourth.to_wire(), v1::SessionStamp { session: 7, sequence: 4, floor: 1 });
        drop(second);
        assert_eq!(fourth.to_wire().floor, 1);
        drop(first);
        assert_eq!(fourth.to_wire().floor, 3);
        drop(third);
        drop(fourth);
        assert_eq!(window.take().unwrap().to_wire(), v1::SessionStamp { session: 7, sequence: 5, floor: 5 });
    }

    #[tokio::test]
    async fn a_full_window_waits_for_its_floor() {
        let window = ShardSession::default().opened(1, 0);
        let first = window.take().unwrap();
        let rest: Vec<_> = (1..WINDOW_MAX).map(|_| window.take().unwrap()).collect();
        assert!(window.take().is_none());
        drop(rest);
        assert!(window.take().is_none(), "the floor has not moved");
        let mut waiting = std::pin::pin!(window.take_when_available());
        let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
        assert!(waiting.as_mut().poll(context).is_pending());
        drop(first);
        assert_eq!(waiting.await.to_wire().floor, WINDOW_MAX as u64 + 1);
    }

    #[test]
    fn only_the_expired_session_is_discarded() {
        let shard = ShardSession::default();
        shard.opened(1, 0);
        shard.expired(1);
        assert!(shard.current(0).is_none());
        shard.opened(2, 0);
        shard.expired(1);
        assert!(shard.current(0).is_some());
        assert!(shard.current(1).is_none());
    }
}
