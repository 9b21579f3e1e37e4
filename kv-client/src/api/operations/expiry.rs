//! Operation builders for TTLs and counters.

use std::{future::IntoFuture, time::Duration};

use kv_core::{
    command::{Action, Condition},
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
    ttl: Option<Duration>,
    deadline: Option<Duration>,
}

impl Increment {
    pub(crate) fn new(backend: Backend, key: &[u8], by: i64) -> Self {
        Self { backend, key: key_of(key), by, ttl: None, deadline: None }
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
            let action = Action::Increment(self.by, self.ttl.map(ttl_of).transpose()?, Default::default());
            match self.backend.run(sync_write(self.key?, action, Condition::Always), self.deadline).await? {
                Answer::Counted(number) => Ok(number),
                other => Err(unexpected_answer(&other)),
            }
        })
    }
}

fn sync_write(key: Key, action: Action, condition: Condition) -> Operation {
    Operation::Write(Write { key, action, condition, return_previous: false, durability: Some(Durability::Sync) })
}
