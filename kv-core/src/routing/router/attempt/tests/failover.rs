//! Tests that an operation finds the new leader soon after the old leader crashes or freezes.

use super::*;

/// Runs one round of attempts at time `now`, in which every node responds with `error`. Returns the nodes that were
/// tried, and the backoff that follows.
fn round(
    attempt: &mut Attempt,
    router: &mut Router,
    last: LastResult<'_>,
    error: &Error,
    now: u64,
) -> (Vec<NodeId>, u64) {
    let mut asked = Vec::new();
    let mut decision = attempt.next(router, last, Time(now), 0);
    while let Some(node) = sent_to(&decision) {
        asked.push(node);
        decision = attempt.next(router, LastResult::Refused(error), Time(now), 0);
    }
    let Decision::Wait { micros } = decision else { panic!("{decision:?}") };
    (asked, micros)
}

#[test]
fn leaderless_backoff_is_a_quarter_of_the_time_since_the_first_failure() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let no_leader = Error::not_applied(ErrorKind::NoQuorum, "no leader");

    for (now, wait) in
        [(100_000, BACKOFF_MICROS_MIN), (110_000, BACKOFF_MICROS_MIN), (200_000, 25_000), (SECOND, BACKOFF_MICROS_MAX)]
    {
        assert_eq!(round(&mut attempt, &mut router, LastResult::Nothing, &no_leader, now).1, wait, "at {now}");
    }
}

#[test]
fn overload_backoff_still_doubles() {
    let mut attempt = attempt(OperationKind::SessionWrite);
    let overloaded = Error::overloaded("too much", 0);

    // Use a new router each time. One that had recorded the rejections would throttle the operation for longer.
    let waits = [1, 2, 3].map(|now| round(&mut attempt, &mut router(), LastResult::Nothing, &overloaded, now).1);
    assert_eq!(waits, [BACKOFF_MICROS_MIN, 2 * BACKOFF_MICROS_MIN, 4 * BACKOFF_MICROS_MIN]);
}

#[test]
fn an_unresponsive_node_is_skipped_until_it_responds_or_the_skip_expires() {
    let frozen = nodes()[0];
    let still_leads = not_leader().with(|detail| detail.leader = Some(frozen));

    for has_answered in [false, true] {
        let mut router = router();
        let mut attempt = attempt(OperationKind::SessionWrite);
        assert_eq!(sent_to(&attempt.next(&mut router, LastResult::Nothing, Time(0), 0)), Some(frozen));
        assert!(attempt.aborts_on_silence());

        round(&mut attempt, &mut router, LastResult::NoAnswer, &still_leads, SILENCE_TIMEOUT_MICROS);
        assert!(!attempt.aborts_on_silence(), "a slow node must get enough time once");
        let (asked, _) =
            round(&mut attempt, &mut router, LastResult::Nothing, &still_leads, SILENCE_TIMEOUT_MICROS + 10_000);
        assert_eq!(asked, nodes()[1..]);

        let now = if has_answered { SILENCE_TIMEOUT_MICROS + 20_000 } else { 2 * SILENCE_TIMEOUT_MICROS };
        if has_answered {
            router.node_answered(frozen, Time(now));
        }
        assert_eq!(sent_to(&attempt.next(&mut router, LastResult::Nothing, Time(now), 0)), Some(frozen));
    }
}

#[test]
fn a_write_without_a_session_waits_for_an_unresponsive_node() {
    assert!(!attempt(OperationKind::Write).aborts_on_silence());
}

#[test]
fn a_node_that_redirected_to_a_frozen_leader_is_retried_without_backoff() {
    let [follower, other, frozen] = nodes();
    let led_by = |leader| not_leader().with(|detail| detail.leader = Some(leader));
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let mut next_node = |last: LastResult<'_>, now| sent_to(&attempt.next(&mut router, last, Time(now), 0));

    assert_eq!(next_node(LastResult::Nothing, 0), Some(follower));
    assert_eq!(next_node(LastResult::Refused(&led_by(frozen)), 0), Some(frozen));
    assert_eq!(next_node(LastResult::NoAnswer, SILENCE_TIMEOUT_MICROS), Some(follower));
    assert_eq!(next_node(LastResult::Refused(&led_by(other)), SILENCE_TIMEOUT_MICROS), Some(other));
}
