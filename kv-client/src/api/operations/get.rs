//! Reads of a single key, and of multiple keys that are each read independently.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_core::types::Key;

use super::Call;
use crate::{
    api::backend::Backend,
    model::{
        error::Result,
        operation::{Answer, KeyRead, Operation, key_of, unexpected_answer},
        types::{Consistency, Entry, Read},
    },
};

/// Maximum number of concurrent gets in one [`GetMany`]. More gets are sent as earlier ones complete.
pub const GET_MANY_AT_ONCE: usize = 1_024;

/// A read of a single key, created by [`Client::get`](crate::Client::get).
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct Get {
    backend: Backend,
    key: Result<Key>,
    consistency: Option<Consistency>,
    deadline: Option<Duration>,
}

impl Get {
    pub(crate) fn new(backend: Backend, key: &[u8]) -> Self {
        Self { backend, key: key_of(key), consistency: None, deadline: None }
    }

    /// Sets the read consistency, which determines how stale the result may be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency);
        self
    }

    /// Sets the deadline for this call, overriding the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Executes the read, and returns the entry along with its staleness and the shard's revision.
    ///
    /// # Errors
    /// Same as [`Client::get`](crate::Client::get).
    pub async fn read(self) -> Result<Read> {
        read_of(start(&self.backend, self.key?, self.consistency, self.deadline).await?)
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        // Calling `read` here would store two more copies of the builder in the future.
        Box::pin(async move {
            let running = start(&self.backend, self.key?, self.consistency, self.deadline);
            Ok(read_of(running.await?)?.entry)
        })
    }
}

/// Independent reads of multiple keys, created by [`Client::get_many`](crate::Client::get_many).
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct GetMany {
    backend: Backend,
    keys: Vec<Bytes>,
    consistency: Option<Consistency>,
    deadline: Option<Duration>,
}

impl GetMany {
    pub(crate) fn new(backend: Backend, keys: Vec<Bytes>) -> Self {
        Self { backend, keys, consistency: None, deadline: None }
    }

    #[cfg(feature = "json")]
    pub(crate) fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Sets the read consistency, which determines how stale the results may be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency);
        self
    }

    /// Sets the deadline for each individual get, overriding the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for GetMany {
    type Output = Vec<Result<Option<Entry>>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { backend, keys, consistency, deadline } = self;
        let gets = keys.into_iter().map(move |key| {
            let get = Get { consistency, deadline, ..Get::new(backend.clone(), &key) };
            async { Ok(get.read().await?.entry) }
        });
        Box::pin(stream::iter(gets).buffered(GET_MANY_AT_ONCE).collect())
    }
}

fn start(
    backend: &Backend,
    key: Key,
    consistency: Option<Consistency>,
    deadline: Option<Duration>,
) -> impl Future<Output = Result<Answer>> {
    let consistency = consistency.unwrap_or(backend.consistency());
    backend.run(Operation::Get { key, consistency, read: KeyRead::Entry }, deadline)
}

fn read_of(answer: Answer) -> Result<Read> {
    match answer {
        Answer::Read(read) => Ok(read),
        other => Err(unexpected_answer(&other)),
    }
}
