//! The key index on an engine: one database for each node with one tree for each replica, on sled or redb.
//!
//! Invariant: the index is a cache. Nothing durable depends on it: it can be rebuilt from the checkpoint files and the
//! log.
//!
//! Its content is not trusted. A single damaged byte can make an engine panic, so every call catches panics. A database
//! that has failed is leaked, since its shutdown could panic again or hang. A new directory replaces it, in which no
//! tree exists until it is reset: callers get an error, and never the answer that a key is absent. Unused directories
//! are removed, including those of other engines: a node that is started with another engine rebuilds its index.
//!
//! Invariant: an error for lack of disk space, memory or open files says nothing about the content of the index. The
//! index is then closed, its directory stays, and it is opened again later ([`opening`]). Until then every call returns
//! an error. It may come back without its last writes to any tree, so calls on each tree go on failing until that tree is
//! proven again or reset.
//!
//! A call passes two layers on its way to the engine: [`values`] keeps long values in files, and [`filter`] answers for
//! absent keys.

mod blocks;
mod filter;
mod opening;
mod redb_engine;
#[cfg(test)]
mod scan_tests;
mod sled_engine;
mod span;
#[cfg(test)]
mod tests;
mod values;

use std::{
    collections::BTreeSet,
    fmt, io, mem,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span, StateStore, StoreError},
    types::ReplicaId,
};

pub(crate) use self::filter::{FilterShare, INDEX_FILTER_BYTES};
pub(super) use self::opening::remove_all;
use self::{filter::Filtered, opening::Place, redb_engine::RedbEngine, sled_engine::SledEngine, values::LongValues};
use super::may_pass;

/// Pause before another attempt to open the index.
const PAUSE: Duration = Duration::from_secs(1);
/// Default cache of the engine in bytes, for the whole node. Pages beyond it are dropped, and read again when needed.
pub(crate) const INDEX_CACHE_BYTES: usize = 64 * 1024 * 1024;

/// The memory that an index may use.
#[derive(Clone)]
pub(crate) struct IndexMemory {
    /// Cache of the engine.
    pub(crate) cache_bytes: usize,
    pub(crate) filters: Arc<FilterShare>,
}

impl Default for IndexMemory {
    fn default() -> Self {
        Self { cache_bytes: INDEX_CACHE_BYTES, filters: Arc::new(FilterShare::new(INDEX_FILTER_BYTES)) }
    }
}

/// The storage engine of the key index. Engines return the same results at different costs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Engine {
    /// sled 0.34.
    #[default]
    Sled,
    /// redb 4. It needs as much CPU for new keys as sled, and less memory and disk space. Its data is synced when the
    /// node stops. After a crash the index is as old as the last sync, or empty, and is updated from the checkpoint
    /// files.
    Redb,
}

