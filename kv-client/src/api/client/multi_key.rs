//! Client methods for key ranges, transactions and locks.

use futures_util::FutureExt;

use super::Client;
use crate::{
    api::operations::{
        lock::{Lock, election::Election},
        scan::Scan,
        transaction::{
            Transact, Transaction,
            interactive::{Interactive, Txn},
        },
        watch::Watch,
    },
    model::{
        error::{Error, Result},
        keys::{KeyOrKeys, Keys},
    },
};

impl Client {
    /// Scans a range of keys in byte order. Awaiting the scan collects all entries, while [`Scan::stream`] yields them
    /// one at a time using bounded memory.
    ///
    /// A key that exists for the whole duration of the scan is returned exactly once. Each entry was current at some
    /// point during the scan, but not necessarily at the same point as the others. For a consistent view, scan a
    /// [snapshot](Client::snapshot).
    ///
    /// A range within a single hash tag is read from one shard. Any other range is read from all shards.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// for key in ["a", "b", "c", "d"] {
    ///     client.put(key, "1").await?;
    /// }
    /// let last = client.scan("a".."d").reverse().limit(2).await?;
    /// assert_eq!(last.iter().map(|entry| &entry.key).collect::<Vec<_>>(), ["c", "b"]);
    ///
    /// let mut entries = client.scan(..).stream();
    /// while let Some(entry) = entries.next().await {
    ///     println!("{:?}", entry?.key);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::get`]. An unavailable shard causes an error, never a truncated result. To resume after an
    /// error, start a new scan [after](Scan::after) the last key received.
    pub fn scan(&self, keys: impl Into<Keys>) -> Scan {
        Scan::new(self.backend.clone(), keys.into())
    }

