//! Tests unary calls under faults, as a client in any language would see them: which calls are safe to retry, and what
//! a retry does.

use std::assert_matches;

use futures_util::future::join_all;
use kv_proto::{
    status::PUSHBACK,
    v1::{
        Consistency, DeleteRequest, ErrorKind, GetRequest, OpenSessionRequest, Outcome, PutRequest, SessionStamp,
        op::Operation, previous, put_request::Condition, result,
    },
};
use tonic::{Code, Request, Status};

use crate::e2e::{
    raw::{self, Stream},
    support::{TIMEOUT, address, cluster, keys, until_some},
};

fn pushback(status: &Status) -> Option<i32> {
    status.metadata().get(PUSHBACK).map(|value| value.to_str().unwrap().parse().unwrap())
}

fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Returns the node ids `(follower, leader)` for the shard that owns `key`, where `follower` is any running node other
/// than the leader.
async fn follower_and_leader(cluster: &kv_server::testing::TestCluster, key: &str) -> (u64, u64) {
    let position = kv_core::ring::position(key.as_bytes()).0;
    let topology = raw::topology(&address(cluster, 1)).await;
    let row = topology.map.unwrap().shards.into_iter().find(|row| {
        let arc = row.arc.unwrap_or_default();
        row.arc.is_some() && (arc.first..=arc.last).contains(&position)
    });
    let client = cluster.client().await.unwrap();
    let shard = row.unwrap().shard;
    until_some("the shard has a leader", || async {
        let status = client.status().await.unwrap();
        let leader = status.shards.iter().find(|status| status.shard.0 == shard)?.leader?.0;
        let follower = cluster.nodes().find(|node| *node != leader && cluster.server(*node).is_some())?;
        Some((follower, leader))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_that_may_have_happened_is_never_retried_automatically() {
    let mut cluster = cluster(3).await;
    let alone = raw::unary(&address(&cluster, 1)).await;
    for key in keys(30) {
        alone.clone().put(with_deadline(raw::put(key, "before"))).await.unwrap();
    }

    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let puts = keys(30).map(|key| {
        let mut alone = alone.clone();
        async move {
            let mut request = Request::new(raw::put(key, "after"));
            request.metadata_mut().insert(kv_proto::HERE_ONLY, 1.into());
            alone.put(request).await.unwrap_err()
        }
    });
    let failed = join_all(puts).await;

    for status in &failed {
        let detail = raw::detail(status);
        match detail.outcome() {
            Outcome::NotApplied => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
            _ => {
                assert_matches!(status.code(), Code::Unknown | Code::DeadlineExceeded, "{status:?}");
                assert_eq!(pushback(status), Some(-1), "{status:?}");
            }
        }
    }

    let unknown = failed.iter().filter(|status| raw::detail(status).outcome() == Outcome::Unknown).count();
    assert!(unknown > 0, "node 1 led none of the shards");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_in_a_session_runs_once_however_often_and_wherever_it_is_sent() {
    let mut cluster = cluster(3).await;
    for (number, opener) in (1..=3).enumerate() {
        let key = format!("lock-{number}");
        let mut opens_at = raw::unary(&address(&cluster, opener)).await;
        let open = OpenSessionRequest { key: key.clone().into() };
        let session = opens_at.open_session(with_deadline(open)).await.unwrap().into_inner().session;
        let stamp = |sequence| Some(SessionStamp { session, sequence, floor: sequence });
        let condition = Some(Condition::IfAbsent(true));
        let put = PutRequest { condition, session: stamp(1), ..raw::put(key.clone(), "mine") };

        let mut revisions = Vec::new();
        for node in 1..=3 {
            let mut client = raw::unary(&address(&cluster, node)).await;
            revisions.push(client.put(with_deadline(put.clone())).await.unwrap().into_inner().revision);
        }

        let (follower, leader) = follower_and_leader(&cluster, &key).await;
        cluster.kill(leader).unwrap();
        let mut client = raw::unary(&address(&cluster, follower)).await;
        revisions.push(client.put(with_deadline(put.clone())).await.unwrap().into_inner().revision);
        assert!(revisions[0] > Some(0), "{revisions:?}");
        assert!(revisions.iter().all(|revision| *revision == revisions[0]), "{revisions:?}");

        // With the next sequence number, the same request counts as a new write.
        let put = PutRequest { session: stamp(2), ..put };
        let status = client.put(with_deadline(put.clone())).await.unwrap_err();
        assert_eq!(raw::detail(&status).kind(), ErrorKind::Conflict);

        // The first write is now below the session's floor, so its cached response has been discarded.
        let old = PutRequest { session: stamp(1), ..put };
        assert_eq!(client.put(with_deadline(old)).await.unwrap_err().code(), Code::InvalidArgument);

        cluster.restart(leader).unwrap();
        cluster.ready().await.unwrap();
    }
}

#[tokio::test]
async fn a_session_is_opened_for_a_key() {
    let cluster = cluster(1).await;
    let mut client = raw::unary(&address(&cluster, 1)).await;
    let status = client.open_session(OpenSessionRequest::default()).await.unwrap_err();
    assert_eq!((status.code(), raw::detail(&status).kind()), (Code::InvalidArgument, ErrorKind::Invalid));
}

#[tokio::test]
async fn a_conflict_returns_the_current_entry_if_requested() {
    let cluster = cluster(3).await;
    let long = "v".repeat(5_000);
    for node in 1..=3 {
        let mut client = raw::unary(&address(&cluster, node)).await;
        for (key, value) in [(format!("short-{node}"), "held"), (format!("long-{node}"), long.as_str())] {
            let revision = client.put(with_deadline(raw::put(key.clone(), value.to_owned()))).await.unwrap();
            let revision = revision.into_inner().revision;
            let condition = Some(Condition::IfAbsent(true));
            let put = PutRequest { condition, return_previous: true, ..raw::put(key.clone(), "x") };
            let error_detail = raw::detail(&client.put(with_deadline(put.clone())).await.unwrap_err());
            assert_eq!((error_detail.kind(), error_detail.current), (ErrorKind::Conflict, revision));
            let entry = error_detail.current_entry.map(|entry| (Some(entry.revision), entry.value));
            let fits = value.len() < 4_096;
            assert_eq!(entry, fits.then(|| (revision, value.to_owned().into())), "at node {node}");
            let unasked = PutRequest { return_previous: false, ..put.clone() };
            assert_eq!(raw::detail(&client.put(with_deadline(unasked)).await.unwrap_err()).current_entry, None);

            // A response on a batch stream can carry an entry of any size.
            let (_, leader) = follower_and_leader(&cluster, &key).await;
            let mut stream = Stream::to(&address(&cluster, leader)).await;
            let shard = shard_of(&stream, &key);
            let error_detail = stream.expect_refusal(shard, 0, Operation::Put(put)).await;
            assert_eq!(error_detail.current_entry.unwrap().value, value);
        }
        // A conflict on an absent key includes no entry.
        let condition = Some(kv_proto::v1::delete_request::Condition::IfRevision(7));
        let delete = DeleteRequest { key: "nothing".into(), condition, return_previous: true, ..Default::default() };
        let error_detail = raw::detail(&client.delete(with_deadline(delete)).await.unwrap_err());
        assert_eq!(
            (error_detail.kind(), error_detail.current, error_detail.current_entry),
            (ErrorKind::Conflict, Some(0), None)
        );
    }
}

fn shard_of(stream: &Stream, key: &str) -> u64 {
    let position = kv_core::ring::position(key.as_bytes()).0;
    let map = stream.welcome.map.as_ref().unwrap();
    let row = map.shards.iter().find(|row| row.arc.is_some_and(|arc| (arc.first..=arc.last).contains(&position)));
    row.unwrap().shard
}

#[tokio::test]
async fn a_read_that_allows_no_age_is_answered_by_the_leader() {
    let cluster = cluster(3).await;
    let asks = GetRequest { consistency: Consistency::Bounded.into(), age_ms_max: 0, ..raw::get("hello") };
    for node in 1..=3 {
        let mut client = raw::unary(&address(&cluster, node)).await;
        client.put(with_deadline(raw::put("hello", format!("by {node}")))).await.unwrap();
        let read = client.get(with_deadline(asks.clone())).await.unwrap().into_inner();
        assert_eq!((read.entry.unwrap().value, read.age_ms), (format!("by {node}").into(), Some(0)));
    }
    let (follower, leader) = follower_and_leader(&cluster, "hello").await;
    let mut stream = Stream::to(&address(&cluster, follower)).await;
    let shard = shard_of(&stream, "hello");
    let refused = stream.expect_refusal(shard, 0, Operation::Get(asks.clone())).await;
    assert_eq!((refused.kind(), refused.leader), (ErrorKind::NotOwner, leader));
    let answer = Stream::to(&address(&cluster, leader)).await.ask(shard, 0, Operation::Get(asks)).await;
    assert_matches!(answer, result::Result::Get(read) if read.age_ms == Some(0));
}

#[tokio::test]
async fn a_request_forwarded_to_a_hanging_node_is_retried_at_the_next_leader() {
    let cluster = cluster(3).await;
    let (follower, leader) = follower_and_leader(&cluster, "hello").await;
    let mut client = raw::unary(&address(&cluster, follower)).await;
    let open = OpenSessionRequest { key: "hello".into() };
    let session = client.open_session(with_deadline(open)).await.unwrap().into_inner().session;
    client.put(with_deadline(raw::put("hello", "world"))).await.unwrap();
    let faults = cluster.faults(leader).unwrap();
    faults.pause();
    // The old leader stays paused until the read completes.
    let read = client.get(with_deadline(raw::get("hello"))).await.unwrap().into_inner();
    assert_eq!(read.entry.unwrap().value, "world");
    faults.resume();
    let (follower, leader) = follower_and_leader(&cluster, "hello").await;
    let mut client = raw::unary(&address(&cluster, follower)).await;
    let faults = cluster.faults(leader).unwrap();
    faults.pause();
    let stamp = SessionStamp { session, sequence: 1, floor: 1 };
    let put = PutRequest { session: Some(stamp), return_previous: true, ..raw::put("hello", "you") };
    let written = client.put(with_deadline(put)).await.unwrap().into_inner();
    faults.resume();
    let previous = written.previous.unwrap().state;
    assert_matches!(previous, Some(previous::State::Entry(entry)) if entry.value == "world");
}
