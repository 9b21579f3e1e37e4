//! Python bindings for reading and writing individual keys.

use std::collections::HashMap;

use futures_util::{StreamExt, stream::FuturesUnordered};
use kv_client::{Change, Fate, LogIndex, Outcome, Previous, ShardId, Term, Token};
use pyo3::{prelude::*, types::PyList};

use crate::{
    arguments::{BuilderExt, Consistency, Durability, Key, Signed, Time, Unsigned, Value, condition, items_of},
    client::Client,
    errors::{Error, Result},
    locks::Guard,
    results::{Entry, entry, key_entry},
    waiter::Call,
};

/// Maximum number of in-flight writes for one `put_many` or `delete_many` call.
const CONCURRENT_WRITES_MAX: usize = 1_024;

#[pyfunction]
pub(crate) fn get(client: &Client, key: Key, consistency: Option<Consistency>, timeout: Option<Time>) -> Result<Call> {
    let get = client
        .get()?
        .get(&key.0)
        .with(consistency, |get, consistency| get.consistency(consistency.0))
        .with(timeout, |get, timeout| get.deadline(timeout.0));
    Ok(Call::with_bytes(key.0.len(), async { Ok(get.read().await?.entry.map(entry)) }))
}

#[pyfunction]
pub(crate) fn get_many(
    client: &Client,
    keys: &Bound<'_, PyList>,
    consistency: Option<Consistency>,
    timeout: Option<Time>,
) -> PyResult<Call> {
    let (keys, bytes) = items_of(keys, |key: &Key| key.0.len())?;
    let gets = client
        .get()?
        .get_many(keys.iter().map(|key| &key.0))
        .with(consistency, |gets, consistency| gets.consistency(consistency.0))
        .with(timeout, |gets, timeout| gets.deadline(timeout.0));
    Ok(Call::with_bytes(bytes, async {
        gets.await.into_iter().map(|found| Ok(found?.map(entry))).collect::<Result<Vec<_>>>()
    }))
}

#[pyfunction]
pub(crate) fn ttl(client: &Client, key: Key, consistency: Option<Consistency>, timeout: Option<Time>) -> Result<Call> {
    let get = client
        .get()?
        .ttl(&key.0)
        .with(consistency, |get, consistency| get.consistency(consistency.0))
        .with(timeout, |get, timeout| get.deadline(timeout.0));
    Ok(Call::with_bytes(key.0.len(), async { Ok(get.await?.map(key_entry)) }))
}

#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "they are the keyword arguments of the Python method")]
pub(crate) fn put(
    client: &Client,
    key: Key,
    value: Value,
    ttl: Option<Time>,
    keep_ttl: bool,
    if_absent: bool,
    if_revision: Option<Unsigned>,
    fence: Option<&Guard>,
    return_previous: bool,
    durability: Option<Durability>,
    timeout: Option<Time>,
) -> Result<Call> {
    let bytes = key.0.len() + value.0.len();
    let put = client
        .get()?
        .put(key.0, value.0)
        .lifetime(ttl.map(|ttl| ttl.0), keep_ttl)
        .with(condition(if_absent, if_revision)?, Change::if_revision)
        .when(return_previous, Change::return_previous);
    Ok(write(client, bytes, fenced(put, fence)?, durability, timeout))
}

#[pyfunction]
pub(crate) fn delete(
    client: &Client,
    key: Key,
    if_revision: Option<Unsigned>,
    fence: Option<&Guard>,
    return_previous: bool,
    durability: Option<Durability>,
    timeout: Option<Time>,
) -> Result<Call> {
    let delete = client
        .get()?
        .delete(&key.0)
        .with(if_revision.map(Unsigned::revision), Change::if_revision)
        .when(return_previous, Change::return_previous);
    Ok(write(client, key.0.len(), fenced(delete, fence)?, durability, timeout))
}

/// Sets a new TTL on a key. If `ttl` is `None`, the key's TTL is removed and the key never expires.
#[pyfunction]
pub(crate) fn renew(
    client: &Client,
    key: Key,
    ttl: Option<Time>,
    if_revision: Option<Unsigned>,
    timeout: Option<Time>,
) -> Result<Call> {
    let client = client.get()?;
    let renew = ttl
        .map_or_else(|| client.remove_ttl(&key.0), |ttl| client.renew(&key.0, ttl.0))
        .with(if_revision, |renew, revision| renew.if_revision(revision.revision()))
        .with(timeout, |renew, timeout| renew.deadline(timeout.0));
    Ok(Call::with_bytes(key.0.len(), async { Ok(receipt(renew.await?)) }))
}

#[pyfunction]
pub(crate) fn increment(
    client: &Client,
    key: Key,
    by: Signed,
    at_least: Option<Signed>,
    at_most: Option<Signed>,
    ttl: Option<Time>,
    timeout: Option<Time>,
) -> Result<Call> {
    let increment = client
        .get()?
        .increment(&key.0, by.0)
        .bounds(at_least.map(|minimum| minimum.0), at_most.map(|maximum| maximum.0))
        .with(ttl, |increment, ttl| increment.ttl(ttl.0))
        .with(timeout, |increment, timeout| increment.deadline(timeout.0));
    Ok(Call::with_bytes(key.0.len(), async { Ok(increment.await?) }))
}

