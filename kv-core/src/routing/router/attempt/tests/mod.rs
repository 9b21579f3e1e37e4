//! Unit tests of individual routing behaviours, and a property test that checks that an operation facing random
//! failures finishes before its deadline with the correct outcome.

mod failover;
mod short_deadlines;
mod zones;

use std::assert_matches;
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{
    membership::bootstrap::{BootstrapRecord, Member},
    model::{
        shard_map::{ShardMap, ShardRow},
        types::{Incarnation, Key, Revision},
    },
};

const SECOND: u64 = 1_000_000;
const DEADLINE: Time = Time(5 * SECOND);

fn map() -> ShardMap {
    let members = (1..=3)
        .map(|id| Member {
            node: NodeId(id),
            incarnation: Incarnation(u128::from(id)),
            peer_address: format!("p{id}"),
            zone: String::new(),
            weight: 1,
        })
        .collect();

    let mut map = BootstrapRecord {
        placement: Default::default(),
        level: Default::default(),
        members,
        shards: 4,
        replication: 3,
        durability: Default::default(),
    }
    .layout();
    for node in &mut map.nodes {
        node.client_address = format!("c{}", node.node);
    }
    map
}

fn router() -> Router {
    let mut router = Router::new();
    router.update_map(&map()).unwrap();
    router
}

fn key() -> Key {
    Key::new("hello").unwrap()
}

fn row() -> ShardRow {
    router().row((&key()).into()).unwrap().clone()
}

/// Returns the nodes that host the test key's shard, starting with the preferred leader.
fn nodes() -> [NodeId; 3] {
    let row = row();
    [0, 1, 2].map(|index| row.replicas[index].node)
}

fn attempt(kind: OperationKind) -> Attempt {
    Attempt::new(kind, (&key()).into(), DEADLINE)
}

fn not_leader() -> Error {
    Error::not_applied(ErrorKind::NotLeader, "not here")
}

fn sent_to(decision: &Decision) -> Option<NodeId> {
    match decision {
        Decision::Send { node, .. } => Some(*node),
        _ => None,
    }
}

#[test]
fn without_a_map_an_attempt_waits_and_requests_one() {
    let mut router = Router::new();
    let mut attempt = attempt(OperationKind::Read);
    assert_matches!(attempt.next(&mut router, LastResult::Nothing, Time(0), 7), Decision::Wait { .. });
    assert!(router.map_wanted());
    assert!(router.route(&key()).is_none());
    router.update_map(&map()).unwrap();
    assert!(!router.map_wanted());
    assert_eq!(sent_to(&attempt.next(&mut router, LastResult::Nothing, Time(10), 7)), Some(nodes()[0]));
    let target = router.route(&key()).unwrap();
    assert_eq!((target.node, target.shard), (nodes()[0], row().shard));
    assert_eq!(router.address(target.node).unwrap(), format!("c{}", nodes()[0]));
}

#[test]
fn a_leader_hint_is_followed_and_cached() {
    let mut router = router();
    let mut first = attempt(OperationKind::SessionWrite);
    assert_eq!(sent_to(&first.next(&mut router, LastResult::Nothing, Time(0), 0)), Some(nodes()[0]));
    let hint = not_leader().with(|detail| detail.leader = Some(nodes()[2]));
    assert_eq!(sent_to(&first.next(&mut router, LastResult::Refused(&hint), Time(1), 0)), Some(nodes()[2]));
    first.succeeded(&mut router, Time(2));
    assert_eq!(router.route(&key()).unwrap().node, nodes()[2]);
    assert_eq!(
        sent_to(&attempt(OperationKind::Read).next(&mut router, LastResult::Nothing, Time(3), 0)),
        Some(nodes()[2])
    );
}

#[test]
fn circular_leader_hints_cause_a_backoff() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::Read);
    let mut decision = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    let mut asked = Vec::new();
    while let Some(node) = sent_to(&decision) {
        asked.push(node);
        let next = nodes()[(nodes().iter().position(|other| *other == node).unwrap() + 1) % 2];
        let hint = not_leader().with(|detail| detail.leader = Some(next));
        decision = attempt.next(&mut router, LastResult::Refused(&hint), Time(1), 0);
    }
    assert_eq!(asked.len(), 3, "each node once: {asked:?}");
    assert_matches!(decision, Decision::Wait { micros } if micros > BACKOFF_MICROS_MIN / 2 && micros <= BACKOFF_MICROS_MIN);
}

