//! Tests the client against a fake cluster: routing, retries, sessions, batching and errors.

use crate::fake;

use std::time::Duration;

use fake::{Cluster, WriteFault};
use futures_util::FutureExt;
use kv_client::{Client, Durability, ErrorKind, Fate, LogIndex, Outcome, Revision, ShardId, Term, Token};
use kv_proto::v1::{self, op::Operation};

fn refusal(kind: v1::ErrorKind, outcome: v1::Outcome) -> v1::ErrorDetail {
    v1::ErrorDetail { kind: kind.into(), outcome: outcome.into(), message: "planned".into(), ..Default::default() }
}

/// Maximum wall-clock time for which a `StoppedClock` stays frozen, so that a broken client fails the test instead of
/// hanging.
const STOPPED_MAX: Duration = Duration::from_mins(1);

/// A guard that freezes the client's tokio clock until it is dropped. Only `tokio::time::advance` moves the clock in
/// the meantime.
///
/// Pausing the clock is not enough, because tokio then auto-advances it whenever the runtime waits for a socket. A
/// running blocking task prevents that, so the guard keeps one alive.
struct StoppedClock {
    _ends_blocking_task: std::sync::mpsc::Sender<()>,
}

impl StoppedClock {
    fn new() -> Self {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::time::pause();
        tokio::task::spawn_blocking(move || receiver.recv_timeout(STOPPED_MAX));
        Self { _ends_blocking_task: sender }
    }
}

#[tokio::test]
async fn renewals_overtake_writes_that_are_throttled_and_fill_their_session() {
    let cluster = Cluster::start(1);
    cluster.raise_level();
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    let overloaded = WriteFault::Refuse(refusal(v1::ErrorKind::Overloaded, v1::Outcome::NotApplied));
    cluster.store.lock().write_faults = vec![overloaded; 10_000].into();

    // No backoff ends while the clock is stopped, so the rejected puts keep their sequence numbers.
    let _clock = StoppedClock::new();
    let began = tokio::time::Instant::now();
    let mut puts: Vec<_> = (0..2_000).map(|_| client.put("k", "v").into_future()).collect();
    assert!(puts.iter_mut().all(|put| put.now_or_never().is_none()));

    for sent in 1..=3 {
        let _unknown_to_the_fake_node = client.renew("k", Duration::from_secs(15)).if_revision(Revision(1)).await;
        assert_eq!(cluster.store.lock().count(|operation| matches!(operation, Operation::Renew(_))), sent);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}

#[tokio::test]
async fn a_refusal_that_names_the_leader_is_followed_and_remembered() {
    let cluster = Cluster::start(3);
    cluster.store.lock().leaders = (1..=3).map(|shard| (shard, 3)).collect();
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let asked_first: Vec<_> = cluster.store.lock().seen.drain(..).map(|seen| seen.node).collect();
    assert_eq!(
        asked_first,
        [1, 3, 3],
        "the session is asked of the preferred leader, then of the leader; the write goes to the leader"
    );
    client.put("a", "2").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
    assert!(cluster.store.lock().seen.iter().all(|seen| seen.node == 3));
}

#[tokio::test]
async fn a_shard_without_a_leader_only_adds_latency() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for _ in 0..5 {
        cluster
            .store
            .lock()
            .write_faults
            .push_back(WriteFault::Refuse(refusal(v1::ErrorKind::NoQuorum, v1::Outcome::NotApplied)));
    }
    let receipt = client.put("a", "1").await.unwrap();
    assert_eq!(receipt.revision, Some(Revision(1)));
    let stamps = cluster.store.lock().stamps();
    assert_eq!(stamps.len(), 6);
    assert!(stamps.iter().all(|stamp| *stamp == (1, 1, 1)), "one place in the session for all sendings: {stamps:?}");
}

#[tokio::test]
async fn a_write_whose_answer_was_lost_runs_once() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    cluster.store.lock().write_faults.push_back(WriteFault::ApplyThenBreak);
    let receipt = client.put("a", "1").if_absent().await.unwrap();
    assert_eq!(receipt.revision, Some(Revision(1)), "a second run would have been a conflict");
    let store = cluster.store.lock();
    assert_eq!((store.revision(), store.stamps()), (1, vec![(1, 1, 1), (1, 1, 1)]));
}

#[tokio::test]
async fn a_conflict_that_was_remembered_is_final() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.store.lock().write_faults.push_back(WriteFault::ApplyThenBreak);
    let error = client.put("a", "2").if_absent().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    assert_eq!(error.current(), Some(Revision(1)));
}

