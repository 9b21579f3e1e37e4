//! What may happen in a run, and the ways to weaken the rules.

/// Each key is written at most once. The transaction writes `A`, its primary key, and `B`. Puts write the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Key {
    A,
    B,
    X,
    Y,
    Z,
}

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    /// The keys of each shard at the start.
    pub(super) shards: &'static [&'static [Key]],
    /// The mode of each shard's leader. The first leader also stands for the meta shard's.
    pub(super) modes: [Mode; 3],
    /// The keys of each get, or of each snapshot within one hash tag.
    pub(super) reads: &'static [&'static [Key]],
    /// The keys whose puts are acknowledged when proposed.
    pub(super) async_puts: &'static [Key],
    /// The keys that a split moves from their shard to a new one.
    pub(super) split: &'static [Key],
    pub(super) deposes_a_leader: bool,
    /// Whether the first shard's leader may forget the cut, and then get `Hold` again.
    pub(super) repeats_hold: bool,
    pub(super) has_second_caller: bool,
}

/// How a leader takes part in the cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Snapshot,
    /// A backup at level 5. `Hold` appends a mark as the cut index. Once `Release` has left, the client's `Mark` fetches
    /// the states, and then its `Prove` the result of each leader's checks.
    Backup,
    /// A backup below level 5. The client's `Hold` stops all proposals, and waits until the log is applied. Its `Mark`
    /// appends only the mark, and its `Prove` releases.
    DirectBackup,
    /// The same steps on an older node, which holds back only `Decide`, `Forget` and splits. A lapse ends its cut.
    OlderBackup,
}

/// A weakened rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ReadsIgnoreTheCutIndex,
    ReadsIgnoreLocks,
    ReadsIgnoreSplits,
    ReleaseLeavesEarly,
    /// The meta shard's leader runs a second cut for the same backup, after it has answered the client's `Hold`.
    ReleaseLeavesTwice,
    GrownLogPasses,
    AnyTicketPasses,
    AnyTermPasses,
    NoLeadershipConfirmation,
    PinsBeforeTheCutIndex,
    PinsAfterTheCutIndex,
    PinsUncommittedEntries,
    CallerJoinsLate,
    GapInTheRingPasses,
    NoLockCommits,
    EveryLockCommits,
    /// A leader answers the client's `Prove` although `Release` has not reached it.
    ConfirmationOvertakesRelease,
}

impl Scenario {
    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.shards.iter().flat_map(|keys| keys.iter().copied())
    }

    pub(super) fn first_owner(&self, key: Key) -> usize {
        self.shards.iter().position(|keys| keys.contains(&key)).expect("the scenario has the key")
    }

    /// The shard that the split creates.
    pub(super) fn child(&self) -> usize {
        self.shards.len()
    }
}

impl Mode {
    /// Whether the client's steps drive the hold, and not the meta shard's leader.
    pub(super) fn is_direct(self) -> bool {
        matches!(self, Self::DirectBackup | Self::OlderBackup)
    }
}