impl Engine {
    /// Finds an engine by its name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Sled, Self::Redb].into_iter().find(|engine| engine.name() == name)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::Redb => "redb",
        }
    }

    fn open(self, directory: &Path, memory: &IndexMemory) -> Result<Box<dyn Database>, Problem> {
        let engine = self.open_engine(&directory.join("engine"), memory.cache_bytes)?;
        let engine = Box::new(Filtered::new(engine, &memory.filters));
        Ok(Box::new(LongValues::open(engine, &directory.join("values"))?))
    }

    fn open_engine(self, directory: &Path, cache_bytes: usize) -> Result<Box<dyn Database>, Problem> {
        Ok(match self {
            Self::Sled => Box::new(SledEngine::open(directory, cache_bytes)?),
            Self::Redb => Box::new(RedbEngine::open(directory, cache_bytes)?),
        })
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An open database. It does what [`StateStore`] describes, for trees that exist.
trait Database: Send + Sync {
    /// The existing trees.
    fn trees(&self) -> Vec<ReplicaId>;
    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem>;
    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem>;
    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem>;
    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem>;
    /// Calls `call` with each record of a tree in ascending order, until it fails. The tree must not be written to
    /// meanwhile.
    fn each(&self, tree: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem>;
    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem>;
    /// Work before a tree is reset or removed, while others may still read it.
    fn before_drop(&self, _tree: ReplicaId) -> Result<(), Problem> {
        Ok(())
    }
    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem>;
    fn remove(&mut self, tree: ReplicaId) -> Result<(), Problem>;
    /// Whether a stub of a long value may ever have been written.
    fn may_have_stubs(&self) -> Result<bool, Problem>;
    /// Notes that stubs are going to be written. The note can only be lost together with everything that is written
    /// after it.
    fn note_stubs(&self) -> Result<(), Problem>;
    /// Closes and frees what is safe to, before the rest is leaked.
    fn release(&mut self) {}
}

/// Handles one record.
type Call<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Problem> + 'a;

/// Why a call to a database failed.
#[derive(Debug)]
enum Problem {
    /// The replica has no tree. The database is intact.
    NoTree,
    /// The tree does not contain what was written. Other trees are intact.
    Damaged(String),
    /// The system refused a request that may succeed later. The data on disk is as after a kill.
    Refused(String),
    /// The database failed.
    Failed(String),
}

impl<E: std::error::Error + 'static> From<E> for Problem {
    fn from(error: E) -> Self {
        let reason = error.to_string();
        if system_error(&error).is_some_and(may_pass) { Self::Refused(reason) } else { Self::Failed(reason) }
    }
}

impl Problem {
    /// The reason as a message.
    fn reason(self) -> String {
        match self {
            Self::NoTree => "a tree is missing".to_owned(),
            Self::Damaged(reason) | Self::Refused(reason) | Self::Failed(reason) => reason,
        }
    }
}

/// Finds the system's error behind an engine's error.
fn system_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a io::Error> {
    let own = error.downcast_ref::<io::Error>();
    own.or_else(|| sled_engine::system_error(error)).or_else(|| redb_engine::system_error(error))
}

/// The key index of a node. Clones share it.
#[derive(Clone)]
pub struct IndexStore {
    shared: Arc<Shared>,
}

struct Shared {
    root: PathBuf,
    engine: Engine,
    pause: Duration,
    state: RwLock<State>,
}

struct State {
    place: Place,
    memory: IndexMemory,
    database: Option<Box<dyn Database>>,
    /// Once the index was closed: the trees whose users know that they may have lost writes.
    usable: Option<BTreeSet<ReplicaId>>,
    /// Without a database: the reason, and the time of the last attempt to open one.
    lack: Option<(String, Instant)>,
    /// A database that the system refused a request. It is closed before its directory is opened again.
    refused: Option<Box<dyn Database>>,
}

impl IndexStore {
    /// Opens the index below this directory, or creates a new one if there is none or it can't be used. This never
    /// fails. Without an index, all calls fail until [`StateStore::ready`] opens one.
    pub fn open(root: impl Into<PathBuf>, engine: Engine) -> Self {
        Self::with_memory(root, engine, IndexMemory::default())
    }

    /// The same, with other limits of memory.
    pub(crate) fn with_memory(root: impl Into<PathBuf>, engine: Engine, memory: IndexMemory) -> Self {
        Self::with_pause(root.into(), engine, memory, PAUSE)
    }

    fn with_pause(root: PathBuf, engine: Engine, memory: IndexMemory, pause: Duration) -> Self {
        let place = Place::newest(&root, engine);
        let state = State { place, memory, database: None, usable: None, lack: None, refused: None };
        let index = Self { shared: Arc::new(Shared { root, engine, pause, state: RwLock::new(state) }) };
        // The reason for a failure was logged.
        let _ = index.ready();
        index
    }

    fn read_state(&self) -> RwLockReadGuard<'_, State> {
        // Panics of engines are caught before they could poison the lock.
        self.shared.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_state(&self) -> RwLockWriteGuard<'_, State> {
        self.shared.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a call on a replica's tree. If the database fails, the whole index is given up.
    fn on_tree<T>(
        &self,
        tree: ReplicaId,
        call: impl FnOnce(&dyn Database) -> Result<T, Problem>,
    ) -> Result<T, StoreError> {
        let state = self.read_state();
        let Some(database) = &state.database else { return Err(state.why_there_is_none()) };
        if state.usable.as_ref().is_some_and(|usable| !usable.contains(&tree)) {
            return Err(StoreError(format!("it was opened again, and may have lost writes of replica {tree}")));
        }
        let (generation, result) = (state.place.generation, caught(|| call(&**database)));
        drop(state);
        result.map_err(|problem| self.failed(tree, generation, problem))
    }

    fn before_drop(&self, tree: ReplicaId) {
        self.begin_proof(tree);
        if let Err(error) = self.on_tree(tree, |database| database.before_drop(tree)) {
            tracing::debug!(%error, "a tree can't be read before it is dropped");
        }
    }

    /// Runs a call that adds or removes a tree.
    fn on_trees(
        &self,
        tree: ReplicaId,
        call: impl FnOnce(&mut dyn Database) -> Result<(), Problem>,
    ) -> Result<(), StoreError> {
        let mut state = self.write_state();
        let generation = state.place.generation;
        let Some(database) = &mut state.database else { return Err(state.why_there_is_none()) };
        let result = caught(|| call(&mut **database));
        drop(state);
        result.map_err(|problem| self.failed(tree, generation, problem))
    }

    fn failed(&self, tree: ReplicaId, generation: u64, problem: Problem) -> StoreError {
        let (reason, is_refused) = match problem {
            Problem::NoTree => return StoreError(format!("replica {tree} has no tree")),
            Problem::Damaged(reason) => return StoreError(reason),
            Problem::Refused(reason) => (reason, true),
            Problem::Failed(reason) => (reason, false),
        };
        self.give_up(generation, &reason, is_refused);
        StoreError(reason)
    }

    /// Stops using a failed database, unless another caller has done so. Turns may wait for this, so
    /// [`StateStore::ready`] does everything that takes long.
    fn give_up(&self, generation: u64, reason: &str, is_refused: bool) {
        let mut state = self.write_state();
        if state.place.generation != generation {
            return;
        }
        let Some(mut database) = state.database.take() else { return };
        if is_refused {
            tracing::warn!(%reason, "the system refused the key index something; the index will be opened again");
            (state.refused, state.usable) = (Some(database), Some(BTreeSet::new()));
        } else {
            tracing::warn!(%reason, "the key index failed; it will be rebuilt");
            state.place.is_spoiled = true;
            database.release();
            mem::forget(database);
        }
    }
}

impl State {
    fn why_there_is_none(&self) -> StoreError {
        let reason = self.lack.as_ref().map_or("it is being opened again", |(reason, _)| reason);
        StoreError(format!("there is no key index now: {reason}"))
    }
}

impl StateStore for IndexStore {
    fn ready(&self) -> Result<(), StoreError> {
        let (place, memory, refused) = {
            let mut state = self.write_state();
            if state.database.is_some() {
                return Ok(());
            }
            if state.lack.as_ref().is_some_and(|(_, tried)| tried.elapsed() < self.shared.pause) {
                return Err(state.why_there_is_none());
            }
            (state.place, state.memory.clone(), state.refused.take())
        };
        // After an error for lack of space, an engine can shut down properly, and only then releases its files.
        if catch_unwind(AssertUnwindSafe(|| drop(refused))).is_err() {
            tracing::warn!("the key index could not be closed");
        }
        // No lock is held here, so that lookups in a turn fail at once instead of waiting.
        let (place, opened) = place.open(&self.shared.root, self.shared.engine, &memory);
        let mut state = self.write_state();
        state.place = place;
        match opened {
            Ok(database) => {
                state.database = Some(database);
                if state.lack.take().is_some() {
                    tracing::info!("the key index is open again");
                }
                Ok(())
            }
            Err(reason) => {
                if state.lack.is_none() {
                    tracing::error!(%reason, "the key index can't be opened, and its shards can't be served here; it is tried again");
                }
                state.lack = Some((reason, Instant::now()));
                Err(state.why_there_is_none())
            }
        }
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.on_tree(tree, |database| database.get(tree, key))
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.on_tree(tree, |database| database.get_many(tree, keys))
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.on_tree(tree, |database| database.range(tree, from, count_max))
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.on_tree(tree, |database| database.scan(tree, span))
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        self.on_tree(tree, |database| database.write(tree, changes))
    }

    fn trees(&self) -> Vec<ReplicaId> {
        self.ready().ok().and_then(|()| Some(self.read_state().database.as_ref()?.trees())).unwrap_or_default()
    }

    fn begin_proof(&self, tree: ReplicaId) {
        if let Some(usable) = &mut self.write_state().usable {
            usable.insert(tree);
        }
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        // A tree may be refilled because the index has just failed.
        self.ready()?;
        // If this fails, there is no index, or the old content of the tree does not matter.
        self.before_drop(tree);
        self.on_trees(tree, |database| database.reset(tree))
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        if self.read_state().database.is_none() {
            return Ok(());
        }
        self.before_drop(tree);
        self.on_trees(tree, |database| database.remove(tree))
    }
}

/// Calls an engine and converts a panic to an error.
fn caught<T>(call: impl FnOnce() -> Result<T, Problem>) -> Result<T, Problem> {
    // The state after a panic does not matter, since the whole database is given up.
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result,
        Err(panic) => Err(Problem::Failed(format!(
            "the engine panicked: {}",
            crate::support::caught_panic::message(panic.as_ref())
        ))),
    }
}

fn tree_name(replica: ReplicaId) -> String {
    format!("replica-{replica}")
}

fn tree_replica(name: &str) -> Option<ReplicaId> {
    name.strip_prefix("replica-")?.parse().ok().map(ReplicaId)
}
