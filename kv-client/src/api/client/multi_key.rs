//! The methods of the client for ranges of keys, transactions and locks.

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
    /// Reads a range of keys in byte order. `.await` collects all entries; [`Scan::stream`] gives them one by one, in
    /// bounded memory.
    ///
    /// A key that exists during the whole scan comes exactly once. Each entry was current at some moment of the scan, but
    /// not all at the same moment: for that, scan a [snapshot](Client::snapshot).
    ///
    /// A range within one hash tag asks one shard, and every other range asks all.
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
    /// As [`Client::get`]. A shard that does not answer is an error, never a shorter scan. To go on after an error, scan
    /// again [after](Scan::after) the last key that came.
    pub fn scan(&self, keys: impl Into<Keys>) -> Scan {
        Scan::new(self.backend.clone(), keys.into())
    }

    /// Reads the keys that begin with these bytes. Otherwise the same as [`Client::scan`].
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        self.scan(Keys::prefix(prefix))
    }

    /// Follows the changes of one key, or of a range. `.await` returns once the watch has started: every later change will come.
    ///
    /// Each change of a key comes once and in order, also over failures of nodes, moves and splits. Changes of different
    /// shards are not ordered against each other. If the cluster no longer has the changes that the watch needs,
    /// [`Event::HistoryLost`](crate::Event::HistoryLost) says so.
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
    ///         // Not `?`: the watch goes on after an outage, and the loop ends if it can't.
    ///         Err(error) => eprintln!("{error}"),
    ///     }
    /// }
    /// // Store the token to go on later, also in another process.
    /// let saved = watching.token().to_string();
    /// let watching = client.watch_prefix("config/").after(saved.parse()?).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the range is empty, or the token is that of other keys or another cluster; otherwise as
    /// [`Client::get`]. [`Watching`](crate::Watching) describes the errors after the start.
    pub fn watch(&self, keys: impl KeyOrKeys) -> Watch {
        Watch::new(self.backend.clone(), KeyOrKeys::keys_of(keys))
    }

    /// Follows the keys that begin with these bytes. Otherwise the same as [`Client::watch`].
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        self.watch(Keys::prefix(prefix))
    }

    /// Runs a transaction in one request. If all its requirements hold, its keys are read and then written, at one moment.
    /// Otherwise nothing happens. It is always sync.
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
    /// `Conflict` if a requirement does not hold: [`Error::key`] and [`Error::current`] describe such a one.
    /// `Timeout` if other transactions hold its keys until the deadline.
    /// `Invalid` if the transaction breaks a rule of [`Transaction`]. Otherwise as [`Client::put`].
    pub fn transact(&self, transaction: Transaction) -> Transact {
        Transact::new(self.backend.clone(), transaction)
    }

    /// Runs a closure as a transaction, and returns its result. The closure reads and writes through its [`Txn`]. All writes
    /// take effect at one moment, and only if no key that it read has changed. Otherwise the closure runs again after a
    /// random pause, until the deadline. The keys keep to the rules of [`Transaction`].
    ///
    /// The closure may run several times and should have no side effects. A run that will be repeated may see keys of
    /// different moments. Write it as `async |txn| ..`, without `move`: each run borrows what it needs. For a closure with
    /// errors of its own, use [`Client::try_transaction`]. To move a value in or to count the runs, do that before the
    /// `async` block: `|txn| { runs += 1; let name = name.clone(); async move { .. } }`.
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
    /// Those of the closure and of [`Client::transact`]. `Conflict` only if the lock of a [fence](Txn::fence) is lost. If
    /// other writers win every time until the deadline, the error is `Timeout`, and nothing was written. After a commit with
    /// an unknown outcome the closure does not run again.
    pub fn transaction<'a, T, Run>(&self, body: impl FnMut(Txn) -> Run + Send + 'a) -> Interactive<'a, T>
    where
        Run: Future<Output = Result<T>> + Send + 'a,
    {
        self.try_transaction(body)
    }

    /// The same as [`Client::transaction`], with the closure's own error type. Errors of the client are converted to it, as
    /// by `?`. The closure's error ends the transaction, and nothing is written. But if the closure has read several keys
    /// and one has changed meanwhile, the closure runs again: its error may stem from a state that never existed.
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
    /// As [`Client::transaction`].
    pub fn try_transaction<'a, T, E, Run>(&self, mut body: impl FnMut(Txn) -> Run + Send + 'a) -> Interactive<'a, T, E>
    where
        E: From<Error>,
        Run: Future<Output = std::result::Result<T, E>> + Send + 'a,
    {
        Interactive::new(self.backend.clone(), Box::new(move |txn| body(txn).boxed()))
    }

    /// Takes a lock, and waits as long as another holds it. The lock is the key `name`. A task of the client renews it until
    /// the guard is released or dropped. If the holder dies, the lock is free after its time to live. Waiters are not served
    /// in any order, and a holder that asks again waits for itself.
    ///
    /// **A lock alone is advice.** A holder may be paused until its lock has gone to another, and write afterwards. With
    /// [`Transaction::fence`](crate::Transaction::fence) the store refuses such a write. Other systems can compare the
    /// [token](crate::LockGuard::token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::Transaction;
    /// use std::time::Duration;
    ///
    /// let guard = client.lock("{report}.lock").wait(Duration::from_secs(60)).await?;
    /// client.transact(Transaction::new().fence(&guard).put("{report}.text", "all is well")).await?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Conflict` if another still holds the lock when the [wait](Lock::wait) ends. Failures that may pass are retried
    /// during the wait, and the last one is returned at its end. After an unknown outcome the lock may be taken for its time
    /// to live, without a holder. Otherwise as [`Client::put`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Lock {
        Lock::new(self.backend.clone(), name.as_ref())
    }

    /// The election with this name. It is the [lock](Client::lock) of that name, and the leader is the lock's holder.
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
