//! A local copy of the keys under a prefix, which a background task keeps up to date from a watch.
//!
//! Invariant: readers never see a partial listing. The task builds each listing separately, and swaps it in once it is
//! complete. The changes of a catch-up are also published together, unless it is very long or large.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch::{Receiver, Sender, channel},
    time::Instant,
};

use super::{
    client::Client,
    operations::{
        Call,
        watch::{Event, Watch, Watching},
    },
};
use crate::model::{
    error::{Error, ErrorKind, Result},
    types::Entry,
};

/// The default for [`WatchMap::bytes_max`].
const BYTES_MAX_DEFAULT: usize = 256 << 20;
/// Overhead in bytes that each entry adds to the map's size, on top of its key and value.
const ENTRY_BYTES: usize = 128;
/// Time after which the changes of an unfinished catch-up are published anyway. One slow shard must not hold back the
/// changes of all others.
const COLLECTION_TIME_MAX: Duration = Duration::from_secs(10);

impl Client {
    /// Maintains a local copy of the keys under `prefix`. Awaiting the result completes once all existing keys are
    /// loaded.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let mut config = client.watched_map("config/").await?;
    /// client.put("config/colour", "green").await?;
    /// config.changed().await?;
    /// assert_eq!(config.get("config/colour").expect("it has come").text()?, "green");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the entries exceed [`WatchMap::bytes_max`]. Other errors are the same as for
    /// [`Client::watch`].
    pub fn watched_map(&self, prefix: impl AsRef<[u8]>) -> WatchMap {
        WatchMap { watch: self.watch_prefix(prefix).initial().catch_up(), bytes_max: BYTES_MAX_DEFAULT }
    }
}

/// A builder for a [`WatchedMap`], created by [`Client::watched_map`].
#[derive(Debug)]
#[must_use = "nothing is watched until it is awaited"]
pub struct WatchMap {
    watch: Watch,
    bytes_max: usize,
}

impl WatchMap {
    /// Sets the maximum size of the map in bytes (256 MiB by default). If the map grows larger, it stops updating and
    /// reports `Invalid`. Each entry counts as its key and value plus 128 bytes. While the map reloads all keys or
    /// catches up, it can temporarily use up to three times this size.
    pub fn bytes_max(mut self, bytes_max: usize) -> Self {
        self.bytes_max = bytes_max;
        self
    }
}

impl IntoFuture for WatchMap {
    type Output = Result<WatchedMap>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (published, mut state) = channel(State::default());
            let mut watching = self.watch.await?;
            let mut copier =
                Copier { published, listing: Some(Contents::default()), collected: None, bytes_max: self.bytes_max };
            while copier.listing.is_some() {
                copier.apply_event(watching.next().await.ok_or_else(watch_stopped_error)??)?;
            }
            state.mark_unchanged();
            tokio::spawn(copier.follow(watching));
            Ok(WatchedMap { state })
        })
    }
}

/// A local, automatically updated copy of the keys under a prefix. All clones share one watch, which is cancelled when
/// the last clone is dropped.
///
/// The map keeps its previous entries during an outage, and while it reloads all keys after losing history. It lags
/// behind the cluster, even for this client's own writes, and the writes of a transaction appear one at a time.
///
/// After a long outage, the map [catches up](Watch::catch_up) on only the keys that changed. The changes of a catch-up
/// appear together, unless it takes more than about 10 seconds or exceeds [`WatchMap::bytes_max`].
#[derive(Clone)]
pub struct WatchedMap {
    state: Receiver<State>,
}

impl fmt::Debug for WatchedMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedMap")
            .field("keys", &self.snapshot().len())
            .field("error", &self.error())
            .finish_non_exhaustive()
    }
}

impl WatchedMap {
    /// Returns the entry for `key`, which must be the full key including the prefix.
    #[must_use]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Entry> {
        self.state.borrow().contents.entries.get(key.as_ref()).cloned()
    }

    /// Returns a snapshot of all current entries. The map is copy-on-write: if the snapshot is still alive at the next
    /// change, that change clones the map.
    #[must_use]
    pub fn snapshot(&self) -> Arc<BTreeMap<Bytes, Entry>> {
        self.state.borrow().contents.entries.clone()
    }

    /// Waits until the map has changed since it was created, or since this method last returned. Multiple changes may
    /// be coalesced into one notification.
    ///
    /// # Errors
    /// Only fails if the map has permanently stopped updating, with `Denied`, or with `Invalid` if it grew too large.
    pub async fn changed(&mut self) -> Result<()> {
        self.state.changed().await.map_err(|_| self.error().unwrap_or_else(watch_stopped_error))
    }

    /// Returns the reason the map may be stale, if any: its watch has terminated, or has been failing for about 30
    /// seconds.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        let error = self.state.borrow().error.clone();
        error.or_else(|| self.state.has_changed().is_err().then(watch_stopped_error))
    }
}

fn watch_stopped_error() -> Error {
    Error::not_applied(ErrorKind::Invalid, "the map's watch stopped when its runtime shut down; make a new map")
}

