//! Put and delete requests, and waiting for the outcome of an async write.

use std::{marker::PhantomData, time::Duration};

use bytes::Bytes;
use kv_core::{
    command::{Action, Condition, Lifetime},
    types::Value,
};

use super::{
    Call,
    lock::guard::LockGuard,
    transaction::{Transact, Transaction},
};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result, shown},
        operation::{Answer, Operation, Write, key_of, unexpected_answer},
        step::lifetime,
        types::{Durability, Fate, Previous, Receipt, Revision, Token},
    },
};

/// A request to write one key. `What` is either [`Putting`] or [`Deleting`]; see the aliases [`Put`] and [`Delete`].
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Change<What> {
    backend: Backend,
    write: Result<Write>,
    deadline: Option<Duration>,
    /// For a fenced write, a transaction that contains only its fences. It is boxed to keep a plain write small.
    fences: Option<Box<Transaction>>,
    what: PhantomData<fn() -> What>,
}

/// Marks a [`Change`] as a put.
#[derive(Debug)]
pub enum Putting {}

/// Marks a [`Change`] as a delete.
#[derive(Debug)]
pub enum Deleting {}

/// A request to put one key, created by [`Client::put`](crate::Client::put).
pub type Put = Change<Putting>;

/// A request to delete one key, created by [`Client::delete`](crate::Client::delete).
pub type Delete = Change<Deleting>;

impl<What> Change<What> {
    pub(crate) fn of(backend: Backend, key: &[u8], action: Result<Action>) -> Self {
        let write = key_of(key).and_then(|key| {
            Ok(Write { key, action: action?, condition: Condition::Always, return_previous: false, durability: None })
        });
        Self { backend, write, deadline: None, fences: None, what: PhantomData }
    }

    /// Makes the write conditional on the key being at `revision`, where 0 means that the key is absent. If the
    /// condition doesn't hold, the call fails with `Conflict`.
    pub fn if_revision(self, revision: Revision) -> Self {
        self.with(|write| write.condition = Condition::RevisionIs(revision))
    }

    /// Makes the write conditional on `guard` still holding its lock. The cluster performs the check, so a client that
    /// has lost the lock can't write. In that case the call fails with `Conflict`, and [`Error::key`] returns the
    /// lock's name. Call this method again to require several locks.
    ///
    /// The write is sent as a [`Transaction`], and has the same cost and size limit. It is as cheap as a plain write if
    /// the key and the lock have the same hash tag. All other options still apply, except that the write is always
    /// sync: combining it with `Durability::Async` fails with `Invalid`.
    ///
    /// **Never put the lock's own key.** A put without a time to live makes the key permanent, which blocks every later
    /// contender until someone deletes the key. A put that is fenced by that lock therefore fails with `Invalid`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let guard = client.lock("{report}.lock").await?;
    /// client.put("{report}.text", "all is well").fence(&guard).await?;
    /// client.delete("{report}.draft").fence(&guard).await?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn fence(mut self, guard: &LockGuard) -> Self {
        let overwrites_lock = |write: &Write| {
            write.action.value().is_some() && self.backend.prefix.add(write.key.as_bytes()) == guard.claim().name
        };
        if self.write.as_ref().is_ok_and(overwrites_lock) {
            let message = format!("the put would overwrite its own lock {}; use another key", shown(guard.name()));
            self.write = Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        self.fences = Some(Box::new(self.fences.unwrap_or_default().fence(guard)));
        self
    }

    /// Requests the key's previous entry, which is returned in [`Receipt::previous`].
    pub fn return_previous(self) -> Self {
        self.with(|write| write.return_previous = true)
    }

    /// Sets the durability mode, which determines when the write is acknowledged.
    pub fn durability(self, durability: Durability) -> Self {
        self.with(|write| write.durability = Some(durability))
    }

    /// Sets the deadline for this write.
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

    /// Makes the put conditional on the key being absent. If the key exists, the call fails with `Conflict`.
    pub fn if_absent(self) -> Self {
        self.with(|write| write.condition = Condition::Absent)
    }

