//! A local copy of a prefix, which a task keeps up to date from a watch.
//!
//! Invariant: readers never see a listing that is under way. The task collects it aside, and swaps it in when it is whole.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use tokio::sync::watch::{Receiver, Sender, channel};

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

/// The default of [`WatchMap::bytes_max`].
const BYTES_MAX_DEFAULT: usize = 256 << 20;
/// An entry counts with so many bytes beside its key and value.
const ENTRY_BYTES: usize = 128;

impl Client {
    /// Keeps a local copy of the keys with a prefix. `.await` returns once it has them all.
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
    /// `Invalid` if the keys exceed [`WatchMap::bytes_max`]; otherwise as [`Client::watch`].
    pub fn watched_map(&self, prefix: impl AsRef<[u8]>) -> WatchMap {
        WatchMap { watch: self.watch_prefix(prefix).initial(), bytes_max: BYTES_MAX_DEFAULT }
    }
}

/// A [`WatchedMap`] that has not started yet; made by [`Client::watched_map`].
#[derive(Debug)]
#[must_use = "nothing is watched until it is awaited"]
pub struct WatchMap {
    watch: Watch,
    bytes_max: usize,
}

impl WatchMap {
    /// Sets the size above which the map stops following, with `Invalid`; 256 MiB by default. An entry counts with its key,
    /// its value and 128 bytes. After a loss of history, two copies exist for a while.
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
            let mut copier = Copier { published, listing: Some(Contents::default()), bytes_max: self.bytes_max };
            while copier.listing.is_some() {
                copier.take(watching.next().await.ok_or_else(ended)??)?;
            }
            state.mark_unchanged();
            tokio::spawn(copier.follow(watching));
            Ok(WatchedMap { state })
        })
    }
}

/// A local copy of the keys with a prefix. Its clones share one watch, which ends with the last of them.
///
/// During an outage, and while it reads all keys again after a loss of history, it keeps the entries that it had. It lags behind
/// the cluster, also behind this client's writes, and the writes of a transaction arrive one by one.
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
    /// The entry of a key, which includes the prefix.
    #[must_use]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Entry> {
        self.state.borrow().contents.entries.get(key.as_ref()).cloned()
    }

    /// All entries, as they are now. If the snapshot still exists at the next change, that change copies the map.
    #[must_use]
    pub fn snapshot(&self) -> Arc<BTreeMap<Bytes, Entry>> {
        self.state.borrow().contents.entries.clone()
    }

    /// Waits for a change since the start, or since this method last returned. Several changes may count as one.
    ///
    /// # Errors
    /// Only if the map has stopped following for good: `Denied`, or `Invalid` if it has grown too large.
    pub async fn changed(&mut self) -> Result<()> {
        self.state.changed().await.map_err(|_| self.error().unwrap_or_else(ended))
    }

    /// The reason why the copy may be out of date: the watch has ended, or has been failing for about 30 seconds.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        let error = self.state.borrow().error.clone();
        error.or_else(|| self.state.has_changed().is_err().then(ended))
    }
}

fn ended() -> Error {
    Error::not_applied(ErrorKind::Invalid, "the map's watch has ended with its runtime; make a new map")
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
    /// Writes or removes an entry, and returns the new size.
    fn set(&mut self, key: &[u8], entry: Option<Entry>) -> usize {
        let bytes = |entry: &Entry| key.len() + entry.value.len() + ENTRY_BYTES;
        self.bytes += entry.as_ref().map_or(0, bytes);
        let entries = Arc::make_mut(&mut self.entries);
        let old = match entry {
            // Without the copies, one small entry would keep the whole response alive in which it came.
            Some(entry) => entries
                .insert(Bytes::copy_from_slice(key), Entry { value: Bytes::copy_from_slice(&entry.value), ..entry }),
            None => entries.remove(key),
        };
        self.bytes -= old.as_ref().map_or(0, bytes);
        self.bytes
    }
}

struct Copier {
    published: Sender<State>,
    /// The entries of a listing that is under way.
    listing: Option<Contents>,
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
                Some(Ok(event)) => match self.take(event) {
                    Ok(()) if self.listing.is_some() => {}
                    Ok(()) => self.set_error(None),
                    Err(error) => return self.set_error(Some(error)),
                },
                Some(Err(error)) => self.set_error(Some(error)),
                None => return,
            }
        }
    }

    fn take(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Put(new) | Event::Exists(new) => {
                self.set(&new.key, Some(Entry { value: new.value, revision: new.revision }))?
            }
            Event::Delete { key, .. } | Event::Expired { key, .. } => self.set(&key, None)?,
            Event::HistoryLost => self.listing = Some(Contents::default()),
            Event::Synced => {
                if let Some(contents) = self.listing.take() {
                    self.published.send_replace(State { contents, error: None });
                }
            }
            Event::Progress(_) => {}
        }
        Ok(())
    }

    fn set(&mut self, key: &[u8], entry: Option<Entry>) -> Result<()> {
        let mut bytes = 0;
        match &mut self.listing {
            Some(listing) => bytes = listing.set(key, entry),
            None => self.published.send_modify(|state| bytes = state.contents.set(key, entry)),
        }
        if bytes > self.bytes_max {
            let message = format!("the watched keys have more than {} bytes; raise `bytes_max`", self.bytes_max);
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        Ok(())
    }

    /// Wakes no reader, because no entry changes.
    fn set_error(&self, error: Option<Error>) {
        self.published.send_if_modified(|state| {
            state.error = error;
            false
        });
    }
}