#[tokio::test]
async fn an_expired_session_is_replaced_if_the_write_cannot_have_been_applied() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.store.lock().write_faults.push_back(WriteFault::ExpireSessions);
    client.put("a", "2").await.unwrap();
    let store = cluster.store.lock();
    assert_eq!((store.revision(), store.stamps()), (2, vec![(1, 1, 1), (1, 2, 2), (2, 1, 1)]));
}

#[tokio::test]
async fn an_expired_session_leaves_a_write_unknown_that_may_have_been_applied() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    cluster.store.lock().write_faults.extend([WriteFault::ApplyThenBreak, WriteFault::ExpireSessions]);
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::SessionExpired, Outcome::Unknown));
    assert_eq!(cluster.store.lock().revision(), 1, "it is not run again under another session");
    client.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn a_write_without_an_answer_at_its_deadline_may_have_happened() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.store.lock().write_faults.push_back(WriteFault::Silence);

    let _clock = StoppedClock::new();
    let deadline = Duration::from_millis(100);
    let put = tokio::spawn(async move { client.put("a", "2").deadline(deadline).await });
    let began = std::time::Instant::now();
    while !cluster.store.lock().write_faults.is_empty() {
        assert!(began.elapsed() < STOPPED_MAX, "the client never sends the write");
        tokio::task::yield_now().await;
    }

    tokio::time::advance(deadline - Duration::from_millis(2)).await;
    tokio::task::yield_now().await;
    assert!(!put.is_finished(), "the client waits until the deadline");

    // Timers are rounded up to the next millisecond.
    tokio::time::advance(Duration::from_millis(3)).await;
    let error = put.await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::Unknown));
}

#[tokio::test]
async fn a_write_that_is_refused_until_its_deadline_has_not_happened() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let refused = WriteFault::Refuse(refusal(v1::ErrorKind::NoQuorum, v1::Outcome::NotApplied));
    cluster.store.lock().write_faults.extend(vec![refused; 1_000]);

    // With a running clock, the deadline could expire while an attempt is in flight, making its outcome unknown. This
    // deadline is shorter than any retry backoff, so the client gives up right after the rejection.
    let _clock = StoppedClock::new();
    let error = client.put("a", "2").deadline(Duration::from_millis(2)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied), "{error}");
}

#[tokio::test]
async fn a_deadline_too_short_for_any_answer_does_not_affect_other_calls() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    for _ in 0..20 {
        cluster.store.lock().write_faults.push_back(WriteFault::Silence);
        let _timed_out = client.put("a", "2").deadline(Duration::from_millis(2)).await.unwrap_err();
        let _timed_out = client.get("a").deadline(Duration::from_micros(50)).await;
        client.get("a").await.unwrap();
    }
    // If the client had marked node 1 as down, it would have sent requests to the other nodes.
    assert!(cluster.store.lock().seen.iter().all(|seen| seen.node == 1));
}

#[tokio::test]
async fn writes_too_short_for_any_answer_open_one_session_together() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for _ in 0..50 {
        let _timed_out = client.put("a", "1").deadline(Duration::from_micros(50)).await;
    }
    client.put("a", "2").await.unwrap();
    assert_eq!(cluster.store.lock().count(|operation| matches!(operation, Operation::OpenSession(_))), 1);
}

#[tokio::test]
async fn permanent_refusals_are_returned_immediately() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let invalid = refusal(v1::ErrorKind::Invalid, v1::Outcome::NotApplied);
    cluster.store.lock().write_faults.push_back(WriteFault::Refuse(invalid));
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome(), error.to_string().as_str()),
        (ErrorKind::Invalid, Outcome::NotApplied, "planned")
    );
    assert_eq!(cluster.store.lock().stamps().len(), 1);
}

#[tokio::test]
async fn a_node_failure_only_adds_latency() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();
    client.put("a", "2").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
    assert_eq!(cluster.store.lock().revision(), 2);
}

#[tokio::test]
async fn a_node_that_comes_up_elsewhere_is_found() {
    let mut cluster = Cluster::start(2);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    cluster.start_elsewhere(1);
    client.put("a", "2").await.unwrap();
    assert_eq!(cluster.store.lock().seen.last().unwrap().node, 1);
}