    /// Scans the keys that start with `prefix`. See [`Client::scan`] for details.
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.scan(Keys::prefix(prefix))
    }

    /// Watches a key or a key range for changes. Awaiting the result returns once the watch is established, and every
    /// later change is then delivered.
    ///
    /// Changes to a key are delivered exactly once and in order, even across node failures, replica moves and shard
    /// splits. There is no ordering between changes on different shards. If the cluster no longer has the changes that
    /// the watch needs, the watch yields [`Event::HistoryLost`](crate::Event::HistoryLost). If an unreachable replica
    /// may still have those changes, the watch first waits 30 s for that replica to come back. A consumer that only
    /// needs the latest state of each key should set [`Watch::catch_up`], so that it can resume after a day offline.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::Event;
    ///
    /// let mut watching = client.watch_prefix("config/").await?;
    /// client.put("config/colour", "green").await?;
    /// while let Some(event) = watching.next().await {
    ///     match event {
    ///         Ok(Event::Put(entry)) if entry.value == "green" => break,
    ///         Ok(_) => {}
    ///         // Don't use `?` here: the watch resumes after an outage, and the loop exits if it can't.
    ///         Err(error) => eprintln!("{error}"),
    ///     }
    /// }
    /// // Save the token to resume later, possibly in another process.
    /// let saved = watching.token().to_string();
    /// let watching = client.watch_prefix("config/").after(saved.parse()?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the range is empty, or if the resume token belongs to different keys or a different
    /// cluster. Otherwise, same as [`Client::get`]. See [`Watching`](crate::Watching) for errors that occur after the
    /// watch has started.
    pub fn watch(&self, keys: impl KeyOrKeys) -> Watch {
        Watch::new(self.backend.clone(), KeyOrKeys::keys_of(keys))
    }

    /// Watches the keys that start with `prefix`. See [`Client::watch`] for details.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        self.watch(Keys::prefix(prefix))
    }

    /// Runs a transaction in a single request. If all of its requirements (preconditions) are met, its reads and then
    /// its writes are executed atomically. Otherwise it has no effect. Transactions always use `Durability::Sync`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::{ErrorKind, Transaction};
    ///
    /// let sign_up = Transaction::new().require_absent("{ada}.name").put("{ada}.name", "Ada").put("{ada}.plan", "free");
    /// assert_eq!(client.transact(sign_up.clone()).await?.revisions.len(), 2);
    /// let error = client.transact(sign_up).await.unwrap_err();
    /// assert_eq!((error.kind(), error.key()), (ErrorKind::Conflict, Some(&b"{ada}.name"[..])));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// * `Conflict` if a requirement is not met. [`Error::key`] and [`Error::current`] describe one failed requirement.
    /// * `Conflict` if all requirements are met, but an increment would violate its
    ///   [bounds](Transaction::increment_within), or the key of a [`Transaction::put_keeping_ttl`] is absent.
    /// * `Timeout` if other transactions keep this transaction's keys locked until the deadline.
    /// * `Invalid` if the transaction violates the rules of [`Transaction`].
    ///
    /// Other errors are the same as for [`Client::put`].
    pub fn transact(&self, transaction: Transaction) -> Transact {
        Transact::new(self.backend.clone(), transaction)
    }

    /// Runs a closure as a transaction and returns its result. The closure reads and writes through the [`Txn`] that it
    /// receives. The writes are committed atomically, and only if none of the keys that were read has changed. If one
    /// has, the closure is retried until the deadline. The keys must follow the rules of [`Transaction`]. To also get
    /// the revisions of the writes, add [`Interactive::with_commit`].
    ///
    /// Only calls on the [`Txn`] are part of the transaction. A [scan](Client::scan) inside the closure doesn't see the
    /// closure's writes, and the commit doesn't check whether the scanned keys have changed.
    ///
    /// Calls of this client and its clones that conflict over a key take turns, roughly in the order in which they
    /// started. Conflicts with other clients are retried after a random backoff. Quick and slow calls queue separately,
    /// based on how long their first attempt took. If quick calls keep changing a key, a slow call can therefore
    /// conflict on every attempt until it times out. Calls that don't write the key never wait for a turn.
    ///
    /// The closure may run several times and should have no side effects. An attempt that ends up being retried may
    /// read an inconsistent state. For a closure with its own error type, use [`Client::try_transaction`].
    ///
    /// Write the closure as `async |txn| ..`, without `move`, so that each attempt borrows what it needs. If you need
    /// to give each attempt an owned value, or to count the attempts, use a plain closure that does so and then returns
    /// an `async` block: `|txn| { runs += 1; let name = name.clone(); async move { .. } }`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.put("{docs}/draft", "text").await?;
    /// let was_moved = client.transaction(async |txn| {
    ///     let Some(draft) = txn.get("{docs}/draft").await? else { return Ok(false) };
    ///     txn.put("{docs}/final", draft.value);
    ///     txn.delete("{docs}/draft");
    ///     Ok(true)
    /// });
    /// assert!(was_moved.await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the closure's error, or any error of [`Client::transact`]. Fails with `Conflict` only if a retry
    /// wouldn't help:
    ///
    /// * The lock used as a [fence](Txn::fence) was lost, or an [acknowledgement](Txn::ack) came too late.
    /// * An increment would violate its [bounds](Txn::increment_within).
    /// * The key of a [`Txn::put_keeping_ttl`] is absent.
    ///
    /// If every attempt loses to another writer until the deadline, the call fails with `Timeout` and nothing was
    /// written. The closure is not retried after a commit with an unknown outcome.
    pub fn transaction<'a, T, Run>(&self, body: impl FnMut(Txn) -> Run + Send + 'a) -> Interactive<'a, T>
    where
        Run: Future<Output = Result<T>> + Send + 'a,
    {
        self.try_transaction(body)
    }

    /// Like [`Client::transaction`], but the closure has its own error type. Client errors are converted to that type,
    /// as with `?`.
    ///
    /// An error from the closure aborts the transaction without writing anything. However, if the closure read several
    /// keys and one of them has since changed, the closure is retried instead, because inconsistent reads may have
    /// caused the error.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// type Failed = Box<dyn std::error::Error + Send + Sync>;
    ///
    /// let sold = client.try_transaction(async |txn| {
    ///     let seat = txn.get("{show}/free/12").await?.ok_or("the seat is taken")?;
    ///     txn.delete("{show}/free/12");
    ///     txn.put("{show}/sold/12", seat.value);
    ///     Ok::<_, Failed>(())
    /// });
    /// assert_eq!(sold.await.unwrap_err().to_string(), "the seat is taken");
    /// # }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::transaction`].
    pub fn try_transaction<'a, T, E, Run>(&self, mut body: impl FnMut(Txn) -> Run + Send + 'a) -> Interactive<'a, T, E>
    where
        E: From<Error>,
        Run: Future<Output = std::result::Result<T, E>> + Send + 'a,
    {
        Interactive::new(self.backend.clone(), Box::new(move |txn| body(txn).boxed()))
    }

    /// Acquires a distributed lock, waiting while someone else holds it. The lock is stored at the key `name`. A
    /// background task renews it until the guard is released or dropped. If the holder dies, the lock becomes free when
    /// its time to live expires. Waiters are not served in any particular order, and the lock is not reentrant: a
    /// holder that locks it again waits for itself.
    ///
    /// **The lock alone is only advisory.** A holder can stall, lose the lock to someone else, and then resume and
    /// write anyway. Use [`Put::fence`](crate::Change::fence) or [`Transaction::fence`] to make the store reject such
    /// writes. External systems can do the same by checking the [fencing token](crate::LockGuard::token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// let guard = client.lock("{report}.lock").wait(Duration::from_mins(1)).await?;
    /// client.put("{report}.text", "all is well").fence(&guard).await?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Conflict` if the lock is still held by someone else when the [wait](Lock::wait) expires. Transient
    /// errors are retried during the wait, and the last one is returned when the wait expires. After an error with an
    /// unknown outcome, the lock may stay taken without a holder until its time to live expires. Other errors are the
    /// same as for [`Client::put`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
        Lock::new(self.backend.clone(), name.as_ref())
    }

    /// Returns a handle for the leader election called `name`. The election is backed by the [lock](Client::lock) of
    /// the same name, whose holder is the leader.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let election = client.election("scheduler");
    /// let leadership = election.campaign("host1:8080").await?;
    /// assert_eq!(election.leader().await?.expect("there is one").value, "host1:8080");
    /// leadership.release().await?;
    /// assert_eq!(election.leader().await?, None);
    /// # Ok(()) }
    /// ```
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election::new(self.backend.clone(), name.as_ref())
    }
}
