//! Tests the writes that a shard rejects because of their key's state: an increment that violates a bound, and a put
//! that keeps the TTL of an absent key.

use std::assert_matches;

use kv_core::level::Level;
use kv_proto::{
    status::from_details,
    v1::{self, ErrorKind, TransactRefusal, transact_response::Outcome},
};
use tonic::{Code, Request, Status};

use super::support::{cluster, node, with_deadline};
use crate::support::start_cluster;

/// Returns a request that takes one item from `{shop}stock`, unless none is left.
fn sale() -> v1::IncrementRequest {
    v1::IncrementRequest { bounded_key: "{shop}stock".into(), by: -1, at_least: Some(0), ..Default::default() }
}

/// Returns a transaction that writes `{shop}order`, counts the order in `{shop}sold`, and then makes the `sale`.
fn order(sale: v1::IncrementRequest) -> Request<v1::ExecuteRequest> {
    let v1::IncrementRequest { key, by, session, bounded_key, at_least, at_most, .. } = sale;
    let mutations = vec![v1::Mutation { key: "{shop}order".into(), ..Default::default() }];
    with_deadline(v1::ExecuteRequest {
        transaction: Some(v1::TransactRequest { mutations, session, ..Default::default() }),
        increments: vec![
            v1::Addition { key: "{shop}sold".into(), by: 1, ..Default::default() },
            v1::Addition { key, by, bounded_key, at_least, at_most, ..Default::default() },
        ],
        topic: None,
    })
}

fn put_keeping_ttl(key: &'static str, durability: v1::Durability) -> Request<v1::PutWithTtlRequest> {
    let put = v1::PutRequest { key: key.into(), durability: durability.into(), ..Default::default() };
    with_deadline(v1::PutWithTtlRequest { put: Some(put), ttl_ms: 0, keep_ttl: true })
}

fn refusal(reason: TransactRefusal, index: u32, counter: i64) -> v1::TransactResponse {
    let refused_write = Some(v1::RefusedWrite { index, counter });
    v1::TransactResponse { outcome: Some(Outcome::Refused(reason.into())), refused_write }
}

/// Asserts that `status` is a conflict that wrote nothing, and returns its details.
#[track_caller]
fn conflict(status: &Status) -> v1::ErrorDetail {
    let detail = from_details(status.details()).unwrap();
    assert_eq!(detail.kind(), ErrorKind::Conflict, "{status}");
    assert_eq!(detail.outcome(), v1::Outcome::NotApplied, "{status}");
    detail
}

#[track_caller]
fn assert_invalid(status: &Status, says: &str) {
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(status.message().contains(says), "{status}");
}

#[tokio::test]
async fn a_violated_bound_is_reported_by_every_node_and_a_retry_after_a_refill_still_fails() {
    let (cluster, client) = cluster(3, 2, |_| {}).await;
    let open = with_deadline(v1::OpenSessionRequest { key: "{shop}stock".into() });
    let session = node(&cluster, 1).await.open_session(open).await.unwrap().into_inner().session;
    let numbered =
        |sequence| v1::IncrementRequest { session: Some(v1::SessionStamp { session, sequence, floor: 1 }), ..sale() };
    client.put("{shop}stock", "-7").await.unwrap();

    // Node 1 gets the first attempts, and the other nodes get retries after the refill.
    for id in cluster.nodes() {
        let mut kv = node(&cluster, id).await;
        let sold_out = conflict(&kv.increment(with_deadline(numbered(1))).await.unwrap_err());
        assert_eq!(sold_out.counter, Some(-7));
        assert_eq!(sold_out.current, None);
        let response = kv.execute(order(numbered(2))).await.unwrap().into_inner();
        assert_eq!(response, refusal(TransactRefusal::OutOfBounds, 1, -7));
        client.put("{shop}stock", "2").await.unwrap();
    }
    assert_eq!(client.scan_prefix("{shop}").await.unwrap().len(), 1);

    let mut kv = node(&cluster, 1).await;
    let outcome = kv.execute(order(numbered(3))).await.unwrap().into_inner().outcome;
    assert_matches!(outcome, Some(Outcome::Committed(_)));
    assert_eq!(kv.increment(with_deadline(numbered(4))).await.unwrap().into_inner().value, 0);
}