#[test]
fn a_newer_row_in_an_error_is_adopted() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    let mut fresh = row();
    fresh.epoch = fresh.epoch.next();
    fresh.replicas.rotate_left(1);
    let stale = Error::not_applied(ErrorKind::StaleEpoch, "moved").with(|detail| detail.row = Some(fresh.clone()));
    let decision = attempt.next(&mut router, LastResult::Refused(&stale), Time(1), 0);
    assert_matches!(decision, Decision::Send { node, epoch, .. } if node == nodes()[1] && epoch == fresh.epoch);
    // The same row again provides no new information, so a new map is needed.
    assert_matches!(attempt.next(&mut router, LastResult::Refused(&stale), Time(2), 0), Decision::Wait { .. });
    assert!(router.map_wanted());
}

#[test]
fn an_invalid_row_is_ignored() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::Read);
    let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    let mut wrong = row();
    wrong.epoch = wrong.epoch.next();
    wrong.replicas[0].node = NodeId(77);
    let refusal = not_leader().with(|detail| {
        detail.row = Some(wrong);
        detail.leader = Some(NodeId(77));
    });
    assert_eq!(sent_to(&attempt.next(&mut router, LastResult::Refused(&refusal), Time(1), 0)), Some(nodes()[1]));
    assert!(router.map_wanted());
    assert_eq!(router.row((&key()).into()), Some(&row()));
}

#[test]
fn a_down_node_is_skipped_and_gets_one_trial_after_its_backoff() {
    let mut router = router();
    let mut first = attempt(OperationKind::Read);
    let _ = first.next(&mut router, LastResult::Nothing, Time(0), 0);
    assert_eq!(sent_to(&first.next(&mut router, LastResult::NodeDown, Time(0), 0)), Some(nodes()[1]));
    let ask =
        |router: &mut Router, now| sent_to(&attempt(OperationKind::Read).next(router, LastResult::Nothing, now, 0));
    assert_eq!(ask(&mut router, Time(1)), Some(nodes()[1]));
    let due = Time(super::super::NODE_BACKOFF_MICROS_MIN);
    assert_eq!(ask(&mut router, due), Some(nodes()[0]), "one tries it");
    assert_eq!(ask(&mut router, due), Some(nodes()[1]), "the others don't wait for that");
    router.node_answered(nodes()[0], due);
    assert_eq!(ask(&mut router, due), Some(nodes()[0]));
}

#[test]
#[ignore = "slow"]
fn many_reports_of_one_failure_count_once() {
    let mut router = router();
    for _ in 0..1_000 {
        router.node_failed(nodes()[0], Time(0), 0);
    }
    assert_eq!(router.backoff_micros(nodes()[0], Time(0)), super::super::NODE_BACKOFF_MICROS_MIN);
    for _ in 0..100 {
        let pause = router.backoff_micros(nodes()[0], Time(0));
        router.node_failed(nodes()[0], Time(0).plus_micros(pause), 0);
        assert!(router.backoff_micros(nodes()[0], Time(0).plus_micros(pause)) <= super::super::NODE_PAUSE_MICROS_MAX);
    }
}

#[test]
fn one_slow_operation_does_not_mark_a_responsive_node_as_down() {
    let mut router = router();
    let mut slow = attempt(OperationKind::Read);
    let _ = slow.next(&mut router, LastResult::Nothing, Time(5), 0);
    router.node_answered(nodes()[0], Time(6));
    assert_eq!(sent_to(&slow.next(&mut router, LastResult::NoAnswer, Time(SECOND), 0)), Some(nodes()[1]));
    assert_eq!(router.backoff_micros(nodes()[0], Time(SECOND)), 0);
    let _ = slow.next(&mut router, LastResult::NoAnswer, Time(2 * SECOND), 0);
    assert!(router.backoff_micros(nodes()[1], Time(2 * SECOND)) > 0);
}