#[derive(Debug, Default)]
struct State {
    contents: Contents,
    error: Option<Error>,
}

#[derive(Debug, Default)]
struct Contents {
    entries: Arc<BTreeMap<Bytes, Entry>>,
    bytes: usize,
}

impl Contents {
    /// Inserts or removes an entry, and returns the new total size in bytes.
    fn set(&mut self, key: &[u8], entry: Option<Entry>) -> usize {
        let bytes = |entry: &Entry| key.len() + entry.value.len() + ENTRY_BYTES;
        self.bytes += entry.as_ref().map_or(0, bytes);
        let entries = Arc::make_mut(&mut self.entries);
        let old = match entry {
            // Copy the key and value, or one small entry would keep its whole response buffer alive.
            Some(entry) => entries
                .insert(Bytes::copy_from_slice(key), Entry { value: Bytes::copy_from_slice(&entry.value), ..entry }),
            None => entries.remove(key),
        };
        self.bytes -= old.as_ref().map_or(0, bytes);
        self.bytes
    }
}

/// The changes that a catch-up has delivered, and that are not published yet.
struct Collected {
    changes: Vec<(Bytes, Option<Entry>)>,
    bytes: usize,
    began: Instant,
}

impl Collected {
    fn new() -> Self {
        Self { changes: Vec::new(), bytes: 0, began: Instant::now() }
    }
}

struct Copier {
    published: Sender<State>,
    /// The new copy of the map that is being built while the watch lists all existing keys. `None` if no listing is in
    /// progress.
    listing: Option<Contents>,
    /// `None` if no catch-up is in progress.
    collected: Option<Collected>,
    bytes_max: usize,
}

impl Copier {
    async fn follow(mut self, mut watching: Watching) {
        loop {
            let event = tokio::select! {
                event = watching.next() => event,
                () = self.published.closed() => None,
            };
            match event {
                Some(Ok(event)) => match self.apply_event(event) {
                    Ok(()) if self.listing.is_some() => {}
                    Ok(()) => self.set_error(None),
                    Err(error) => return self.set_error(Some(error)),
                },
                Some(Err(error)) => self.set_error(Some(error)),
                None => return,
            }
        }
    }

    fn apply_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Put(new) | Event::Exists(new) => {
                self.set(new.key, Some(Entry { value: new.value, revision: new.revision }))?
            }
            Event::Delete { key, .. } | Event::Expired { key, .. } => self.set(key, None)?,
            Event::HistoryLost => {
                self.listing = Some(Contents::default());
                self.collected = None;
            }
            Event::Synced => {
                if let Some(contents) = self.listing.take() {
                    self.published.send_replace(State { contents, error: None });
                }
            }
            Event::CatchingUp => _ = self.collected.get_or_insert_with(Collected::new),
            Event::CaughtUp => self.publish_collected(self.bytes_max)?,
            Event::Progress(_) => {}
        }

        let is_due = |held: &Collected| held.bytes > self.bytes_max || held.began.elapsed() >= COLLECTION_TIME_MAX;
        if self.collected.as_ref().is_some_and(is_due) {
            // A catch-up is in key order, so new keys may arrive before the deletes that free their space.
            self.publish_collected(self.bytes_max.saturating_mul(2))?;
            self.collected = Some(Collected::new());
        }
        Ok(())
    }

    fn set(&mut self, key: Bytes, entry: Option<Entry>) -> Result<()> {
        let mut bytes = 0;
        match (&mut self.listing, &mut self.collected) {
            (Some(listing), _) => bytes = listing.set(&key, entry),
            (None, Some(collected)) => {
                collected.bytes += key.len() + entry.as_ref().map_or(0, |entry| entry.value.len()) + ENTRY_BYTES;
                collected.changes.push((key, entry));
            }
            (None, None) => self.published.send_modify(|state| bytes = state.contents.set(&key, entry)),
        }
        self.check_size(bytes, self.bytes_max)
    }

    /// Publishes the collected changes as one update, and stops collecting. Fails if the map exceeds `limit` bytes.
    fn publish_collected(&mut self, limit: usize) -> Result<()> {
        let changes = self.collected.take().map_or_default(|collected| collected.changes);
        let mut bytes = 0;
        self.published.send_if_modified(|state| {
            let is_modified = !changes.is_empty();
            for (key, entry) in changes {
                state.contents.set(&key, entry);
            }
            bytes = state.contents.bytes;
            is_modified
        });
        self.check_size(bytes, limit)
    }

    fn check_size(&self, bytes: usize, limit: usize) -> Result<()> {
        if bytes > limit {
            let message = format!("the watched keys exceed {} bytes; raise `bytes_max`", self.bytes_max);
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        Ok(())
    }

    /// Sets or clears the error that a `WatchedMap` reports. Readers are not notified, since no entry changes.
    fn set_error(&self, error: Option<Error>) {
        self.published.send_if_modified(|state| {
            state.error = error;
            false
        });
    }
}
