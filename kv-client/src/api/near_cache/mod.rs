//! The near-cache: answers bounded gets of the keys under a prefix from the client's memory.
//!
//! [`state`] decides, and this module gives it the time and carries out its questions. Each arc that is being read has a task.
//!
//! The tasks ask the shards for their changes directly, as a node does for a watch. A `Watch` call can't prove an age: it does
//! not say when its news was current, and its token moves only every 5 seconds while other keys change.
//!
//! A restored cluster gives revisions again, so they can't show what it has lost. The cache is emptied whenever the client
//! has been without any connection.

mod clock;
mod state;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kv_core::{
    range::KeyRange,
    shard_map::ShardMap,
    types::{Key, Position},
    watch::ChangesRequest,
};
use tokio::{
    task::{JoinSet, coop::consume_budget},
    time::{Instant, sleep},
};

use self::{
    clock::Clock,
    state::{ENTRY_BYTES, Question, Reply, State, Step},
};
use super::builder::DEADLINE_DEFAULT;
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation},
        types::{Consistency, Read},
    },
    net::{claim::Claim, cluster::Cluster},
};

/// Reads with a lower bound go to the cluster. A round on a busy shard waits for a tick of its leader, so it would come too late.
const BOUND_MIN: Duration = Duration::from_millis(100);

/// The counts of a [near-cache](crate::ClientBuilder::near_cache) since its client was made, and its present size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NearCacheStatistics {
    /// Gets that it has answered.
    pub hits: u64,
    /// Gets that went to the cluster, because it lacked the key or a recent proof. Gets that never use it don't count.
    pub misses: u64,
    /// Keys that it holds, absent ones included.
    pub entries: usize,
    /// Bytes of their keys and values, and 192 more for each.
    pub bytes: usize,
    /// Entries that were dropped to make room.
    pub evictions: u64,
    /// Entries that were dropped because their key was written, deleted or has expired.
    pub invalidations: u64,
    /// Times that it could not get the changes of a shard, as after some splits or the loss of all connections, and gave up entries. These count as
    /// `entries` until they are read again or evicted.
    pub resets: u64,
    /// Questions for a proof that have failed. The client logs each reason with `tracing`.
    pub failures: u64,
}

/// The settings of a near-cache.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) range: KeyRange,
    pub(crate) bytes_max: usize,
}

