//! Prefetches the existing records that the next log entry reads. The entry isn't applied while any of them are being
//! [fetched](crate::turn::fetch) from disk.
//!
//! In the meantime, the keys of later entries are fetched too. Otherwise a shard could only apply one entry per disk
//! read.
//!
//! The records are stored in the shard's state, so they are dropped if it is lost. The prefetcher's own bookkeeping may
//! outlive a state, which only costs a few unnecessary lookups.
//!
//! *Limitation*: a replica only keeps records up to its share of the node's response budget. Records beyond that are
//! still fetched, but are read again when the entry is applied, which blocks if they were already evicted from the OS
//! page cache.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    model::{
        command::{Command, decode_batch},
        types::LogIndex,
    },
    replica::consensus::Consensus,
    state::{ShardState, Tree, record::RecordKey},
    storage::{
        disk::{Lookup, StoreError},
        log::record::EntryKind,
    },
    turn::{
        Context,
        fetch::{FetchPurpose, KEY_MISSES_MAX},
    },
};

/// Maximum number of in-flight disk fetches for one replica's entries. Additional keys wait until some fetches
/// complete.
const FETCHES_MAX: usize = 256;
/// Maximum number of entries after the next one whose keys are fetched in advance.
const ENTRIES_AHEAD_MAX: u64 = 128;

/// Tracks the record lookups that a replica needs before it can apply its next log entry.
#[derive(Debug, Default)]
pub(super) struct Prefetcher {
    /// A stack of keys to look up, each with its number of cache misses so far.
    keys: Vec<(RecordKey, u8)>,
    /// Keys that are waiting for a disk fetch, each with its number of cache misses so far.
    missed: BTreeMap<RecordKey, u8>,
    /// Keys whose records were prefetched but then dropped, because the replica's prefetch memory budget was full.
    over_budget: BTreeSet<RecordKey>,
    /// The keys of all disk fetches in flight.
    fetching: BTreeSet<RecordKey>,
    /// The index of the last entry whose keys were fetched in advance.
    fetched_ahead: LogIndex,
}

impl Prefetcher {
    /// Returns whether the prefetcher can't make progress until a disk fetch completes.
    pub(super) fn is_waiting(&self) -> bool {
        if self.keys.is_empty() { !self.missed.is_empty() } else { self.fetching.len() >= FETCHES_MAX }
    }

    pub(super) fn fetched(&mut self, key: &[u8]) {
        self.fetching.remove(key);
        self.keys.extend(self.missed.remove_entry(key));
    }

    /// Loads the records needed to apply the next log entry, and returns whether all of them are available. A later
    /// call may find additional records missing, because a checkpoint may have moved them out of the memtables in the
    /// meantime.
    #[inline]
    pub(super) fn prefetch(
        &mut self,
        commands: &[Command],
        state: &mut ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<bool, StoreError> {
        // One record can refer to others: a topic's head lists its groups, the groups refer to messages, and the sizes
        // of those messages determine how many more are dropped. Repeat until no new keys turn up.
        loop {
            let may_name_more = state.missing_records(commands, |key| self.keys.push((key, 0)))
                && self.keys.iter().any(|(key, _)| !self.over_budget.contains(key));
            let has_all = self.advance(state, consensus, cx)?;
            if !(has_all && may_name_more) {
                return Ok(has_all);
            }
        }
    }

    /// Clears the prefetcher's bookkeeping for a log entry once that entry has been applied.
    #[inline]
    pub(super) fn end(&mut self) {
        if !self.over_budget.is_empty() {
            self.over_budget.clear();
        }
    }

    /// Looks up the queued keys, loading the records that are in memory and starting disk fetches for the rest. Returns
    /// `true` once all lookups are complete.
    #[inline]
    pub(super) fn advance(
        &mut self,
        state: &mut ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<bool, StoreError> {
        if self.keys.is_empty() && self.missed.is_empty() { Ok(true) } else { self.look_up(state, consensus, cx) }
    }

    #[inline(never)]
    fn look_up(
        &mut self,
        state: &mut ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<bool, StoreError> {
        // Each replica gets an equal share, so that the prefetched records of all shards together stay within the
        // limit.
        let bytes_max = cx.settings.answer_bytes_max / cx.budget.replicas();
        while self.fetching.len() < FETCHES_MAX
            && let Some((key, misses)) = self.keys.pop()
        {
            if self.over_budget.contains(&key) {
                // This record didn't fit in the budget earlier. It is read again when the entry is applied.
                continue;
            }
            if self.fetching.contains(&key) {
                // A fetch for this key is already in flight, possibly from `fetch_ahead`. Its completion requeues the
                // key.
                self.missed.entry(key).or_insert(misses);
                continue;
            }

            // A lookup that keeps missing is allowed to block on the disk. Otherwise a cache that keeps evicting the
            // record would delay the entry forever.
            let may_wait = misses >= KEY_MISSES_MAX && cx.budget.take_shard_wait();
            match Tree::attempt(cx.store, consensus.id(), may_wait, |tree| state.prefetch(tree, &key, bytes_max))? {
                Ok(0) => {}
                Ok(not_kept_bytes) => {
                    // Records that aren't kept don't count against the replica's share, so limit the work of reading
                    // them with the turn's budget.
                    self.over_budget.insert(key);
                    cx.budget.take_apply_bytes(not_kept_bytes);
                    if !cx.budget.may_apply() {
                        break;
                    }
                }
                Err(_) => {
                    point!(EntryWaitedForAFetch);
                    self.missed.insert(key.clone(), misses.saturating_add(1));
                    self.fetch(key, consensus, cx);
                }
            }
        }

        // The entry is now only waiting for the disk. Use the same wait to fetch the keys of later entries.
        if self.keys.is_empty() && !self.missed.is_empty() {
            self.fetch_ahead(state, consensus, cx);
        }
        Ok(self.keys.is_empty() && self.missed.is_empty())
    }

    fn fetch_ahead(&mut self, state: &ShardState, consensus: &Consensus, cx: &mut Context<'_>) {
        let next = state.applied().0.next();
        let last = consensus.applicable_index().min(LogIndex(next.0 + ENTRIES_AHEAD_MAX));
        self.fetched_ahead = self.fetched_ahead.max(next);
        while self.fetched_ahead < last && self.fetching.len() < FETCHES_MAX && cx.budget.may_apply() {
            self.fetched_ahead = self.fetched_ahead.next();
            let entry = consensus.entry(self.fetched_ahead).filter(|entry| entry.kind == EntryKind::Commands);
            let Some(entry) = entry else { continue };
            cx.budget.take_apply_bytes(entry.data.len());
            // An undecodable entry is ignored here, and reported when it is applied.
            state.missing_records(&decode_batch(&entry.data).unwrap_or_default(), |key| {
                point!(EntryFetchedAhead);
                self.fetch(key, consensus, cx);
            });
        }
    }

    fn fetch(&mut self, key: RecordKey, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.fetching.len() < FETCHES_MAX && !self.fetching.contains(&key) {
            cx.fetch(consensus.shard(), consensus.id(), Lookup::Key(Bytes::copy_from_slice(&key)), FetchPurpose::Apply);
            self.fetching.insert(key);
        }
    }
}