#[tokio::test]
async fn concurrent_operations_are_batched_and_get_their_own_responses() {
    const WRITES: usize = 3_000;
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("warm", "up").await.unwrap();
    cluster.store.lock().messages.clear();
    let long_deadline = Duration::from_mins(2);
    let puts = (0..WRITES).map(|number| client.put(format!("key{number}"), "v").deadline(long_deadline).into_future());
    for result in futures_util::future::join_all(puts).await {
        result.unwrap();
    }
    let store = cluster.store.lock();
    let writes: usize = store.messages.iter().sum();
    assert!(writes >= WRITES, "{writes}");
    assert!(store.messages.len() < WRITES / 10, "{} messages for {writes} operations", store.messages.len());
    assert_eq!(store.revision(), WRITES as u64 + 1);
}

#[tokio::test]
async fn many_keys_are_answered_in_their_order() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("b", "2").await.unwrap();
    let answers = client.get_many(["a", "b", ""]).await;
    assert_eq!(answers[0].as_ref().unwrap(), &None);
    assert_eq!(answers[1].as_ref().unwrap().as_ref().unwrap().value, "2");
    assert_eq!(answers[2].as_ref().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_dropped_write_gives_its_place_back() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.store.lock().write_faults.push_back(WriteFault::Silence);
    let mut silent = client.put("a", "2").into_future();
    while cluster.store.lock().stamps().len() < 2 {
        tokio::select! {
            _ = &mut silent => panic!("nothing answers it"),
            () = tokio::task::yield_now() => {}
        }
    }
    drop(silent);
    client.put("a", "3").await.unwrap();
    assert_eq!(cluster.store.lock().stamps().last(), Some(&(1, 3, 3)));
}

#[tokio::test]
async fn a_map_that_is_pushed_is_used() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let mut newer = fake::map(2, &cluster.nodes);
    for row in &mut newer.shards {
        row.replicas.reverse();
        row.epoch = 2;
    }
    cluster.store.lock().map = newer;
    client.put("a", "2").await.unwrap();
    client.put("a", "3").await.unwrap();
    assert_eq!(cluster.store.lock().seen.last().unwrap().op.epoch, 2);
}

#[tokio::test]
async fn the_durability_of_an_async_write_can_be_queried() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let token = Token { shard: ShardId(2), term: Term(1), index: LogIndex(9) };
    assert_eq!(client.wait_durable(token).await.unwrap(), Fate::Durable);
    assert_eq!(cluster.store.lock().seen[0].op.shard, 2);
}

/// Checks that an async write is retried as a sync write after its response was lost. An async write returns a token
/// for checking later whether the write became durable. That token identifies a single attempt, so an async retry could
/// not reveal whether the first attempt took effect.
#[tokio::test]
async fn an_async_write_whose_answer_was_lost_is_sent_again_as_sync() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let not_applied = refusal(v1::ErrorKind::Overloaded, v1::Outcome::NotApplied);
    cluster.store.lock().write_faults.extend([WriteFault::Refuse(not_applied), WriteFault::ApplyThenBreak]);
    let receipt = client.put("a", "1").durability(Durability::Async).await.unwrap();
    assert_eq!((receipt.revision, receipt.token), (Some(Revision(1)), None), "the answer is final");

    assert!(client.put("a", "2").durability(Durability::Async).await.unwrap().token.is_some(), "else it is as asked");

    let store = cluster.store.lock();
    let sync = v1::Durability::Sync;
    let asynchronous = v1::Durability::Async;
    assert_eq!(store.durabilities(), [asynchronous, asynchronous, sync, asynchronous]);
    assert_eq!(store.stamps()[..3], [(1, 1, 1); 3], "one place in the session for all sendings");
    assert_eq!(store.revision(), 2);
}

#[tokio::test]
async fn status_lists_nodes_that_do_not_answer() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client().await;
    assert!(client.status().await.unwrap().is_whole());
    cluster.kill(3);
    let status = client.status().await.unwrap();
    assert!(!status.is_whole());
    assert!(status.nodes[2].report.is_err());
    let shard = &status.shards[1];
    assert_eq!((shard.leader.unwrap().0, shard.term, shard.commit), (1, 2, 9));
    let lags: Vec<_> = shard.replicas.iter().map(|replica| replica.report.as_ref().map(|report| report.lag)).collect();
    assert_eq!(lags, [Some(0), Some(1), None]);
}

#[tokio::test]
async fn status_finds_a_node_whose_address_became_known_after_the_client_had_connected() {
    let cluster = Cluster::start(3);
    let whole = cluster.store.lock().map.clone();
    cluster.store.lock().map.nodes[2].client_address.clear();
    let first = format!("kv://{},{}", cluster.nodes[0].address, cluster.nodes[1].address);
    let client = Client::connect(first).await.unwrap();
    let early = client.status().await.unwrap();
    assert!(!early.is_whole(), "it has not announced an address for clients yet");
    assert!(early.nodes[2].address.is_empty(), "it has not announced an address for clients yet");

    cluster.store.lock().map = v1::ShardMap { version: whole.version + 1, ..whole };
    assert!(client.status().await.unwrap().is_whole());
}

