//! Tests of the watcher against scripted responses.

use super::*;
use crate::{membership::bootstrap::tests::record, model::types::Revision};

/// Returns a watch that has already started, and the shard map of a cluster with one shard on three nodes.
fn started() -> (Watcher, CheckedMap) {
    let map = CheckedMap::new(record(3, 1, 3).layout()).unwrap();
    let mut watcher =
        Watcher::new(KeyRange::default(), Start::Now, WatchOptions::default(), ClusterId(1), &map).unwrap();
    let call = watcher.next_calls(&map, NodeId(1)).remove(0);
    let arc = call.request.arc;
    let shard = call.shard;
    let revision = Revision(7);
    let changes = Changes {
        arc,
        shard,
        revision,
        generation: None,
        changes: Vec::new(),
        missed_after: None,
        listed: Vec::new(),
        unlisted: None,
    };
    assert_eq!(watcher.handle_response(call.id, Ok(Some(changes)), &map, Time(0)).unwrap()[0].0, News::Started);
    (watcher, map)
}

/// Responds to the watch's requests with `answer`, one minute apart. Returns the number of responses until the watch
/// produced a notification or an error, together with that result.
fn with_slow_reader(answer: fn(NodeId) -> Result<Option<Changes>, Error>) -> (u64, Result<News, Error>) {
    let (mut watcher, map) = started();
    let first_result = (1..100).find_map(|count| {
        let call = watcher.next_calls(&map, NodeId(1)).remove(0);
        let notification = watcher.handle_response(call.id, answer(call.node), &map, Time(count * 60_000_000));
        Some((
            count,
            notification
                .map(|notification| notification.into_iter().next().map(|(notification, _)| notification))
                .transpose()?,
        ))
    });
    first_result.unwrap()
}

fn unresponsive(_: NodeId) -> Result<Option<Changes>, Error> {
    Err(Error::not_applied(ErrorKind::Timeout, "no answer"))
}

#[test]
fn a_watch_with_a_slow_reader_tries_all_replicas_before_giving_up() {
    assert_eq!(with_slow_reader(|_| Ok(None)), (3, Ok(News::HistoryLost)));
    let one_misses_history = |node| if node == NodeId(1) { Ok(None) } else { unresponsive(node) };
    assert_eq!(with_slow_reader(one_misses_history), (4, Ok(News::HistoryLost)));
    let (count, failed) = with_slow_reader(unresponsive);
    assert_eq!((count, failed.unwrap_err().kind()), (7, ErrorKind::NoQuorum));
}

fn no_changes_up_to(revision: u64, call: &WatchCall, unlisted: Option<Bytes>) -> Result<Option<Changes>, Error> {
    let arc = call.request.arc;
    let shard = call.shard;
    let revision = Revision(revision);
    Ok(Some(Changes {
        arc,
        shard,
        revision,
        generation: None,
        changes: Vec::new(),
        missed_after: None,
        listed: Vec::new(),
        unlisted,
    }))
}

#[test]
fn a_watch_reports_progress_while_waiting_for_an_unreachable_replica() {
    let (mut watcher, map) = started();
    let mut notified_at = 0;
    for second in 1..100 {
        let call = watcher.next_calls(&map, NodeId(1)).remove(0);
        let result = if call.node == NodeId(3) { unresponsive(call.node) } else { Ok(None) };
        if let Some((notification, _)) =
            watcher.handle_response(call.id, result, &map, Time(second * 1_000_000)).unwrap().pop()
        {
            return assert_eq!((notification, second), (News::HistoryLost, 31));
        }
        notified_at = if watcher.progress().is_empty() { notified_at } else { second };
        assert!(second - notified_at < 5);
    }
    panic!("the watch waits for ever");
}

#[test]
fn a_position_that_a_replica_renews_early_is_reported() {
    let (mut watcher, map) = started();
    for (revision, is_reported) in [(8, true), (8, false), (9, true)] {
        let call = watcher.next_calls(&map, NodeId(1)).remove(0);
        assert_eq!(
            watcher.handle_response(call.id, no_changes_up_to(revision, &call, None), &map, Time(1)),
            Ok(Vec::new())
        );
        let reported = watcher.progress().pop().and_then(|(_, token)| token.first_place().0);
        assert_eq!(reported, is_reported.then_some(Revision(revision)));
    }
}

#[test]
fn the_token_of_a_listing_has_few_keys_however_many_shards_there_are() {
    let map = CheckedMap::new(record(3, 100, 3).layout()).unwrap();
    let mut watcher =
        Watcher::new(KeyRange::default(), Start::Initial, WatchOptions::default(), ClusterId(1), &map).unwrap();
    let mut last = None;
    while last != Some(News::Synced) {
        let calls = watcher.next_calls(&map, NodeId(1));
        assert!(!calls.is_empty());
        for call in calls {
            // Each arc's listing has two pages.
            let unlisted = match (call.request.after, call.request.unlisted.clone()) {
                (None, unlisted) => unlisted,
                (_, unlisted) => unlisted.filter(Bytes::is_empty).map(|_| vec![7; 4_096].into()),
            };
            for (notification, token) in
                watcher.handle_response(call.id, no_changes_up_to(7, &call, unlisted), &map, Time(0)).unwrap()
            {
                assert!(token.encode().len() < (LISTING_MAX + 1) * 4_096);
                last = Some(notification);
            }
        }
    }
}

#[test]
fn a_watch_that_is_referred_to_a_shard_which_never_serves_ends_with_an_error() {
    let (mut watcher, map) = started();
    let error = (1..100).find_map(|count| {
        let call = watcher.next_calls(&map, NodeId(1)).remove(0);
        let referral =
            no_changes_up_to(7, &call, None).unwrap().map(|changes| Changes { shard: ShardId(2), ..changes });
        let result = if call.shard == ShardId(1) { Ok(referral) } else { unresponsive(call.node) };
        watcher.handle_response(call.id, result, &map, Time(count * 400_000)).err()
    });
    assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::NoQuorum));
}

#[test]
fn a_node_without_a_replica_asks_its_own_zone_first() {
    let mut map = record(4, 1, 3).layout();
    let replicas: Vec<_> = map.shards[1].replicas.iter().map(|place| place.node).collect();
    let own = (1..=4).map(NodeId).find(|node| !replicas.contains(node)).unwrap();
    for node in &mut map.nodes {
        node.zone = if [own, replicas[2]].contains(&node.node) { "b" } else { "a" }.to_owned();
    }

    let map = CheckedMap::new(map).unwrap();
    let mut watcher =
        Watcher::new(KeyRange::default(), Start::Now, WatchOptions::default(), ClusterId(1), &map).unwrap();
    let call = watcher.next_calls(&map, own).remove(0);
    assert_eq!(call.node, replicas[2]);

    let down = Error::not_applied(ErrorKind::NoQuorum, "it is down");
    watcher.handle_response(call.id, Err(down), &map, Time(0)).unwrap();
    assert_eq!(watcher.next_calls(&map, own)[0].node, replicas[0]);
}
