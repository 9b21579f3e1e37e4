//! Tests that one caller's choices, especially a short deadline, don't affect how other operations are routed.

use std::assert_matches;

use super::*;

/// A timeout of 50 microseconds, which is too short for any node to respond.
const SHORT: u64 = 50;

/// Runs a read whose deadline is too short for any node to meet, so that its only attempt fails with the result `last`.
/// Returns the node that the read was sent to.
fn failing_read(router: &mut Router, last: LastResult<'_>, at: Time) -> Option<NodeId> {
    let mut read = Attempt::new(OperationKind::Read, (&key()).into(), at.plus_micros(SHORT));
    let asked = sent_to(&read.next(router, LastResult::Nothing, at, u64::MAX));
    let decision = read.next(router, last, at.plus_micros(SHORT), u64::MAX);
    assert_matches!(decision, Decision::GiveUp(_));
    asked
}

/// Returns the node that a read with a long deadline is sent to first.
fn first_node(router: &mut Router, at: Time) -> Option<NodeId> {
    sent_to(&attempt(OperationKind::Read).next(router, LastResult::Nothing, at, 0))
}

#[test]
#[ignore = "slow"]
fn a_missed_short_deadline_affects_only_its_caller() {
    let late = Error::not_applied(ErrorKind::Timeout, "the deadline passed before the request was processed");
    let held = Error::overloaded("too much waits here", 20);
    for last in [
        LastResult::NoAnswer,
        LastResult::NotSent,
        LastResult::Refused(&late),
        LastResult::LocalQueueFull(&held),
        LastResult::Nothing,
    ] {
        let mut router = router();
        router.record_leader(row().shard, nodes()[2]);
        for round in 0..1_000 {
            let at = Time(round * 100);
            assert_eq!(failing_read(&mut router, last, at), Some(nodes()[2]), "{last:?}, round {round}");
            assert_eq!(first_node(&mut router, at.plus_micros(SHORT)), Some(nodes()[2]), "{last:?}, round {round}");
        }
    }
}

#[test]
fn an_answer_that_comes_too_late_for_its_caller_shows_that_the_node_is_up() {
    let mut router = router();
    for second in 0..4 {
        let at = Time(second * SECOND);
        assert_eq!(failing_read(&mut router, LastResult::NoAnswer, at), Some(nodes()[0]));
        router.node_answered(nodes()[0], at.plus_micros(1_000));
    }
    assert_eq!(first_node(&mut router, Time(4 * SECOND)), Some(nodes()[0]));
}

#[test]
fn an_unresponsive_node_is_skipped_even_with_short_deadlines() {
    let mut router = router();
    let asked: Vec<_> =
        (0..=10).map(|round| failing_read(&mut router, LastResult::NoAnswer, Time(round * SECOND / 10))).collect();
    assert_eq!(asked, [Some(nodes()[0]); 11], "the node is skipped only after a second of silence");
    assert_eq!(first_node(&mut router, Time(SECOND + 2 * SHORT)), Some(nodes()[1]));
}

#[test]
fn an_inconclusive_trial_is_repeated_by_the_next_caller() {
    let mut router = router();
    router.node_failed(nodes()[0], Time(0), 0);
    let due = Time(super::super::super::NODE_BACKOFF_MICROS_MIN);
    assert_eq!(failing_read(&mut router, LastResult::NotSent, due), Some(nodes()[0]));
    assert_eq!(first_node(&mut router, due.plus_micros(SHORT)), Some(nodes()[0]), "it need not wait for another turn");
    assert_eq!(first_node(&mut router, due.plus_micros(SHORT)), Some(nodes()[1]), "and one is enough");
}
