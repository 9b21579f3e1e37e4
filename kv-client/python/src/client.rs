//! The native client. It stores the settings from which each process creates its own connection.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use kv_client::{ClientBuilder, ErrorKind, Tls, testing::MemoryKv};
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Consistency, Durability, Key, Text, Time, Unsigned},
    connection::Connection,
    errors::{Error, Result},
    poison::locked,
    runtime::{ProcessLocal, Runtime},
    stream::with_timeout,
    waiter::Call,
};

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Client {
    store: Store,
    /// The connection state. This mutex is only locked by threads that hold the GIL.
    state: Mutex<State>,
}

enum Store {
    Cluster(Box<ClientBuilder>),
    Memory(ProcessLocal<MemoryKv>),
    /// The keys under a prefix of another client, whose connection is shared.
    Prefixed(Py<Client>, Bytes),
}

enum State {
    Unused,
    /// The client has a connection. In a forked child this is the parent's connection, until the first call replaces
    /// it.
    Open(ProcessLocal<Arc<Connection>>),
    Closed,
}

impl Client {
    pub(crate) fn in_memory(store: ProcessLocal<MemoryKv>) -> Self {
        Self { store: Store::Memory(store), state: Mutex::new(State::Unused) }
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.unprefixed().store, Store::Memory(_))
    }

    pub(crate) fn is_prefixed(&self) -> bool {
        matches!(self.store, Store::Prefixed(..))
    }

    fn unprefixed(&self) -> &Self {
        if let Store::Prefixed(parent, _) = &self.store { parent.get().unprefixed() } else { self }
    }

    /// Returns the connection for the current process, creating it if necessary.
    pub(crate) fn connection(&self) -> Result<Arc<Connection>> {
        let mut state = locked(&self.state);
        match &*state {
            State::Closed => return Err(Error::closed()),
            State::Open(owned) => {
                if let Ok(connection) = owned.get() {
                    return Ok(Arc::clone(connection));
                }
            }
            State::Unused => {}
        }

        let client = match &self.store {
            Store::Cluster(builder) => builder.clone().connect_lazy()?,
            Store::Memory(store) => store.get()?.client(),
            // The result isn't cached, so that it follows the parent when that is closed or reconnects after a fork.
            Store::Prefixed(parent, prefix) => return parent.get().connection()?.prefixed(prefix),
        };
        let connection = Connection::new(Runtime::current()?, client);
        *state = State::Open(connection.own(Arc::clone(&connection)));
        Ok(connection)
    }

    /// Returns the Rust client for the current process.
    pub(crate) fn get(&self) -> Result<kv_client::Client> {
        Ok(self.connection()?.client.clone())
    }

    pub(crate) fn topic(&self, name: Text) -> Result<kv_client::topics::Topic> {
        Ok(self.connection()?.topic(name.0))
    }
}

#[pymethods]
impl Client {
    /// Creates a client without connecting. `tls` holds the path of the CA file and, optionally, the paths of the
    /// client certificate and its private key.
    #[new]
    fn new(
        url: Text,
        token: Option<Text>,
        tls: Option<(PathBuf, Option<(PathBuf, PathBuf)>)>,
        timeout: Option<Time>,
        consistency: Option<Consistency>,
        durability: Option<Durability>,
        near_caches: Vec<(Key, Unsigned)>,
    ) -> Result<Self> {
        let tls = tls.map(|(authority, own)| {
            Tls::new(authority).with(own, |tls, (certificate, key)| tls.certificate(certificate, key))
        });
        let mut builder = kv_client::Client::builder()
            .url(kv_common::text::pasted::bare(&url.0))?
            .with(token, |builder, token| builder.token(token.0))
            .with(tls, ClientBuilder::tls)
            .with(timeout, |builder, timeout| builder.deadline(timeout.0))
            .with(consistency, |builder, consistency| builder.consistency(consistency.0))
            .with(durability, |builder, durability| builder.durability(durability.0));
        for (prefix, bytes) in near_caches {
            builder = builder.near_cache(prefix.0, bytes.to_usize_saturating());
        }

        // Validate the settings now. This neither starts a thread nor contacts a node.
        builder.clone().connect_lazy()?;
        Ok(Self { store: Store::Cluster(Box::new(builder)), state: Mutex::new(State::Unused) })
    }

    /// Returns a client for the keys under `prefix`.
    fn prefixed(parent: Py<Self>, prefix: Key) -> Result<Self> {
        // Validate the prefix without starting the runtime's thread, which a process may not want before it forks.
        MemoryKv::new().client().prefixed(&prefix.0)?;
        Ok(Self { store: Store::Prefixed(parent, prefix.0), state: Mutex::new(State::Unused) })
    }

    /// Returns a call that discovers the cluster. For an in-memory store, the call does nothing.
    fn connect(&self, timeout: Option<Time>) -> Result<Call> {
        let client = self.unprefixed().get()?;
        let has_cluster = !self.is_in_memory();
        Ok(Call::done(async move {
            if has_cluster {
                let late = || Error::new(ErrorKind::Unavailable, "no node answered in time; check the addresses");
                with_timeout(timeout, client.cluster_id()).await.ok_or_else(late)??;
            }
            Ok(())
        }))
    }

    /// Returns a call that checks whether the shards that can hold keys with `prefix` have a quorum.
    fn ready(&self, prefix: Key, timeout: Option<Time>) -> Result<Call> {
        let check = self.get()?.ready().prefix(prefix.0).with(timeout, |check, timeout| check.deadline(timeout.0));
        Ok(Call::done(async { Ok(check.await?) }))
    }

    /// Closes the client, so that further operations are rejected. Returns a `Call` that releases the locks and message
    /// deliveries that the client holds. Returns `None` if the client has no connection in this process, and so holds
    /// nothing.
    fn close(&self, has_failed: bool) -> Option<Call> {
        let State::Open(owned) = std::mem::replace(&mut *locked(&self.state), State::Closed) else { return None };
        let connection = Arc::clone(owned.get().ok()?);
        Some(Call::done(async move {
            connection.close(has_failed).await;
            Ok(())
        }))
    }
}