#[test]
fn a_leader_that_answers_others_stays_known_when_one_operation_is_slow() {
    let mut router = router();
    let shard = row().shard;
    router.record_leader(shard, nodes()[2]);
    let mut slow = attempt(OperationKind::Read);
    assert_eq!(sent_to(&slow.next(&mut router, LastResult::Nothing, Time(5), 0)), Some(nodes()[2]));
    router.node_answered(nodes()[2], Time(6));
    assert_eq!(sent_to(&slow.next(&mut router, LastResult::NoAnswer, Time(SECOND), 0)), Some(nodes()[0]));
    assert_eq!(
        router.leader(shard),
        Some(nodes()[2]),
        "others would all be told that the preferred leader does not lead"
    );
    // A leader that has sent no messages at all is cleared.
    router.record_leader(shard, nodes()[0]);
    let _ = slow.next(&mut router, LastResult::NoAnswer, Time(2 * SECOND), 0);
    assert_eq!(router.leader(shard), None);
}

#[test]
fn a_write_without_a_session_is_retried_only_if_it_had_no_effect() {
    let mut router = router();
    let mut write = attempt(OperationKind::Write);
    let decision = write.next(&mut router, LastResult::Nothing, Time(0), 0);
    assert_matches!(decision, Decision::Send { answer_micros_max, .. } if answer_micros_max == DEADLINE.0);
    assert!(sent_to(&write.next(&mut router, LastResult::Refused(&not_leader()), Time(1), 0)).is_some());
    assert!(sent_to(&write.next(&mut router, LastResult::NodeDown, Time(2), 0)).is_some());
    let Decision::GiveUp(error) = write.next(&mut router, LastResult::ConnectionLost, Time(3), 0) else { panic!() };
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::Unknown));
}

#[test]
fn an_expired_session_is_renewed_only_if_the_write_had_no_effect() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let expired = Error::not_applied(ErrorKind::SessionExpired, "unknown session");
    assert!(sent_to(&attempt.next(&mut router, LastResult::Nothing, Time(0), 0)).is_some());
    assert_eq!(attempt.next(&mut router, LastResult::Refused(&expired), Time(1), 0), Decision::Renew);
    assert!(sent_to(&attempt.next(&mut router, LastResult::Nothing, Time(2), 0)).is_some());
    // Even if the session keeps expiring, the operation backs off between attempts.
    let decisions = (3..40).map(|at| match at % 2 {
        1 => attempt.next(&mut router, LastResult::Refused(&expired), Time(at), 0),
        _ => attempt.next(&mut router, LastResult::Nothing, Time(at), 0),
    });
    assert!(decisions.into_iter().any(|decision| matches!(decision, Decision::Wait { .. })));
    assert_eq!(
        attempt.next(&mut router, LastResult::Nothing, DEADLINE, 0),
        Decision::GiveUp(attempt.clone().deadline_error())
    );
}

#[test]
fn an_uncertain_write_is_sent_as_sync() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    let refused = Error::overloaded("later", 1);
    let mut now = Time(1);
    let mut decision = attempt.next(&mut router, LastResult::Refused(&refused), Time(1), 0);
    // An operation for an overloaded node is usually throttled, but not if it gets the highest random number.
    while let Decision::Wait { micros } = decision {
        now = Time(now.0 + micros);
        decision = attempt.next(&mut router, LastResult::Nothing, now, u64::MAX);
    }
    assert!(sent_to(&decision).is_some());
    assert!(!attempt.is_uncertain(), "nothing came of the first");
    assert!(!attempt.must_be_sync(), "nothing came of the first");
    let _ = attempt.next(&mut router, LastResult::ConnectionLost, Time(now.0 + 1), 0);
    assert!(attempt.is_uncertain());
    assert!(attempt.must_be_sync());
}

#[test]
fn the_outcome_is_not_applied_only_if_no_attempt_may_have_applied() {
    for (kind, expected) in [
        (OperationKind::SessionWrite, Outcome::Unknown),
        (OperationKind::Read, Outcome::NotApplied),
        (OperationKind::ReadAnywhere, Outcome::NotApplied),
    ] {
        let mut router = router();
        let mut attempt = attempt(kind);
        let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
        assert!(sent_to(&attempt.next(&mut router, LastResult::ConnectionLost, Time(1), 0)).is_some());
        let expired = Error::not_applied(ErrorKind::SessionExpired, "unknown session");
        let Decision::GiveUp(error) = attempt.next(&mut router, LastResult::Refused(&expired), Time(2), 0) else {
            panic!()
        };
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::SessionExpired, expected));
    }
}

