use super::*;
use crate::{
    model::{
        error::Outcome,
        shard_map::ReplicaPlace,
        types::{Epoch, ReplicaId, ShardId},
    },
    routing::router::{BACKOFF_MICROS_MAX, BACKOFF_MICROS_MIN},
};

const DEADLINE: Time = Time(5_000_000);
const KINDS: [OperationKind; 4] =
    [OperationKind::Read, OperationKind::ReadAnywhere, OperationKind::Write, OperationKind::SessionWrite];

fn row() -> ShardRow {
    let place = |node| ReplicaPlace { replica: ReplicaId(node), node: NodeId(node) };
    ShardRow { shard: ShardId(1), arc: None, epoch: Epoch(1), replicas: [2, 3, 4].map(place).to_vec() }
}

fn relay(own: u64, kind: OperationKind) -> Relay {
    Relay::new(NodeId(own), DEADLINE, kind, false)
}

fn next_node(relay: &mut Relay, now: u64) -> u64 {
    relay.next(&row(), Time(now)).0.0
}

fn refused(kind: ErrorKind) -> Error {
    Error::not_applied(kind, "refused")
}

fn led_by(node: u64) -> Error {
    refused(ErrorKind::NotLeader).with(|detail| detail.leader = Some(NodeId(node)))
}

fn timeout_error() -> Error {
    Error::unknown(ErrorKind::Timeout, "it did not answer in time")
}

const BACKOFF: Retry = Retry::AfterBackoff(BACKOFF_MICROS_MIN);

#[test]
fn tries_the_local_replica_then_the_hinted_leader_then_round_robin() {
    let mut relay = relay(3, OperationKind::Write);
    assert_eq!(next_node(&mut relay, 1), 3);
    assert_eq!(relay.failed(NodeId(3), &led_by(4), Time(1)), Retry::Immediately);
    assert_eq!(next_node(&mut relay, 1), 4);
    assert_eq!(relay.failed(NodeId(4), &refused(ErrorKind::NoQuorum), Time(1)), BACKOFF);
    let mut asked = Vec::new();
    for _ in 0..3 {
        let node = next_node(&mut relay, 1);
        asked.push(node);
        relay.failed(NodeId(node), &refused(ErrorKind::NotLeader), Time(1));
    }
    asked.sort_unstable();
    assert_eq!(asked, [2, 3, 4]);
    assert_eq!(next_node(&mut self::relay(9, OperationKind::Read), 1), 2, "no replica of its own");
}

#[test]
fn tries_the_known_leader_before_the_local_replica() {
    let mut relay = relay(3, OperationKind::Write).with_leader_hint(Some(NodeId(4)));
    assert_eq!(next_node(&mut relay, 1), 4);
    assert_eq!(relay.failed(NodeId(4), &refused(ErrorKind::NoQuorum), Time(1)), BACKOFF);
    assert_eq!(next_node(&mut relay, 1), 3, "the own replica knows best which node leads now");
    assert_eq!(relay.failed(NodeId(3), &led_by(2), Time(1)), Retry::Immediately);
    assert_eq!(next_node(&mut relay, 1), 2);
}

#[test]
fn circular_redirects_cause_a_backoff() {
    let mut relay = relay(2, OperationKind::Read);
    let further: Vec<_> =
        (0..5).map(|turn| relay.failed(NodeId(2 + turn % 2), &led_by(3 - turn % 2), Time(1))).collect();
    assert_eq!(further[..2], [Retry::Immediately; 2]);
    assert_eq!(further[2..], [BACKOFF; 3]);
    assert_eq!(relay.failed(NodeId(3), &led_by(3), Time(1)), BACKOFF, "a node that names itself is no hint");
}

