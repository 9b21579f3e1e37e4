//! Reads whose lookup has missed, and that wait for its [fetch](crate::turn::fetch).
//!
//! Such a read keeps its proof: a later state is at least as new, whoever leads by then. It passes the locks that are
//! given meanwhile, as in [`super::blocked`]. Only its age grows, so a bounded read may need a new proof.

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

/// The gets of one replica that have missed.
#[derive(Debug, Default)]
pub(super) struct ColdGets {
    pub(super) fetching: BTreeMap<FetchNumber, ColdGet>,
    pub(super) fetched: Vec<ColdGet>,
}

#[derive(Debug)]
pub(super) struct ColdGet {
    pub(super) read: Read,
    /// The state must have applied this index. It may be lost and loaded again while the read waits.
    pub(super) index: LogIndex,
    /// The time at which the state at that index was current, if that is known.
    pub(super) as_of: Option<Time>,
}

impl ColdGets {
    pub(super) fn len(&self) -> usize {
        self.fetching.len() + self.fetched.len()
    }

    /// Keeps only the reads for which `keep` says so.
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

/// Begins the fetch for a read that has missed. `None` if too many are under way: the read is refused then.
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

/// The age to answer with, which may be unknown; `None` if the read has waited for longer than its bound allows.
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
