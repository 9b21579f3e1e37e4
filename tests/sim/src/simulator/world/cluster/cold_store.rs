//! Simulates the key index as the event loop sees it: lookups miss the cache at random, and fetches complete late and
//! in any order.
//!
//! Also checks that event loop turns don't block on the disk. A lookup may block only after cache misses, and only a
//! few lookups may block in one turn.

use std::{cell::RefCell, collections::VecDeque, rc::Rc};

use bytes::Bytes;
use fastrand::Rng;
use kv_core::{
    disk::{Lookup, NotRead, Replaced, Scanned, Span, StateStore, StoreError},
    io::{Fetch, Input, TURN_WAITS_MAX},
    types::ReplicaId,
};

use crate::{
    disk::MemoryStore,
    simulator::{
        plan::{ColdReads, Plan},
        world::{Event, World},
    },
};

/// Key prefix of the topic whose internal keys a simulated user (the forger) overwrites with arbitrary records.
pub(crate) const FORGED_PREFIX: &[u8] = b"topics/forged/";

/// Maximum number of fetched lookups in the simulated cache. The oldest is evicted first.
const FETCHED_MAX: usize = 64;

/// One process's key index, wrapped to simulate cache misses. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ColdStore {
    store: MemoryStore,
    cache: Rc<RefCell<Cache>>,
    replaced_files_max: u64,
}

#[derive(Debug)]
struct Cache {
    plan: ColdReads,
    rng: Rng,
    /// The lookups whose data was fetched into the cache. Each is identified by its replica and its key, or its start
    /// key for a range scan.
    fetched: VecDeque<(ReplicaId, Bytes)>,
    /// Number of times that the event loop may still block on the disk for a lookup. Each cache miss adds one, and each
    /// blocking lookup uses one up.
    misses: usize,
    /// Number of lookups that blocked on the disk in the current event loop turn.
    waits: usize,
    /// The replica and end key of the last range scan that blocked on the disk in this event loop turn. Used to count
    /// the scans for one page of results, which share an end key, as a single blocking lookup.
    waiting_span: Option<(ReplicaId, Bytes)>,
}

impl ColdStore {
    pub(super) fn new(store: MemoryStore, plan: &Plan, seed: u64) -> Self {
        let cache = Cache {
            plan: plan.cold,
            rng: Rng::with_seed(seed),
            fetched: VecDeque::new(),
            misses: 0,
            waits: 0,
            waiting_span: None,
        };
        Self { store, cache: Rc::new(RefCell::new(cache)), replaced_files_max: plan.snapshots.replaced_files_max }
    }

    /// Checks that the number of lookups that blocked on the disk since the last call is within the limit for one event
    /// loop turn, and resets the count.
    pub(super) fn end_turn(&self) -> Result<(), String> {
        let mut cache = self.cache.borrow_mut();
        let waits = std::mem::take(&mut cache.waits);
        cache.waiting_span = None;
        if waits > TURN_WAITS_MAX.min(cache.misses) {
            return Err(format!("waited in {waits} lookups of one turn, after {} misses", cache.misses));
        }
        cache.misses -= waits;
        Ok(())
    }

    fn simulate_lookup(&self, tree: ReplicaId, key: &[u8]) -> Result<(), NotRead> {
        let cache = &mut *self.cache.borrow_mut();
        if let Some(at) = cache.fetched.iter().position(|fetched| fetched.0 == tree && fetched.1 == key) {
            // Evict at random. Runs have few keys, which would otherwise stay cached.
            if cache.rng.bool() {
                cache.fetched.remove(at);
            }
        } else if cache.rng.u32(..100) < cache.plan.miss_percent {
            cache.misses += 1;
            return Err(NotRead::Cold { record_bytes: 0 });
        }
        Ok(())
    }

    fn cache_fetch(&self, fetch: &Fetch) {
        let cache = &mut *self.cache.borrow_mut();
        if cache.rng.u32(..100) >= cache.plan.lost_percent {
            let key = match &fetch.lookup {
                Lookup::Key(key) => key.clone(),
                Lookup::Span(span) => Bytes::copy_from_slice(beginning(&span.span())),
            };
            cache.fetched.push_front((fetch.replica, key));
            cache.fetched.truncate(FETCHED_MAX);
        }
    }
}

fn beginning<'a>(span: &Span<'a>) -> &'a [u8] {
    if span.reverse { span.to } else { span.from }
}

impl StateStore for ColdStore {
    fn try_get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.simulate_lookup(tree, key)?;
        Ok(self.store.get(tree, key)?)
    }

    fn try_get_caching(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.simulate_lookup(tree, key)?;
        self.store.try_get_caching(tree, key)
    }

    fn try_scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, NotRead> {
        self.simulate_lookup(tree, beginning(span))?;
        Ok(self.store.scan_in_turn(tree, span)?)
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // Don't count blocking reads of forged keys. A forged put can refer to keys that another command in the same
        // entry reads, and no replica can prefetch those keys.
        let is_forged = key.get(1..).is_some_and(|name| name.starts_with(FORGED_PREFIX));
        self.cache.borrow_mut().waits += usize::from(!is_forged);
        self.store.get(tree, key)
    }

    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        let cache = &mut *self.cache.borrow_mut();
        let end = Some((tree, Bytes::copy_from_slice(if span.reverse { span.from } else { span.to })));
        cache.waits += usize::from(cache.waiting_span != end);
        cache.waiting_span = end;
        self.store.scan_in_turn(tree, span)
    }

    /// Reads a range without simulating cache misses. Used when the simulator computes a replica's state digest for its
    /// checks.
    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store.range(tree, from, count_max)
    }

    fn scan(&self, _: ReplicaId, _: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        unreachable!("no turn makes an unbounded scan")
    }

    fn pin(&self, tree: ReplicaId, pin: ReplicaId) -> Result<(), StoreError> {
        self.store.pin(tree, pin)
    }

    fn replaced(&self, pins: &[ReplicaId]) -> Replaced {
        self.store.replaced(pins)
    }

    fn replaced_files_max(&self) -> u64 {
        self.replaced_files_max
    }

    fn reset(&self, _: ReplicaId) -> Result<(), StoreError> {
        unreachable!("no turn changes a tree")
    }

    fn remove(&self, _: ReplicaId) -> Result<(), StoreError> {
        unreachable!("no turn changes a tree")
    }
}

impl World {
    pub(super) fn schedule_fetch(&mut self, node: usize, fetch: Box<Fetch>) {
        let machine = &mut self.machines[node];
        let micros = machine.rng.u64(..=self.plan.cold.fetch_micros_max) * machine.slow_factor.min(10);
        let at = self.now.max(machine.stalled_until) + micros;
        self.queue.push(at, Event::Fetched { node, start: machine.start, fetch });
    }

    pub(crate) fn fetched(&mut self, node: usize, start: u64, fetch: Box<Fetch>) {
        if self.is_current(node, start) {
            self.machines[node].process.as_ref().expect("the process is current").store.cache_fetch(&fetch);
            self.enqueue_input(node, Input::Fetched(fetch));
        }
    }
}
