//! Whether a replica has caught up: it has applied what was decided when it came back, and has not fallen behind since.
//!
//! A follower that lags does not see it by itself: a leader's heartbeats never tell it more than it has. So a replica
//! that has started again asks its leader once for an index that is proven to be current, by the probe of reads of
//! bounded age (`requests::reads`), and has caught up when that index is applied. A replica that never had an entry
//! need not ask: it is sent entries, and the leader's commit index with them. A leader has caught up once an entry of
//! its own term is decided. From then on the commit index that comes with entries tells whether the replica falls
//! behind, after a pause or an absence.
//!
//! Nothing in the core is decided by this. It is for operators: before the next node of a cluster is stopped, all must
//! have caught up.

use super::Consensus;
use crate::model::types::LogIndex;

/// How far a replica knows itself to be behind.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// It began without a single entry.
    is_new: bool,
    /// It has applied all that was decided when it came back.
    came_back: bool,
    /// The highest commit index that came with entries.
    told: LogIndex,
    /// The commit index that the replica must apply to have caught up. A leader sent it before the last tick.
    goal: LogIndex,
    /// Ticks since then.
    behind_ticks: u64,
}

impl CatchUp {
    pub(super) fn new(is_new: bool) -> Self {
        Self { is_new, ..Self::default() }
    }
}

impl Consensus {
    /// Whether it has applied all that was decided when it came back, and all that was decided an election timeout ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.catch_up.came_back && self.catch_up.behind_ticks < self.raft.raft.election_timeout() as u64
    }

    /// Entries came from the leader, with its commit index.
    pub(super) fn note_commit(&mut self, commit: LogIndex) {
        self.catch_up.told = self.catch_up.told.max(commit);
    }

    /// Each tick. `is_current` says that the state was once proven to be current.
    pub(super) fn tick_catch_up(&mut self, applied: Option<LogIndex>, is_current: bool) {
        let has_committed = self.leads() && self.has_committed_in_term() && applied >= Some(self.commit());
        let catch_up = &mut self.catch_up;
        let has_begun = catch_up.is_new && catch_up.told > LogIndex(0) && applied >= Some(catch_up.told);
        catch_up.came_back |= has_committed || is_current || has_begun;
        if applied >= Some(catch_up.goal) {
            (catch_up.goal, catch_up.behind_ticks) = (catch_up.told, 0);
        } else {
            catch_up.behind_ticks += 1;
        }
    }

    /// Whether the replica must ask its leader for an index that is proven to be current, once it has a proven state.
    pub(crate) fn needs_current_index(&self) -> bool {
        !self.catch_up.came_back && !self.catch_up.is_new
    }

    /// Whether a tick has nothing to find out here.
    pub(super) fn catch_up_is_quiescent(&self) -> bool {
        self.catch_up.came_back && self.catch_up.behind_ticks == 0 && self.catch_up.told <= self.commit()
    }
}
