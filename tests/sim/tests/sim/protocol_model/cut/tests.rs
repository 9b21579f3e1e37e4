//! Tests of the cut model. Each scenario must be correct in all its states, and must fail under each of the weakened
//! rules listed with it.

use super::{
    Model,
    judge::Violation::{self, Cycle, Torn, Uncommitted},
    scenario::{
        Fault::{self, *},
        Key::{A, B, X, Y, Z},
        Mode::{Backup, Snapshot},
        Scenario,
    },
    state::writers,
};

const PUTS: Scenario = Scenario {
    shards: &[&[X], &[Y]],
    modes: [Snapshot; 3],
    reads: &[],
    async_puts: &[],
    split: &[],
    deposes_a_leader: false,
    repeats_hold: false,
    has_second_caller: false,
};

const TRANSACTION: Scenario = Scenario { shards: &[&[A], &[B]], ..PUTS };

#[track_caller]
fn check(scenario: Scenario, faults: &[(Fault, Violation)]) {
    let coverage = Model { scenario, fault: None }.search().unwrap();
    println!("{} states", coverage.states);
    assert_eq!(coverage.cuts.len(), 1 << writers(scenario.keys()).count_ones(), "each set of writes is in some cut");

    for &(fault, violation) in faults {
        assert_found(scenario, fault, violation);
    }
}

#[track_caller]
fn assert_found(scenario: Scenario, fault: Fault, violation: Violation) {
    let Err(trace) = Model { scenario, fault: Some(fault) }.search() else { panic!("{fault:?} does no harm") };
    println!("{fault:?}: {:?}", trace.steps);
    assert_eq!(trace.violation, violation, "{fault:?}");
}

#[test]
fn a_snapshot_is_one_moment_among_puts_and_a_get() {
    let faults = [
        (ReadsIgnoreTheCutIndex, Cycle),
        (ReleaseLeavesEarly, Cycle),
        (GrownLogPasses, Cycle),
        (PinsAfterTheCutIndex, Cycle),
        (PinsUncommittedEntries, Uncommitted),
    ];
    check(Scenario { reads: &[&[X]], ..PUTS }, &faults);
}

#[test]
fn a_snapshot_has_acknowledged_async_puts() {
    check(Scenario { reads: &[&[X]], async_puts: &[X], ..PUTS }, &[(PinsBeforeTheCutIndex, Cycle)]);
}

#[test]
fn a_deposed_leader_spoils_no_snapshot() {
    check(Scenario { deposes_a_leader: true, ..PUTS }, &[(NoLeadershipConfirmation, Cycle), (AnyTermPasses, Cycle)]);
}

#[test]
fn a_repeated_hold_does_not_move_the_cut_index() {
    check(Scenario { repeats_hold: true, ..PUTS }, &[(AnyTicketPasses, Cycle)]);
}

/// A transaction with a range locks keys in its own primary shard.
#[test]
fn a_lock_in_the_primary_shard_tears_no_snapshot_or_backup() {
    for mode in [Snapshot, Backup] {
        let scenario = Scenario { shards: &[&[A, B], &[X]], modes: [mode; 3], ..PUTS };
        check(scenario, &[(NoLockCommits, Torn), (EveryLockCommits, Torn)]);
    }
}

#[test]
fn callers_share_a_cut() {
    check(Scenario { has_second_caller: true, ..PUTS }, &[(CallerJoinsLate, Cycle)]);
}

#[test]
fn a_snapshot_has_all_of_a_transaction_or_nothing() {
    check(Scenario { reads: &[&[B]], ..TRANSACTION }, &[(NoLockCommits, Torn), (EveryLockCommits, Torn)]);
    check(Scenario { deposes_a_leader: true, ..TRANSACTION }, &[]);
}

#[test]
fn a_split_hides_no_key_lock_or_commit_list() {
    check(Scenario { split: &[X], ..PUTS }, &[(GapInTheRingPasses, Cycle)]);
    check(Scenario { split: &[A], ..TRANSACTION }, &[]);
    check(Scenario { split: &[B], ..TRANSACTION }, &[]);
}

#[test]
#[ignore = "slow"]
fn a_snapshot_of_one_tag_agrees_with_a_cut() {
    let locked = Scenario { shards: &[&[A], &[B, X]], reads: &[&[B, X]], ..PUTS };
    check(locked, &[(ReadsIgnoreLocks, Cycle)]);

    let moving = Scenario { shards: &[&[X, Y]], reads: &[&[X, Y]], split: &[X, Y], ..PUTS };
    check(moving, &[(ReadsIgnoreSplits, Cycle)]);
}

#[test]
#[ignore = "slow"]
fn a_backup_is_one_moment() {
    let puts = Scenario { modes: [Backup; 3], ..PUTS };
    check(
        Scenario { reads: &[&[X]], ..puts },
        &[(ReadsIgnoreTheCutIndex, Cycle), (ConfirmationOvertakesRelease, Cycle)],
    );
    check(Scenario { deposes_a_leader: true, ..puts }, &[(NoLeadershipConfirmation, Cycle)]);
    check(Scenario { repeats_hold: true, ..puts }, &[(AnyTicketPasses, Cycle), (ReleaseLeavesTwice, Cycle)]);
    check(Scenario { modes: [Backup; 3], split: &[A], ..TRANSACTION }, &[]);
}

mod large {
    use super::*;

    #[test]
    #[ignore = "has millions of states"]
    fn snapshots_and_backups_hold_when_faults_combine() {
        for modes in [[Snapshot; 3], [Backup; 3]] {
            check(Scenario { modes, shards: &[&[X], &[Y], &[Z]], ..PUTS }, &[]);
            check(Scenario { modes, reads: &[&[X], &[Y]], ..PUTS }, &[]);
            check(Scenario { modes, reads: &[&[X]], split: &[X], ..PUTS }, &[]);
            check(Scenario { modes, reads: &[&[X]], deposes_a_leader: true, repeats_hold: true, ..PUTS }, &[]);
            check(Scenario { modes, split: &[A], deposes_a_leader: true, ..TRANSACTION }, &[]);
        }
    }
}