#[test]
fn an_answer_from_the_session_table_is_final() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    assert!(!matches!(attempt.next(&mut router, LastResult::ConnectionLost, Time(1), 0), Decision::GiveUp(_)));
    let conflict = Error::conflict(Revision(4));
    assert_eq!(attempt.next(&mut router, LastResult::Refused(&conflict), Time(2), 0), Decision::GiveUp(conflict));
}

#[test]
fn a_requested_retry_delay_is_honoured_or_its_error_is_returned() {
    let mut router = router();
    let mut first = attempt(OperationKind::SessionWrite);
    let _ = first.next(&mut router, LastResult::Nothing, Time(0), 0);
    let overloaded = Error::overloaded("full", 1_000);
    let decision = first.next(&mut router, LastResult::Refused(&overloaded), Time(0), u64::MAX);
    assert_matches!(decision, Decision::Wait { micros } if (SECOND..=SECOND * 5 / 4).contains(&micros));
    let _ = first.next(&mut router, LastResult::Nothing, Time(4 * SECOND + 1), 0);
    let decision = first.next(&mut router, LastResult::Refused(&overloaded), Time(4 * SECOND + 1), 0);
    assert_eq!(decision, Decision::GiveUp(overloaded), "the wait would pass the deadline");
}

#[test]
fn a_partitioned_leader_does_not_block_an_operation() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::SessionWrite);
    let _ = attempt.next(&mut router, LastResult::Nothing, Time(0), 0);
    let cut_off = Error::unknown(ErrorKind::NoQuorum, "no majority");
    assert_eq!(sent_to(&attempt.next(&mut router, LastResult::Refused(&cut_off), Time(1), 0)), Some(nodes()[1]));
}

#[test]
fn reads_at_any_replica_are_spread() {
    let mut counts = BTreeMap::new();
    for random in 0..300 {
        let mut read = attempt(OperationKind::ReadAnywhere);
        let node = sent_to(&read.next(&mut router(), LastResult::Nothing, Time(0), random)).unwrap();
        *counts.entry(node).or_insert(0) += 1;
    }
    assert_eq!(counts.into_values().collect::<Vec<_>>(), [100, 100, 100]);
}

#[test]
fn all_nodes_down_and_then_up_again() {
    let mut router = router();
    let mut attempt = attempt(OperationKind::Read);
    let mut now = Time(0);
    let mut last = LastResult::Nothing;
    let mut sends = 0;

    // All nodes are down for the first 3 seconds.
    let node = loop {
        match attempt.next(&mut router, last, now, now.0) {
            Decision::Send { node, .. } if now >= Time(3 * SECOND) => break node,
            Decision::Send { .. } => {
                sends += 1;
                last = LastResult::NodeDown;
            }
            Decision::Wait { micros } => {
                now = now.plus_micros(micros);
                last = LastResult::Nothing;
            }
            Decision::Renew => panic!("it is in no session"),
            Decision::GiveUp(error) => panic!("{error}"),
        }
    };

    assert!(nodes().contains(&node));
    assert!(sends <= 60, "{sends} tries of nodes that are down");
    assert!(now < Time(4 * SECOND + SECOND / 4), "{now:?}");
}

/// The simulated result of one attempt in the property test.
#[derive(Clone, Debug)]
enum AttemptResult {
    Refuses(ErrorKind, bool, Option<u64>, Option<u64>),
    Down,
    Unsent,
    Held,
    ConnectionLost,
    NoResponse,
}

fn attempt_fate() -> impl Strategy<Value = AttemptResult> {
    use ErrorKind::*;
    let kinds = prop::sample::select(vec![
        NotLeader, NotLeader, NotLeader, StaleEpoch, StaleEpoch, NoQuorum, Overloaded, DiskFull, Timeout, Corrupt,
        Conflict,
    ]);
    prop_oneof![
        6 => (kinds, any::<bool>(), prop::option::of(0_u64..5), prop::option::of(0_u64..3_000))
            .prop_map(|(kind, unknown, leader, retry)| AttemptResult::Refuses(kind, unknown, leader, retry)),
        2 => Just(AttemptResult::Down),
        1 => Just(AttemptResult::Unsent),
        1 => Just(AttemptResult::Held),
        1 => Just(AttemptResult::ConnectionLost),
        1 => Just(AttemptResult::NoResponse),
    ]
}

