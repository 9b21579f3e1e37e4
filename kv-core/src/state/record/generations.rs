//! Generations distinguish the diverging histories that can start from copies of the same disks.
//!
//! A node cannot distinguish a normal restart from a start from copies of all data directories. In the latter case the
//! cluster reuses revisions, while clients that saw the lost revisions are still running. To detect this, a replica
//! that becomes leader for the first time since it was opened proposes a random number before anything else. That
//! number identifies a new generation, and new session ids continue from it.
//!
//! Invariant: two states that contain the same generation have the same changes up to the point where that generation
//! first ends in either of them.
//!
//! *Caveat*: copies taken from running nodes may contain log entries that a later leader in the same generation
//! overwrote.

use super::header::{SESSION_BITS, StateHeader};
use crate::model::{
    level::Level,
    types::{Generation, Revision, SessionId},
};

/// Maximum number of generations that a shard retains. A generation is a period of the shard's history with a random
/// id, used to detect that the shard was restored from an older copy of its disks.
///
/// Generations in which no key changed don't count. A watch can't resume from a position in a generation that is no
/// longer retained.
pub const GENERATIONS_MAX: usize = 64;

/// Mask for the counter bits of a session id. The higher bits identify the shard.
const COUNTER_MASK: u64 = (1 << SESSION_BITS) - 1;

/// Whether a replica's state contains all the changes that a watch has already delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// The replica has all the changes that the watch has delivered so far.
    Yes,
    /// The replica doesn't have all the changes that the watch has delivered. Either the replica is lagging, or those
    /// changes were lost.
    NotYet,
    /// The replica's history has diverged from the one that the watch has seen, so the replica will never have all the
    /// changes that the watch has delivered.
    Never,
}

impl StateHeader {
    /// Returns the generation in which `revision` was assigned, or `None` if the revision is older than all retained
    /// generations.
    ///
    /// A generation is a period of the shard's history with a random id. It lets clients detect that the shard was
    /// restored from an older copy of its disks.
    #[must_use]
    pub fn generation_of(&self, revision: Revision) -> Option<Generation> {
        let assigned_in = self.generations.iter().rev().find(|(_, begins_after)| *begins_after < revision);
        assigned_in.map(|(generation, _)| *generation)
    }

    /// Checks whether the replica has all the changes that a watch has already delivered.
    ///
    /// `generation` and `revision` are the watch's position. A generation is a period of the shard's history, and
    /// `revision` was assigned in that period or an earlier one.
    #[must_use]
    pub fn fit(&self, generation: Option<Generation>, revision: Revision) -> Fit {
        let mut remaining = self.generations.iter().skip_while(|(known, _)| Some(*known) != generation);
        let is_known = remaining.next().is_some() || generation.is_none();
        match remaining.next() {
            // The next generation started after revision `end`, so any later revisions of the watch's generation are
            // not part of this history.
            Some((_, end)) if revision > *end => Fit::Never,
            _ if is_known && revision <= self.revision => Fit::Yes,
            _ => Fit::NotYet,
        }
    }

    /// Starts a new generation, and raises the shard's feature level to at least `Level::GENERATIONS`.
    ///
    /// A generation is a period of the shard's history with a random id. It lets clients detect that the shard was
    /// restored from an older copy of its disks.
    pub(crate) fn begin_generation(&mut self, generation: Generation) {
        self.level = self.level.max(Level::GENERATIONS);
        // A generation that assigned no revision can be removed, since no watch can refer to it.
        self.generations.pop_if(|(_, begins_after)| *begins_after == self.revision);
        if self.generations.len() == GENERATIONS_MAX {
            self.generations.remove(0);
        }
        self.generations.push((generation, self.revision));
        assert!(self.generations.len() <= GENERATIONS_MAX, "a header with more generations would not decode");
        // A restored shard must not reuse session ids that clients of the lost generation still hold.
        self.last_session = SessionId(self.last_session.0 & !COUNTER_MASK | generation.0 & COUNTER_MASK);
    }

    /// Allocates the next session id. From feature level 3 on, the counter wraps around, skipping 0 and ids that are
    /// still in use.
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
