//! Generations, which tell apart the futures that start from copies of one disk.
//!
//! No node can tell a start from copies of all data directories from a restart. The cluster then gives out revisions
//! again, while clients that know the lost ones live on. So each replica that leads for the first time since it was
//! opened proposes random bits before anything else. They name a generation, and the numbers of sessions go on from
//! them.
//!
//! Invariant: two states that know the same generation have the same changes up to the earlier of its two ends.
//!
//! *Caveat*: copies of running nodes may hold entries that a later leader of the same generation had overwritten.

use super::header::{SESSION_BITS, StateHeader};
use crate::model::{
    level::Level,
    types::{Generation, Revision, SessionId},
};

/// Most generations that a state remembers. Only those in which a key changed count. A watch whose place names a
/// forgotten one has lost its history.
pub const GENERATIONS_MAX: usize = 64;

/// The bits of a session's number that count. Those above name the shard.
const COUNTER_MASK: u64 = (1 << SESSION_BITS) - 1;

/// Whether a state has seen the changes that a watch has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// It has.
    Yes,
    /// Not so far: the replica lags, or the changes were lost.
    NotYet,
    /// The state went on differently.
    Never,
}

impl StateHeader {
    /// The generation that drew a revision; `None` if that was before the oldest one that the state remembers.
    #[must_use]
    pub fn generation_of(&self, revision: Revision) -> Option<Generation> {
        let drawn_by = self.generations.iter().rev().find(|(_, begins_after)| *begins_after < revision);
        drawn_by.map(|(generation, _)| *generation)
    }

    /// Compares the state with the place of a watch: a revision of this generation, or of an earlier one.
    #[must_use]
    pub fn fit(&self, generation: Option<Generation>, revision: Revision) -> Fit {
        let mut from_there = self.generations.iter().skip_while(|(known, _)| Some(*known) != generation);
        let is_known = from_there.next().is_some() || generation.is_none();
        match from_there.next() {
            // The next generation began after `end`, so later revisions of the watch's generation never happened here.
            Some((_, end)) if revision > *end => Fit::Never,
            _ if is_known && revision <= self.revision => Fit::Yes,
            _ => Fit::NotYet,
        }
    }

    /// Begins a generation, and raises the state to the level that has them.
    pub(crate) fn begin_generation(&mut self, generation: Generation) {
        self.level = self.level.max(Level::GENERATIONS);
        // No watch can name a generation that drew no revision.
        self.generations.pop_if(|(_, begins_after)| *begins_after == self.revision);
        if self.generations.len() == GENERATIONS_MAX {
            self.generations.remove(0);
        }
        self.generations.push((generation, self.revision));
        assert!(self.generations.len() <= GENERATIONS_MAX, "a header with more generations would not decode");
        // A restored shard must not give out the session numbers that clients of the lost generation still use.
        self.last_session = SessionId(self.last_session.0 & !COUNTER_MASK | generation.0 & COUNTER_MASK);
    }

    /// Draws the number of the next session. From level 3 on the counter wraps, and skips 0 and the numbers in use.
    pub(crate) fn next_session(&mut self, is_in_use: impl Fn(SessionId) -> bool) -> SessionId {
        let last = self.last_session;
        self.last_session = if self.level < Level::GENERATIONS {
            last.next()
        } else {
            let counts = (1..).map(|step| last.0.wrapping_add(step) & COUNTER_MASK).filter(|count| *count != 0);
            let mut numbers = counts.map(|count| SessionId(last.0 & !COUNTER_MASK | count));
            numbers.find(|number| !is_in_use(*number)).expect("a shard has fewer sessions than numbers")
        };
        self.last_session
    }
}
