//! Operation builders for TTLs and counters.

use std::{future::IntoFuture, time::Duration};

use kv_core::{
    command::{Action, Condition},
    counter::Bounds,
    types::Key,
};

use super::Call;
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, KeyRead, Operation, Write, key_of, ttl_of, unexpected_answer},
        types::{Consistency, Durability, KeyEntry, Receipt, Revision},
    },
};

/// A read of a key and its remaining time to live, created by [`Client::ttl`](crate::Client::ttl).
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct GetTtl {
    backend: Backend,
    key: Result<Key>,
    consistency: Consistency,
    deadline: Option<Duration>,
}

impl GetTtl {
    pub(crate) fn new(backend: Backend, key: &[u8]) -> Self {
        Self { key: key_of(key), consistency: backend.consistency(), deadline: None, backend }
    }

    /// Sets the read consistency, which determines how stale the result may be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline for this call, overriding the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for GetTtl {
    type Output = Result<Option<KeyEntry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let operation = Operation::Get { key: self.key?, consistency: self.consistency, read: KeyRead::Ttl };
            match self.backend.run(operation, self.deadline).await? {
                Answer::Found(found) => Ok(found.map(Into::into)),
                other => Err(unexpected_answer(&other)),
            }
        })
    }
}

/// An operation that sets or removes a key's time to live, created by [`Client::renew`](crate::Client::renew) or
/// [`Client::remove_ttl`](crate::Client::remove_ttl).
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Renew {
    backend: Backend,
    key: Result<Key>,
    ttl: Option<Duration>,
    revision: Option<Revision>,
    deadline: Option<Duration>,
}

impl Renew {
    pub(crate) fn new(backend: Backend, key: &[u8], ttl: Option<Duration>) -> Self {
        Self { backend, key: key_of(key), ttl, revision: None, deadline: None }
    }

    /// Only changes the time to live if the key is at `revision`. Otherwise the call fails with `Conflict`.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }

    /// Sets the deadline for this call, overriding the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Renew {
    type Output = Result<Receipt>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            // In the wire format, revision 0 would match any revision.
            if self.revision == Some(Revision(0)) {
                let message = "revision 0 stands for an absent key, which can't be renewed; name the key's revision";
                return Err(Error::not_applied(ErrorKind::Invalid, message));
            }
            let condition = self.revision.map_or(Condition::Always, Condition::RevisionIs);
            let action = self.ttl.map(ttl_of).transpose()?.map_or(Action::Persist, Action::Renew);
            let operation = sync_write(self.key?, action, condition);
            match self.backend.run(operation, self.deadline).await? {
                Answer::Receipt(receipt) => Ok(receipt),
                other => Err(unexpected_answer(&other)),
            }
        })
    }
}

/// An operation that increments a counter, created by [`Client::increment`](crate::Client::increment).
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Increment {
    backend: Backend,
    key: Result<Key>,
    by: i64,
    at_least: Option<i64>,
    at_most: Option<i64>,
    ttl: Option<Duration>,
    deadline: Option<Duration>,
}

impl Increment {
    pub(crate) fn new(backend: Backend, key: &[u8], by: i64) -> Self {
        Self { backend, key: key_of(key), by, at_least: None, at_most: None, ttl: None, deadline: None }
    }

    /// Makes a decrement fail with `Conflict` if its result would be below `minimum`. The shard checks the bound, so
    /// concurrent callers don't conflict with each other. A failed call changes nothing, and doesn't create the key.
    /// [`Error::counter`] returns the counter's value.
    ///
    /// The bound doesn't apply to a positive amount, so a counter that is already too low can still rise. An amount of
    /// 0 checks both this bound and [`at_most`](Self::at_most).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.put("stock", "3").await?;
    /// assert_eq!(client.increment("stock", -2).at_least(0).await?, 1);
    /// let error = client.increment("stock", -2).at_least(0).await.unwrap_err();
    /// assert_eq!(error.counter(), Some(1));
    /// # Ok(()) }
    /// ```
    pub fn at_least(mut self, minimum: i64) -> Self {
        self.at_least = Some(minimum);
        self
    }

    /// Makes an increment fail with `Conflict` if its result would be above `maximum`. The bound doesn't apply to a
    /// negative amount, so a user who is above a lowered quota can still free some of it. In all other respects it
    /// works like [`at_least`](Self::at_least).
    pub fn at_most(mut self, maximum: i64) -> Self {
        self.at_most = Some(maximum);
        self
    }

    /// Sets both optional bounds.
    #[doc(hidden)] // Only for the front ends in this repository.
    pub fn bounds(self, at_least: Option<i64>, at_most: Option<i64>) -> Self {
        Self { at_least, at_most, ..self }
    }

    /// Sets the time to live to use if the increment creates the key. An existing key keeps its current time to live.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the deadline for this call, overriding the client's default.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Increment {
    type Output = Result<i64>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let key = self.key?;
            let bounds = Bounds::new(self.at_least, self.at_most)?;
            let action = Action::Increment(self.by, self.ttl.map(ttl_of).transpose()?, bounds);

            match self.backend.run(sync_write(key.clone(), action, Condition::Always), self.deadline).await {
                Ok(Answer::Counted(number)) => Ok(number),
                Ok(other) => Err(unexpected_answer(&other)),
                Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Invalid) => {
                    Err(error.for_rejected_write(key.as_bytes()))
                }
                Err(error) => Err(error),
            }
        })
    }
}

fn sync_write(key: Key, action: Action, condition: Condition) -> Operation {
    Operation::Write(Write { key, action, condition, return_previous: false, durability: Some(Durability::Sync) })
}
