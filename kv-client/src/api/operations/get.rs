//! Reads of one key, and of many keys that are each read on their own.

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

/// Most gets of one [`GetMany`] that run at once. The next one begins when one is answered.
pub const GET_MANY_AT_ONCE: usize = 1_024;

/// A read of one key; made by [`Client::get`](crate::Client::get).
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

    /// Sets how fresh the answer must be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency);
        self
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Runs the read, and returns the entry together with its age and the shard's revision.
    ///
    /// # Errors
    /// Those of [`Client::get`](crate::Client::get).
    pub async fn read(self) -> Result<Read> {
        read_of(start(&self.backend, self.key?, self.consistency, self.deadline).await?)
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        // A call of `read` would keep two more copies of the builder in the future.
        Box::pin(async move {
            let running = start(&self.backend, self.key?, self.consistency, self.deadline);
            Ok(read_of(running.await?)?.entry)
        })
    }
}

/// Reads of many keys, each on its own; made by [`Client::get_many`](crate::Client::get_many).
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

    /// Sets how fresh the answers must be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency);
        self
    }

    /// Sets the deadline of each get.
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
