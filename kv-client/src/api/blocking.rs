//! A blocking client for programs that don't use async.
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
//! A background thread drives the connections and renews locks and registrations, even between calls. It exits once the
//! last clone of the client and all its iterators, snapshots, guards and registrations have been dropped.
//!
//! Each method has the same guarantees and errors as the async method of the same name.
//!
//! # Panics
//! Calls panic inside an async task, where they would block the executor thread, and inside the closure of an update or
//! a transaction.

use std::{
    collections::BTreeMap,
    io,
    ops::Deref,
    pin::Pin,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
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
        transaction::{Committed, Transaction, interactive, scan::TxnScan},
        update::Next,
        watch::Watching,
    },
    registration,
};
use crate::model::{
    error::{Error, ErrorKind, Result},
    keys::{KeyOrKeys, Keys},
    types::{Entry, KeyEntry, Receipt},
    value::IntoValue,
};

/// A blocking client. It is cheap to clone and can be used from multiple threads concurrently.
#[derive(Clone, Debug)]
pub struct Client {
    client: AsyncClient,
    runtime: Runtime,
}

impl Client {
    /// Connects to a cluster with default settings. See [`AsyncClient::connect`].
    pub fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::connect_with(AsyncClient::builder().url(url.as_ref())?)
    }

    /// Connects to a cluster with the settings in `builder`. See [`ClientBuilder::connect`].
    pub fn connect_with(builder: ClientBuilder) -> Result<Self> {
        let runtime = Runtime::start()?;
        Ok(Self { client: runtime.handle.block_on(builder.connect())?, runtime })
    }

    /// Wraps an async client created by [`ClientBuilder::connect_lazy`] or by a [`MemoryKv`](crate::testing::MemoryKv).
    ///
    /// # Errors
    /// Fails with `Overloaded` if the process can't create another thread or file descriptor.
    pub fn new(client: AsyncClient) -> Result<Self> {
        Ok(Self { client, runtime: Runtime::start()? })
    }

    /// Runs any call on the async client and blocks until the call completes. Some calls return a value that relies on
    /// background tasks, such as a watched map. Keep this client alive for as long as you use such a value.
    pub fn run<'a, Call: IntoFuture>(&'a self, call: impl FnOnce(&'a AsyncClient) -> Call) -> Call::Output {
        self.runtime.handle.block_on(async { call(&self.client).await })
    }

    /// Returns a client that sees only the keys that start with `prefix`. See [`AsyncClient::prefixed`].
    pub fn prefixed(&self, prefix: impl AsRef<[u8]>) -> Result<Self> {
        Ok(Self { client: self.client.prefixed(prefix)?, runtime: self.runtime.clone() })
    }

    /// Converts any stream returned by the async client into a blocking iterator.
    pub fn iterate<S: Stream>(&self, stream: S) -> Iter<S> {
        Iter { stream: Box::pin(stream), runtime: self.runtime.clone() }
    }

    /// Blocks until dropped lock guards and topic consumers have finished releasing their locks and messages in the
    /// background. See [`AsyncClient::close`].
    pub fn close(&self) -> Result<()> {
        self.run(AsyncClient::close)
    }

    /// Checks that every shard that stores keys has a quorum. See [`AsyncClient::ready`]. A user who may read only some
    /// keys must name a prefix, as in `client.run(|client| client.ready().prefix("shop/"))`.
    pub fn ready(&self) -> Result<()> {
        self.run(AsyncClient::ready)
    }

    /// Reads a key, returning `None` if it doesn't exist. See [`AsyncClient::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        self.run(|client| client.get(key))
    }

    /// Writes a value to a key. See [`AsyncClient::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Result<Receipt> {
        self.run(|client| client.put(key, value))
    }

    /// Writes a copy of a borrowed value to a key. See [`AsyncClient::put_copy`].
    pub fn put_copy(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Receipt> {
        self.run(|client| client.put_copy(key, value))
    }

    /// Deletes a key. See [`AsyncClient::delete`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt> {
        self.run(|client| client.delete(key))
    }

    /// Adds `by` to a counter and returns the new value. See [`AsyncClient::increment`]. To set a bound, use
    /// `client.run(|client| client.increment("stock", -1).at_least(0))`.
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        self.run(|client| client.increment(key, by))
    }

    /// Updates a key based on its current entry, using compare-and-set. See [`AsyncClient::update`].
    pub fn update<N: Into<Next>>(
        &self,
        key: impl AsRef<[u8]>,
        decide: impl FnMut(Option<&Entry>) -> N + Send,
    ) -> Result<Option<Entry>> {
        self.run(|client| client.update(key, decide))
    }

    /// Returns an iterator over the entries in a key range. See [`AsyncClient::scan`].
    pub fn scan(&self, keys: impl Into<Keys>) -> Iter<Entries> {
        self.iterate(self.client.scan(keys).stream())
    }

    /// Opens a point-in-time snapshot of a key range. See [`AsyncClient::snapshot`].
    pub fn snapshot(&self, keys: impl Into<Keys>) -> Result<Snapshot> {
        Ok(Snapshot { snapshot: self.run(|client| client.snapshot(keys))?, runtime: self.runtime.clone() })
    }

    /// Watches a key or a key range, and returns an iterator over the changes. See [`AsyncClient::watch`].
    pub fn watch(&self, keys: impl KeyOrKeys) -> Result<Iter<Watching>> {
        self.run(|client| client.watch(keys)).map(|watching| self.iterate(watching))
    }

    /// Runs a transaction in a single request. See [`AsyncClient::transact`].
    pub fn transact(&self, transaction: Transaction) -> Result<Committed> {
        self.run(|client| client.transact(transaction))
    }

    /// Runs a synchronous closure as a transaction. See [`AsyncClient::transaction`].
    pub fn transaction<T: Send>(&self, body: impl FnMut(Txn) -> Result<T> + Send) -> Result<T> {
        self.try_transaction(body)
    }

    /// Runs a synchronous closure with its own error type as a transaction. See [`AsyncClient::try_transaction`].
    pub fn try_transaction<T: Send, E: From<Error> + Send>(
        &self,
        mut body: impl FnMut(Txn) -> std::result::Result<T, E> + Send,
    ) -> std::result::Result<T, E> {
        let body = |txn| std::future::ready(body(Txn { txn: Arc::new(txn), runtime: self.runtime.clone() }));
        self.run(|client| client.try_transaction(body))
    }

    /// Acquires a distributed lock, blocking until it is available. See [`AsyncClient::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Result<LockGuard> {
        Ok(LockGuard { guard: self.run(|client| client.lock(name))?, runtime: self.runtime.clone() })
    }

    /// Writes a key that exists for as long as the returned handle is alive, and expires `ttl` after the process dies.
    /// See [`AsyncClient::register`].
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl IntoValue, ttl: Duration) -> Result<Registration> {
        let registration = self.run(|client| client.register(key, value).ttl(ttl))?;
        Ok(Registration { registration, runtime: self.runtime.clone() })
    }
}

