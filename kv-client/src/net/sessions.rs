//! The client's sessions, by which a write that is sent again runs at most once.
//!
//! There is one session for each shard, opened at the first write to it. The core's window records which sequences are
//! open. This module shares the window among concurrent calls, and closes a sequence when its [`Stamp`] is dropped.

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

/// A caller waits so long for an opening in another runtime, which may have stopped running. Then it begins its own.
const FOREIGN_OPENING_WAIT: Duration = Duration::from_secs(1);

/// The sessions of a client, by shard.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    shards: Mutex<BTreeMap<ShardId, Arc<ShardSession>>>,
}

impl Sessions {
    /// The session with this shard.
    pub(crate) fn of(&self, shard: ShardId) -> Arc<ShardSession> {
        lock(&self.shards).entry(shard).or_default().clone()
    }

    /// The next stamp of the shard's [current](ShardSession::current) session, if there is one and it has room.
    pub(crate) fn try_stamp(&self, shard: ShardId, restores: u64) -> Option<Stamp> {
        let window = lock(&self.shards).get(&shard)?.current(restores)?;
        let sequence = lock(&window.sequences).take()?;
        Some(Stamp { window, sequence })
    }

    /// Aborts the openings under way.
    pub(crate) fn close(&self) {
        for opening in lock(&self.shards).values().filter_map(|session| lock(&session.opening).take()) {
            opening.task.abort();
        }
    }
}

/// The session with one shard, if there is one.
#[derive(Debug, Default)]
pub(crate) struct ShardSession {
    current: Mutex<Option<Arc<Window>>>,
    /// The last opening that was begun. It may be complete.
    opening: Mutex<Option<Opening>>,
}

/// The opening of a session. It runs in a task of its own, and any number of callers wait for it.
#[derive(Clone, Debug)]
pub(crate) struct Opening {
    /// The time at which it ends at the latest.
    pub(crate) deadline: Instant,
    /// The result; `None` if the task was cut off.
    pub(crate) window: Shared<BoxFuture<'static, Option<Result<Arc<Window>>>>>,
    /// The reason for the delay, for callers whose deadline passes first.
    pub(crate) last_error: LastError,
    task: AbortHandle,
    runtime: runtime::Id,
    began: Instant,
}

/// Why a session is not open yet, if that is known.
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
    /// Starts an opening, which must end by itself before `deadline`.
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

    /// A share in it for the current caller, if it is still worth a wait.
    fn join(&self) -> Option<Self> {
        let is_foreign = self.runtime != Handle::current().id();
        let deadline = if is_foreign { self.deadline.min(self.began + FOREIGN_OPENING_WAIT) } else { self.deadline };
        (!self.task.is_finished() && Instant::now() < deadline).then(|| Self { deadline, ..self.clone() })
    }
}

impl ShardSession {
    /// The session in use, unless the client has noticed more restores than when it was opened.
    pub(crate) fn current(&self, restores: u64) -> Option<Arc<Window>> {
        lock(&self.current).clone().filter(|window| window.restores >= restores)
    }

    /// The opening under way. Begins one if there is none.
    pub(crate) fn opening(&self, begin: impl FnOnce() -> Opening) -> Opening {
        let mut opening = lock(&self.opening);
        opening.as_ref().and_then(Opening::join).unwrap_or_else(|| opening.insert(begin()).clone())
    }

    /// Makes a newly opened session the current one.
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

    /// Forgets a session that the shard no longer knows, unless it has been replaced already.
    pub(crate) fn expired(&self, session: u64) {
        let mut current = lock(&self.current);
        if current.as_ref().is_some_and(|window| window.session == session) {
            *current = None;
        }
    }
}

/// A session and its open sequences.
#[derive(Debug)]
pub(crate) struct Window {
    session: u64,
    /// The restores that the client had noticed at its opening.
    restores: u64,
    sequences: Mutex<Sequences>,
    /// The floor of `sequences`, to be read without their lock.
    floor: AtomicU64,
    capacity_freed: Notify,
}

impl Window {
    /// Takes the next sequence, if there is room.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Stamp> {
        let sequence = lock(&self.sequences).take()?;
        Some(Stamp { window: self.clone(), sequence })
    }

    /// Waits until there is room, and takes the next sequence.
    pub(crate) async fn take_when_available(self: &Arc<Self>) -> Stamp {
        loop {
            // The wait begins before the attempt, so that a sequence that closes in between is not missed.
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

/// A write's number in its session. Dropping the stamp closes the sequence.
#[derive(Debug)]
pub(crate) struct Stamp {
    window: Arc<Window>,
    sequence: Sequence,
}

impl Stamp {
    /// The session.
    pub(crate) fn session(&self) -> u64 {
        self.window.session
    }

    /// Whether the session is from before the last of these restores.
    pub(crate) fn is_before(&self, restores: u64) -> bool {
        self.window.restores < restores
    }

    /// The stamp as a message. The floor is the current one, which may have risen since the last attempt.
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
    fn a_place_that_is_dropped_is_closed() {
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
    fn only_the_session_that_expired_is_given_up() {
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
