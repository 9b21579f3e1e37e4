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
    /// The protocol variant that each shard's leader uses for the snapshot or backup. The first element also applies to
    /// the meta shard's leader.
    pub(super) modes: [Mode; 3],
    /// The keys that each read covers. A read is either a get, or a snapshot of keys that share a hash tag and
    /// therefore a shard.
    pub(super) reads: &'static [&'static [Key]],
    /// The keys that are written with async puts, which are acknowledged as soon as they are proposed.
    pub(super) async_puts: &'static [Key],
    /// The keys that a split moves to a new shard. Empty if the scenario has no split.
    pub(super) split: &'static [Key],
    pub(super) deposes_a_leader: bool,
    /// Whether the first shard's leader may abandon the snapshot or backup in progress, and then receive a duplicate of
    /// the `Hold` request to pause writes.
    pub(super) repeats_hold: bool,
    pub(super) has_second_caller: bool,
}

/// The variant of the protocol that a shard's leader follows to establish a consistent cut across shards for a snapshot
/// or backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Snapshot,
    /// A backup at cluster feature level 5. On `Hold`, each leader pauses writes and appends a checkpoint entry, at
    /// whose index the backup captures the shard. After `Release` is sent to resume writes, the client fetches the
    /// shard states with `Mark`, and then the result of each leader's checks with `Prove`.
    Backup,
    /// A backup below cluster feature level 5, which the client coordinates itself with three requests. `Hold` stops
    /// all proposals and waits until the log is applied, `Mark` appends only a checkpoint entry, and `Prove` resumes
    /// writes.
    DirectBackup,
    /// A client-coordinated backup on a node that runs an older release. Its write pause blocks only shard splits and
    /// the two-phase commit steps `Decide` and `Forget`. If the pause times out, that node's part of the backup fails.
    OlderBackup,
}

/// A deliberately weakened rule in the protocol that gives snapshots and backups a consistent cut across shards. The
/// checker must detect the resulting violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ReadsIgnoreTheCutIndex,
    ReadsIgnoreLocks,
    ReadsIgnoreSplits,
    ReleaseLeavesEarly,
    /// Injected bug: the meta shard's leader pauses and resumes the shards' writes a second time for the same backup,
    /// after it already responded to the client's `Hold` request.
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
    /// Injected bug: a leader responds to the backup client's request for leadership confirmation (`Prove`) before it
    /// has received the `Release` message that resumes writes.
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