#[pyfunction]
pub(crate) fn wait_durable(
    client: &Client,
    token: (Unsigned, Unsigned, Unsigned),
    timeout: Option<Time>,
) -> Result<Call> {
    let (shard, term, index) = token;
    let token = Token { shard: ShardId(shard.0), term: Term(term.0), index: LogIndex(index.0) };
    let wait = client.get()?.wait_durable(token).with(timeout, |wait, timeout| wait.deadline(timeout.0));
    Ok(Call::new(async {
        Ok(match wait.await? {
            Fate::Durable => "durable",
            Fate::Lost => "lost",
            Fate::Unknown => "unknown",
        })
    }))
}

#[pyfunction]
pub(crate) fn put_many(
    client: &Client,
    items: &Bound<'_, PyList>,
    ttl: Option<Time>,
    durability: Option<Durability>,
    timeout: Option<Time>,
) -> PyResult<Call> {
    let (items, bytes) = items_of(items, |(key, value): &(Key, Value)| key.0.len() + value.0.len())?;
    // The writes run concurrently and may be reordered, so send only the last value for each key.
    let values: HashMap<_, _> = items.into_iter().map(|(key, value)| (key.0, value.0)).collect();
    check_none_is_empty(values.keys())?;

    let client = client.get()?;
    let puts = values.into_iter().map(move |(key, value)| {
        let put = client.put(key, value).with(ttl, |put, ttl| put.ttl(ttl.0));
        with_options(put, durability, timeout)
    });
    Ok(Call::with_bytes(bytes, write_all(puts)))
}

#[pyfunction]
pub(crate) fn delete_many(client: &Client, keys: &Bound<'_, PyList>, timeout: Option<Time>) -> PyResult<Call> {
    let (keys, bytes) = items_of(keys, |key: &Key| key.0.len())?;
    check_none_is_empty(keys.iter().map(|key| &key.0))?;

    // Only a sync delete reports whether the key existed.
    let sync = Some(Durability(kv_client::Durability::Sync));
    let client = client.get()?;
    let deletes = keys.into_iter().map(move |key| with_options(client.delete(key.0), sync, timeout));
    Ok(Call::with_bytes(bytes, write_all(deletes)))
}

/// Rejects a batch that contains an empty key. The Rust client would only reject that key after writing others.
fn check_none_is_empty<'a>(mut keys: impl Iterator<Item = &'a bytes::Bytes>) -> Result<()> {
    if keys.any(|key| key.is_empty()) {
        return Err(Error::invalid("one of the keys is empty; a key must have at least 1 byte"));
    }
    Ok(())
}

/// Runs the writes concurrently and returns how many of them changed a key. After a failure, no new writes are started,
/// but in-flight writes are awaited because they determine the outcome.
async fn write_all<What>(mut writes: impl Iterator<Item = Change<What>>) -> Result<u64> {
    let mut under_way = FuturesUnordered::new();
    let mut changed = 0;
    let mut is_unknown = false;
    let mut failure = None;

    loop {
        if failure.is_none() {
            under_way.extend(writes.by_ref().take(CONCURRENT_WRITES_MAX - under_way.len()).map(Change::into_future));
        }
        match under_way.next().await {
            Some(Ok(receipt)) => changed += u64::from(receipt.revision.is_none_or(|revision| revision.0 > 0)),
            Some(Err(error)) => {
                is_unknown |= error.outcome() == Outcome::Unknown;
                failure.get_or_insert(Error::from(error));
            }
            None => break,
        }
    }

    match failure {
        None => Ok(changed),
        Some(error) if is_unknown || changed > 0 => {
            Err(error.with_unknown_outcome("; other keys may have been written"))
        }
        Some(error) => Err(error),
    }
}

fn fenced<What>(change: Change<What>, fence: Option<&Guard>) -> Result<Change<What>> {
    match fence {
        Some(guard) => guard.fence(|guard| change.fence(guard)),
        None => Ok(change),
    }
}

fn with_options<What>(change: Change<What>, durability: Option<Durability>, timeout: Option<Time>) -> Change<What> {
    change
        .with(durability, |change, durability| change.durability(durability.0))
        .with(timeout, |change, timeout| change.deadline(timeout.0))
}

fn write<What: 'static>(
    client: &Client,
    bytes: usize,
    change: Change<What>,
    durability: Option<Durability>,
    timeout: Option<Time>,
) -> Call {
    // The in-memory store commits every write immediately, but a test must still get the receipt that a cluster would
    // return.
    let feigns_async = client.is_in_memory() && matches!(durability, Some(Durability(kv_client::Durability::Async)));
    let change = with_options(change, durability, timeout);

    Call::with_bytes(bytes, async move {
        let mut written = change.await?;
        if feigns_async {
            written.revision = None;
            written.durability = kv_client::Durability::Async;
        }
        Ok(receipt(written))
    })
}

/// The result of a write, as passed to Python. The fields are the revision, the durability, the token of an async
/// write, the key's previous entry, and the status of that entry: `"known"`, `"not asked"` or `"forgotten"`.
type Receipt = (Option<u64>, &'static str, Option<(u64, u64, u64)>, Option<Entry>, &'static str);

fn receipt(receipt: kv_client::Receipt) -> Receipt {
    let durability = if receipt.durability == kv_client::Durability::Sync { "sync" } else { "async" };
    let token = receipt.token.map(|token| (token.shard.0, token.term.0, token.index.0));
    let (previous, knowledge) = match receipt.previous {
        Previous::Entry(previous) => (Some(entry(previous)), "known"),
        Previous::Absent => (None, "known"),
        Previous::NotAsked => (None, "not asked"),
        Previous::Unavailable => (None, "forgotten"),
    };
    (receipt.revision.map(|revision| revision.0), durability, token, previous, knowledge)
}
