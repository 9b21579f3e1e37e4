//! Faults that model plausible mistakes in the transaction rules. They test the checker itself, which must detect each
//! fault with the violation listed in the table. The table omits mistakes that only affect performance.

use super::{
    Model,
    judge::Violation,
    scenario::Scenario,
    tests::{
        CROSSING, FOREIGN_SHARD_SPLITS, ONE_NUMBER, ONE_PRIMARY, ONE_RANGE, OWN_KEY_MOVES, PRIMARY_KEY_MOVES,
        RANGE_AND_PREPARE, RANGE_MOVES, READ_ONLY, READERS_AND_WRITER, SHARED_KEY_MOVES, WRITE_SKEW,
    },
};

/// Declares each fault together with the scenario that exposes it and the violation that it causes.
macro_rules! faults {
    ($($(#[$doc:meta])* $fault:ident in $scenario:ident => $violation:ident,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(super) enum Fault {
            $($(#[$doc])* $fault,)*
        }

        const PLANTINGS: &[FaultCase] =
            &[$(FaultCase { fault: Fault::$fault, scenario: $scenario, violation: Violation::$violation },)*];
    };
}

struct FaultCase {
    fault: Fault,
    scenario: Scenario,
    violation: Violation,
}

faults! {
    // Locks and Prepare.
    /// Injected bug: a lock doesn't record a digest of the request that acquired it. A different request with the same
    /// sequence number therefore mistakes the lock for its own.
    LockHasNoDigest in ONE_NUMBER => WrongValue,
    /// Injected bug: a lock for a delete is treated as if it wrote nothing, because a delete has no new value.
    DeleteIsNoAction in ONE_PRIMARY => WrongValue,

    // Shared read locks.
    /// Injected bug: a Prepare that writes a key is granted although other transactions hold read locks on the key.
    PrepareWritesBesideReaders in READERS_AND_WRITER => FalseCompare,
    /// Injected bug: a Prepare that only reads a key is granted although the key has a write lock.
    ReaderJoinsWriter in READERS_AND_WRITER => FalseCompare,
    /// Injected bug: the Decide step ignores read locks even on the keys that it writes.
    DecideIgnoresReaders in WRITE_SKEW => FalseCompare,
    /// Injected bug: the Finish step of one reader releases the locks of all readers of the key.
    FinishFreesAllHolders in SHARED_KEY_MOVES => FalseCompare,
    /// Injected bug: a single-key write waits only for the first reader that locked the key.
    WritePassesSecondHolder in SHARED_KEY_MOVES => FalseCompare,
    /// Injected bug: a split moves only one of a key's read locks to the new shard.
    SplitLosesHolder in SHARED_KEY_MOVES => FalseCompare,

    // Range locks.
    /// Injected bug: a range is locked although another transaction has a write lock on one of its keys.
    RangeIgnoresWriteLocks in RANGE_AND_PREPARE => Phantom,
    /// Injected bug: a Prepare that writes a key is granted although the key is in another transaction's range.
    PrepareIgnoresRanges in RANGE_AND_PREPARE => Phantom,
    /// Injected bug: the Decide step writes a key in another transaction's range.
    DecideIgnoresRanges in RANGE_MOVES => Phantom,
    /// Injected bug: a single-key write or an expiry modifies a key in a locked range.
    WriteIgnoresRanges in RANGE_MOVES => Phantom,
    /// Injected bug: a range is locked, but not compared with the scan.
    NoCheck in RANGE_MOVES => Phantom,
    /// Injected bug: a range in the primary shard gets no lock, like the keys there.
    RangeInPrimaryIsNotLocked in ONE_RANGE => Phantom,

    // Coordinators.
    /// Injected bug: a transaction coordinator gives up and releases its locks, without waiting for the primary shard's
    /// decision.
    CoordinatorDropsLocks in CROSSING => FalseCompare,
    /// Injected bug: after a Prepare is rejected, the coordinator reports an abort to the client without first having
    /// the primary shard record the abort with a Resolve.
    CoordinatorReportsAbort in ONE_PRIMARY => CommittedAndAborted,
    /// Injected bug: a second coordinator of a committed transaction returns the values that its own Prepare requests
    /// read, instead of the values from the time of the commit.
    CoordinatorReportsOwnReads in READ_ONLY => WrongAnswer,
    /// Injected bug: a coordinator applies the pending writes of its locks whenever the transaction's outcome is
    /// "committed". It doesn't check that the primary shard lists those particular locks as committed.
    CommittedMeansCommit in ONE_PRIMARY => WrongValue,
    /// Injected bug: a coordinator discards the pending writes of its locks whenever the transaction's outcome is no
    /// longer known. It does so even if the primary shard lists those locks as committed.
    ForgottenMeansDrop in ONE_PRIMARY => WrongValue,
    /// Injected bug: the primary shard's leader reports its commit decision before the log entry reaches a quorum, and
    /// the entry is then lost.
    FinishBeforeCommit in ONE_PRIMARY => WrongValue,

    // Decide.
    /// Injected bug: the Decide step commits a transaction that the primary shard already aborted.
    DecideIgnoresAbort in ONE_PRIMARY => CommittedAndAborted,
    /// Injected bug: the Decide step treats a transaction as new if its recorded outcome was evicted.
    ForgottenIsUndecided in ONE_PRIMARY => CommittedTwice,
    /// Injected bug: the Decide step commits a transaction without checking whether its keys in the primary shard are
    /// locked.
    DecideIgnoresLocks in READ_ONLY => WrongAnswer,
    /// Injected bug: the Decide step responds with "aborted" because a key is locked, but doesn't record that outcome.
    BusyIsNotRemembered in CROSSING => CommittedAndAborted,
    /// Injected bug: before committing a transaction, the primary shard only checks that it still owns the
    /// transaction's primary key. If a split moved one of the other keys away, the transaction commits without writing
    /// that key.
    DecideSkipsMovedKey in OWN_KEY_MOVES => WrongValue,
    /// Injected bug: the Decide step records "aborted" because a split moved a key, even though the transaction already
    /// committed.
    MovedKeyUndoesOutcome in OWN_KEY_MOVES => CommittedAndAborted,

    // Resolve and recovery.
    /// Injected bug: the Resolve step lets the lock of an undecided transaction be discarded, but doesn't record the
    /// transaction as aborted.
    ResolveRemembersNothing in ONE_PRIMARY => WrongValue,
    /// Injected bug: if the primary shard has no record of a transaction, the Resolve step returns no decision instead
    /// of aborting the transaction.
    ResolveWaitsForDecide in ONE_PRIMARY => LockStays,
    /// Injected bug: a deposed leader answers a Resolve request from its stale state, unaware that the transaction
    /// committed.
    ResolveFromMemory in ONE_PRIMARY => WrongValue,
    /// Injected bug: a shard still answers a Resolve request after a split moved the transaction's primary key to
    /// another shard.
    FormerPrimaryAnswers in PRIMARY_KEY_MOVES => WrongValue,
    /// Injected bug: transaction recovery examines only held locks, and not the primary shard's list of committed
    /// locks. If the Forget request that cleans up that list is lost, it is never resent.
    RecoverySkipsLists in ONE_PRIMARY => ListStays,

    // Finish, Forget and the commit list.
    /// Injected bug: the Finish step releases any lock that its transaction holds on the key, regardless of the lock's
    /// revision.
    FinishIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// Injected bug: the Forget step removes all of a key's locks from the primary shard's list of committed locks,
    /// regardless of their revision.
    ForgetIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// Injected bug: a leader that hasn't applied a transaction's Prepare yet reports that the transaction's lock was
    /// already released.
    GoneFromMemory in ONE_PRIMARY => WrongValue,
    /// Injected bug: the primary shard records only which shards hold committed locks, instead of recording each lock.
    /// If such a shard splits, either half can then clear the record that covers the locks of both halves.
    ListNamesShards in FOREIGN_SHARD_SPLITS => WrongValue,
    /// Injected bug: when the primary shard evicts a transaction's outcome, it also discards its list of that
    /// transaction's committed locks.
    ListGoesWithSession in ONE_PRIMARY => WrongValue,
    /// Injected bug: a split moves a transaction's primary key to another shard, but leaves behind the list of that
    /// transaction's committed locks.
    ListStaysBehind in PRIMARY_KEY_MOVES => WrongValue,

    // Single writes and reads.
    /// Injected bug: a single-key write or an expiry modifies a locked key.
    WriteIgnoresLock in ONE_PRIMARY => WrongValue,
    /// Injected bug: a leader acknowledges a write before applying it, even though an earlier entry in the log locks
    /// the same key for a transaction.
    EarlyAcknowledgement in ONE_PRIMARY => WrongValue,
    /// Injected bug: a read returns the old value immediately, instead of waiting for the key's write lock to be
    /// released.
    ReadDoesNotWait in ONE_PRIMARY => StaleRead,
    /// Injected bug: a read that is waiting for a lock completes as soon as the transaction commits, before the Finish
    /// step writes the new value.
    ReadWaitsOnlyForCommit in ONE_PRIMARY => StaleRead,
}

#[test]
fn the_judge_finds_every_planted_fault() {
    let mut missed = Vec::new();
    for &FaultCase { fault, scenario, violation } in PLANTINGS {
        match (Model { scenario, fault: Some(fault) }).search(|found| found == violation) {
            Err(trace) => println!("{fault:?}\n{trace}"),
            Ok(_) => missed.push(fault),
        }
    }
    assert_eq!(missed, [], "these faults did not cause their violations");
}
