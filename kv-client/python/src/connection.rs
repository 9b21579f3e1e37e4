//! The per-process Rust client, and the background tasks behind Python objects.
//!
//! Each lock guard, stream and delivery has a background task. The Python object holds a [`Lifeline`], and the task
//! holds the matching [`StopSignal`]. The task cleans up when the object is closed or garbage-collected, or when its
//! client is closed. Closing the client waits for all of these tasks.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::topics::Topic;
use pyo3::prelude::*;
use tokio::{sync::watch, time::timeout};

use crate::{
    errors::{Error, Result},
    poison::locked,
    runtime::{ProcessLocal, Runtime, StopReason},
    waiter::Call,
};

/// Maximum number of topics whose partitions a connection caches. Adding another topic clears the whole cache.
const TOPICS_MAX: usize = 1_024;
/// Maximum time that interpreter shutdown waits for locks and deliveries to be released.
const EXIT_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct Connection {
    pub(crate) runtime: &'static Runtime,
    pub(crate) client: kv_client::Client,
    topics: Mutex<HashMap<String, Topic>>,
    /// Notifies background tasks that the client is closing. Each task holds a receiver.
    closing: Arc<watch::Sender<Option<StopReason>>>,
}

impl Connection {
    pub(crate) fn new(runtime: &'static Runtime, client: kv_client::Client) -> Arc<Self> {
        let closing = Arc::new(watch::Sender::new(None));

        let mut connections = locked(&runtime.connections);
        connections.retain(|closing| Arc::strong_count(closing) > 1 || !closing.is_closed());
        connections.push(Arc::clone(&closing));

        Arc::new(Self { runtime, client, topics: Mutex::default(), closing })
    }

    /// Returns a view of this connection for the keys under `prefix`. Closing this connection also stops the view's tasks.
    pub(crate) fn prefixed(&self, prefix: &[u8]) -> Result<Arc<Self>> {
        let (client, closing) = (self.client.prefixed(prefix)?, Arc::clone(&self.closing));
        Ok(Arc::new(Self { runtime: self.runtime, client, topics: Mutex::default(), closing }))
    }

    pub(crate) fn topic(&self, name: String) -> Topic {
        let mut topics = locked(&self.topics);
        if topics.len() >= TOPICS_MAX && !topics.contains_key(&name) {
            topics.clear();
        }
        topics.entry(name).or_insert_with_key(|name| self.client.topic(name)).clone()
    }

    pub(crate) fn own<T>(&self, value: T) -> ProcessLocal<T> {
        ProcessLocal::new(self.runtime, value)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.handle.spawn(task);
    }

    pub(crate) fn lifeline(&self) -> Lifeline {
        Lifeline { cancelled: watch::Sender::new(false), closing: Arc::clone(&self.closing) }
    }

    /// Runs `work` in a separate task, so that it is never cancelled partway through. If the caller drops the returned
    /// future, the task is notified through its [`StopSignal`].
    pub(crate) async fn stoppable<T: Send + 'static, Work>(&self, work: impl FnOnce(StopSignal) -> Work) -> Result<T>
    where
        Work: Future<Output = Result<T>> + Send + 'static,
    {
        let caller = self.lifeline();
        tokio::spawn(work(caller.stop())).await.map_err(|_| Error::panicked())?
    }

    /// Stops all background tasks of the connection and waits for them to clean up.
    pub(crate) async fn close(&self, has_failed: bool) {
        self.closing.send_replace(Some(stop_reason(has_failed)));
        self.closing.closed().await;
    }
}

/// Returns a call that releases the locks and deliveries of all clients at interpreter shutdown, or `None` if this
/// process never made a call. Ordinary calls still work afterwards, for exit handlers that run later.
#[pyfunction]
pub(crate) fn release_all(has_failed: Option<bool>) -> Option<Call> {
    let connections = locked(&Runtime::running()?.connections).clone();
    Some(Call::done(async move {
        for closing in &connections {
            closing.send_replace(Some(has_failed.map_or(StopReason::ProgramEnded, stop_reason)));
        }
        let released = join_all(connections.iter().map(|closing| closing.closed()));
        let _or_they_expire = timeout(EXIT_WAIT, released).await;
        Ok(())
    }))
}

