//! A [`MemoryKv`] behind a simulated network. On its own it responds immediately, so calls would never overlap.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kv_core::{command::Transacted, range::KeyRange, watch::WatchToken};
use tokio::time::{Instant, sleep, sleep_until};

use super::number;
use crate::{
    Client, Result,
    api::backend::{Backend, LocalStore},
    model::{
        operation::{Answer, Feed, Operation, Subscription},
        poison::lock,
        snapshot::View,
    },
    testing::MemoryKv,
};

#[derive(Clone, Debug)]
pub(super) struct DistantKv {
    memory: MemoryKv,
    round_trip: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The names of all requests so far.
    pub(super) requests: Vec<&'static str>,
    /// The number of commits that are still to be aborted.
    pub(super) aborts_left: u32,
    /// Requests are held back until this time, as they are during an election.
    pub(super) down_until: Option<Instant>,
    /// The maximum random delay of a request, in milliseconds. Without it, two clients can alternate perfectly.
    pub(super) jitter_millis: u64,
}

impl DistantKv {
    /// Creates an empty store, and seeds the random backoffs of the current thread.
    pub(super) fn new(round_trip: Duration, seed: u64) -> Self {
        fastrand::seed(seed);
        Self { memory: MemoryKv::new(), round_trip, state: Arc::default() }
    }

    pub(super) fn client(&self) -> Client {
        Client { backend: Backend::local(self.clone()) }
    }

    /// Returns a client that reaches the store without delay.
    pub(super) fn local_client(&self) -> Client {
        self.memory.client()
    }

    pub(super) async fn number(&self, key: &str) -> i64 {
        number(self.local_client().get(key).await.unwrap().as_ref())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Records a request, and returns whether to abort it.
    fn receive(&self, operation: &Operation) -> bool {
        let mut state = self.state();
        state.requests.push(operation.name());
        let aborts = matches!(operation, Operation::Transact(_)) && state.aborts_left > 0;
        state.aborts_left -= u32::from(aborts);
        aborts
    }
}

impl LocalStore for DistantKv {
    fn run(&self, operation: Operation) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let jitter = Duration::from_millis(fastrand::u64(..=self.state().jitter_millis));
            sleep(self.round_trip / 2 + jitter).await;
            let down_until = self.state().down_until;
            if let Some(down_until) = down_until.filter(|until| *until > Instant::now()) {
                sleep_until(down_until).await;
            }

            let answer = if self.receive(&operation) {
                Ok(Answer::Transacted(Transacted::Aborted))
            } else {
                self.memory.run(operation).await
            };
            sleep(self.round_trip / 2).await;
            answer
        })
    }

    fn subscribe(&self, subscription: Subscription) -> Result<(WatchToken, Feed)> {
        self.memory.subscribe(subscription)
    }

    fn snapshot(&self, range: &KeyRange) -> Result<Box<dyn View>> {
        LocalStore::snapshot(&self.memory, range)
    }
}
