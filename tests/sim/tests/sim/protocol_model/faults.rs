//! Each fault models one plausible mistake in the rules. The tests judge the judge with them: it must find each fault, with the
//! violation that the table names. The table leaves out mistakes that only cost time.

use super::{
    Model,
    judge::Violation,
    scenario::Scenario,
    tests::{CROSSING, FOREIGN_SHARD_SPLITS, ONE_NUMBER, ONE_PRIMARY, OWN_KEY_MOVES, PRIMARY_KEY_MOVES, READ_ONLY},
};

/// Declares each fault together with the scenario that shows it and the violation that it causes.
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
    /// A lock has no digest, so a second request under one number takes the first one's lock for its own.
    LockHasNoDigest in ONE_NUMBER => WrongValue,
    /// A lock takes a delete for no action, because a delete has no new value.
    DeleteIsNoAction in ONE_PRIMARY => WrongValue,

    // Coordinators.
    /// A coordinator gives up and drops its locks without the primary shard's verdict.
    CoordinatorDropsLocks in CROSSING => FalseCompare,
    /// A coordinator reports a refused Prepare to the client without a Resolve.
    CoordinatorReportsAbort in ONE_PRIMARY => CommittedAndAborted,
    /// A second coordinator answers with the values that its own late Prepares read.
    CoordinatorReportsOwnReads in READ_ONLY => WrongAnswer,
    /// A coordinator commits its locks because the outcome is "committed", though they are not on the list.
    CommittedMeansCommit in ONE_PRIMARY => WrongValue,
    /// A coordinator drops its locks because the outcome is "forgotten", though they are on the list.
    ForgottenMeansDrop in ONE_PRIMARY => WrongValue,
    /// The primary shard's leader answers a Decide before a majority has the entry, and the entry is lost.
    FinishBeforeCommit in ONE_PRIMARY => WrongValue,

    // Decide.
    /// Decide commits a transaction that the primary shard has aborted.
    DecideIgnoresAbort in ONE_PRIMARY => CommittedAndAborted,
    /// Decide takes a forgotten transaction for a new one.
    ForgottenIsUndecided in ONE_PRIMARY => CommittedTwice,
    /// Decide does not look for locks on the primary shard's own keys.
    DecideIgnoresLocks in READ_ONLY => WrongAnswer,
    /// Decide answers "aborted" for a locked key, and remembers nothing.
    BusyIsNotRemembered in CROSSING => CommittedAndAborted,
    /// Decide checks only the primary key, and commits without an own key that a split has moved.
    DecideSkipsMovedKey in OWN_KEY_MOVES => WrongValue,
    /// Decide remembers "aborted" for a moved key, though the transaction has committed.
    MovedKeyUndoesOutcome in OWN_KEY_MOVES => CommittedAndAborted,

    // Resolve and recovery.
    /// Resolve says "drop" for an undecided transaction, and leaves it undecided.
    ResolveRemembersNothing in ONE_PRIMARY => WrongValue,
    /// Resolve gives no verdict on a transaction that the primary shard has not heard of.
    ResolveWaitsForDecide in ONE_PRIMARY => LockStays,
    /// A deposed leader that has not heard of the commit gives the verdict.
    ResolveFromMemory in ONE_PRIMARY => WrongValue,
    /// A shard answers a Resolve after a split has moved the primary key away.
    FormerPrimaryAnswers in PRIMARY_KEY_MOVES => WrongValue,
    /// Recovery looks only at locks, so a lost Forget never comes again.
    RecoverySkipsLists in ONE_PRIMARY => ListStays,

    // Finish, Forget and the list.
    /// Finish frees any lock of its transaction on the key.
    FinishIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// Forget takes all locks of a key off the list.
    ForgetIgnoresRevision in ONE_PRIMARY => WrongValue,
    /// A leader that has not applied the Prepare yet says that the lock is gone.
    GoneFromMemory in ONE_PRIMARY => WrongValue,
    /// The list names shards, so one child of a split speaks for the locks of both.
    ListNamesShards in FOREIGN_SHARD_SPLITS => WrongValue,
    /// The primary shard forgets the list together with the outcome.
    ListGoesWithSession in ONE_PRIMARY => WrongValue,
    /// A split moves the primary key without its list.
    ListStaysBehind in PRIMARY_KEY_MOVES => WrongValue,

    // Single writes and reads.
    /// A single write or an expiry changes a locked key.
    WriteIgnoresLock in ONE_PRIMARY => WrongValue,
    /// A leader acknowledges a write early, while a Prepare for its key stands before it in the log.
    EarlyAcknowledgement in ONE_PRIMARY => WrongValue,
    /// A read answers with the old value at once, though the key has a lock with an action.
    ReadDoesNotWait in ONE_PRIMARY => StaleRead,
    /// A waiting read answers once the transaction has committed, before the Finish.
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
