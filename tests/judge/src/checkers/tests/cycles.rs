//! Tests of multi-key histories. Most of the invalid ones are linearizable for each key individually.

use std::ops::Range;

use crate::checkers::cycles::{Transaction, check};

fn read(name: &str, time: Range<u64>, versions: &[(char, u64)]) -> Transaction<char> {
    let reads = versions.to_vec();
    Transaction { name: name.to_owned(), invoked: time.start, completed: Some(time.end), reads, writes: Vec::new() }
}

fn write(name: &str, time: Range<u64>, versions: &[(char, u64)]) -> Transaction<char> {
    Transaction { writes: versions.to_vec(), ..read(name, time, &[]) }
}

/// Checks a history that must be invalid, and returns the sorted names of the transactions in the reported cycle.
fn refused(history: &[Transaction<char>]) -> Vec<String> {
    let mut names: Vec<_> = check(history).unwrap_err().steps.into_iter().map(|(name, _)| name).collect();
    names.sort();
    names
}

#[test]
fn a_snapshot_may_miss_a_concurrent_write_but_not_an_earlier_one() {
    let history = |second_put| {
        [write("x", 1..3, &[('x', 1)]), write("y", second_put, &[('y', 1)]), read("s", 0..9, &[('x', 0), ('y', 1)])]
    };
    assert_eq!(check(&history(3..5)), Ok(()));
    assert_eq!(
        check(&history(4..5)).unwrap_err().to_string(),
        "no order explains this: [x] ended before [y] began. [y] was seen by [s]. [s] did not see [x]."
    );
}

#[test]
fn a_long_fork_is_refused_even_if_its_writes_are_not_recorded() {
    let history = [read("r", 0..9, &[('x', 1), ('y', 0)]), read("s", 0..9, &[('x', 0), ('y', 1)])];
    assert_eq!(refused(&history), ["r", "s", "the write of version 1 of 'x'", "the write of version 1 of 'y'"]);
}

#[test]
fn two_gets_must_agree_with_a_snapshot_on_the_order_of_writes() {
    let history = [
        write("x", 0..9, &[('x', 1)]),
        write("y", 0..9, &[('y', 1)]),
        read("s", 0..9, &[('x', 1), ('y', 0)]),
        read("g", 1..2, &[('y', 1)]),
        read("h", 3..4, &[('x', 0)]),
    ];
    assert_eq!(refused(&history), ["g", "h", "s", "x", "y"]);
}

#[test]
fn half_a_transaction_is_refused() {
    let history = [write("t", 0..9, &[('x', 4), ('y', 7)]), read("s", 0..9, &[('x', 4), ('y', 2)])];
    assert_eq!(refused(&history), ["s", "t"]);
}

#[test]
fn a_write_without_an_answer_may_take_effect_late_but_not_early() {
    let put = Transaction { completed: None, ..write("x", 2..3, &[('x', 1)]) };
    assert_eq!(check(&[put.clone(), read("r", 4..5, &[('x', 0)]), read("s", 6..7, &[('x', 1)])]), Ok(()));
    assert_eq!(refused(&[put, read("s", 0..1, &[('x', 1)])]), ["s", "x"]);
}

#[test]
fn a_lost_update_is_refused() {
    let update = |name, from, to| Transaction { reads: vec![('x', from)], ..write(name, 0..9, &[('x', to)]) };
    assert_eq!(check(&[update("t", 0, 1), update("u", 1, 2)]), Ok(()));
    assert_eq!(refused(&[update("t", 0, 1), update("u", 0, 2)]), ["t", "u"]);
}

#[test]
fn a_version_has_one_writer() {
    assert_eq!(refused(&[write("t", 0..1, &[('x', 1)]), write("u", 2..3, &[('x', 1)])]), ["t", "u"]);
}

#[test]
fn a_stale_read_in_a_long_history_is_shown_with_only_the_write_that_it_missed() {
    let mut history = vec![write("x", 0..1, &[('x', 1)])];
    history.extend((1..20_000).map(|number| write("y", 2 * number..2 * number + 1, &[('y', number)])));
    assert_eq!(check(&history), Ok(()));

    history.push(read("s", 50_000..50_001, &[('x', 0)]));
    assert_eq!(refused(&history), ["s", "x"]);
}
