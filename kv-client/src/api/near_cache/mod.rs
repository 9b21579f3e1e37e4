//! The near-cache, which serves bounded-staleness gets of the keys under a prefix from the client's memory.
//!
//! [`state`] makes the decisions, while this module supplies the time and sends the queries. Each arc (range of the
//! hash ring) that is being read has its own polling task.
//!
//! The tasks query the shards for changes directly, as a node does when it serves a watch. A `Watch` call can't
//! establish freshness: it doesn't report when its events were current, and while only other keys change, its token
//! advances just once every 5 seconds.
//!
//! A restored cluster reuses revisions, so revisions can't reveal which writes it lost. The cache is therefore cleared
//! whenever the client has lost all its connections.

mod clock;
mod set;
mod state;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use kv_core::{
    range::KeyRange,
    shard_map::ShardMap,
    topic::Partition,
    types::{Key, Position},
    watch::ChangesRequest,
};
use kv_proto::limits::DEADLINE_DEFAULT;
use tokio::{
    task::{JoinSet, coop::consume_budget},
    time::{Instant, sleep},
};

pub(crate) use self::set::NearCaches;
pub use self::state::NearCacheStatistics;
use self::{
    clock::Clock,
    state::{ENTRY_BYTES, Query, Reply, State, Step},
};
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, KeyRead, Operation},
        poison::lock,
        types::{Consistency, Read},
    },
    net::{claim::Claim, cluster::Cluster},
};

/// Minimum staleness bound for a read to use the client-side cache. The cache stays fresh by polling the shards. A busy
/// shard only responds to a poll at its leader's next Raft tick, which is too slow for a tighter bound.
const BOUND_MIN: Duration = Duration::from_millis(100);

/// The configuration of one near-cache: its key prefix and size limit.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) prefix: Vec<u8>,
    pub(crate) bytes_max: usize,
}

impl Settings {
    /// Validates the near-cache's settings.
    ///
    /// # Errors
    /// Fails with `Invalid` if the prefix is too long or the size limit is too small for any entry.
    pub(crate) fn check(&self) -> Result<()> {
        KeyRange::prefix(&self.prefix).check()?;
        if self.bytes_max <= ENTRY_BYTES {
            let message = format!(
                "a near-cache of {} bytes holds nothing; give it {ENTRY_BYTES} bytes for each entry, and room for keys and values",
                self.bytes_max
            );
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        Ok(())
    }
}

/// A client-side cache for the keys under one prefix.
struct NearCache {
    cluster: Arc<Cluster>,
    range: KeyRange,
    inner: Mutex<Inner>,
}

struct Inner {
    state: State,
    clock: Clock,
    /// The polling tasks, at most one per arc of the hash ring.
    tasks: JoinSet<()>,
    /// The value of the client's [counter of possible cluster restores](crate::net::topology::routing::Routing::gaps)
    /// when the cache last checked it. If the counter has changed since, the cluster may have gone back to older data,
    /// so the cache is cleared.
    gaps: u64,
}

impl NearCache {
    fn new(settings: &Settings, cluster: Arc<Cluster>) -> Self {
        let range = KeyRange::prefix(&settings.prefix);
        let arcs = range.arcs(cluster.routing.router().map().unwrap_or(&ShardMap::default()));
        let state = State::new(&arcs, settings.bytes_max);
        let inner = Mutex::new(Inner { state, clock: Clock::new(), tasks: JoinSet::new(), gaps: 0 });
        Self { cluster, range, inner }
    }

    fn statistics(&self) -> NearCacheStatistics {
        self.lock().state.statistics()
    }

    /// Stops the cache's polling tasks.
    fn close(&self) {
        self.lock().tasks.abort_all();
    }

