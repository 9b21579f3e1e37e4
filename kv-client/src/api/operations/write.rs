//! Builders of single operations: set options first, then `.await`.

use std::{
    future::{Future, IntoFuture},
    marker::PhantomData,
    pin::Pin,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_core::{
    command::{Action, Condition},
    types::{Key, Value},
};

use super::expiry::ttl_of;
use crate::{
    api::client::Client,
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation, Write},
        types::{Consistency, Durability, Entry, Fate, Read, Receipt, Revision, Token},
    },
};

/// The future of a request, into which `.await` turns the builder.
pub type Call<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Most gets of one [`GetMany`] that run at once. The next one begins when one is answered.
pub const GET_MANY_AT_ONCE: usize = 1_024;

/// A read of one key; made by [`Client::get`].
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct Get {
    client: Client,
    key: Result<Key>,
    consistency: Option<Consistency>,
    deadline: Option<Duration>,
}

impl Get {
    pub(crate) fn new(client: Client, key: &[u8]) -> Self {
        Self { client, key: key_of(key), consistency: None, deadline: None }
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
    /// Those of [`Client::get`].
    pub async fn read(self) -> Result<Read> {
        let consistency = self.consistency.unwrap_or(self.client.consistency());
        let operation = Operation::Get { key: self.key?, consistency };
        match self.client.run(operation, self.deadline).await? {
            Answer::Read(read) => Ok(read),
            other => Err(misfit(&other)),
        }
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.read().await?.entry) })
    }
}

/// A write of one key. `What` is [`Putting`] or [`Deleting`]: see [`Put`] and [`Delete`].
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Change<What> {
    client: Client,
    write: Result<Write>,
    deadline: Option<Duration>,
    what: PhantomData<fn() -> What>,
}

/// Marks a [`Change`] as a put.
#[derive(Debug)]
pub enum Putting {}

/// Marks a [`Change`] as a delete.
#[derive(Debug)]
pub enum Deleting {}

/// A put of one key; made by [`Client::put`].
pub type Put = Change<Putting>;

/// A delete of one key; made by [`Client::delete`].
pub type Delete = Change<Deleting>;

impl<What> Change<What> {
    fn of(client: Client, key: &[u8], action: Result<Action>) -> Self {
        let write = key_of(key).and_then(|key| {
            Ok(Write { key, action: action?, condition: Condition::Always, return_previous: false, durability: None })
        });
        Self { client, write, deadline: None, what: PhantomData }
    }

    /// Writes only if the key is at this revision; 0 stands for an absent key. Otherwise the call fails with
    /// `Conflict`.
    pub fn if_revision(self, revision: Revision) -> Self {
        self.with(|write| write.condition = Condition::RevisionIs(revision))
    }

    /// Asks for the key's previous entry, which is returned in [`Receipt::previous`].
    pub fn return_previous(self) -> Self {
        self.with(|write| write.return_previous = true)
    }

    /// Sets when the write is acknowledged.
    pub fn durability(self, durability: Durability) -> Self {
        self.with(|write| write.durability = Some(durability))
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    fn with(mut self, change: impl FnOnce(&mut Write)) -> Self {
        if let Ok(write) = &mut self.write {
            change(write);
        }
        self
    }
}

impl Put {
    pub(crate) fn new(client: Client, key: &[u8], value: Bytes) -> Self {
        Self::of(client, key, Value::new(value).map(Action::Put).map_err(Error::from))
    }

    /// Writes only if the key is absent. Otherwise the call fails with `Conflict`.
    pub fn if_absent(self) -> Self {
        self.with(|write| write.condition = Condition::Absent)
    }

    /// Lets the key expire after this time: 1 millisecond to 100 years, rounded up to milliseconds. The key is never gone
    /// early, and is gone within 2 seconds of its time while its shard has a leader. A later put without a time to live makes
    /// it permanent again, unless it has [`keep_ttl`](Self::keep_ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write = self.write.and_then(|write| {
            let value = write.action.value().cloned().unwrap_or_default();
            Ok(Write { action: Action::PutWithTtl(value, ttl_of(ttl)?), ..write })
        });
        self
    }

    /// Keeps the key's deadline. A key that has none lives for ever, and so does one that is absent or has just expired:
    /// [`if_revision`](Self::if_revision) rules that out. Of this and [`ttl`](Self::ttl), the last one counts. The cluster must
    /// have level 3; otherwise the put fails and writes nothing.
    pub fn keep_ttl(self) -> Self {
        self.with(|write| write.action = Action::PutKeepingTtl(write.action.value().cloned().unwrap_or_default()))
    }
}

impl Delete {
    pub(crate) fn new(client: Client, key: &[u8]) -> Self {
        Self::of(client, key, Ok(Action::Delete))
    }
}

impl<What> IntoFuture for Change<What> {
    type Output = Result<Receipt>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(run_write(self.client, self.write, self.deadline))
    }
}

/// Reads of many keys, each on its own; made by [`Client::get_many`].
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct GetMany {
    client: Client,
    keys: Vec<Bytes>,
    consistency: Option<Consistency>,
    deadline: Option<Duration>,
}

impl GetMany {
    pub(crate) fn new(client: Client, keys: Vec<Bytes>) -> Self {
        Self { client, keys, consistency: None, deadline: None }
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
        let Self { client, keys, consistency, deadline } = self;
        let gets = keys.into_iter().map(move |key| {
            let get = Get { consistency, deadline, ..Get::new(client.clone(), &key) };
            async { Ok(get.read().await?.entry) }
        });
        Box::pin(stream::iter(gets).buffered(GET_MANY_AT_ONCE).collect())
    }
}

/// A wait for the fate of an async write; made by [`Client::wait_durable`].
#[derive(Debug)]
#[must_use = "nothing is asked until it is awaited"]
pub struct WaitDurable {
    client: Client,
    token: Token,
    deadline: Option<Duration>,
}

impl WaitDurable {
    pub(crate) fn new(client: Client, token: Token) -> Self {
        Self { client, token, deadline: None }
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for WaitDurable {
    type Output = Result<Fate>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            match self.client.run(Operation::WaitDurable(self.token), self.deadline).await? {
                Answer::Fate(fate) => Ok(fate),
                other => Err(misfit(&other)),
            }
        })
    }
}

async fn run_write(client: Client, write: Result<Write>, deadline: Option<Duration>) -> Result<Receipt> {
    let mut write = write?;
    write.durability = write.durability.or(client.durability());
    let special = write.condition != Condition::Always || write.return_previous;
    if special && write.durability == Some(Durability::Async) {
        let message = "async is for unconditional writes that don't ask for the previous entry; use sync";
        return Err(Error::not_applied(ErrorKind::Invalid, message));
    }
    match client.run(Operation::Write(write), deadline).await? {
        Answer::Receipt(receipt) => Ok(receipt),
        other => Err(misfit(&other)),
    }
}

pub(crate) fn key_of(key: &[u8]) -> Result<Key> {
    Ok(Key::new(Bytes::copy_from_slice(key))?)
}

/// The error for an answer of the wrong kind. Neither backend gives one, unless it has a bug.
pub(crate) fn misfit(answer: &Answer) -> Error {
    Error::not_applied(ErrorKind::Internal, format!("the answer does not fit the request: {answer:?}"))
        .with_outcome(crate::model::error::Outcome::Unknown)
}
