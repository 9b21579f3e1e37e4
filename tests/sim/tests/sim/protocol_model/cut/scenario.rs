//! The scenarios of the cut model, which define what can happen in a run, and the ways in which the rules can be
//! deliberately weakened.

/// A key in the cut model. Each key is written at most once. The transaction writes `A`, its primary key, and `B`, and
/// single puts write the other keys.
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
    /// The keys that each shard owns initially.
    pub(super) shards: &'static [&'static [Key]],
    /// The mode in which each shard's leader takes part in the cut. The first leader also represents the meta shard's
    /// leader.
    pub(super) modes: [Mode; 3],
    /// The keys that each read covers. A read is either a get or a snapshot within one hash tag.
    pub(super) reads: &'static [&'static [Key]],
    /// The keys that are written with async puts, which are acknowledged as soon as they are proposed.
    pub(super) async_puts: &'static [Key],
    /// The keys that a split moves to a new shard. Empty if the scenario has no split.
    pub(super) split: &'static [Key],
    pub(super) deposes_a_leader: bool,
    /// Whether the first shard's leader may discard its cut state and then receive `Hold` a second time.
    pub(super) repeats_hold: bool,
    pub(super) has_second_caller: bool,
}

/// The protocol variant with which a shard's leader takes part in a cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Snapshot,
    /// A backup at level 5. `Hold` appends a checkpoint mark, whose index becomes the cut index. After `Release` is
    /// sent, the client fetches the states with `Mark`, and then the result of each leader's checks with `Prove`.
    Backup,
    /// A backup below level 5, driven directly by the client. `Hold` stops all proposals and waits until the log is
    /// applied, `Mark` appends only the checkpoint mark, and `Prove` releases the hold.
    DirectBackup,
    /// A client-driven backup on an older node, whose hold blocks only `Decide`, `Forget` and splits. If the hold
    /// expires, the node's cut fails.
    OlderBackup,
}

/// A deliberately weakened rule of the cut protocol, which the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ReadsIgnoreTheCutIndex,
    ReadsIgnoreLocks,
    ReadsIgnoreSplits,
    ReleaseLeavesEarly,
    /// The meta shard's leader runs a second cut for the same backup, after it responded to the client's `Hold`.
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
    /// A leader responds to the client's `Prove` before it has received `Release`.
    ConfirmationOvertakesRelease,
}

impl Scenario {
    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.shards.iter().flat_map(|keys| keys.iter().copied())
    }

    pub(super) fn first_owner(&self, key: Key) -> usize {
        self.shards.iter().position(|keys| keys.contains(&key)).expect("the scenario has the key")
    }

    /// Returns the index of the child shard that the scenario's split creates.
    pub(super) fn child(&self) -> usize {
        self.shards.len()
    }
}

impl Mode {
    /// Returns whether the backup client drives the hold directly, instead of the meta shard's leader.
    pub(super) fn is_direct(self) -> bool {
        matches!(self, Self::DirectBackup | Self::OlderBackup)
    }
}
