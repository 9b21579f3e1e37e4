//! Failure tests against fake nodes that run an older version or whose watch streams break.

use std::assert_matches;

use bytes::Bytes;
use kv_client::{ClusterId, ErrorKind, Event, Outcome, Revision, Transaction};
use kv_core::{range::KeyRange, watch::WatchToken};
use kv_proto::v1;

use crate::data_failures::{HOUR, fake::Cluster, with_timeout};

fn token(cluster: ClusterId, after: u64) -> Bytes {
    WatchToken::at(cluster, &KeyRange::default(), Revision(after), None).encode()
}

fn started(cluster: ClusterId, after: u64) -> v1::WatchResponse {
    v1::WatchResponse { id: 1, news: v1::WatchNews::Started.into(), token: token(cluster, after), ..Default::default() }
}

fn puts(cluster: ClusterId, first: u64, last: u64) -> v1::WatchResponse {
    let put = |revision| v1::Event {
        kind: v1::EventKind::Put.into(),
        key: "a".into(),
        revision,
        place: 0,
        value: "v".into(),
    };
    v1::WatchResponse {
        news: v1::WatchNews::Events.into(),
        events: (first..=last).map(put).collect(),
        ..started(cluster, last)
    }
}

fn failed(kind: v1::ErrorKind, denied: bool) -> v1::WatchResponse {
    let error = Some(v1::ErrorDetail { kind: kind.into(), message: "planned".into(), ..Default::default() });
    v1::WatchResponse { id: 1, news: v1::WatchNews::Failed.into(), error, denied, ..Default::default() }
}

#[tokio::test]
async fn an_operation_that_a_node_does_not_know_is_unsupported() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    let errors = [
        client.put("a", "1").ttl(HOUR).await.err(),
        client.renew("a", HOUR).await.err(),
        client.ttl("a").await.err(),
        client.increment("a", 1).await.err(),
        client.transact(Transaction::new().delete("a")).await.err(),
        client.scan(..).await.err(),
        client.snapshot(..).await.err(),
        with_timeout(client.lock("a")).await.err(),
    ];
    for error in errors.map(Option::unwrap) {
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unsupported, Outcome::NotApplied), "{error}");
        assert!(error.to_string().contains("upgrade"), "{error}");
    }
}

#[tokio::test]
async fn a_watch_resumes_after_its_last_response_until_it_is_denied() {
    let cluster = Cluster::start(2);
    let id = ClusterId(cluster.store.lock().id);
    let mut unreadable = puts(id, 5, 6);
    unreadable.events[1].kind = 77;
    cluster.store.lock().watches.extend([
        vec![failed(v1::ErrorKind::Overloaded, false)],
        vec![started(id, 0), puts(id, 1, 3)],
        vec![started(id, 3), puts(id, 4, 4), failed(v1::ErrorKind::NoQuorum, false)],
        vec![started(id, 4), unreadable],
        vec![started(id, 4), puts(id, 5, 6), failed(v1::ErrorKind::Invalid, true)],
        vec![failed(v1::ErrorKind::Invalid, true)],
    ]);
    let mut watching = cluster.client().await.watch(..).deadline(HOUR).await.unwrap();
    for revision in 1..=6 {
        let event = with_timeout(watching.next()).await.unwrap().unwrap();
        assert_matches!(&event, Event::Put(entry) if entry.revision.0 == revision);
        assert_eq!(watching.token().as_bytes(), token(id, revision));
    }
    assert_eq!(with_timeout(watching.next()).await.unwrap().unwrap_err().kind(), ErrorKind::Denied);
    assert!(watching.next().await.is_none());
    assert!(watching.next().await.is_none(), "it stays ended");
    let store = cluster.store.lock();
    let places: Vec<_> = store.watched.iter().map(|(_, request)| request.after.clone()).collect();
    assert_eq!(places, [Bytes::new(), Bytes::new(), token(id, 3), token(id, 4), token(id, 4), token(id, 6)]);
    assert_ne!(store.watched[0].0, store.watched[1].0, "another node is tried first");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_watch_leaves_a_silent_node_and_reports_a_long_failure_without_ending() {
    let cluster = Cluster::start(1);
    let id = ClusterId(cluster.store.lock().id);
    cluster.store.lock().keeps_watches_open = true;
    cluster.store.lock().watches.push_back(vec![started(id, 0)]);
    let mut watching = cluster.client().await.watch(..).await.unwrap();
    let error = with_timeout(watching.next()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("failed for 30 seconds"), "{error}");
    cluster.store.lock().watches.push_back(vec![started(id, 0), puts(id, 1, 1)]);
    assert_matches!(with_timeout(watching.next()).await, Some(Ok(Event::Put(_))));
}

#[tokio::test]
async fn a_watched_map_publishes_a_catch_up_when_it_is_complete() {
    for (is_complete, revision) in [(false, 1), (true, 2)] {
        let cluster = Cluster::start(1);
        let id = ClusterId(cluster.store.lock().id);
        let news = |news: v1::WatchNews| v1::WatchResponse { news: news.into(), ..started(id, 1) };
        let denied = || failed(v1::ErrorKind::Invalid, true);
        let last = if is_complete { v1::WatchNews::CaughtUp } else { v1::WatchNews::Events };
        cluster.store.lock().watches.extend([
            vec![started(id, 0), puts(id, 1, 1), news(v1::WatchNews::Synced)],
            vec![started(id, 1), news(v1::WatchNews::CatchingUp), puts(id, 2, 2), news(last), denied()],
            vec![denied()],
        ]);
        let mut map = with_timeout(cluster.client().await.watched_map("")).await.unwrap();
        while with_timeout(map.changed()).await.is_ok() {}
        assert_eq!(map.get("a").unwrap().revision, Revision(revision));
        assert!(cluster.store.lock().watched.iter().all(|(_, request)| request.catch_up));
    }
}

#[tokio::test]
async fn a_watched_map_never_shows_half_a_listing() {
    let cluster = Cluster::start(1);
    let id = ClusterId(cluster.store.lock().id);
    let news = |news: v1::WatchNews| v1::WatchResponse { news: news.into(), ..started(id, 1) };
    let denied = || failed(v1::ErrorKind::Invalid, true);
    cluster.store.lock().watches.extend([
        vec![started(id, 0), puts(id, 1, 1), news(v1::WatchNews::Synced)],
        vec![started(id, 1), news(v1::WatchNews::HistoryLost), puts(id, 2, 2), denied()],
        vec![denied()],
    ]);
    let mut map = with_timeout(cluster.client().await.watched_map("")).await.unwrap();
    assert_eq!(with_timeout(map.changed()).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(map.get("a").unwrap().revision, Revision(1));
}