#[test]
fn a_possibly_applied_write_is_retried_only_in_a_session() {
    for kind in [ErrorKind::NotLeader, ErrorKind::NoQuorum, ErrorKind::Corrupt, ErrorKind::StaleEpoch] {
        let unknown = Error::unknown(kind, "lost");
        for operation in KINDS {
            let mut asked = relay(2, operation);
            let mut asked_again = relay(2, operation);
            let expected = if operation == OperationKind::Write { Retry::No } else { BACKOFF };
            assert_eq!(asked.failed(NodeId(2), &unknown, Time(1)), expected, "{kind:?} {operation:?}");
            assert_eq!(asked_again.failed(NodeId(2), &refused(kind), Time(1)), BACKOFF, "{kind:?} {operation:?}");
        }
    }
}

#[test]
fn gives_up_when_a_retry_cannot_help_or_the_deadline_is_near() {
    let mut late = relay(2, OperationKind::Read);
    let last = Time(DEADLINE.0 - BACKOFF_MICROS_MIN);
    assert_eq!(late.failed(NodeId(2), &refused(ErrorKind::NotLeader), last), Retry::No);
    for kind in [
        ErrorKind::Overloaded,
        ErrorKind::DiskFull,
        ErrorKind::Conflict,
        ErrorKind::Invalid,
        ErrorKind::SessionExpired,
        ErrorKind::Internal,
    ] {
        assert_eq!(relay(2, OperationKind::Read).failed(NodeId(2), &refused(kind), Time(1)), Retry::No, "{kind:?}");
    }
    let mut here = Relay::new(NodeId(9), DEADLINE, OperationKind::Read, true).with_leader_hint(Some(NodeId(2)));
    assert_eq!(next_node(&mut here, 1), 9, "the caller has chosen this node");
    assert_eq!(here.failed(NodeId(9), &led_by(2), Time(1)), Retry::No);
}

#[test]
fn an_unresponsive_leader_is_skipped_despite_hints_to_it() {
    for kind in [OperationKind::Read, OperationKind::ReadAnywhere, OperationKind::SessionWrite] {
        let mut relay = relay(3, kind).with_leader_hint(Some(NodeId(4)));
        assert_eq!(relay.next(&row(), Time(0)), (NodeId(4), RESPONSE_TIMEOUT_MICROS_MIN));
        assert!(relay.aborts_on_silence());

        let mut now = SILENCE_TIMEOUT_MICROS;
        assert_eq!(relay.failed(NodeId(4), &timeout_error(), Time(now)), BACKOFF);
        assert!(!relay.aborts_on_silence());
        assert_eq!(
            relay.next(&row(), Time(now)),
            (NodeId(3), 2 * RESPONSE_TIMEOUT_MICROS_MIN),
            "it was patient enough once"
        );

        let mut asked = Vec::new();
        while now < 2 * SILENCE_TIMEOUT_MICROS {
            let node = next_node(&mut relay, now);
            asked.push(node);
            let retry = relay.failed(NodeId(node), &led_by(4), Time(now));
            let Retry::AfterBackoff(pause) = retry else { panic!("there is no new leader yet: {retry:?}") };
            now += pause;
        }
        assert!(asked.contains(&2), "{asked:?}");
        assert!(asked.contains(&3), "{asked:?}");
        assert!(!asked.contains(&4), "{asked:?}");

        // The node was only slow, and is still the leader.
        assert_ne!(relay.failed(NodeId(2), &led_by(4), Time(now)), Retry::No);
        assert_eq!(next_node(&mut relay, now), 4);
    }
}

#[test]
fn the_backoff_is_a_quarter_of_the_time_since_the_first_failure() {
    let mut relay = relay(3, OperationKind::Read);
    let no_leader = refused(ErrorKind::NoQuorum);
    for (now, pause) in [(700_000, BACKOFF_MICROS_MIN), (800_000, 25_000), (3_000_000, BACKOFF_MICROS_MAX)] {
        assert_eq!(relay.failed(NodeId(3), &no_leader, Time(now)), Retry::AfterBackoff(pause), "at {now}");
    }
}

