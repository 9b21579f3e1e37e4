//! Tests that a node's memory budget limits how many sessions it keeps.

use futures_util::future::join_all;
use kv_proto::{
    status::from_details,
    v1::{self, ErrorKind},
};
use kv_server::testing::until;

use super::support::{cluster, node, with_deadline};

/// Starts a node with the given memory budget, opens 48 client sessions, and returns how many of them expire. Each
/// session makes puts with `return_previous`, so that the node must cache 1 MB of responses per session in case of
/// retries.
async fn sessions_expired_with(budget_mib: usize) -> usize {
    let (cluster, _) = cluster(1, 12, |config| config.memory_bytes = Some(budget_mib << 20)).await;
    let node = node(&cluster, 1).await;

    let fill_session = async |number: u32| {
        let key = format!("key/{number}");
        let open = v1::OpenSessionRequest { key: key.clone().into() };
        let opened = until(async || node.clone().open_session(with_deadline(open.clone())).await.ok()).await;
        for sequence in 1..=250 {
            let put = v1::PutRequest {
                key: key.clone().into(),
                value: vec![7; 4_000].into(),
                return_previous: true,
                session: Some(v1::SessionStamp { session: opened.get_ref().session, sequence, floor: 1 }),
                ..Default::default()
            };
            // Errors other than an expired session are caused by backpressure, so retry them.
            let has_expired = until(async || match node.clone().put(with_deadline(put.clone())).await {
                Ok(_) => Some(false),
                Err(status) => (from_details(status.details())?.kind() == ErrorKind::SessionExpired).then_some(true),
            });
            if has_expired.await {
                return true;
            }
        }
        false
    };
    join_all((0..48).map(fill_session)).await.into_iter().filter(|has_expired| *has_expired).count()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_small_budget_evicts_sessions_that_a_large_one_keeps() {
    assert_ne!(sessions_expired_with(128).await, 0);
    assert_eq!(sessions_expired_with(1_024).await, 0);
}
