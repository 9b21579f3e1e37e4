//! The key index as turns see it: lookups miss at random, and fetches end late and in any order.
//!
//! It also judges that turns don't wait for the disk: a lookup may wait only after misses, and only a few in a turn.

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

/// The keys of the topic whose records a user forges.
pub(crate) const FORGED_PREFIX: &[u8] = b"topics/forged/";

/// Fetched lookups that are kept. The oldest gives way.
const FETCHED_MAX: usize = 64;

/// The key index of one process. Clones share it.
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
    /// Each by its key, or the key at which its span begins.
    fetched: VecDeque<(ReplicaId, Bytes)>,
    /// Misses that no wait has followed.
    misses: usize,
    /// Lookups of this turn that have waited.
    waits: usize,
    /// The far end of the last span that waited in this turn. The further spans of a page have the same.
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

    /// Judges the waits since the last call.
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
            // Runs have few keys, which would otherwise stay warm.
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
        // A put can name keys that a command of the same entry reads, and no replica can prefetch these.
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

    /// For the digests that the observer asks for.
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
