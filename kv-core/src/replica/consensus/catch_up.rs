//! Tracks whether a replica has caught up, meaning that it has applied everything that was committed when it rejoined
//! and hasn't fallen behind since.
//!
//! A lagging follower can't detect the lag from heartbeats, because they never carry a commit index beyond its own log.
//! Every follower therefore sends its leader one ReadIndex request (a probe) after it starts, as it does for
//! bounded-staleness reads (`requests::reads`), and has caught up once the returned index is applied. It can't wait for
//! an append instead, because an idle shard sends none. A leader has caught up once an entry of its own term is
//! committed. From then on, the commit index in appends shows whether the replica falls behind, for example after a
//! pause or a partition.
//!
//! This mainly serves operators, who must wait for all nodes to catch up before stopping the next one. The core also
//! uses it to decide when to unpin an installed snapshot, whether a leader's state is recent enough to tell watches
//! that nothing changed, and whether a meta shard replica's user table is current.

use crate::model::types::LogIndex;

/// Tracks whether a replica has caught up with its leader's commit index.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Whether the replica has applied everything that was committed when it rejoined its Raft group, for example after
    /// a restart.
    has_initially_caught_up: bool,
    /// The highest commit index received in an append from a leader.
    leader_commit: LogIndex,
    /// The log index that the replica must apply to count as caught up. It is the leader's commit index as of an
    /// earlier tick.
    target_commit: LogIndex,
    /// Number of ticks for which the replica's applied index has been below `target_commit`.
    behind_ticks: u64,
}

impl CatchUp {
    /// Returns whether the replica has applied everything that was committed when it rejoined, and everything that was
    /// committed an election timeout ago.
    pub(super) fn has_caught_up(&self, election_ticks: u64) -> bool {
        self.has_initially_caught_up && self.behind_ticks < election_ticks
    }

    /// Records the commit index from a leader's append.
    pub(super) fn record_commit(&mut self, commit: LogIndex) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    /// Re-evaluates whether the replica has caught up with its leader. Called on every tick.
    ///
    /// `is_current` is `true` if the replica's state was confirmed to be up to date, either by a ReadIndex request or
    /// because the replica is the leader.
    pub(super) fn tick(&mut self, applied: Option<LogIndex>, is_current: bool) {
        self.has_initially_caught_up |= is_current;

        // The target stays fixed until it is reached. Under constant writes the latest commit index is always slightly
        // ahead, and even a healthy follower would never reach it.
        if applied >= Some(self.target_commit) {
            self.target_commit = self.leader_commit;
            self.behind_ticks = 0;
        } else {
            self.behind_ticks += 1;
        }
    }

    /// Returns whether the replica must send its leader a ReadIndex request to find out if it has caught up. The
    /// request is only sent once the replica has loaded and verified its state.
    pub(super) fn needs_current_index(&self) -> bool {
        !self.has_initially_caught_up
    }

    /// Returns whether the replica has caught up with its leader and knows of no commit index beyond `commit`. In that
    /// case, ticks don't change this state.
    pub(super) fn is_quiescent(&self, commit: LogIndex) -> bool {
        self.has_initially_caught_up && self.behind_ticks == 0 && self.leader_commit <= commit
    }
}
