//! Python bindings for distributed locks and leader elections.

use std::sync::Arc;

use futures_util::{FutureExt, TryStreamExt};
use kv_client::{ErrorKind, LockGuard};
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Key, Time, Value},
    client::Client,
    connection::{Resource, StopSignal},
    errors::{Error, Result},
    results::{Data, entry},
    runtime::ProcessLocal,
    stream::{Item, Stream, with_timeout},
    waiter::Call,
};

#[pyfunction]
pub(crate) fn lock(
    client: &Client,
    name: Key,
    ttl: Option<Time>,
    wait: Option<Time>,
    value: Option<Value>,
) -> Result<Call> {
    let connection = client.connection()?;
    let lock = connection
        .client
        .lock(&name.0)
        .with(ttl, |lock, ttl| lock.ttl(ttl.0))
        .with(wait, |lock, wait| lock.wait(wait.0))
        .with(value, |lock, value| lock.value(value.0));

    let owner = Arc::clone(&connection);
    let contend = async move |mut stop: StopSignal| {
        let guard = lock.unless(stop.wait().map(drop)).await?.ok_or_else(Error::closed)?;
        let token = guard.token().0;
        let guard = Resource::new(&owner, guard, |guard| guard.release().map(drop));
        Ok(Guard { name: name.0, token, guard: owner.own(guard) })
    };
    Ok(Call::new(async move { connection.stoppable(contend).await }))
}

/// Returns a call that opens a stream of an election's leaders. Each item is a one-element tuple that holds the
/// leader's entry, because the entry may be `None` and a stream item may not.
#[pyfunction]
pub(crate) fn observe(client: &Client, name: Key) -> Result<Call> {
    let connection = client.connection()?;
    Ok(Call::new(async move {
        let leaders = connection.client.election(name.0).observe().await?;
        let items = leaders.map_ok(|leader| {
            let bytes = leader.as_ref().map_or(0, |leader| leader.value.len());
            Item::new(bytes, (leader.map(entry),))
        });
        Ok(Stream::start(&connection, None, items))
    }))
}

/// A guard for a held lock. If Python garbage-collects the guard, the lock is released in the background.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Guard {
    name: bytes::Bytes,
    #[pyo3(get)]
    token: u64,
    guard: ProcessLocal<Resource<LockGuard>>,
}

impl Guard {
    /// Passes the lock guard to `add`, which uses it to fence a write or a transaction. Fails with `Conflict` if the
    /// lock was already released.
    pub(crate) fn fence<R>(&self, add: impl FnOnce(&LockGuard) -> R) -> Result<R> {
        let added = self.guard.get()?.peek(|guard| add(guard));
        added.ok_or_else(|| self.conflict("is released, so it fences no transaction; nothing was written"))
    }

    fn conflict(&self, what: &str) -> Error {
        let name = self.name[..self.name.len().min(64)].escape_ascii();
        Error::new(ErrorKind::Conflict, format!("the lock \"{name}\" {what}"))
    }
}

#[pymethods]
impl Guard {
    #[getter]
    fn name(&self) -> Data {
        Data(self.name.clone())
    }

    #[getter]
    fn is_lost(&self) -> Result<bool> {
        Ok(self.guard.get()?.peek(|guard| guard.is_lost()).unwrap_or(true))
    }

    /// Waits until the lock is lost or released. The call returns whether that happened before the timeout.
    fn wait_lost(&self, time: Option<Time>) -> Result<Call> {
        let lost = self.guard.get()?.peek(|guard| guard.lost());
        Ok(Call::new(async move {
            let Some(lost) = lost else { return Ok(true) };
            Ok(with_timeout(time, lost).await.is_some())
        }))
    }

    fn release(&self) -> Result<Call> {
        let resource = self.guard.get()?;
        let lost = self.conflict("was lost before its release");
        let lifeline = resource.lifeline.clone();
        let guard = resource.take().ok_or_else(|| self.conflict("was released when its client was closed"))?;

        Ok(Call::done(async move {
            let _so_that_a_close_waits = lifeline.stop();
            let was_lost = guard.is_lost();
            let released = guard.release().await;
            if was_lost { Err(lost) } else { Ok(released?) }
        }))
    }
}
