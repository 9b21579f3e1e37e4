//! Gathers the old records that the next entry reads. The entry stays unapplied while some are being
//! [fetched](crate::turn::fetch).
//!
//! Meanwhile the keys of the entries behind it are fetched too. Otherwise a shard would apply one entry for each read
//! of the disk.
//!
//! The state keeps the records, so they go when it is lost. All that is here may outlive a state, and then costs some
//! needless lookups.
//!
//! *Not included*: a replica keeps only its share of the node's bytes for answers. Records beyond that are fetched too,
//! but applying reads them again, and waits if the system's cache has already lost them.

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

/// Fetches under way for the entries of one replica. Further keys wait until some are back.
const FETCHES_MAX: usize = 256;
/// Most entries behind the next one whose keys are fetched.
const ENTRIES_AHEAD_MAX: u64 = 128;

/// The lookups of one replica's next entry.
#[derive(Debug, Default)]
pub(super) struct Prefetcher {
    /// Keys to look up, the last first, each with its misses so far.
    keys: Vec<(RecordKey, u8)>,
    /// Those that wait for a fetch.
    missed: BTreeMap<RecordKey, u8>,
    /// Those that were read, and for which the state had no room.
    not_kept: BTreeSet<RecordKey>,
    /// The keys of all fetches under way.
    fetching: BTreeSet<RecordKey>,
    /// The last entry whose keys were fetched ahead.
    fetched_ahead: LogIndex,
}

impl Prefetcher {
    /// Whether nothing can be done until a fetch is back.
    pub(super) fn waits(&self) -> bool {
        if self.keys.is_empty() { !self.missed.is_empty() } else { self.fetching.len() >= FETCHES_MAX }
    }

    pub(super) fn fetched(&mut self, key: &[u8]) {
        self.fetching.remove(key);
        self.keys.extend(self.missed.remove_entry(key));
    }

    /// Gathers the records that the next entry lacks, and returns whether none is left. After a wait there may be more:
    /// a checkpoint may have taken some out of the memtables.
    #[inline]
    pub(super) fn prefetch(
        &mut self,
        commands: &[Command],
        state: &mut ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<bool, StoreError> {
        // One record can name further ones: a topic's head names its groups, these name messages, and the sizes of
        // those decide how many more are dropped. So the search repeats until it finds nothing new.
        loop {
            let may_name_more = state.missing_records(commands, |key| self.keys.push((key, 0)))
                && self.keys.iter().any(|(key, _)| !self.not_kept.contains(key));
            let has_all = self.advance(state, consensus, cx)?;
            if !(has_all && may_name_more) {
                return Ok(has_all);
            }
        }
    }

    /// The entry is applied.
    #[inline]
    pub(super) fn end(&mut self) {
        if !self.not_kept.is_empty() {
            self.not_kept.clear();
        }
    }

    /// Gathers the listed records, as far as they are in memory. Returns whether none is left.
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
        // Each replica gets an equal share, so that the gathered records of all shards together stay within the bound.
        let bytes_max = cx.settings.answer_bytes_max / cx.budget.replicas();
        while self.fetching.len() < FETCHES_MAX
            && let Some((key, misses)) = self.keys.pop()
        {
            if self.not_kept.contains(&key) {
                // The state had no room for this record before. Applying reads it again.
                continue;
            }
            if self.fetching.contains(&key) {
                // A fetch of this key is under way, perhaps from `fetch_ahead`. Its end puts the key back on the list.
                self.missed.entry(key).or_insert(misses);
                continue;
            }

            // A lookup that keeps missing may wait for the disk. Otherwise a cache that keeps losing the record would
            // hold the entry up for ever.
            let may_wait = misses >= KEY_MISSES_MAX && cx.budget.take_shard_wait();
            match Tree::attempt(cx.store, consensus.id(), may_wait, |tree| state.prefetch(tree, &key, bytes_max))? {
                Ok(0) => {}
                Ok(not_kept_bytes) => {
                    // No share bounds the records that are not kept, so the turn's budget bounds the work of reading
                    // them.
                    self.not_kept.insert(key);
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

        // The entry only waits for the disk at this point. The keys of later entries are fetched during the same wait.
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
            // A bad entry is reported when it is the next.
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
