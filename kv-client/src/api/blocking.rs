//! The client for programs without async.
//!
//! ```no_run
//! # fn main() -> kv_client::Result<()> {
//! let client = kv_client::blocking::Client::connect("kv://127.0.0.1:7101")?;
//! client.put("hello", "world")?;
//! // Every other call of the async client, with all its options:
//! client.run(|client| client.put("owner", "me").if_absent())?;
//! # Ok(()) }
//! ```
//!
//! One thread in the background serves the connections and renews locks, also between calls. It ends with the last clone of
//! the client, and of its iterators, snapshots and guards.
//!
//! Each method has the promises and errors of its async namesake.
//!
//! # Panics
//! A call panics within an async task, whose thread it would block, and within the closure of an update or a transaction.

use std::{
    collections::BTreeMap,
    io,
    ops::Deref,
    pin::Pin,
    sync::{Arc, mpsc},
    thread,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use kv_core::totals::Totals;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

use super::{
    builder::ClientBuilder,
    client::Client as AsyncClient,
    operations::{
        lock::guard,
        scan::Entries,
        snapshot,
        transaction::{Committed, Transaction, interactive},
        update::Next,
        watch::Watching,
    },
};
use crate::model::{
    error::{Error, ErrorKind, Result},
    keys::{KeyOrKeys, Keys},
    types::{Entry, KeyEntry, Receipt},
    value::IntoValue,
};

/// A client whose calls block. It is cheap to clone, and many threads can use it at once.
#[derive(Clone, Debug)]
pub struct Client {
    client: AsyncClient,
    runtime: Runtime,
}

impl Client {
    /// As [`AsyncClient::connect`].
    pub fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::connect_with(AsyncClient::builder().url(url.as_ref())?)
    }

    /// As [`ClientBuilder::connect`].
    pub fn connect_with(builder: ClientBuilder) -> Result<Self> {
        let runtime = Runtime::start()?;
        Ok(Self { client: runtime.handle.block_on(builder.connect())?, runtime })
    }

    /// Wraps a client from [`ClientBuilder::connect_lazy`] or from a [`MemoryKv`](crate::testing::MemoryKv).
    ///
    /// # Errors
    /// `Overloaded` if the system gives the process no further thread or file.
    pub fn new(client: AsyncClient) -> Result<Self> {
        Ok(Self { client, runtime: Runtime::start()? })
    }

    /// Makes any call of the async client, and waits for its result. Keep this client as long as a result that works in the
    /// background, such as a watched map.
    pub fn run<'a, Call: IntoFuture>(&'a self, call: impl FnOnce(&'a AsyncClient) -> Call) -> Call::Output {
        self.runtime.handle.block_on(async { call(&self.client).await })
    }

    /// Turns any stream of the async client into an iterator.
    pub fn iterate<S: Stream>(&self, stream: S) -> Iter<S> {
        Iter { stream: Box::pin(stream), runtime: self.runtime.clone() }
    }

    /// As [`AsyncClient::close`].
    pub fn close(&self) -> Result<()> {
        self.run(AsyncClient::close)
    }

    /// As [`AsyncClient::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        self.run(|client| client.get(key))
    }

    /// As [`AsyncClient::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Result<Receipt> {
        self.run(|client| client.put(key, value))
    }

    /// As [`AsyncClient::put_copy`].
    pub fn put_copy(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Receipt> {
        self.run(|client| client.put_copy(key, value))
    }

    /// As [`AsyncClient::delete`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt> {
        self.run(|client| client.delete(key))
    }

    /// As [`AsyncClient::increment`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        self.run(|client| client.increment(key, by))
    }

    /// As [`AsyncClient::update`].
    pub fn update<N: Into<Next>>(
        &self,
        key: impl AsRef<[u8]>,
        decide: impl FnMut(Option<&Entry>) -> N + Send,
    ) -> Result<Option<Entry>> {
        self.run(|client| client.update(key, decide))
    }

    /// As [`AsyncClient::scan`], entry by entry.
    pub fn scan(&self, keys: impl Into<Keys>) -> Iter<Entries> {
        self.iterate(self.client.scan(keys).stream())
    }

    /// As [`AsyncClient::snapshot`].
    pub fn snapshot(&self, keys: impl Into<Keys>) -> Result<Snapshot> {
        Ok(Snapshot { snapshot: self.run(|client| client.snapshot(keys))?, runtime: self.runtime.clone() })
    }

    /// As [`AsyncClient::watch`].
    pub fn watch(&self, keys: impl KeyOrKeys) -> Result<Iter<Watching>> {
        self.run(|client| client.watch(keys)).map(|watching| self.iterate(watching))
    }

    /// As [`AsyncClient::transact`].
    pub fn transact(&self, transaction: Transaction) -> Result<Committed> {
        self.run(|client| client.transact(transaction))
    }

    /// As [`AsyncClient::transaction`], with a plain closure.
    pub fn transaction<T: Send>(&self, body: impl FnMut(Txn) -> Result<T> + Send) -> Result<T> {
        self.try_transaction(body)
    }

    /// As [`AsyncClient::try_transaction`], with a plain closure.
    pub fn try_transaction<T: Send, E: From<Error> + Send>(
        &self,
        mut body: impl FnMut(Txn) -> std::result::Result<T, E> + Send,
    ) -> std::result::Result<T, E> {
        let body = |txn| std::future::ready(body(Txn { txn: Arc::new(txn), runtime: self.runtime.clone() }));
        self.run(|client| client.try_transaction(body))
    }

    /// As [`AsyncClient::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Result<LockGuard> {
        Ok(LockGuard { guard: self.run(|client| client.lock(name))?, runtime: self.runtime.clone() })
    }
}

