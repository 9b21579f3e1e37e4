//! Tests renewing, closing and losing a snapshot, using fake nodes with scripted responses.

use std::time::Duration;

use kv_client::{ErrorKind, Keys};
use kv_core::{
    range::KeyRange,
    shard_map::Arc,
    snapshot::{CutName, Loss, SnapshotAnswer, SnapshotId, SnapshotPart, SnapshotTable},
    types::{LogIndex, META_SHARD, NodeId, ShardId},
};
use kv_proto::{
    convert::snapshot_answer_to_wire,
    v1::{self, op::Operation, result::Result as Answer, snapshot_request::Action},
};
use kv_server::testing::until;

use super::{HOUR, TIMEOUT, assert_fails};
use crate::fake::Cluster;

fn answer(answer: SnapshotAnswer) -> Answer {
    Answer::Snapshot(snapshot_answer_to_wire(answer))
}

/// Returns the fake cluster's default response to a snapshot request. It describes a snapshot of a single shard,
/// coordinated by node 1 and served by node 2.
fn default_response(action: &Action) -> Answer {
    let id = SnapshotId { cut: CutName { coordinator: NodeId(1), number: 1 }, number: 1 };
    let parts = vec![SnapshotPart { shard: ShardId(1), node: NodeId(2), arc: Arc::RING, index: LogIndex(1) }];
    match action {
        Action::Open(_) | Action::Renew(_) | Action::GiveWay(_) => {
            answer(SnapshotAnswer::Table(SnapshotTable { id, range: KeyRange::default(), parts }))
        }
        Action::Close(_) => answer(SnapshotAnswer::Closed),
        Action::Get(_) | Action::Page(_) => answer(SnapshotAnswer::Lost(Loss::Unknown)),
    }
}

fn answering(answers: impl FnMut(ShardId, &Action) -> Answer + Send + 'static) -> Cluster {
    let cluster = Cluster::start(2);
    cluster.store.lock().snapshots = Some(Box::new(answers));
    cluster
}

fn losing(loss: Loss) -> Cluster {
    answering(move |_, action| match action {
        Action::Renew(_) => answer(SnapshotAnswer::Lost(loss)),
        _ => default_response(action),
    })
}

async fn until_asked(cluster: &Cluster, action: Action) {
    let is_it = |op: &v1::Op| match &op.operation {
        Some(Operation::Snapshot(request)) => request.action.as_ref() == Some(&action),
        _ => false,
    };
    until(async || cluster.store.lock().seen.iter().any(|seen| is_it(&seen.op))).await;
}

async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_scan_keeps_its_snapshot_renewed_and_closes_it_when_dropped() {
    let cluster = answering(|_, action| default_response(action));
    let scan = cluster.client().await.snapshot(..).await.unwrap().scan(..).stream();
    skip(Duration::from_secs(10)).await;
    until_asked(&cluster, Action::Renew(true)).await;

    drop(scan);
    until_asked(&cluster, Action::Close(true)).await;
}

#[tokio::test]
async fn an_opening_that_is_cancelled_closes_its_snapshot() {
    let (arrival, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let cluster = answering(move |_, action| {
        let _or_the_test_is_over = arrival.send(());
        default_response(action)
    });
    let client = cluster.client().await;
    let mut opening = client.snapshot(..).into_future();
    assert!(futures_util::FutureExt::now_or_never(&mut opening).is_none());

    arrivals.recv().await;
    drop(opening);
    until_asked(&cluster, Action::Close(true)).await;
}

#[tokio::test]
async fn a_tag_with_locked_keys_falls_back_to_the_meta_shard() {
    let cluster =
        answering(
            |shard, action| {
                if shard == META_SHARD { default_response(action) } else { answer(SnapshotAnswer::NeedsCut) }
            },
        );
    let _open = cluster.client().await.snapshot(Keys::prefix("{tag}/")).await.unwrap();
    assert_ne!(cluster.store.lock().seen[0].op.shard, META_SHARD.0);
}

#[tokio::test]
async fn an_open_that_times_out_reports_why_the_cut_failed() {
    let mut refusals = [(v1::ErrorKind::NoQuorum, "shard 3 is handing over")].into_iter();
    let cluster = answering(move |_, _| {
        let (kind, message) = refusals.next().unwrap_or((v1::ErrorKind::DiskFull, "later"));
        let retry_after_ms = Some(3_600_000);
        Answer::Error(v1::ErrorDetail {
            kind: kind.into(),
            message: message.into(),
            retry_after_ms,
            ..Default::default()
        })
    });
    assert_fails(cluster.client().await.snapshot(..).deadline(TIMEOUT).await, ErrorKind::DiskFull, "handing over");
}

#[tokio::test]
async fn the_coordinator_reports_why_a_pin_is_gone() {
    let cluster = losing(Loss::Memory);
    let snapshot = cluster.client().await.snapshot(..).await.unwrap();
    assert_fails(snapshot.scan(..).await, ErrorKind::HistoryLost, "memory");
    until_asked(&cluster, Action::Close(true)).await;
    assert_fails(snapshot.get("a").await, ErrorKind::HistoryLost, "memory");
}

#[tokio::test]
async fn a_read_stops_waiting_for_a_node_that_the_coordinator_has_given_up() {
    let mut cluster = losing(Loss::Silence);
    let snapshot = cluster.client().await.snapshot(..).await.unwrap();
    cluster.kill(2);
    assert_fails(snapshot.get("a").deadline(TIMEOUT).await, ErrorKind::HistoryLost, "is down");
}

#[tokio::test]
async fn a_snapshot_whose_coordinator_stays_dead_is_lost() {
    let mut cluster = answering(|_, action| default_response(action));
    let snapshot = cluster.client().await.snapshot(..).await.unwrap();
    cluster.kill(1);
    cluster.kill(2);
    tokio::time::pause();
    assert_fails(snapshot.get("a").deadline(HOUR).await, ErrorKind::HistoryLost, "is down");
}
