//! Scenarios for the situations in which the transaction protocol is most likely to break. Each test checks all states
//! of one scenario. The small scenarios use fewer keys and locks so that they run in seconds. The large ones have more
//! of both, and run only on demand.
//!
//! The arrays that define a transaction or a shard map have one element for each of the keys a, b and c.

use super::{
    Model,
    scenario::{A, ABSENT, B, C, DELETE, INITIAL, READ, Scenario, UNUSED, put, require, scanned, transaction},
};

/// A scenario in which two transactions both have `a` as their primary key and both lock key `b`, so their committed
/// locks are tracked in the same list.
pub(super) const ONE_PRIMARY: Scenario = Scenario {
    transactions: &[transaction(0, [put(2), put(2), UNUSED]), transaction(1, [put(3), DELETE, UNUSED])],
    maps: &[[0, 1, 1]],
    writes: &[(B, 4), (B, ABSENT)],
    locks_per_key: 4,
};

/// A scenario in which each transaction requires the initial value of the other's primary key, so at most one of them
/// may commit.
pub(super) const CROSSING: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), require(INITIAL), UNUSED]),
        transaction(1, [require(INITIAL), put(3), UNUSED]),
    ],
    maps: &[[0, 1, 1]],
    writes: &[(A, 4), (B, 5)],
    locks_per_key: 4,
};

/// A scenario in which the first transaction's primary shard splits, and its primary key `a` moves to the new shard.
pub(super) const PRIMARY_KEY_MOVES: Scenario = Scenario {
    transactions: &[transaction(0, [put(2), put(2), put(2)]), transaction(1, [UNUSED, put(3).and_read(), READ])],
    maps: &[[0, 0, 1], [2, 0, 1]],
    writes: &[(B, 4)],
    locks_per_key: 2,
};

/// A scenario in which the first transaction's primary shard splits. Its primary key stays, but its key `b` moves to
/// the new shard.
pub(super) const OWN_KEY_MOVES: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), DELETE.and_read(), put(2)]),
        transaction(1, [require(INITIAL), UNUSED, put(3)]),
    ],
    maps: &[[0, 0, 1], [0, 2, 1]],
    writes: &[(B, 4)],
    locks_per_key: 2,
};

/// A scenario in which the first transaction locks two keys in a shard that isn't its primary shard. That shard then
/// splits between the two keys. The second transaction uses only those two keys, so it is a single-shard transaction
/// until the split.
pub(super) const FOREIGN_SHARD_SPLITS: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), put(2), DELETE]),
        transaction(1, [UNUSED, put(3), require(ABSENT).and_put(3).and_read()]),
    ],
    maps: &[[0, 1, 1], [0, 2, 1]],
    writes: &[(C, 4)],
    locks_per_key: 2,
};

/// A scenario in which the read-only transaction T1 must see either all of T0's writes or none. The two transactions
/// have different primary shards.
pub(super) const READ_ONLY: Scenario = Scenario {
    transactions: &[transaction(0, [UNUSED, put(2), put(2)]), transaction(1, [READ, READ, READ])],
    maps: &[[0, 1, 2]],
    writes: &[(C, 4)],
    locks_per_key: 3,
};

/// A scenario in which a buggy client sends two different requests with the same sequence number. The second request
/// gets the first one's outcome and writes nothing.
pub(super) const ONE_NUMBER: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), put(2).and_read(), UNUSED]),
        transaction(0, [put(3), put(3).and_read(), UNUSED]),
    ],
    ..ONE_PRIMARY
};

/// A scenario in which two requests with the same sequence number have different primary keys. After a split separates
/// those keys, each of the two resulting shards may commit one of the requests.
const ONE_NUMBER_TWO_PRIMARIES: Scenario = Scenario {
    transactions: &[transaction(0, [put(2), UNUSED, put(2)]), transaction(0, [UNUSED, put(3), put(3).and_read()])],
    maps: &[[0, 0, 1], [0, 2, 1]],
    writes: &[(C, 4)],
    locks_per_key: 3,
};

