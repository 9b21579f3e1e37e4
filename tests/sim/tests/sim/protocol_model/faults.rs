//! Faults that model plausible mistakes in the transaction rules. They test the checker itself, which must detect each
//! fault with the violation listed in the table. The table omits mistakes that only affect performance.

use super::{
    Model,
    judge::Violation,
    scenario::Scenario,
    tests::{CROSSING, FOREIGN_SHARD_SPLITS, ONE_NUMBER, ONE_PRIMARY, OWN_KEY_MOVES, PRIMARY_KEY_MOVES, READ_ONLY},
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
    /// Locks don't include the transaction's digest, so a second request with the same sequence number mistakes the
    /// first request's lock for its own.
    LockHasNoDigest in ONE_NUMBER => WrongValue,
    /// A lock treats a delete as if it didn't write, because a delete has no new value.
    DeleteIsNoAction in ONE_PRIMARY => WrongValue,

    // Coordinators.
    /// A coordinator gives up and releases its locks without the primary shard's decision.
    CoordinatorDropsLocks in CROSSING => FalseCompare,
    /// A coordinator reports an abort to the client after a rejected Prepare, without sending a Resolve.
    CoordinatorReportsAbort in ONE_PRIMARY => CommittedAndAborted,
    /// A second coordinator responds to the client with the values that its own, later Prepares read.
    CoordinatorReportsOwnReads in READ_ONLY => WrongAnswer,
    /// A coordinator commits its locks because the transaction's outcome is "committed", even though they aren't on the
    /// commit list.
    CommittedMeansCommit in ONE_PRIMARY => WrongValue,
    /// A coordinator drops its locks because the transaction's outcome is "forgotten", even though they are on the
    /// commit list.
    ForgottenMeansDrop in ONE_PRIMARY => WrongValue,
    /// The primary shard's leader responds to a Decide before the entry reaches a quorum, and the entry is then lost.
    FinishBeforeCommit in ONE_PRIMARY => WrongValue,

    // Decide.
    /// Decide commits a transaction that the primary shard already aborted.
    DecideIgnoresAbort in ONE_PRIMARY => CommittedAndAborted,
    /// Decide treats a transaction whose outcome was evicted as a new transaction.
    ForgottenIsUndecided in ONE_PRIMARY => CommittedTwice,
    /// Decide doesn't check for locks on the primary shard's own keys.
    DecideIgnoresLocks in READ_ONLY => WrongAnswer,
    /// Decide responds with "aborted" because a key is locked, but doesn't record that outcome.
    BusyIsNotRemembered in CROSSING => CommittedAndAborted,
    /// Decide checks only that the shard owns the primary key, and commits without writing another of its keys that a
    /// split moved away.
    DecideSkipsMovedKey in OWN_KEY_MOVES => WrongValue,
    /// Decide records "aborted" because a split moved a key, even though the transaction already committed.
    MovedKeyUndoesOutcome in OWN_KEY_MOVES => CommittedAndAborted,

    // Resolve and recovery.
    /// Resolve responds with "drop" for an undecided transaction's lock, but doesn't record the abort.
    ResolveRemembersNothing in ONE_PRIMARY => WrongValue,
    /// Resolve returns no decision for a transaction that the primary shard has no record of.
    ResolveWaitsForDecide in ONE_PRIMARY => LockStays,
    /// A deposed leader that is unaware of the commit responds to Resolve from its stale state.
    ResolveFromMemory in ONE_PRIMARY => WrongValue,
    /// A shard responds to Resolve after a split moved the transaction's primary key to another shard.
    FormerPrimaryAnswers in PRIMARY_KEY_MOVES => WrongValue,
    /// Recovery examines only locks and not commit lists, so a lost Forget is never resent.
    RecoverySkipsLists in ONE_PRIMARY => ListStays,

    // Finish, Forget and the commit list.
    /// Finish releases any lock that its transaction holds on the key, regardless of the lock's revision.
    FinishIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// Forget removes all of a key's locks from the commit list, regardless of their revision.
    ForgetIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// A leader that hasn't applied the Prepare yet reports that the lock was already released.
    GoneFromMemory in ONE_PRIMARY => WrongValue,
    /// The commit list names shards instead of locks, so after a split one half can clear the list entry for the locks
    /// of both halves.
    ListNamesShards in FOREIGN_SHARD_SPLITS => WrongValue,
    /// The primary shard discards a transaction's commit list together with its outcome.
    ListGoesWithSession in ONE_PRIMARY => WrongValue,
    /// A split moves the primary key to another shard without moving its commit list.
    ListStaysBehind in PRIMARY_KEY_MOVES => WrongValue,

    // Single writes and reads.
    /// A single-key write or an expiry modifies a locked key.
    WriteIgnoresLock in ONE_PRIMARY => WrongValue,
    /// A leader acknowledges a write before applying it, even though a Prepare for the same key precedes it in the log.
    EarlyAcknowledgement in ONE_PRIMARY => WrongValue,
    /// A read returns the old value immediately, even though the key has a write lock.
    ReadDoesNotWait in ONE_PRIMARY => StaleRead,
    /// A waiting read completes as soon as the transaction commits, before Finish writes the new value.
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
