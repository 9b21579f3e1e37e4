//! Python bindings for operations on key ranges: scans, counts, watches and watched maps.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use kv_client::{Count, Entries, Event, Keys, Scan, Watch, WatchToken, Watching};
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Consistency, Key, Text, Time, Unsigned},
    client::Client,
    connection::Resource,
    errors::{Error, Result},
    results::{Data, Entry, entry, key_entry},
    runtime::ProcessLocal,
    stream::{Item, Stream, with_timeout},
    waiter::Call,
};

/// A key range, given as a prefix and optional start and end keys within that prefix.
pub(crate) type Bounds = (Key, Option<Key>, Option<Key>);

pub(crate) fn keys_of((prefix, start, end): Bounds) -> Keys {
    narrowed(Keys::prefix(prefix.0), start, end)
}

pub(crate) fn narrowed(keys: Keys, start: Option<Key>, end: Option<Key>) -> Keys {
    keys.with(start, |keys, start| keys.from(start.0)).with(end, |keys, end| keys.to(end.0))
}

#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "they are the keyword arguments of the Python method")]
pub(crate) fn scan(
    client: &Client,
    bounds: Bounds,
    after: Option<Key>,
    reverse: bool,
    limit: Option<Unsigned>,
    keys_only: bool,
    consistency: Option<Consistency>,
    timeout: Option<Time>,
) -> Result<Stream> {
    let connection = client.connection()?;
    let scan = connection
        .client
        .scan(keys_of(bounds))
        .when(reverse, Scan::reverse)
        .when(keys_only, Scan::keys_only)
        .with(consistency, |scan, consistency| scan.consistency(consistency.0))
        .with(timeout, |scan, timeout| scan.deadline(timeout.0));
    Ok(Stream::start(&connection, None, items_of_scan(scan, after, limit)))
}

pub(crate) fn items_of_scan(
    scan: Scan,
    after: Option<Key>,
    limit: Option<Unsigned>,
) -> impl futures_util::Stream<Item = kv_client::Result<Item>> {
    let after = after.map_or_default(|key| key.0);
    let scanning = ResumableScan { scan, after, remaining: limit.map(|limit| limit.0), entries: None };
    stream::unfold(scanning, ResumableScan::next)
}

/// A scan that resumes after the last returned key when it hits a transient error. The Rust client's scan would stop at
/// the error.
struct ResumableScan {
    scan: Scan,
    after: Bytes,
    remaining: Option<u64>,
    entries: Option<Entries>,
}

impl ResumableScan {
    async fn next(mut self) -> Option<(kv_client::Result<Item>, Self)> {
        let rest = || self.scan.clone().after(&self.after).with(self.remaining, Scan::limit).stream();
        let found = self.entries.get_or_insert_with(rest).next().await?;

        match &found {
            Ok(found) => {
                self.after = found.key.clone();
                self.remaining = self.remaining.map(|left| left.saturating_sub(1));
            }
            Err(error) if error.may_pass() => self.entries = None,
            Err(_) => {}
        }
        Some((found.map(|found| Item::new(found.key.len() + found.value.len(), key_entry(found))), self))
    }
}

#[pyfunction]
pub(crate) fn count(
    client: &Client,
    bounds: Bounds,
    consistency: Option<Consistency>,
    timeout: Option<Time>,
) -> Result<Call> {
    let count =
        client.get()?.count(keys_of(bounds)).with(consistency, |count, consistency| count.consistency(consistency.0));
    Ok(totals(count, timeout))
}

pub(crate) fn totals(count: Count<'static>, timeout: Option<Time>) -> Call {
    let count = count.with(timeout, |count, timeout| count.deadline(timeout.0));
    Call::new(async {
        let totals = count.await?;
        Ok((totals.keys, totals.key_bytes, totals.value_bytes, totals.counters, totals.sum, totals.min, totals.max))
    })
}

#[pyfunction]
pub(crate) fn delete_prefix(client: &Client, prefix: Key, allow_all_keys: bool) -> Result<Call> {
    if prefix.0.is_empty() && !allow_all_keys {
        return Err(Error::invalid("the prefix is empty; to delete every key, add allow_all_keys=True"));
    }
    let deletion = client.get()?.delete_prefix(prefix.0).allow_all_keys();
    Ok(Call::new(async { Ok(deletion.await?) }))
}

