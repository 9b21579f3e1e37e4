//! The Rust client of one process, and the tasks that serve Python objects in the background.
//!
//! A guard, a stream or a delivery has such a task. The Python object holds a [`Lifeline`], and the task a [`StopSignal`]. When
//! the object is closed or collected, or its client is closed, the task cleans up. A close waits for all these tasks.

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

/// A connection remembers the partitions of so many topics. For a further one it forgets them all.
const TOPICS_MAX: usize = 1_024;
/// The longest time for which the end of the interpreter waits for releases.
const EXIT_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct Connection {
    pub(crate) runtime: &'static Runtime,
    pub(crate) client: kv_client::Client,
    topics: Mutex<HashMap<String, Topic>>,
    /// Each task has a receiver.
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
        Lifeline { cut: watch::Sender::new(false), closing: Arc::clone(&self.closing) }
    }

    /// Runs work that must not be dropped halfway. If the caller gives up, the work hears it by its [`StopSignal`].
    pub(crate) async fn stoppable<T: Send + 'static, Work>(&self, work: impl FnOnce(StopSignal) -> Work) -> Result<T>
    where
        Work: Future<Output = Result<T>> + Send + 'static,
    {
        let caller = self.lifeline();
        tokio::spawn(work(caller.stop())).await.map_err(|_| Error::panicked())?
    }

    /// Stops all tasks, and waits until they have cleaned up.
    pub(crate) async fn close(&self, has_failed: bool) {
        self.closing.send_replace(Some(cause_of(has_failed)));
        self.closing.closed().await;
    }
}

/// Releases the locks and deliveries of all clients, at the end of the interpreter. Plain calls still work afterwards,
/// for exit handlers that run later. `None` if this process has made no call.
#[pyfunction]
pub(crate) fn release_all(has_failed: Option<bool>) -> Option<Call> {
    let connections = locked(&Runtime::running()?.connections).clone();
    Some(Call::done(async move {
        for closing in &connections {
            closing.send_replace(Some(has_failed.map_or(StopReason::ProgramEnded, cause_of)));
        }
        let released = join_all(connections.iter().map(|closing| closing.closed()));
        let _or_they_expire = timeout(EXIT_WAIT, released).await;
        Ok(())
    }))
}

fn cause_of(has_failed: bool) -> StopReason {
    if has_failed { StopReason::ProgramFailed } else { StopReason::ClientClosed }
}

/// Keeps tasks running. Dropping its last clone stops them.
#[derive(Clone)]
pub(crate) struct Lifeline {
    cut: watch::Sender<bool>,
    closing: Arc<watch::Sender<Option<StopReason>>>,
}

impl Lifeline {
    /// The other end, for a task. A call takes it only once it runs: a close would wait for a call that never starts.
    pub(crate) fn stop(&self) -> StopSignal {
        StopSignal { cut: self.cut.subscribe(), closing: self.closing.subscribe() }
    }

    pub(crate) fn cancel(&self) {
        self.cut.send_replace(true);
    }

    /// Whether all its tasks have ended.
    pub(crate) fn is_finished(&self) -> bool {
        self.cut.is_closed()
    }

    /// Stops its tasks, and waits until they have cleaned up.
    pub(crate) async fn close(&self) {
        self.cancel();
        self.cut.closed().await;
    }
}

/// Tells a task when to end. The task holds it until it has cleaned up.
#[derive(Clone)]
pub(crate) struct StopSignal {
    cut: watch::Receiver<bool>,
    closing: watch::Receiver<Option<StopReason>>,
}

impl StopSignal {
    pub(crate) async fn wait(&mut self) -> StopReason {
        // A client that is only collected stops nothing: its guards and streams may still be in use.
        let closing = async { self.closing.wait_for(Option::is_some).await.ok().and_then(|cause| *cause) };
        tokio::select! {
            biased;
            _ = self.cut.wait_for(|is_cut| *is_cut) => StopReason::Owner,
            Some(cause) = closing => cause,
        }
    }

    /// Waits only for the close of the client, for a task that outlives its object.
    pub(crate) async fn client_closed(&mut self) -> Option<StopReason> {
        self.closing.wait_for(Option::is_some).await.ok().and_then(|cause| *cause)
    }
}

/// A value that a Python object uses until it is stopped. A task then takes the value, and cleans it up.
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

    /// Looks at the value; `None` if it is gone.
    pub(crate) fn peek<R>(&self, look: impl FnOnce(&mut T) -> R) -> Option<R> {
        locked(&self.slot).as_mut().map(look)
    }

    /// Takes the value, so that the caller cleans it up.
    pub(crate) fn take(&self) -> Option<T> {
        let value = locked(&self.slot).take();
        self.lifeline.cancel();
        value
    }
}
