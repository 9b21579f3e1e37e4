//! Tests of zone-aware read routing.

use super::*;
use crate::routing::router::zone::AVOIDED_MICROS;

/// Returns a router for a client in zone `b`, with the test key's replicas placed in `zones`.
fn router_in_b(zones: [&str; 3]) -> Router {
    let mut map = map();
    for (node, zone) in nodes().into_iter().zip(zones) {
        map.nodes[node.0 as usize - 1].zone = zone.to_owned();
    }

    let mut router = Router::new();
    router.set_zone("b".to_owned());
    router.update_map(&map).unwrap();
    router
}

/// Starts 60 operations, and returns for each of the three replicas how many operations tried that replica first.
fn first_choices(router: &mut Router, kind: OperationKind, now: Time) -> [usize; 3] {
    let first = |random| {
        let mut attempt = Attempt::new(kind, (&key()).into(), now.plus_micros(SECOND));
        sent_to(&attempt.next(router, LastResult::Nothing, now, random)).unwrap()
    };
    let chosen: Vec<_> = (0..60).map(first).collect();
    nodes().map(|node| chosen.iter().filter(|other| **other == node).count())
}

#[test]
fn only_reads_at_any_replica_stay_in_the_zone() {
    let reads = |zones, kind| first_choices(&mut router_in_b(zones), kind, Time(0));
    assert_eq!(reads(["a", "b", "c"], OperationKind::ReadAnywhere), [0, 60, 0]);
    assert_eq!(reads(["a", "b", "b"], OperationKind::ReadAnywhere), [0, 30, 30]);
    assert!(reads(["a", "", "c"], OperationKind::ReadAnywhere).iter().all(|count| *count > 15));
    assert_eq!(reads(["a", "b", "c"], OperationKind::Read), [60, 0, 0]);
}

#[test]
fn a_same_zone_replica_is_temporarily_tried_last_after_a_failed_read() {
    let mut router = router_in_b(["a", "b", "c"]);
    let near = nodes()[1];
    let mut read = attempt(OperationKind::ReadAnywhere);
    assert_eq!(sent_to(&read.next(&mut router, LastResult::Nothing, Time(0), 0)), Some(near));

    // The node responds to other calls, so it isn't considered down.
    router.node_answered(near, Time(SECOND));
    assert_ne!(sent_to(&read.next(&mut router, LastResult::NoAnswer, Time(SECOND), 0)).unwrap(), near);

    let end = SECOND + AVOIDED_MICROS;
    assert_eq!(first_choices(&mut router, OperationKind::ReadAnywhere, Time(end - 1))[1], 0);
    assert_eq!(first_choices(&mut router, OperationKind::ReadAnywhere, Time(end))[1], 60);
}