#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "they are the keyword arguments of the Python method")]
pub(crate) fn watch(
    client: &Client,
    key: Key,
    is_prefix: bool,
    initial: bool,
    after: Option<Text>,
    catch_up: bool,
    keys_only: bool,
    timeout: Option<Time>,
) -> Result<Call> {
    let connection = client.connection()?;
    let after = after.map(|token| token.0.parse::<WatchToken>()).transpose()?;
    let watch = connection
        .client
        .watch(if is_prefix { Keys::prefix(key.0) } else { Keys::key(key.0) })
        .when(initial, Watch::initial)
        .with(after, Watch::after)
        .when(catch_up, Watch::catch_up)
        .when(keys_only, Watch::keys_only)
        .with(timeout, |watch, timeout| watch.deadline(timeout.0));

    Ok(Call::new(async move {
        let watching = watch.await?;
        let token = Box::new(watching.token());
        Ok(Stream::start(&connection, Some(token), stream::unfold(watching, next_event)))
    }))
}

/// Returns the next event of a watch as a stream item: a tuple of the event's Python class name, key, value and
/// revision.
async fn next_event(mut watching: Watching) -> Option<(kv_client::Result<Item>, Watching)> {
    let item = watching.next().await?.map(|event| {
        let (name, key, value, revision) = match event {
            Event::Put(entry) => ("Put", entry.key, entry.value, entry.revision.0),
            Event::Exists(entry) => ("Exists", entry.key, entry.value, entry.revision.0),
            Event::Delete { key, revision } => ("Delete", key, Bytes::new(), revision.0),
            Event::Expired { key, revision } => ("Expired", key, Bytes::new(), revision.0),
            Event::HistoryLost => ("HistoryLost", Bytes::new(), Bytes::new(), 0),
            Event::Synced => ("Synced", Bytes::new(), Bytes::new(), 0),
            Event::CatchingUp => ("CatchingUp", Bytes::new(), Bytes::new(), 0),
            Event::CaughtUp => ("CaughtUp", Bytes::new(), Bytes::new(), 0),
            _ => ("Progress", Bytes::new(), Bytes::new(), 0),
        };
        let token = watching.token();
        let bytes = key.len() + value.len() + token.as_bytes().len();
        Item::new(bytes, (name, Data(key), Data(value), revision)).with_resume_position(token)
    });
    Some((item, watching))
}

#[pyfunction]
pub(crate) fn watched_map(client: &Client, prefix: Key, max_bytes: Option<Unsigned>) -> Result<Call> {
    let connection = client.connection()?;
    let map = connection
        .client
        .watched_map(prefix.0)
        .with(max_bytes, |map, bytes| map.bytes_max(bytes.to_usize_saturating()));
    Ok(Call::new(async move {
        let map = Resource::new(&connection, map.await?, |map| async { drop(map) });
        Ok(WatchedMap(connection.own(map)))
    }))
}

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct WatchedMap(ProcessLocal<Resource<kv_client::WatchedMap>>);

impl WatchedMap {
    fn peek<R>(&self, look: impl FnOnce(&mut kv_client::WatchedMap) -> R) -> Result<R> {
        self.0.get()?.peek(look).ok_or_else(map_closed)
    }
}

fn map_closed() -> Error {
    Error::invalid("the map or its client is closed; make a new one")
}

#[pymethods]
impl WatchedMap {
    fn get(&self, key: Key) -> Result<Option<Entry>> {
        Ok(self.peek(|map| map.get(key.0))?.map(entry))
    }

    fn count(&self) -> Result<usize> {
        self.peek(|map| map.snapshot().len())
    }

    /// Returns whether this watched map was inherited from the parent process through a fork.
    #[getter]
    fn is_inherited(&self) -> bool {
        self.0.get().is_err()
    }

    fn items(&self) -> Result<Vec<(Data, Entry)>> {
        let entries = Arc::unwrap_or_clone(self.peek(|map| map.snapshot())?);
        Ok(entries.into_iter().map(|(key, found)| (Data(key), entry(found))).collect())
    }

    /// Raises the error, if any, that may have left the watched map's local copy of the keys out of date.
    fn check(&self) -> Result<()> {
        self.peek(|map| map.error())?.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Waits for the watched map to change since the last [`Self::mark_seen`]. The call returns whether a change
    /// arrived before the timeout. It does not mark the change as seen, so that no change is missed if the call is
    /// cancelled.
    fn changed(&self, time: Option<Time>) -> Result<Call> {
        let mut map = self.peek(|map| map.clone())?;
        let lifeline = self.0.get()?.lifeline.clone();
        Ok(Call::new(async move {
            let mut stop = lifeline.stop();
            tokio::select! {
                changed = with_timeout(time, map.changed()) => Ok(changed.transpose()?.is_some()),
                _ = stop.wait() => Err(map_closed()),
            }
        }))
    }

    fn mark_seen(&self) -> Result<()> {
        self.peek(|map| drop(map.changed().now_or_never()))
    }

    fn close(&self) {
        drop(self.0.get().map(Resource::take));
    }
}