    /// Reads a key under the cache's prefix, from the cache if possible and from the cluster on a miss.
    async fn get(self: &Arc<Self>, operation: Operation, claims: &[Arc<Claim>], deadline: Instant) -> Result<Answer> {
        let cached = match &operation {
            Operation::Get { key, consistency: Consistency::Bounded(bound), read: KeyRead::Entry }
                if *bound >= BOUND_MIN =>
            {
                (!Partition::is_group(key.as_bytes())).then_some((key, *bound))
            }
            _ => None,
        };
        if let Some((key, bound)) = cached {
            // Yield occasionally, so that a loop of cache hits doesn't starve other tasks, including those that keep
            // the cache fresh.
            consume_budget().await;
            if let Some(read) = self.read(key, bound) {
                return Ok(Answer::Read(read));
            }
        }

        let gaps = self.cluster.routing.gaps();
        let answer = self.cluster.run(operation.clone(), claims, deadline).await;
        if let Some((key, _)) = cached
            && let Ok(Answer::Read(read)) = &answer
        {
            let mut guarded = self.lock_and_validate();
            if guarded.gaps == gaps {
                guarded.state.fill(key.as_bytes(), read);
            }
        }
        answer
    }

    fn read(self: &Arc<Self>, key: &Key, bound: Duration) -> Option<Read> {
        let key = key.as_bytes();
        let bound_micros = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX);
        let Inner { state, clock, tasks, gaps } = &mut *self.lock_and_validate();
        let now = clock.now();
        if let Some(first) = state.record_demand(key, bound_micros, now) {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(poll_arc(self.clone(), first, *gaps), &self.cluster.runtime());
        }
        state.read(key, bound_micros, now)
    }

    /// Invalidates the cached entry for a key that this client wrote. Bounded staleness doesn't require this. Without
    /// it, however, reads from the cache would miss the client's own writes far more often than reads from a replica
    /// do.
    fn invalidate_after_write(&self, key: &Key) {
        if self.range.contains(key.as_bytes()) {
            self.lock().state.invalidate(key.as_bytes());
        }
    }

    async fn run_query(&self, Query { arc, after, .. }: Query) -> Reply {
        let request = ChangesRequest {
            range: self.range.clone(),
            arc,
            after,
            generation: None,
            unlisted: None,
            keys_only: true,
            catch_up: false,
            since: None,
        };
        match self.cluster.changes(&request, Instant::now() + DEADLINE_DEFAULT).await {
            Ok(Some(changes)) => Reply::Changes(changes),
            Ok(None) => Reply::HistoryLost,
            Err(error) if error.kind() == ErrorKind::Denied => {
                tracing::warn!(%error, "the near-cache is not used; it needs permission to read its whole prefix");
                Reply::Refused
            }
            Err(error) => {
                tracing::debug!(%error, "the near-cache could not validate its entries with a shard");
                Reply::Failed
            }
        }
    }

    /// Locks the cache. If the cluster may have been restored from older data since the last check, clears the cache
    /// first.
    fn lock_and_validate(&self) -> MutexGuard<'_, Inner> {
        let mut guarded = self.lock();
        let gaps = self.cluster.routing.gaps();
        if std::mem::replace(&mut guarded.gaps, gaps) != gaps {
            // The tasks may have died with their runtime. Drop them, so that later reads start new ones.
            guarded.tasks = JoinSet::new();
            guarded.state.reset();
        }
        guarded
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }
}

impl fmt::Debug for NearCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NearCache").field("range", &self.range).finish_non_exhaustive()
    }
}

/// Keeps the cache fresh by polling for changes to the hash range that starts at `first`. Runs until no keys in that
/// range are being read any more, or until the cache is cleared because the cluster may have been restored.
async fn poll_arc(near: Arc<NearCache>, first: Position, gaps_before: u64) {
    loop {
        let step = {
            let Inner { state, clock, gaps, .. } = &mut *near.lock_and_validate();
            if *gaps == gaps_before { state.next(first, clock.now()) } else { Step::End }
        };
        match step {
            Step::Ask(question) => {
                let reply = near.run_query(question).await;
                let Inner { state, clock, gaps, .. } = &mut *near.lock_and_validate();
                if *gaps == gaps_before {
                    state.handle_reply(question, reply, clock.now());
                }
            }
            Step::Wait(micros) => sleep(Duration::from_micros(micros)).await,
            Step::End => return,
        }
    }
}