/// A scenario in which two transactions share a read lock on `c`, which a split moves to a new shard, and a client
/// writes.
pub(super) const SHARED_KEY_MOVES: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), UNUSED, require(INITIAL)]),
        transaction(1, [UNUSED, put(3), require(INITIAL)]),
    ],
    maps: &[[0, 0, 1], [0, 0, 2]],
    writes: &[(C, 4)],
    locks_per_key: 3,
};

/// A scenario in which two transactions read `c` and a third deletes it. The second reader's primary shard owns `c`
/// until a split, so that reader locks the key only afterwards. A client may delete the key first.
pub(super) const READERS_AND_WRITER: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), UNUSED, require(INITIAL)]),
        transaction(1, [UNUSED, put(3), READ]),
        transaction(2, [put(4), UNUSED, DELETE]),
    ],
    maps: &[[0, 1, 1], [0, 1, 2]],
    writes: &[(C, ABSENT)],
    locks_per_key: 3,
};

/// A scenario in which both transactions require the initial values of `a` and `b`, and each writes one of them. Both
/// also share a read lock on `c`. At most one may commit, or the result would be write skew.
pub(super) const WRITE_SKEW: Scenario = Scenario {
    transactions: &[
        transaction(0, [require(INITIAL).and_put(2), require(INITIAL), READ]),
        transaction(1, [require(INITIAL), require(INITIAL).and_put(3), READ]),
    ],
    maps: &[[0, 1, 2]],
    writes: &[],
    locks_per_key: 2,
};

/// Checks all reachable states of the scenario, and returns how many there are. The tests of small scenarios assert
/// this count, so that the explored state space can't shrink unnoticed.
/// A scenario in which T0 has scanned `b` and `c`, and found `c` absent. A split moves that range, and T1 creates `c`
/// in its primary shard.
pub(super) const RANGE_MOVES: Scenario = Scenario {
    transactions: &[
        transaction(0, [put(2), scanned(INITIAL), scanned(ABSENT)]),
        transaction(1, [READ, UNUSED, put(3)]),
    ],
    maps: &[[0, 1, 1], [0, 2, 2]],
    writes: &[(C, ABSENT), (C, 4)],
    locks_per_key: 2,
};

/// A scenario in which T1 locks a key in the range of T0. The range shares the primary shard until a split.
pub(super) const RANGE_AND_PREPARE: Scenario = Scenario {
    transactions: &[
        transaction(0, [UNUSED, scanned(INITIAL), scanned(INITIAL)]),
        transaction(1, [put(3), UNUSED, DELETE]),
    ],
    maps: &[[0, 0, 0], [0, 1, 1]],
    writes: &[],
    locks_per_key: 2,
};

/// A scenario in which two transactions scan the same range in their primary shard, and write different keys of it. At
/// most one of them may commit.
pub(super) const ONE_RANGE: Scenario = Scenario {
    transactions: &[
        transaction(0, [scanned(INITIAL).and_put(2), scanned(INITIAL), UNUSED]),
        transaction(1, [scanned(INITIAL), scanned(INITIAL).and_put(3), UNUSED]),
    ],
    maps: &[[0, 0, 0]],
    writes: &[(B, 4)],
    locks_per_key: 2,
};

#[track_caller]
fn walk(scenario: Scenario) -> usize {
    let coverage = match (Model { scenario, fault: None }).search(|_| true) {
        Ok(coverage) => coverage,
        Err(trace) => panic!("the protocol is wrong:\n{trace}"),
    };
    for (txn, commits) in coverage.commits[..scenario.transactions.len()].iter().enumerate() {
        assert!(commits, "T{txn} commits in no run, so the scenario proves little");
    }
    println!("{} states", coverage.states);
    coverage.states
}

#[test]
#[ignore = "slow"]
fn two_transactions_share_a_primary() {
    assert_eq!(walk(ONE_PRIMARY), 99_226);
}

#[test]
fn two_transactions_cross() {
    assert_eq!(walk(CROSSING), 6_129);
}

#[test]
#[ignore = "slow"]
fn a_split_moves_the_primary_key() {
    assert_eq!(walk(PRIMARY_KEY_MOVES), 140_275);
}

#[test]
#[ignore = "slow"]
fn a_split_moves_another_key_of_the_primary() {
    assert_eq!(walk(OWN_KEY_MOVES), 180_385);
}

