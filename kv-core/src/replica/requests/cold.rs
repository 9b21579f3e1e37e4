//! Reads that missed the cache and are waiting for a disk [fetch](crate::turn::fetch).
//!
//! A waiting read's leadership confirmation stays valid, because a later state is at least as new, whichever replica is
//! the leader by then. The read ignores locks granted in the meantime, as in [`super::blocked`]. Only its staleness
//! grows, so a bounded-staleness read may need a new confirmation.

use std::collections::BTreeMap;

use super::reads::Read;
use crate::{
    model::types::{LogIndex, Time},
    replica::consensus::Consensus,
    storage::disk::Lookup,
    turn::{
        Context,
        fetch::{FetchNumber, FetchPurpose, too_many_fetches},
        io::Consistency,
    },
};

/// The gets of one replica that missed the cache and need a disk fetch.
#[derive(Debug, Default)]
pub(super) struct ColdGets {
    pub(super) fetching: BTreeMap<FetchNumber, ColdGet>,
    pub(super) fetched: Vec<ColdGet>,
}

#[derive(Debug)]
pub(super) struct ColdGet {
    pub(super) read: Read,
    /// The log index that the replica must have applied before the read is served. It is checked again after the disk
    /// fetch, because the replica may have reloaded its state from an older checkpoint in the meantime.
    pub(super) index: LogIndex,
    /// The time at which the replica's state as of log index `index` was known to be up to date, if any. Used to
    /// compute the read's staleness.
    pub(super) as_of: Option<Time>,
}

impl ColdGets {
    pub(super) fn len(&self) -> usize {
        self.fetching.len() + self.fetched.len()
    }

    /// Retains only the reads for which `keep` returns true.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.fetching.retain(|_, get| keep(&get.read));
        self.fetched.retain(|get| keep(&get.read));
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for get in self.fetching.values_mut().chain(&mut self.fetched) {
            get.read.deadline = get.read.deadline.minus_micros(micros);
            get.as_of = None;
        }
    }
}

/// Starts a disk fetch for a read that missed the cache. If too many fetches are in flight, rejects the read and
/// returns `None`.
pub(super) fn begin_fetch(
    read: &mut Read,
    lookup: Lookup,
    consensus: &Consensus,
    cx: &mut Context<'_>,
) -> Option<FetchNumber> {
    let Some(number) = cx.outbox.fetches.begin() else {
        cx.reply(read.request, Err(too_many_fetches()));
        return None;
    };
    read.misses = read.misses.saturating_add(1);
    cx.fetch(consensus.shard(), consensus.id(), lookup, FetchPurpose::Read(number));
    Some(number)
}

/// Returns the staleness to report for a read that waited for a disk fetch, or `None` if the read now exceeds its
/// staleness bound. Returns `Some(None)` if the read can be served but its staleness is unknown.
pub(super) fn age_after_fetch(read: &Read, as_of: Option<Time>, now: Time) -> Option<Option<u64>> {
    let age = as_of.map(|since| now.micros_since(since));
    match read.consistency {
        Consistency::Linearizable => Some(Some(0)),
        Consistency::Bounded { age_micros_max } if age.is_none_or(|age| age > age_micros_max) => {
            point!(FetchTookTooLong);
            None
        }
        Consistency::Bounded { .. } | Consistency::Stale => Some(age),
    }
}
