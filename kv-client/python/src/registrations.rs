//! Python bindings for registrations, which are keys that exist for as long as their process is alive.

use std::sync::Arc;

use futures_util::FutureExt;
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Key, Time, Value},
    client::Client,
    connection::{Resource, StopSignal},
    errors::Result,
    runtime::ProcessLocal,
    waiter::Call,
};

#[pyfunction]
pub(crate) fn register(
    client: &Client,
    key: Key,
    value: Value,
    ttl: Option<Time>,
    timeout: Option<Time>,
) -> Result<Call> {
    let connection = client.connection()?;
    let bytes = key.0.len() + value.0.len();
    let register = connection
        .client
        .register(key.0, value.0)
        .with(ttl, |register, ttl| register.ttl(ttl.0))
        .with(timeout, |register, timeout| register.deadline(timeout.0));

    let owner = Arc::clone(&connection);
    let start = async move |stop: StopSignal| {
        let _so_that_a_close_waits = stop;
        let registration = Resource::new(&owner, register.await?, |registration| registration.end().map(drop));
        Ok(Registration(owner.own(registration)))
    };
    Ok(Call::with_bytes(bytes, async move { connection.stoppable(start).await }))
}

/// A started registration. If Python garbage-collects it, the key is deleted in the background.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Registration(ProcessLocal<Resource<kv_client::Registration>>);

#[pymethods]
impl Registration {
    /// Whether this process is renewing the key. This is false in a forked child.
    #[getter]
    fn is_active(&self) -> bool {
        self.0.get().is_ok_and(|resource| resource.peek(|_| ()).is_some())
    }

    /// Returns a call that ends the registration, or `None` if it has already ended or belongs to the parent of a fork.
    fn end(&self) -> Option<Call> {
        let resource = self.0.get().ok()?;
        let lifeline = resource.lifeline.clone();
        let registration = resource.take()?;

        Some(Call::done(async move {
            let _so_that_a_close_waits = lifeline.stop();
            Ok(registration.end().await?)
        }))
    }
}