#[test]
#[ignore = "slow"]
fn a_foreign_shard_splits() {
    assert_eq!(walk(FOREIGN_SHARD_SPLITS), 54_140);
}

#[test]
#[ignore = "slow"]
fn a_read_only_transaction_runs_beside_a_writer() {
    assert_eq!(walk(READ_ONLY), 122_858);
}

#[test]
#[ignore = "slow"]
fn two_requests_have_one_number() {
    assert_eq!(walk(ONE_NUMBER), 98_104);
}

#[test]
fn two_requests_have_one_number_and_their_primary_splits() {
    assert_eq!(walk(ONE_NUMBER_TWO_PRIMARIES), 25_414);
}

#[test]
fn a_split_moves_a_key_that_two_readers_hold() {
    assert_eq!(walk(SHARED_KEY_MOVES), 4_712);
}

#[test]
#[ignore = "slow"]
fn two_readers_meet_a_writer_and_a_split() {
    assert_eq!(walk(READERS_AND_WRITER), 172_792);
}

#[test]
fn shared_locks_allow_no_write_skew() {
    assert_eq!(walk(WRITE_SKEW), 18_107);
}

#[test]
#[ignore = "slow"]
fn a_split_moves_a_locked_range() {
    assert_eq!(walk(RANGE_MOVES), 67_580);
}

#[test]
fn a_range_meets_a_write_lock() {
    assert_eq!(walk(RANGE_AND_PREPARE), 35_137);
}

#[test]
fn two_transactions_write_to_one_range_in_their_primary_shard() {
    assert_eq!(walk(ONE_RANGE), 33_510);
}

mod large {
    use super::*;

    #[test]
    #[ignore = "a large scenario"]
    fn two_transactions_cross_over_three_shards() {
        const SCENARIO: Scenario = Scenario {
            transactions: &[
                transaction(0, [put(2), put(2).and_read(), require(INITIAL)]),
                transaction(1, [require(INITIAL), put(3), DELETE]),
            ],
            maps: &[[0, 1, 2]],
            writes: &[(B, 4)],
            locks_per_key: 4,
        };
        walk(SCENARIO);
    }

    #[test]
    #[ignore = "a large scenario"]
    fn a_split_moves_the_primary_key() {
        walk(Scenario { locks_per_key: 4, ..PRIMARY_KEY_MOVES });
    }

    #[test]
    #[ignore = "a large scenario"]
    fn a_split_moves_another_key_of_the_primary() {
        walk(Scenario { locks_per_key: 4, ..OWN_KEY_MOVES });
    }

    #[test]
    #[ignore = "a large scenario"]
    fn a_foreign_shard_splits() {
        walk(Scenario { locks_per_key: 4, ..FOREIGN_SHARD_SPLITS });
    }

    #[test]
    #[ignore = "a large scenario"]
    fn one_shard_splits_twice() {
        const SCENARIO: Scenario = Scenario {
            transactions: &[transaction(0, [put(2), put(2), READ]), transaction(1, [UNUSED, put(3), put(3)])],
            maps: &[[0, 0, 0], [0, 0, 1], [0, 2, 1]],
            writes: &[(C, 4)],
            locks_per_key: 4,
        };
        walk(SCENARIO);
    }

    #[test]
    #[ignore = "a large scenario"]
    fn a_read_only_transaction_runs_beside_a_writer_of_all_keys() {
        const SCENARIO: Scenario = Scenario {
            transactions: &[transaction(0, [put(2), put(2), put(2)]), transaction(1, [READ, READ, READ])],
            maps: &[[0, 1, 2]],
            writes: &[(A, 4), (C, 5)],
            locks_per_key: 4,
        };
        walk(SCENARIO);
    }

    #[test]
    #[ignore = "a large scenario"]
    fn three_transactions_form_a_ring_and_a_shard_splits() {
        const SCENARIO: Scenario = Scenario {
            transactions: &[
                transaction(0, [put(2), put(2), UNUSED]),
                transaction(1, [UNUSED, put(3), put(3)]),
                transaction(2, [require(INITIAL), UNUSED, put(4)]),
            ],
            maps: &[[0, 1, 1], [0, 2, 1]],
            writes: &[],
            locks_per_key: 4,
        };
        walk(SCENARIO);
    }
}