/// A stream as an iterator. It dereferences to the stream, for methods such as [`Watching::token`].
#[derive(Debug)]
#[must_use = "nothing is read until the iterator is"]
pub struct Iter<S> {
    stream: Pin<Box<S>>,
    runtime: Runtime,
}

impl<S: Stream> Iterator for Iter<S> {
    type Item = S::Item;

    fn next(&mut self) -> Option<S::Item> {
        self.runtime.handle.block_on(self.stream.next())
    }
}

impl<S> Deref for Iter<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.stream
    }
}

/// The keys of a range as they were at one moment. It has the promises of the [async one](snapshot::Snapshot).
///
/// Dropping it closes it in the background. If the client ends right afterwards, call [`Snapshot::close`].
#[derive(Clone, Debug)]
#[must_use = "the snapshot is closed when it is dropped"]
pub struct Snapshot {
    snapshot: snapshot::Snapshot,
    runtime: Runtime,
}

impl Snapshot {
    /// Makes any call of the async snapshot, with all its options, and waits for its result.
    pub fn run<'a, Call: IntoFuture>(&'a self, call: impl FnOnce(&'a snapshot::Snapshot) -> Call) -> Call::Output {
        self.runtime.handle.block_on(async { call(&self.snapshot).await })
    }

    /// As [`snapshot::Snapshot::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        self.run(|snapshot| snapshot.get(key))
    }

    /// As [`snapshot::Snapshot::scan`], entry by entry.
    pub fn scan(&self, keys: impl Into<Keys>) -> Iter<Entries> {
        Iter { stream: Box::pin(self.snapshot.scan(keys).stream()), runtime: self.runtime.clone() }
    }

    /// As [`snapshot::Snapshot::count`].
    pub fn count(&self, keys: impl Into<Keys>) -> Result<Totals> {
        self.run(|snapshot| snapshot.count(keys))
    }

    /// As [`snapshot::Snapshot::count_by`].
    pub fn count_by(&self, prefix: impl AsRef<[u8]>, separator: impl AsRef<[u8]>) -> Result<BTreeMap<Bytes, Totals>> {
        self.run(|snapshot| snapshot.count_by(prefix, separator))
    }

    /// As [`snapshot::Snapshot::map_reduce`]. The closures run on the client's thread, so they must not block.
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> Result<Option<T>> {
        self.run(|snapshot| snapshot.map_reduce(keys, map, reduce))
    }

    /// As [`snapshot::Snapshot::close`].
    pub fn close(&self) -> Result<()> {
        self.run(|snapshot| snapshot.close())
    }
}

/// One run of a transaction's closure. It dereferences to the [async one](interactive::Txn), whose writes never wait.
#[derive(Debug)]
pub struct Txn {
    txn: Arc<interactive::Txn>,
    runtime: Runtime,
}

impl Txn {
    /// As [`interactive::Txn::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        // The closure runs within `block_on`, which does not nest. So the background thread reads.
        let txn = self.txn.clone();
        let key = key.as_ref().to_vec();
        let (answer, answered) = mpsc::channel();
        self.runtime.handle.spawn(async move { answer.send(txn.get(key).await).is_ok() });
        answered.recv().unwrap_or_else(|_| Err(Error::not_applied(ErrorKind::Internal, "the read has panicked")))
    }

    /// As [`interactive::Txn::get_json`].
    #[cfg(feature = "json")]
    pub fn get_json<T: serde::de::DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        self.get(&key)?.map(|entry| super::json::decode(Some(key.as_ref()), &entry.value)).transpose()
    }
}

impl Deref for Txn {
    type Target = interactive::Txn;

    fn deref(&self) -> &Self::Target {
        &self.txn
    }
}

/// A lock that is held. It dereferences to the [async guard](guard::LockGuard), for its token and for fences.
///
/// Dropping it releases the lock in the background. If the client ends right afterwards, call [`Client::close`].
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    guard: guard::LockGuard,
    runtime: Runtime,
}

impl LockGuard {
    /// As [`guard::LockGuard::release`].
    pub fn release(self) -> Result<()> {
        self.runtime.handle.block_on(self.guard.release())
    }
}

impl Deref for LockGuard {
    type Target = guard::LockGuard;

    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

/// A Tokio runtime on a thread of its own, which ends with the last clone.
#[derive(Clone, Debug)]
struct Runtime {
    handle: Handle,
    _alive: Arc<oneshot::Sender<()>>,
}

impl Runtime {
    fn start() -> Result<Self> {
        let refused = |error: io::Error| {
            Error::not_applied(ErrorKind::Overloaded, format!("the client's thread can't start: {error}"))
        };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(refused)?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel();
        thread::Builder::new()
            .name("kv-client".to_owned())
            .spawn(move || runtime.block_on(dropped))
            .map_err(refused)?;
        Ok(Self { handle, _alive: Arc::new(alive) })
    }
}