impl Settings {
    /// # Errors
    /// `Invalid` if the prefix is too long, or no entry would fit.
    pub(crate) fn check(&self) -> Result<()> {
        self.range.check()?;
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

/// The near-cache of a client.
pub(crate) struct NearCache {
    range: KeyRange,
    guarded: Mutex<Guarded>,
}

struct Guarded {
    state: State,
    clock: Clock,
    /// At most one for each arc.
    tasks: JoinSet<()>,
    /// The [gaps](crate::routing::Routing::gaps) that `state` is from.
    gaps: u64,
}

impl NearCache {
    pub(crate) fn new(settings: &Settings, map: &ShardMap) -> Self {
        let state = State::new(&settings.range.arcs(map), settings.bytes_max);
        let guarded = Mutex::new(Guarded { state, clock: Clock::new(), tasks: JoinSet::new(), gaps: 0 });
        Self { range: settings.range.clone(), guarded }
    }

    pub(crate) fn statistics(&self) -> NearCacheStatistics {
        self.lock().state.statistics()
    }

    /// Stops the tasks.
    pub(crate) fn close(&self) {
        self.lock().tasks.abort_all();
    }

    /// Runs an operation: from memory if it can, and otherwise at the cluster.
    pub(crate) async fn run(
        &self,
        cluster: &Arc<Cluster>,
        operation: &Operation,
        claims: &[Arc<Claim>],
        deadline: Instant,
    ) -> Result<Answer> {
        let cached = match operation {
            Operation::Get { key, consistency: Consistency::Bounded(bound) } if *bound >= BOUND_MIN => {
                Some((key, *bound)).filter(|_| self.range.contains(key.as_bytes()))
            }
            _ => None,
        };
        if let Some((key, bound)) = cached {
            // A loop of hits must leave time to other tasks, among them those that bring the proofs.
            consume_budget().await;
            if let Some(read) = self.read(cluster, key, bound) {
                return Ok(Answer::Read(read));
            }
        }
        let gaps = cluster.routing.gaps();
        let answer = cluster.run(operation, claims, deadline).await;
        match (operation, cached, &answer) {
            (_, Some((key, _)), Ok(Answer::Read(read))) => {
                let mut guarded = self.current(cluster);
                if guarded.gaps == gaps {
                    guarded.state.fill(key.as_bytes(), read);
                }
            }
            (Operation::Write(write), ..) => self.wrote(&write.key),
            (Operation::Transact(transaction), ..) => transaction.mutations.iter().for_each(|one| self.wrote(&one.key)),
            _ => {}
        }
        answer
    }

    fn read(&self, cluster: &Arc<Cluster>, key: &Key, bound: Duration) -> Option<Read> {
        let (key, bound_micros) = (key.as_bytes(), u64::try_from(bound.as_micros()).unwrap_or(u64::MAX));
        let Guarded { state, clock, tasks, .. } = &mut *self.current(cluster);
        let now = clock.now();
        if let Some(first) = state.want(key, bound_micros, now) {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(follow(cluster.clone(), first), &cluster.runtime);
        }
        state.read(key, bound_micros, now)
    }

    /// No promise needs this. But without it, a client would miss its own write far more often than a replica does.
    fn wrote(&self, key: &Key) {
        if self.range.contains(key.as_bytes()) {
            self.lock().state.invalidate(key.as_bytes());
        }
    }

    async fn ask(&self, cluster: &Cluster, Question { arc, after, .. }: Question) -> Reply {
        let request =
            ChangesRequest { range: self.range.clone(), arc, after, generation: None, unlisted: None, keys_only: true };
        match cluster.changes(&request, Instant::now() + DEADLINE_DEFAULT).await {
            Ok(Some(changes)) => Reply::Changes(changes),
            Ok(None) => Reply::HistoryLost,
            Err(error) if error.kind() == ErrorKind::Denied => {
                tracing::warn!(%error, "the near-cache is not used; it needs the right to read its whole prefix");
                Reply::Refused
            }
            Err(error) => {
                tracing::debug!(%error, "the near-cache got no proof from a shard");
                Reply::Failed
            }
        }
    }

    /// Locks the cache, and empties it if the cluster may have been restored.
    fn current(&self, cluster: &Cluster) -> MutexGuard<'_, Guarded> {
        let mut guarded = self.lock();
        let gaps = cluster.routing.gaps();
        if std::mem::replace(&mut guarded.gaps, gaps) != gaps {
            guarded.state.start_over();
        }
        guarded
    }

    fn lock(&self) -> MutexGuard<'_, Guarded> {
        // No code of a caller runs under the lock.
        self.guarded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for NearCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NearCache").field("range", &self.range).finish_non_exhaustive()
    }
}

/// Asks the questions of the arc that begins here, as long as its keys are read.
async fn follow(cluster: Arc<Cluster>, first: Position) {
    let Some(near) = &cluster.near else { return };
    loop {
        let (step, gaps_before) = {
            let Guarded { state, clock, gaps, .. } = &mut *near.current(&cluster);
            (state.next(first, clock.now()), *gaps)
        };
        match step {
            Step::Ask(question) => {
                let reply = near.ask(&cluster, question).await;
                let Guarded { state, clock, gaps, .. } = &mut *near.current(&cluster);
                if *gaps == gaps_before {
                    state.answered(question, reply, clock.now());
                }
            }
            Step::Wait(micros) => sleep(Duration::from_micros(micros)).await,
            Step::End => return,
        }
    }
}