#[tokio::test]
async fn unreachable_addresses_and_addresses_of_different_clusters_are_reported() {
    let (_kept, unused) = fake::refusing_address();
    let alone = Client::builder().endpoints([&unused]).deadline(Duration::from_millis(200));
    let error = alone.connect().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    assert!(error.to_string().contains(&unused), "{error}");

    // An unreachable endpoint is harmless as long as another one is reachable.
    let cluster = Cluster::start(1);
    let both = format!("kv://{unused},{}", cluster.nodes[0].address);
    Client::connect(both).await.unwrap().put("a", "1").await.unwrap();

    assert_eq!(Client::builder().connect().await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn nodes_with_unreachable_announced_addresses_are_asked_where_they_answered() {
    let cluster = Cluster::start(2);
    let refusing = [fake::refusing_address(), fake::refusing_address()];
    for (node, (_, address)) in cluster.store.lock().map.nodes.iter_mut().zip(&refusing) {
        node.client_address.clone_from(address);
    }
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    assert!(client.status().await.unwrap().is_whole());

    // This client only knows the second node by its advertised address.
    let client = Client::builder().endpoints([&cluster.nodes[0].address]).deadline(Duration::from_millis(300));
    let client = client.connect_deadline(Duration::from_mins(1)).connect().await.unwrap();
    let error = client.put("a", "2").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));
    let reported = error.to_string();
    assert!(reported.contains("--client-address"), "{reported}");
    assert!(reported.contains(&refusing[1].1), "{reported}");
}

#[tokio::test]
async fn an_update_that_conflicts_decides_again_on_the_new_entry() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let others = ["b", "c"];
    let mut met = Vec::new();
    let update = client.update("a", |old| {
        if let Some(other) = others.get(met.len()) {
            cluster.store.lock().write("a", other);
        }
        met.push(old.map(|entry| entry.value.clone()));
        format!("{}+", met.len())
    });
    assert_eq!(update.await.unwrap().unwrap().value, "3+");
    assert_eq!(met, [None, Some("b".into()), Some("c".into())]);
    let reads = cluster.store.lock().count(|operation| matches!(operation, Operation::Get(_)));
    assert_eq!(reads, 2, "the second conflict included the current entry");
}

#[tokio::test]
async fn a_client_can_be_created_before_its_cluster_starts() {
    let mut cluster = Cluster::start(1);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let builder = Client::builder().endpoints([&address]);
    let lazy = builder.clone().connect_lazy().unwrap();
    let early = lazy.put("a", "1").deadline(Duration::from_millis(5)).await.unwrap_err();
    assert_eq!((early.kind(), early.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied));

    let slow_connect = builder.deadline(Duration::from_millis(5)).connect_deadline(Duration::from_mins(1)).connect();
    let mut slow_connect = std::pin::pin!(slow_connect);
    assert!(tokio::time::timeout(Duration::from_millis(10), &mut slow_connect).await.is_err(), "it waits");
    cluster.kill(1);
    cluster.nodes.push(fake::Node::start_on(listener, 1, cluster.store.clone()));
    let map = fake::map(2, &cluster.nodes);
    cluster.store.lock().map = map;
    slow_connect.await.unwrap();
    lazy.put("a", "1").await.unwrap();
    assert_eq!(Client::builder().connect_lazy().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn status_shows_builds_and_nodes_that_have_not_caught_up() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    for (reported, expected) in [(None, true), (Some(false), false), (Some(true), true)] {
        cluster.store.lock().caught_up = reported;
        let detail = client.detailed_status().await.unwrap();
        assert_eq!((detail.is_caught_up(), detail.status.is_whole()), (expected, true));
        assert_eq!(detail.nodes.len(), 2);
        assert!(detail.nodes.values().all(|node| node.caught_up == reported));
        assert!(detail.nodes.values().all(|node| node.commit.as_deref() == Some("0123456789abcdef")));
    }
}

#[tokio::test]
async fn a_client_can_be_used_inside_catch_unwind() {
    let client = kv_client::testing::MemoryKv::new().client();
    let panicked = std::panic::catch_unwind(|| {
        let _used = &client;
        panic!("an application's own bug");
    });
    assert!(panicked.is_err());
    assert!(client.put("a", "1").await.is_ok());
}
