//! Puts and deletes, and the wait for the fate of an async one.

use std::{marker::PhantomData, time::Duration};

use bytes::Bytes;
use kv_core::{
    command::{Action, Condition},
    types::Value,
};

use super::Call;
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation, Write, key_of, ttl_of, unexpected_answer},
        types::{Durability, Fate, Receipt, Revision, Token},
    },
};

/// A write of one key. `What` is [`Putting`] or [`Deleting`]: see [`Put`] and [`Delete`].
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Change<What> {
    backend: Backend,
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

/// A put of one key; made by [`Client::put`](crate::Client::put).
pub type Put = Change<Putting>;

/// A delete of one key; made by [`Client::delete`](crate::Client::delete).
pub type Delete = Change<Deleting>;

impl<What> Change<What> {
    pub(crate) fn of(backend: Backend, key: &[u8], action: Result<Action>) -> Self {
        let write = key_of(key).and_then(|key| {
            Ok(Write { key, action: action?, condition: Condition::Always, return_previous: false, durability: None })
        });
        Self { backend, write, deadline: None, what: PhantomData }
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
    pub(crate) fn new(backend: Backend, key: &[u8], value: Bytes) -> Self {
        Self::of(backend, key, Value::new(value).map(Action::Put).map_err(Error::from))
    }

    /// Writes only if the key is absent. Otherwise the call fails with `Conflict`.
    pub fn if_absent(self) -> Self {
        self.with(|write| write.condition = Condition::Absent)
    }

    /// Lets the key expire after this time: 1 millisecond to 100 years, rounded up to milliseconds. The key is never gone
    /// early, and is gone within 2 seconds of its time while its shard has a leader. A later put without a time to live makes
    /// it permanent again, unless it has [`keep_ttl`](Self::keep_ttl).
    ///
    /// The time keeps running through restarts and elections, as long as one replica that knows it is reachable. It
    /// stands still while all replicas are down. If all replicas crash, the key can expire up to a minute later still.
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
    pub(crate) fn new(backend: Backend, key: &[u8]) -> Self {
        Self::of(backend, key, Ok(Action::Delete))
    }
}

impl<What> IntoFuture for Change<What> {
    type Output = Result<Receipt>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { backend, write, deadline, .. } = self;
        Box::pin(async move {
            let running = backend.run(operation_of(write?, backend.durability())?, deadline);
            match running.await? {
                Answer::Receipt(receipt) => Ok(receipt),
                other => Err(unexpected_answer(&other)),
            }
        })
    }
}

/// A wait for the fate of an async write; made by [`Client::wait_durable`](crate::Client::wait_durable).
#[derive(Debug)]
#[must_use = "nothing is asked until it is awaited"]
pub struct WaitDurable {
    backend: Backend,
    token: Token,
    deadline: Option<Duration>,
}

impl WaitDurable {
    pub(crate) fn new(backend: Backend, token: Token) -> Self {
        Self { backend, token, deadline: None }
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
            match self.backend.run(Operation::WaitDurable(self.token), self.deadline).await? {
                Answer::Fate(fate) => Ok(fate),
                other => Err(unexpected_answer(&other)),
            }
        })
    }
}

fn operation_of(mut write: Write, default: Option<Durability>) -> Result<Operation> {
    let has_result = write.condition != Condition::Always || write.return_previous;
    if has_result && write.durability == Some(Durability::Async) {
        let message = "async is for unconditional writes that don't ask for the previous entry; use sync";
        return Err(Error::not_applied(ErrorKind::Invalid, message));
    }

    // Its result is known only after the commit, so such a write is sync whatever the client's default.
    let default = if has_result { default.and(Some(Durability::Sync)) } else { default };
    write.durability = write.durability.or(default);
    Ok(Operation::Write(write))
}