#[tokio::test]
async fn bounds_must_be_ordered_and_come_with_bounded_key() {
    let (cluster, client) = cluster(1, 1, |_| {}).await;
    let mut kv = node(&cluster, 1).await;
    for (request, says) in [
        (v1::IncrementRequest { key: "{shop}stock".into(), bounded_key: "".into(), ..sale() }, "bounded_key"),
        (v1::IncrementRequest { key: "{shop}stock".into(), ..sale() }, "bounded_key"),
        (v1::IncrementRequest { at_most: Some(-1), ..sale() }, "above the upper bound"),
    ] {
        assert_invalid(&kv.increment(with_deadline(request.clone())).await.unwrap_err(), says);
        assert_invalid(&kv.execute(order(request)).await.unwrap_err(), says);
    }
    assert!(client.scan_prefix("{shop}").await.unwrap().is_empty());
}

/// Returns a transaction whose only step is `addition`, with a TTL of an hour.
fn expiring(addition: v1::Addition) -> Request<v1::ExecuteRequest> {
    let increments = vec![v1::Addition { by: 1, ttl_ms: 3_600_000, ..addition }];
    with_deadline(v1::ExecuteRequest { increments, ..Default::default() })
}

#[tokio::test]
async fn a_ttl_must_come_with_expiring_key_which_also_routes_the_transaction() {
    let (cluster, client) = cluster(1, 4, |_| {}).await;
    let mut kv = node(&cluster, 1).await;
    for addition in [
        v1::Addition { key: "quota/".into(), ..Default::default() },
        v1::Addition { bounded_key: "quota/".into(), ..Default::default() },
        v1::Addition { key: "quota/".into(), expiring_key: "quota/".into(), ..Default::default() },
    ] {
        assert_invalid(&kv.execute(expiring(addition)).await.unwrap_err(), "expiring_key");
    }
    assert!(client.scan_prefix("quota/").await.unwrap().is_empty());

    for key in (0..8).map(|number| format!("quota/{number}")) {
        kv.execute(expiring(v1::Addition { expiring_key: key.clone().into(), ..Default::default() })).await.unwrap();
        assert!(client.ttl(key).await.unwrap().unwrap().ttl.is_some());
    }
}

#[tokio::test]
async fn keep_ttl_does_not_create_a_key() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let mut kv = node(&cluster, 1).await;
    for durability in [v1::Durability::Sync, v1::Durability::Async] {
        let status = kv.put_with_ttl(put_keeping_ttl("user/session", durability)).await.unwrap_err();
        assert_eq!(conflict(&status).current, Some(0));
    }

    let mutations = vec![
        v1::Mutation { key: "user/visit".into(), ..Default::default() },
        v1::Mutation { key_keeping_ttl: "user/session".into(), ..Default::default() },
    ];
    let response = kv.transact(with_deadline(v1::TransactRequest { mutations, ..Default::default() })).await;
    assert_eq!(response.unwrap().into_inner(), refusal(TransactRefusal::AbsentKey, 1, 0));
    assert!(client.scan_prefix("user/").await.unwrap().is_empty());
}

#[tokio::test]
async fn a_cluster_that_is_held_at_level_6_rejects_expiring_increments() {
    let mut cluster = start_cluster(1, 1, |config| config.settings.level = Level::SERVED_MIN).await;
    cluster.client().await.unwrap().admin().hold_upgrade().await.unwrap();
    cluster.kill(1).unwrap();
    cluster.configure(1, |config| config.settings.level = Level::NEWEST).unwrap();
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();

    let mut kv = node(&cluster, 1).await;
    let quota = v1::Addition { expiring_key: "quota".into(), ..Default::default() };
    assert_invalid(&kv.execute(expiring(quota)).await.unwrap_err(), "needs level 7");
    let empty = kv_client::Transaction::new().require_empty(kv_client::Keys::prefix("{shop}")).put("a", "");
    let error = cluster.client().await.unwrap().transact(empty).await.unwrap_err();
    assert!(error.message().contains("needs level 7"), "{error}");
}