fn refusal(kind: ErrorKind, unknown: bool, leader: Option<u64>, retry: Option<u64>, epoch: Epoch) -> Error {
    let mut fresh = row();
    fresh.epoch = epoch.next();
    let error =
        if unknown && kind != ErrorKind::Conflict { Error::unknown(kind, "x") } else { Error::not_applied(kind, "x") };
    error.with(|detail| {
        detail.leader = leader.map(NodeId);
        detail.retry_after_ms = retry;
        // If every error included a newer row, the operation would never have to back off.
        detail.row = (kind == ErrorKind::StaleEpoch).then_some(fresh);
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    #[ignore = "slow"]
    fn an_operation_finishes_by_its_deadline_with_the_correct_outcome(
        kind in prop::sample::select(vec![
            OperationKind::Read, OperationKind::ReadAnywhere, OperationKind::Write, OperationKind::SessionWrite,
        ]),
        worlds in prop::collection::vec((attempt_fate(), 0_u64..200_000, any::<u64>()), 1..40),
    ) {
        let mut router = router();
        let mut attempt = attempt(kind);
        let is_write = matches!(kind, OperationKind::Write | OperationKind::SessionWrite);

        let mut now = Time(0);
        let mut sends = 0;
        let mut unknown = false;
        let mut turns = worlds.iter().cycle();
        let mut decision = attempt.next(&mut router, LastResult::Nothing, now, 0);

        let error = loop {
            let (world, latency, random) = turns.next().unwrap();
            match decision {
                Decision::GiveUp(error) => break error,
                Decision::Renew => {
                    prop_assert!(kind == OperationKind::SessionWrite, "it may have run under the old session");
                    prop_assert!(!unknown, "it may have run under the old session");
                    decision = attempt.next(&mut router, LastResult::Nothing, now, *random);
                }
                Decision::Wait { micros } => {
                    prop_assert!(micros > 0);
                    now = now.plus_micros(micros);
                    prop_assert!(now < DEADLINE);
                    decision = attempt.next(&mut router, LastResult::Nothing, now, *random);
                }
                Decision::Send { epoch, answer_micros_max, .. } => {
                    sends += 1;
                    prop_assert!(now < DEADLINE);
                    prop_assert!(now.plus_micros(answer_micros_max) <= DEADLINE);
                    prop_assert!(!(unknown && kind == OperationKind::Write), "sent again though it may have run");

                    now = now.plus_micros((*latency).min(answer_micros_max));
                    decision = match world {
                        AttemptResult::Refuses(kind, may_have, leader, retry) => {
                            let error = refusal(*kind, *may_have, *leader, *retry, epoch);
                            unknown |= is_write && error.outcome() == Outcome::Unknown;
                            attempt.next(&mut router, LastResult::Refused(&error), now, *random)
                        }
                        AttemptResult::Down => attempt.next(&mut router, LastResult::NodeDown, now, *random),
                        AttemptResult::Unsent => attempt.next(&mut router, LastResult::NotSent, now, *random),
                        AttemptResult::Held => {
                            let held = Error::overloaded("much waits here", 20);
                            attempt.next(&mut router, LastResult::LocalQueueFull(&held), now, *random)
                        }
                        AttemptResult::ConnectionLost => {
                            unknown |= is_write;
                            attempt.next(&mut router, LastResult::ConnectionLost, now, *random)
                        }
                        AttemptResult::NoResponse => {
                            unknown |= is_write;
                            attempt.next(&mut router, LastResult::NoAnswer, now, *random)
                        }
                    };
                }
            }
        };

        // The limit allows for 57 rounds in 5 s: six with exponential backoff, and then one every 100 ms.
        prop_assert!(sends <= 57 * SENDS_PER_ROUND_MAX, "{} sendings", sends);

        // A conflict shows that nothing was applied. Any other error must preserve the uncertainty from earlier
        // attempts.
        if error.kind() == ErrorKind::Conflict {
            prop_assert_eq!(error.outcome(), Outcome::NotApplied);
        } else {
            let expected = if unknown { Outcome::Unknown } else { Outcome::NotApplied };
            prop_assert_eq!(error.outcome(), expected);
        }
    }
}