#[test]
fn a_hint_to_a_new_leader_is_followed_immediately() {
    let mut relay = relay(3, OperationKind::Read).with_leader_hint(Some(NodeId(4)));
    next_node(&mut relay, 0);
    relay.failed(NodeId(4), &timeout_error(), Time(RESPONSE_TIMEOUT_MICROS_MIN));
    assert_eq!(next_node(&mut relay, RESPONSE_TIMEOUT_MICROS_MIN), 3);
    assert_eq!(relay.failed(NodeId(3), &led_by(2), Time(RESPONSE_TIMEOUT_MICROS_MIN)), Retry::Immediately);
    assert_eq!(next_node(&mut relay, RESPONSE_TIMEOUT_MICROS_MIN), 2);
}

#[test]
fn an_unreachable_node_counts_as_unresponsive_but_one_that_refuses_does_not() {
    let unreachable = refused(ErrorKind::NoQuorum);
    for (waited, is_silent) in [(RESPONSE_TIMEOUT_MICROS_MIN, true), (1_000, false)] {
        // This applies even to a write without a session, because it was never sent.
        let mut relay = relay(3, OperationKind::Write).with_leader_hint(Some(NodeId(4)));
        assert_eq!(relay.next(&row(), Time(0)), (NodeId(4), DEADLINE.0));
        assert_ne!(relay.failed(NodeId(4), &unreachable, Time(waited)), Retry::No);
        assert_eq!(next_node(&mut relay, waited), 3);
        relay.failed(NodeId(3), &led_by(4), Time(waited));
        assert_eq!(next_node(&mut relay, waited) == 4, !is_silent);
    }
}

#[test]
fn a_stuck_call_is_retried_elsewhere_but_an_overload_rejection_is_not() {
    for (waited, should_retry) in [(RESPONSE_TIMEOUT_MICROS_MIN, true), (500_000, false)] {
        let mut relay = relay(3, OperationKind::Read).with_leader_hint(Some(NodeId(4)));
        next_node(&mut relay, 0);
        let further = relay.failed(NodeId(4), &Error::overloaded("too much waits for it", 20), Time(waited));
        assert_eq!(further != Retry::No, should_retry, "after {waited}");
    }
}

#[test]
fn the_outcome_covers_all_attempts() {
    for operation in KINDS {
        let mut relay = relay(2, operation);
        assert_eq!(relay.give_up(refused(ErrorKind::NotLeader)).outcome(), Outcome::NotApplied);
        assert!(!relay.must_be_sync());
        next_node(&mut relay, 0);
        relay.failed(NodeId(3), &timeout_error(), Time(RESPONSE_TIMEOUT_MICROS_MIN));
        let is_write = matches!(operation, OperationKind::Write | OperationKind::SessionWrite);
        let expected = if is_write { Outcome::Unknown } else { Outcome::NotApplied };
        for kind in [ErrorKind::NotLeader, ErrorKind::SessionExpired, ErrorKind::Timeout] {
            assert_eq!(relay.give_up(refused(kind)).outcome(), expected, "{operation:?} {kind:?}");
        }
        assert_eq!(relay.must_be_sync(), is_write, "{operation:?}");
        let conflict = refused(ErrorKind::Conflict);
        assert_eq!(relay.give_up(conflict).outcome(), Outcome::NotApplied, "the first run met it");
    }
}

#[test]
fn waiting_for_a_frozen_leader_does_not_lengthen_the_next_backoff() {
    let mut relay = relay(3, OperationKind::SessionWrite);
    assert_eq!(next_node(&mut relay, 0), 3);
    assert_eq!(relay.failed(NodeId(3), &led_by(4), Time(0)), Retry::Immediately);
    assert_eq!(next_node(&mut relay, 0), 4);
    assert_eq!(relay.failed(NodeId(4), &timeout_error(), Time(SILENCE_TIMEOUT_MICROS)), BACKOFF);
}
