//! Tests clusters whose default durability is async, which acknowledge writes before they are on disk.

use std::assert_matches;

use kv_client::{Durability, ErrorKind, Previous};
use kv_proto::v1::{self, kv_client::KvClient};
use tonic::Code;

use crate::support::start_cluster;

#[tokio::test]
async fn a_write_that_can_not_be_async_is_sync_unless_it_asks_for_the_other() {
    let cluster = start_cluster(3, 1, |config| config.durability = kv_core::types::Durability::Async).await;
    let client = cluster.client().await.unwrap();
    let receipt = client.put("plain", "1").await.unwrap();
    assert_eq!(receipt.revision, None, "a plain write is async here");

    // These conditional writes use the client's session.
    let created = client.put("a", "1").if_absent().await.unwrap();
    let conflict = client.put("a", "2").if_absent().await.unwrap_err();
    assert_eq!(conflict.kind(), ErrorKind::Conflict);
    let revision = created.revision.unwrap();
    let replaced = client.put("a", "2").if_revision(revision).return_previous().await.unwrap();
    assert_matches!(replaced.previous, Previous::Entry(entry) if entry.value == "1");
    let deleted = client.delete("a").if_revision(replaced.revision.unwrap()).await.unwrap();
    assert!(deleted.revision.is_some());
    let refused = client.put("a", "1").if_absent().durability(Durability::Async).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_single_call_without_a_session_behaves_alike() {
    let cluster = start_cluster(3, 1, |config| config.durability = kv_core::types::Durability::Async).await;
    let address = cluster.addresses(1).unwrap().client;
    let mut unary = KvClient::connect(format!("http://{address}")).await.unwrap();
    let put = || v1::PutRequest { key: "a".into(), value: "1".into(), ..Default::default() };
    let delete = || v1::DeleteRequest { key: "a".into(), ..Default::default() };

    let if_absent = Some(v1::put_request::Condition::IfAbsent(true));
    let created = unary.put(v1::PutRequest { condition: if_absent, ..put() }).await.unwrap().into_inner();
    assert_eq!(created.durability(), v1::Durability::Sync);
    let previous = unary.delete(v1::DeleteRequest { return_previous: true, ..delete() }).await.unwrap().into_inner();
    assert_matches!(previous.previous.unwrap().state, Some(v1::previous::State::Entry(entry)) if entry.value == "1");
    let plain = unary.delete(delete()).await.unwrap().into_inner();
    assert_eq!((plain.durability(), plain.revision), (v1::Durability::Async, None));

    let asked = v1::PutRequest { condition: if_absent, durability: v1::Durability::Async.into(), ..put() };
    assert_eq!(unary.put(asked).await.unwrap_err().code(), Code::InvalidArgument);
}
