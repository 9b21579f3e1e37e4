//! Tests long polling for a single change, and watches that stream server-sent events.

use std::collections::BTreeMap;

use kv_server::testing::until;
use serde_json::json;

use crate::{
    http::support::{Caller, Connection, Event, start, start_with},
    support::until_deletes_are_recorded,
};

fn with_known_revision(caller: &Caller, revision: u64) -> Caller {
    caller.with(&format!("if-none-match: \"{revision}\""))
}

#[tokio::test]
async fn a_wait_misses_no_change_however_close_it_comes() {
    let (cluster, writer) = start(3).await;
    let reader = Caller::of(&cluster, 2);
    let mut revision = 0;
    // Each write races with the start of a long poll. The poll outlives the test's timeout, so a missed change fails
    // the test.
    for round in 0..30_u64 {
        let waits = async {
            tokio::time::sleep(std::time::Duration::from_millis(round % 6)).await;
            with_known_revision(&reader, revision).ask("GET /v1/keys/k?wait=10m&timeout=60s").await.expect(200)
        };
        let (reply, written) = tokio::join!(waits, writer.put("k", round.to_string()));
        assert_eq!((reply.text(), reply.header("etag")), (round.to_string(), Some(&*format!("\"{written}\""))));
        revision = written;
    }
}

#[tokio::test]
async fn a_wait_ends_with_its_time_or_with_the_end_of_its_key() {
    let (_cluster, caller) = start(1).await;
    with_known_revision(&caller, 0).ask("GET /v1/keys/k?wait=50ms").await.expect(404);
    let revision = caller.put("k", "v").await;
    with_known_revision(&caller, revision).ask("GET /v1/keys/k?wait=50ms").await.expect(304);
    with_known_revision(&caller, revision)
        .ask("GET /v1/keys/k?wait=1&consistency=stale")
        .await
        .assert_refused(400, "linearizably");
    let mut until_absent = caller.with("if-none-match: *").begin("GET /v1/keys/k?wait=10m", "").await;
    caller.put("k%00", "another key").await;
    caller.put("k", "still there").await;
    caller.put("k&ttl=300ms", "for a moment").await;
    until_absent.reply().await.expect(404);
}

/// Reads the next `count` events, strips their ids, and groups them by key. Events are ordered only within a key.
async fn by_key(watch: &mut Connection, count: usize) -> BTreeMap<String, Vec<Event>> {
    let mut events = Vec::new();
    for _ in 0..count {
        events.push(watch.event().await);
    }
    sorted(&events)
}

fn sorted(events: &[Event]) -> BTreeMap<String, Vec<Event>> {
    let mut sorted: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for event in events {
        sorted.entry(event.data["key"].to_string()).or_default().push(Event { id: None, ..event.clone() });
    }
    sorted
}

