//! Whether a replica has caught up: it has applied what was committed when it came back, and has not fallen behind
//! since.
//!
//! A follower that lags does not see it by itself: a leader's heartbeats never tell it more than it has. So a replica
//! that has started again probes its leader once for an index that is proven to be current, as it does for reads of
//! bounded age (`requests::reads`), and has caught up when that index is applied. A replica that never had an entry
//! need not probe: it is sent entries, and the leader's commit index with them. A leader has caught up once an entry of
//! its own term is committed. From then on the commit index that comes with entries tells whether the replica falls
//! behind, after a pause or an absence.
//!
//! In the core only the pin of an installed snapshot depends on this.
//! It is for operators: before the next node of a cluster is stopped, all must
//! have caught up.

use crate::model::types::LogIndex;

/// How far a replica knows itself to be behind.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// It began without a single entry.
    is_new: bool,
    /// It has applied all that was committed when it came back.
    has_initially_caught_up: bool,
    /// The highest commit index that came with entries.
    leader_commit: LogIndex,
    /// The commit index that the replica must apply to have caught up. A leader sent it before the last tick.
    target_commit: LogIndex,
    /// Ticks since then.
    behind_ticks: u64,
}

impl CatchUp {
    pub(super) fn new(is_new: bool) -> Self {
        Self { is_new, ..Self::default() }
    }

    /// Whether the replica has applied all that was committed when it came back, and an election timeout ago.
    pub(super) fn has_caught_up(&self, election_ticks: u64) -> bool {
        self.has_initially_caught_up && self.behind_ticks < election_ticks
    }

    /// Notes the commit index that came with a leader's entries.
    pub(super) fn record_commit(&mut self, commit: LogIndex) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    /// Each tick. `is_current` says that a probe, or the replica's own leadership, has proven the state to be current.
    pub(super) fn tick(&mut self, applied: Option<LogIndex>, is_current: bool) {
        // A new replica sends no probe. It has caught up once it has applied the commit index that came with its
        // entries.
        let has_begun = self.is_new && self.leader_commit > LogIndex(0) && applied >= Some(self.leader_commit);
        self.has_initially_caught_up |= is_current || has_begun;

        // The goal stays fixed until it is reached. Under steady writes the newest commit index is always a little
        // ahead, and a healthy follower would never reach it.
        if applied >= Some(self.target_commit) {
            self.target_commit = self.leader_commit;
            self.behind_ticks = 0;
        } else {
            self.behind_ticks += 1;
        }
    }

    /// Whether the replica must probe its leader, once it has a proven state.
    pub(super) fn needs_current_index(&self) -> bool {
        !self.has_initially_caught_up && !self.is_new
    }

    /// Whether a tick has nothing to find out at this commit index.
    pub(super) fn is_quiescent(&self, commit: LogIndex) -> bool {
        self.has_initially_caught_up && self.behind_ticks == 0 && self.leader_commit <= commit
    }
}
