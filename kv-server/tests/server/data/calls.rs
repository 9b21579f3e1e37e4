//! Tests unary gRPC calls for TTLs, counters and transactions, sent through every node.

use bytes::Bytes;
use kv_proto::v1::{self, transact_response::Outcome};
use kv_server::testing::until;
use tonic::Code;

use crate::{
    data::support::{cluster, node, with_deadline},
    support::metric,
};

fn get(key: &Bytes) -> tonic::Request<v1::GetRequest> {
    with_deadline(v1::GetRequest { key: key.clone(), ..Default::default() })
}

#[tokio::test]
#[ignore = "slow"]
async fn a_key_is_put_for_a_time_and_renewed_through_every_node() {
    let (cluster, _) = cluster(3, 2, |_| {}).await;
    for id in cluster.nodes() {
        let mut kv = node(&cluster, id).await;
        let key = Bytes::from(format!("ttl-{id}"));
        let renew = |ttl_ms, if_revision| {
            with_deadline(v1::RenewRequest { key: key.clone(), ttl_ms, if_revision, ..Default::default() })
        };
        assert_eq!(kv.renew(renew(1, 0)).await.unwrap_err().code(), Code::FailedPrecondition);
        let put = Some(v1::PutRequest { key: key.clone(), value: "v".into(), ..Default::default() });
        let written = kv
            .put_with_ttl(with_deadline(v1::PutWithTtlRequest { put, ttl_ms: 3_600_000, keep_ttl: false }))
            .await
            .unwrap();
        let revision = written.into_inner().revision.unwrap();
        assert_eq!(kv.renew(renew(1, revision + 1)).await.unwrap_err().code(), Code::FailedPrecondition);
        kv.renew(renew(7_200_000, revision)).await.unwrap();
        let got = kv.get_ttl(get(&key)).await.unwrap().into_inner();
        assert_eq!(got.entry, Some(v1::Entry { revision, value: "v".into() }));
        assert!((3_600_001..=7_200_000).contains(&got.ttl_ms.unwrap()), "{got:?}");
        kv.renew(renew(1, 0)).await.unwrap();
        until(async || kv.get(get(&key)).await.unwrap().into_inner().entry.is_none()).await;
        assert_eq!(metric(&cluster, id, "kv_request_seconds_count{method=\"renew\",outcome=\"conflict\"}").await, 2.0);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_in_a_session_takes_effect_once_through_any_node() {
    let (cluster, _) = cluster(5, 4, |_| {}).await;
    let key = Bytes::from("{a}count");
    let open = with_deadline(v1::OpenSessionRequest { key: key.clone() });
    let session = node(&cluster, 1).await.open_session(open).await.unwrap().into_inner().session;

    let stamp = |sequence| Some(v1::SessionStamp { session, sequence, floor: 1 });
    let mutation = |key: &'static str| v1::Mutation { key: key.into(), value: "v".into(), ..Default::default() };
    let transaction = |session| v1::TransactRequest {
        requirements: vec![v1::Requirement { key: "{a}1".into(), revision: 0, range: None }],
        reads: vec![key.clone(), "{a}1".into()],
        mutations: vec![mutation("{a}1"), mutation("{a}2")],
        session,
    };

    let mut outcomes = Vec::new();
    for id in cluster.nodes() {
        let mut kv = node(&cluster, id).await;
        let add = v1::IncrementRequest { key: key.clone(), by: -5, ttl_ms: 0, session: stamp(1), ..Default::default() };
        let counted = kv.increment(with_deadline(add)).await.unwrap().into_inner();
        let Some(Outcome::Committed(committed)) =
            kv.transact(with_deadline(transaction(stamp(2)))).await.unwrap().into_inner().outcome
        else {
            panic!("it is committed")
        };
        let put = Some(v1::PutRequest { key: "{a}3".into(), session: stamp(3), ..Default::default() });
        let written = kv
            .put_with_ttl(with_deadline(v1::PutWithTtlRequest { put, ttl_ms: 3_600_000, keep_ttl: false }))
            .await
            .unwrap();
        let renew = v1::RenewRequest { key: "{a}3".into(), ttl_ms: 3_600_000, session: stamp(4), ..Default::default() };
        kv.renew(with_deadline(renew)).await.unwrap();
        let unmet = Outcome::Unmet(v1::Unmet { requirement: 0, current: committed.revisions[0] });
        assert_eq!(kv.transact(with_deadline(transaction(None))).await.unwrap().into_inner().outcome, Some(unmet));
        outcomes.push((counted, committed, written.into_inner().revision));
    }

    outcomes.dedup();
    let [(counted, committed, _)] = &outcomes[..] else { panic!("{outcomes:?}") };
    let reads: Vec<_> = committed.reads.iter().map(|read| read.entry.clone()).collect();
    assert_eq!(
        (counted.value, reads),
        (-5, vec![Some(v1::Entry { revision: counted.revision, value: "-5".into() }), None])
    );

    let add = v1::IncrementRequest { key: "{a}1".into(), by: 1, ..Default::default() };
    let refusal = node(&cluster, 2).await.increment(with_deadline(add)).await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
    assert!(refusal.message().contains("no counter"), "{refusal}");
}

#[tokio::test]
async fn a_node_partitioned_from_the_leader_relays_calls_through_a_third() {
    let (cluster, _) = cluster(3, 1, |_| {}).await;
    // Whichever node is the leader, at least one of these partitions separates it from a follower.
    for (one, other) in [(1, 2), (2, 3)] {
        cluster.partition(&[one], &[other]).unwrap();
        for id in cluster.nodes() {
            let mut kv = node(&cluster, id).await;
            let key = Bytes::from(format!("{one}-{id}"));
            let put = v1::PutRequest { key: key.clone(), value: "v".into(), ..Default::default() };
            until(async || kv.put(with_deadline(put.clone())).await.is_ok()).await;
            assert_eq!(kv.get(get(&key)).await.unwrap().into_inner().entry.unwrap().value, "v");
        }
        cluster.heal();
    }
}
