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
    /// For each shard, the variant of the snapshot or backup protocol that its leader follows. The meta shard's leader
    /// follows the same variant as the first shard.
    pub(super) modes: [Mode; 3],
    /// The keys that each read covers. A read is either a get, or a snapshot of keys that share a hash tag and
    /// therefore a shard.
    pub(super) reads: &'static [&'static [Key]],
    /// The keys that are written with async puts, which are acknowledged as soon as they are proposed.
    pub(super) async_puts: &'static [Key],
    /// The keys that a split moves to a new shard. Empty if the scenario has no split.
    pub(super) split: &'static [Key],
    pub(super) deposes_a_leader: bool,
    /// Whether the scenario lets the first shard's leader abandon the snapshot or backup, and then receive a duplicate
    /// of the request to pause writes.
    pub(super) repeats_hold: bool,
    pub(super) has_second_caller: bool,
}

/// The variant of the protocol that a shard's leader follows to establish a consistent cut across shards for a snapshot
/// or backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Snapshot,
    /// A backup. It has these steps:
    ///
    /// 1. `Hold`: each leader pauses writes and appends a checkpoint entry. The backup captures the shard at that
    ///    entry's index.
    /// 2. `Release`: the leaders resume writes.
    /// 3. `Mark`: the client fetches the captured shard states.
    /// 4. `Prove`: the client fetches each leader's confirmation that its state is valid.
    Backup,
}

/// A bug to inject into the protocol that makes snapshots and backups consistent across shards. The checker must detect
/// the resulting violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ReadsIgnoreTheCutIndex,
    ReadsIgnoreLocks,
    ReadsIgnoreSplits,
    ReleaseLeavesEarly,
    /// Injected bug: the meta shard's leader pauses and resumes the shards' writes twice for the same backup. The
    /// second time comes after it has already told the client that writes were paused.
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
    /// Injected bug: a shard's leader confirms its leadership to the backup client too early, before it has received
    /// the message that resumes writes.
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