#[tokio::test]
async fn a_watch_reports_each_kind_of_event_and_values_stay_data() {
    let (_cluster, caller) = start(1).await;
    let revision = caller.put("a/k", "old").await;
    let (mut all, _) = caller.watch("prefix=a/&initial").await;
    let (mut keys, _) = caller.watch("key=a/k&keys_only").await;
    let exists = all.event().await;
    assert_eq!((&*exists.name, exists.data), ("exists", json!({"key": "a/k", "value": "old", "revision": revision})));
    assert_eq!(all.event().await.name, "synced");
    caller.put("b/k", "outside").await;
    let value = "x\r\n\nevent: delete\ndata: {}\n\n";
    let revision = caller.put("a/k", value).await;
    assert_eq!(all.event().await.data, json!({"key": "a/k", "value": value, "revision": revision}));
    assert_eq!(keys.event().await.data, json!({"key": "a/k", "revision": revision}));
    let revision = caller.ask("DELETE /v1/keys/a%2Fk").await.json()["revision"].clone();
    let deleted = all.event().await;
    assert_eq!((&*deleted.name, deleted.data), ("delete", json!({"key": "a/k", "revision": revision})));
    caller.put("a/%FF&ttl=50ms", b"\xff").await;
    let put = all.event().await;
    let expired = all.event().await;
    assert_eq!(put.name, "put", "{put:?}");
    assert_eq!(put.data["value64"], "/w==", "{put:?}");
    assert_eq!(expired.name, "expired", "{expired:?}");
    assert_eq!(expired.data["key64"], "YS//", "{expired:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_id_of_every_event_resumes_exactly_after_it_at_another_node() {
    let (cluster, one) = start(3).await;
    let other = Caller::of(&cluster, 2);
    let (_, begin) = one.watch("prefix=a/").await;
    // A watch that starts late receives many events in one response, and some of them in a second chunk.
    for number in 0..12 {
        one.put(&format!("a/{}", number % 8), format!("{number}{}", " ".repeat(30_000))).await;
    }
    for (query, count) in [(format!("prefix=a/&after={begin}"), 12), ("prefix=a/&initial".to_owned(), 8)] {
        let (mut watch, _) = one.watch(&query).await;
        let mut events = Vec::new();
        for _ in 0..count {
            events.push(watch.event().await);
        }
        for (at, event) in events.iter().enumerate() {
            let (mut again, _) =
                other.with(&format!("last-event-id: {}", event.id.as_ref().unwrap())).watch(&query).await;
            assert!(
                by_key(&mut again, count - at - 1).await == sorted(&events[at + 1..]),
                "behind event {at} of {query}"
            );
        }
    }
    one.with(&format!("last-event-id: {begin}")).ask("GET /v1/watch?prefix=b/").await.assert_refused(400, "other keys");
    one.with(&format!("last-event-id: {}", &begin[4..]))
        .ask("GET /v1/watch?prefix=a/")
        .await
        .assert_refused(400, "not a watch token");
}

#[tokio::test]
async fn a_watch_behind_the_history_is_notified_and_gets_a_listing() {
    let (_cluster, caller) = start_with(1, |config| config.settings.watch_history_bytes = 64 * 1024).await;
    let (_, begin) = caller.watch("key=k").await;
    let resumed = caller.with(&format!("last-event-id: {begin}"));
    until(async || {
        let revision = caller.put("k", "v".repeat(50_000)).await;
        let (mut watch, _) = resumed.watch("key=k&keys_only").await;
        let is_lost = watch.event().await.name == "history_lost";
        if is_lost {
            assert_eq!(watch.event().await.data, json!({"key": "k", "revision": revision}));
            assert_eq!(watch.event().await.name, "synced");
        }
        is_lost
    })
    .await;
}

#[tokio::test]
async fn a_watch_behind_the_history_catches_up_if_asked_to() {
    let (cluster, caller) = start_with(1, |config| config.settings.watch_history_bytes = 64 * 1024).await;
    until_deletes_are_recorded(&cluster).await;
    let (_, begin) = caller.watch("key=k").await;
    let resumed = caller.with(&format!("last-event-id: {begin}"));
    until(async || {
        let revision = caller.put("k", "v".repeat(50_000)).await;
        let (mut watch, _) = resumed.watch("key=k&keys_only&catch_up").await;
        let is_catching_up = watch.event().await.name == "catching_up";
        if is_catching_up {
            assert_eq!(watch.event().await.data, json!({"key": "k", "revision": revision}));
            assert_eq!(watch.event().await.name, "caught_up");
        }
        is_catching_up
    })
    .await;
}

#[tokio::test]
async fn an_id_that_proxies_would_refuse_is_short_and_leads_to_a_new_listing() {
    let (_cluster, caller) = start(1).await;
    // During the initial listing, a watch token contains the last listed key of several shards.
    for number in 0..30 {
        caller.put(&format!("{number:02}{}", "k".repeat(4_000)), "v".repeat(50_000)).await;
    }
    let mut longest = Vec::new();
    for query in ["initial", "initial&ids=full"] {
        let (mut watch, _) = caller.watch(query).await;
        let mut ids = Vec::new();
        for _ in 0..30 {
            ids.push(watch.event().await.id.unwrap());
        }
        longest.push((ids.iter().any(|id| id.len() > 8_000), ids.iter().any(|id| id == "relist")));
    }
    assert_eq!(longest, [(false, true), (true, false)]);
    let (mut watch, id) = caller.with("last-event-id: relist").watch("prefix=00").await;
    assert_eq!(id, "relist");
    for name in ["history_lost", "exists", "synced"] {
        assert_eq!(watch.event().await.name, name);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn large_values_that_grow_in_json_reach_a_watch_with_the_smallest_memory_budget() {
    let (_cluster, caller) = start_with(1, |config| config.unread_bytes_max = 8 << 20).await;
    // Some chunk boundaries fall inside the three-byte character.
    let value = "\0\0\0\0\0\0\0€\"".repeat(95_000);
    for key in ["a", "b", "c", "%22value%22:%22"] {
        caller.put(key, &value).await;
    }
    let (mut watch, _) = caller.watch("initial").await;
    for _ in 0..4 {
        assert!(watch.event().await.data["value"] == value.as_str());
    }
    assert_eq!(watch.event().await.name, "synced");
}
