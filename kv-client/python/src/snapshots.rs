//! Python bindings for snapshot reads.

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt};
use kv_client::{Keys, Scan};
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Key, Time, Unsigned},
    client::Client,
    connection::{Connection, Resource},
    errors::{Error, Result},
    ranges::{Bounds, items_of_scan, keys_of, narrowed, totals},
    results::entry,
    runtime::ProcessLocal,
    stream::Stream,
    waiter::Call,
};

/// A key range to read from a snapshot, as a prefix, a start key and an end key, all optional. If there is no prefix,
/// the start and end keys apply within the range that the snapshot was opened with.
type InnerBounds = (Option<Key>, Option<Key>, Option<Key>);

#[pyfunction]
pub(crate) fn snapshot(client: &Client, bounds: Bounds, timeout: Option<Time>) -> Result<Call> {
    let connection = client.connection()?;
    let keys = keys_of(bounds);
    let opening = connection.client.snapshot(keys.clone()).with(timeout, |open, timeout| open.deadline(timeout.0));

    Ok(Call::new(async move {
        let close = |snapshot: kv_client::Snapshot| async move { snapshot.close().map(drop).await };
        let snapshot = Resource::new(&connection, opening.await?, close);
        Ok(Snapshot(connection.own(OpenSnapshot { connection: Arc::clone(&connection), keys, snapshot })))
    }))
}

/// An open snapshot. If Python garbage-collects it, the snapshot is closed in the background once its scans have
/// finished.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Snapshot(ProcessLocal<OpenSnapshot>);

struct OpenSnapshot {
    connection: Arc<Connection>,
    keys: Keys,
    snapshot: Resource<kv_client::Snapshot>,
}

impl OpenSnapshot {
    fn snapshot(&self) -> Result<kv_client::Snapshot> {
        self.snapshot.peek(|snapshot| snapshot.clone()).ok_or_else(|| {
            Error::invalid("the snapshot or its client is closed; read inside its `with` block, or open a new one")
        })
    }

    fn keys(&self, (prefix, start, end): InnerBounds) -> Keys {
        narrowed(prefix.map_or_else(|| self.keys.clone(), |prefix| Keys::prefix(prefix.0)), start, end)
    }
}

#[pymethods]
impl Snapshot {
    fn get(&self, key: Key, timeout: Option<Time>) -> Result<Call> {
        let get = self.0.get()?.snapshot()?.get(&key.0).with(timeout, |get, timeout| get.deadline(timeout.0));
        Ok(Call::with_bytes(key.0.len(), async { Ok(get.await?.map(entry)) }))
    }

    fn scan(
        &self,
        bounds: InnerBounds,
        after: Option<Key>,
        reverse: bool,
        limit: Option<Unsigned>,
        keys_only: bool,
        timeout: Option<Time>,
    ) -> Result<Stream> {
        let open = self.0.get()?;
        let scan = open
            .snapshot()?
            .scan(open.keys(bounds))
            .when(reverse, Scan::reverse)
            .when(keys_only, Scan::keys_only)
            .with(timeout, |scan, timeout| scan.deadline(timeout.0));

        let lifeline = open.snapshot.lifeline.clone();
        let items = items_of_scan(scan, after, limit).inspect(move |_| {
            let _keeps_the_snapshot_open = &lifeline;
        });
        Ok(Stream::start(&open.connection, None, items))
    }

    fn count(&self, bounds: InnerBounds, timeout: Option<Time>) -> Result<Call> {
        let open = self.0.get()?;
        Ok(totals(open.snapshot()?.count(open.keys(bounds)), timeout))
    }

    /// Closes the snapshot, and returns a call that waits for the close to finish. In a forked child, returns `None`
    /// and leaves the parent's snapshot open.
    fn close(&self) -> Option<Call> {
        let lifeline = self.0.get().ok()?.snapshot.lifeline.clone();
        // Cancel the lifeline now, so that the snapshot is closed even if the call is cancelled before it starts.
        lifeline.cancel();
        Some(Call::done(async move {
            lifeline.close().await;
            Ok(())
        }))
    }
}