/// A blocking iterator over an async stream. It dereferences to the stream, which gives access to methods such as
/// [`Watching::token`].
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

/// A point-in-time view of a key range, with the same guarantees as the [async snapshot](snapshot::Snapshot).
///
/// Dropping the snapshot closes it in the background. If the client shuts down right afterwards, call
/// [`Snapshot::close`] instead.
#[derive(Clone, Debug)]
#[must_use = "the snapshot is closed when it is dropped"]
pub struct Snapshot {
    snapshot: snapshot::Snapshot,
    runtime: Runtime,
}

impl Snapshot {
    /// Runs any call on the async snapshot, with access to all its options, and blocks until it completes.
    pub fn run<'a, Call: IntoFuture>(&'a self, call: impl FnOnce(&'a snapshot::Snapshot) -> Call) -> Call::Output {
        self.runtime.handle.block_on(async { call(&self.snapshot).await })
    }

    /// Reads a key from the snapshot. See [`snapshot::Snapshot::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        self.run(|snapshot| snapshot.get(key))
    }

    /// Returns an iterator over the snapshot's entries in a key range. See [`snapshot::Snapshot::scan`].
    pub fn scan(&self, keys: impl Into<Keys>) -> Iter<Entries> {
        Iter { stream: Box::pin(self.snapshot.scan(keys).stream()), runtime: self.runtime.clone() }
    }

    /// Counts the snapshot's keys in a range. See [`snapshot::Snapshot::count`].
    pub fn count(&self, keys: impl Into<Keys>) -> Result<Totals> {
        self.run(|snapshot| snapshot.count(keys))
    }

    /// Counts the snapshot's keys under `prefix`, grouped by their prefix up to the next `separator`. See
    /// [`snapshot::Snapshot::count_by`].
    pub fn count_by(&self, prefix: impl AsRef<[u8]>, separator: impl AsRef<[u8]>) -> Result<BTreeMap<Bytes, Totals>> {
        self.run(|snapshot| snapshot.count_by(prefix, separator))
    }

    /// Maps the snapshot's entries in a range to values and reduces those to a single result. See
    /// [`snapshot::Snapshot::map_reduce`]. The closures run on the client's background thread, so they must not block.
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> Result<Option<T>> {
        self.run(|snapshot| snapshot.map_reduce(keys, map, reduce))
    }

    /// Closes the snapshot. See [`snapshot::Snapshot::close`].
    pub fn close(&self) -> Result<()> {
        self.run(|snapshot| snapshot.close())
    }
}