fn stop_reason(has_failed: bool) -> StopReason {
    if has_failed { StopReason::ProgramFailed } else { StopReason::ClientClosed }
}

/// A handle that keeps background tasks running. The tasks stop when the last clone of the handle is dropped.
#[derive(Clone)]
pub(crate) struct Lifeline {
    cancelled: watch::Sender<bool>,
    closing: Arc<watch::Sender<Option<StopReason>>>,
}

impl Lifeline {
    /// Returns a stop signal for a background task that this handle keeps running.
    ///
    /// Only call this once the task is sure to run. Closing the handle waits until all signals are dropped, so a signal
    /// held by a task that never starts would block it forever.
    pub(crate) fn stop(&self) -> StopSignal {
        StopSignal { cancelled: self.cancelled.subscribe(), closing: self.closing.subscribe() }
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.send_replace(true);
    }

    /// Returns whether all background tasks tied to this handle have finished.
    pub(crate) fn is_finished(&self) -> bool {
        self.cancelled.is_closed()
    }

    /// Stops the background tasks tied to this handle and waits for them to clean up.
    pub(crate) async fn close(&self) {
        self.cancel();
        self.cancelled.closed().await;
    }
}

/// Signals a background task to stop. The task holds the signal until it has finished cleaning up.
#[derive(Clone)]
pub(crate) struct StopSignal {
    cancelled: watch::Receiver<bool>,
    closing: watch::Receiver<Option<StopReason>>,
}

impl StopSignal {
    pub(crate) async fn wait(&mut self) -> StopReason {
        // Garbage-collecting a client without closing it stops nothing, because its guards and streams may still be in
        // use.
        let closing = async { self.closing.wait_for(Option::is_some).await.ok().and_then(|cause| *cause) };
        tokio::select! {
            biased;
            _ = self.cancelled.wait_for(|is_cut| *is_cut) => StopReason::Owner,
            Some(cause) = closing => cause,
        }
    }

    /// Waits until the client is closed, ignoring any stop request from the Python object that owns the task. Used by
    /// tasks that outlive their Python object.
    pub(crate) async fn client_closed(&mut self) -> Option<StopReason> {
        self.closing.wait_for(Option::is_some).await.ok().and_then(|cause| *cause)
    }
}

/// A value that a Python object can use until the object is closed or garbage-collected, or its client is closed. A
/// background task then takes the value and cleans it up.
pub(crate) struct Resource<T> {
    slot: Arc<Mutex<Option<T>>>,
    pub(crate) lifeline: Lifeline,
}

impl<T: Send + 'static> Resource<T> {
    pub(crate) fn new<Cleaning: Future<Output = ()> + Send>(
        connection: &Connection,
        value: T,
        clean_up: impl FnOnce(T) -> Cleaning + Send + 'static,
    ) -> Self {
        let resource = Self { slot: Arc::new(Mutex::new(Some(value))), lifeline: connection.lifeline() };

        let slot = Arc::clone(&resource.slot);
        let mut stop = resource.lifeline.stop();
        connection.spawn(async move {
            stop.wait().await;
            let value = locked(&slot).take();
            if let Some(value) = value {
                clean_up(value).await;
            }
        });
        resource
    }

    /// Calls `look` with the resource's value, and returns its result. Returns `None` if the value was already taken or
    /// cleaned up.
    pub(crate) fn peek<R>(&self, look: impl FnOnce(&mut T) -> R) -> Option<R> {
        locked(&self.slot).as_mut().map(look)
    }

    /// Takes the value out of the resource, and stops the background task that would have cleaned it up. The caller
    /// becomes responsible for the cleanup.
    pub(crate) fn take(&self) -> Option<T> {
        let value = locked(&self.slot).take();
        self.lifeline.cancel();
        value
    }
}