    /// Sets the key's time to live, from 1 millisecond to 100 years, rounded up to whole milliseconds. The key never
    /// expires early, and is removed within 2 seconds of its expiry time as long as its shard has a leader. A later put
    /// without a time to live removes the expiry, unless that put uses [`keep_ttl`](Self::keep_ttl).
    ///
    /// The countdown continues across restarts and elections, as long as at least one reachable replica has kept track
    /// of the elapsed time. The countdown pauses while all replicas are down. If they all crash, expiry can be delayed
    /// by up to one more minute.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.lifetime(Some(ttl), false)
    }

    /// Preserves the key's current expiry time, or its lack of one. If the key is absent, for example because it has
    /// just expired, the put fails with `Conflict`, and [`Error::current`] returns `None`. To create the key in that
    /// case, follow up with a put that has [`if_absent`](Self::if_absent) and a [`ttl`](Self::ttl). The put waits for
    /// its result even with `Durability::Async`.
    ///
    /// If both this method and [`ttl`](Self::ttl) are called, the last call wins.
    pub fn keep_ttl(self) -> Self {
        self.lifetime(None, true)
    }

    /// Sets the key's time to live, keeps the existing one, or makes the key permanent. The put fails with `Invalid` if
    /// both options are given.
    #[doc(hidden)] // Only for the front ends in this repository.
    pub fn lifetime(mut self, ttl: Option<Duration>, keep_ttl: bool) -> Self {
        self.write = self.write.and_then(|write| {
            let value = write.action.value().cloned().unwrap_or_default();
            let action = match lifetime(ttl, keep_ttl)? {
                Lifetime::Forever => Action::Put(value),
                Lifetime::For(ttl) => Action::PutWithTtl(value, ttl),
                Lifetime::Kept => Action::PutKeepingTtl(value),
            };
            Ok(Write { action, ..write })
        });
        self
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
        let Self { backend, write, deadline, fences, .. } = self;
        if let Some(fences) = fences {
            return Box::pin(async move { write_fenced(backend, write?, *fences, deadline).await });
        }
        Box::pin(async move {
            let write = write?;
            let key_keeping_ttl = matches!(write.action, Action::PutKeepingTtl(_)).then(|| write.key.clone());
            let running = backend.run(operation_of(write, backend.durability())?, deadline);
            match (running.await, key_keeping_ttl) {
                (Ok(Answer::Receipt(receipt)), _) => Ok(receipt),
                (Ok(other), _) => Err(unexpected_answer(&other)),
                (Err(error), Some(key)) if error.kind() == ErrorKind::Conflict && error.current().is_none() => {
                    Err(Error::of_absent_key(key.as_bytes()).with_outcome(error.outcome()))
                }
                (Err(error), _) => Err(error),
            }
        })
    }
}

/// Adds `write` to a transaction that already contains its fences, and commits the transaction.
async fn write_fenced(
    backend: Backend,
    write: Write,
    mut transaction: Transaction,
    deadline: Option<Duration>,
) -> Result<Receipt> {
    let Write { key, action, condition, return_previous, durability } = write;
    if durability == Some(Durability::Async) {
        return Err(Error::not_applied(ErrorKind::Invalid, "a fenced write can't be async; use sync"));
    }

    let key = key.as_bytes();
    transaction = match condition {
        Condition::Always => transaction,
        Condition::Absent => transaction.require_absent(key),
        Condition::RevisionIs(revision) => transaction.require(key, revision),
    };
    if return_previous {
        transaction = transaction.get(key);
    }
    transaction = match action {
        Action::Put(value) => transaction.put(key, value.as_bytes().clone()),
        Action::PutWithTtl(value, ttl) => {
            transaction.put_with_ttl(key, value.as_bytes().clone(), Duration::from_millis(ttl.millis()))
        }
        Action::PutKeepingTtl(value) => transaction.put_keeping_ttl(key, value.as_bytes().clone()),
        Action::Delete => transaction.delete(key),
        Action::Renew(_) | Action::Persist | Action::Increment(..) => unreachable!("a change is a put or a delete"),
    };

    let deadline = deadline.unwrap_or(backend.deadline());
    let committed = Transact::new(backend, transaction).deadline(deadline).await?;
    let previous = match committed.reads.and_then(|mut reads| reads.pop()) {
        _ if !return_previous => Previous::NotAsked,
        Some(entry) => entry.map_or(Previous::Absent, Previous::Entry),
        None => Previous::Unavailable,
    };
    Ok(Receipt { revision: committed.revisions.first().copied(), previous, token: None, durability: Durability::Sync })
}

/// A request that waits until a write made with `Durability::Async` is known to be either durable or lost. Created by
/// [`Client::wait_durable`](crate::Client::wait_durable).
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

    /// Sets the deadline for learning the write's outcome.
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

    // A condition's result and the previous entry are only known after the commit, so these writes are sync regardless
    // of the client's default.
    let default = if has_result { default.and(Some(Durability::Sync)) } else { default };
    write.durability = write.durability.or(default);
    Ok(Operation::Write(write))
}