/// The handle for one attempt of a transaction's closure. It dereferences to the [async handle](interactive::Txn),
/// whose write methods never block.
#[derive(Debug)]
pub struct Txn {
    txn: Arc<interactive::Txn>,
    runtime: Runtime,
}

impl Txn {
    /// Reads a key within the transaction. See [`interactive::Txn::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let txn = self.txn.clone();
        let key = key.as_ref().to_vec();
        self.read(async move { txn.get(key).await })
    }

    /// Scans a range within the transaction. See [`interactive::Txn::scan`].
    pub fn scan(&self, keys: impl Into<Keys>) -> Result<Vec<KeyEntry>> {
        self.scan_with(keys, |scan| scan)
    }

    /// Scans the keys that start with `prefix` within the transaction. See [`interactive::Txn::scan`].
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyEntry>> {
        self.scan(Keys::prefix(prefix))
    }

    /// Scans a range within the transaction, with options: `txn.scan_with(keys, |scan| scan.reverse().limit(20))`.
    pub fn scan_with(&self, keys: impl Into<Keys>, options: impl FnOnce(TxnScan) -> TxnScan) -> Result<Vec<KeyEntry>> {
        self.read(options(self.txn.scan(keys)).into_future())
    }

    /// Counts the keys in a range within the transaction. See [`interactive::Txn::count`].
    pub fn count(&self, keys: impl Into<Keys>) -> Result<u64> {
        self.read(self.txn.count::<Keys>(keys.into()))
    }

    fn read<T: Send + 'static>(&self, read: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        // The closure runs inside `block_on`, which can't be nested, so do the read on the background thread.
        let (answer, answered) = mpsc::channel();
        self.runtime.handle.spawn(async move { answer.send(read.await).is_ok() });
        answered.recv().unwrap_or_else(|_| Err(Error::not_applied(ErrorKind::Internal, "the read panicked")))
    }

    /// Reads a key within the transaction and decodes its value from JSON. See [`interactive::Txn::get_json`].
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

/// A guard for a held lock. It dereferences to the [async guard](guard::LockGuard), which provides the fencing token
/// and can fence transactions and single writes: `client.run(|client| client.put(key, value).fence(&guard))`.
///
/// Dropping the guard releases the lock in the background. If the client shuts down right afterwards, call
/// [`Client::close`] first.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    guard: guard::LockGuard,
    runtime: Runtime,
}

impl LockGuard {
    /// Releases the lock and blocks until the release completes. See [`guard::LockGuard::release`].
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

/// A handle that keeps a key alive, with the same guarantees as the [async handle](registration::Registration).
///
/// Dropping the handle deletes the key in the background. If the client shuts down right afterwards, call
/// [`Client::close`] first.
#[derive(Debug)]
#[must_use = "the key is deleted when the registration is dropped"]
pub struct Registration {
    registration: registration::Registration,
    runtime: Runtime,
}

impl Registration {
    /// Returns the registered key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.registration.key()
    }

    /// Stops the renewals and blocks until the key is deleted. See [`registration::Registration::end`].
    pub fn end(self) -> Result<()> {
        self.runtime.handle.block_on(self.registration.end())
    }
}

/// A Tokio runtime on a dedicated thread. The thread exits when the last clone is dropped.
#[derive(Clone, Debug)]
struct Runtime {
    handle: Handle,
    _alive: Arc<oneshot::Sender<()>>,
}

impl Runtime {
    fn start() -> Result<Self> {
        let refused = |error: io::Error| {
            Error::not_applied(ErrorKind::Overloaded, format!("the client's thread can't start: {error}"))
                .with_source(error)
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
