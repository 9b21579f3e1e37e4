//! The readiness check, which sends one linearizable read to each shard.
//!
//! A leader serves such a read only after a quorum has confirmed its leadership. The read is a scan page because a page
//! is addressed to an arc of the hash ring, and its response reveals a split that the client's map doesn't show yet.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_core::{
    range::{KeyRange, successor},
    scan::{PageRequest, Scan},
    shard_map::{Arc, ShardMap},
    types::ShardId,
};
use tokio::time::Instant;

use super::{
    Call,
    scan::{CONCURRENT_REQUESTS_MAX, read_page},
};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        types::Consistency,
    },
};

/// A readiness check, created by [`Client::ready`](crate::Client::ready).
#[derive(Clone, Debug)]
#[must_use = "nothing is checked until it is awaited"]
pub struct ReadyCheck {
    backend: Backend,
    prefix: Bytes,
    deadline: Option<Duration>,
}

impl ReadyCheck {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend, prefix: Bytes::new(), deadline: None }
    }

    /// Checks the shards that can hold keys with `prefix`, which requires permission to read only that prefix. These
    /// are all shards, unless the prefix contains a hash tag.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// Sets the deadline for the whole check.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(mut self) -> Result<()> {
        let (backend, prefix) = self.backend.unprefixed()?;
        self = Self { backend, prefix: prefix.add(&self.prefix), deadline: self.deadline };

        let deadline = self.backend.call_deadline(self.deadline);
        let keys = KeyRange::prefix(&self.prefix);
        keys.check()?;

        let arcs = self.backend.with_map(self.deadline, |map| keys.arcs(map)).await?;
        let checks = stream::iter(arcs).map(|arc| self.check_arc(arc, deadline));
        checks.buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await
    }

    /// Reads from every shard that owns a part of `arc`.
    async fn check_arc(&self, arc: Arc, deadline: Instant) -> Result<()> {
        let mut rest = Some(arc);
        while let Some(arc) = rest {
            match self.read(arc, deadline).await {
                Ok(covered) => rest = arc.behind(covered),
                Err(error) => return Err(self.backend.with_map(None, |map| explain(&error, arc, map)).await?),
            }
        }
        Ok(())
    }

    /// Reads from the shard that owns the start of `arc`, and returns the part of `arc` that this shard owns.
    async fn read(&self, arc: Arc, deadline: Instant) -> Result<Arc> {
        // The range holds at most one key, so the cost doesn't depend on the shard's data.
        let range = KeyRange { from: self.prefix.clone(), to: Some(successor(&self.prefix)) };
        let scan = Scan { range, reverse: false, keys_only: true };
        let request = PageRequest { scan, arc, count_max: 1, bytes_max: 1, entry_bytes_max: None, totals: None };
        let time_left = deadline.saturating_duration_since(Instant::now());
        Ok(read_page(&self.backend, request, Consistency::Linearizable, Some(time_left)).await?.arc)
    }
}

/// Adds the shard that owns the start of `arc` to the error's message, or a hint if the read was denied.
fn explain(error: &Error, arc: Arc, map: &ShardMap) -> Error {
    let message = if error.kind() == ErrorKind::Denied {
        format!("{}; the readiness check needs a prefix that the user may read", error.message())
    } else {
        // An in-memory store has no shard map, and calls its only shard 1.
        let row = map.shards.iter().find(|row| row.arc.is_some_and(|owned| owned.contains(arc.first)));
        format!("shard {} is not ready: {}", row.map_or(ShardId(1), |row| row.shard), error.message())
    };
    Error::not_applied(error.kind(), message).with_retry_after(error.retry_after())
}

impl IntoFuture for ReadyCheck {
    type Output = Result<()>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
