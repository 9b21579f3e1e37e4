//! Tests permissions, rate limits and auditing for snapshots.

use std::fs;

use kv_client::admin::{Limits, Rights};
use kv_core::level::Level;
use kv_proto::v1::{self, snapshot_request::Action};
use kv_server::{AuditLog, Audited, testing::TestCluster};
use serde_json::Value;
use tonic::Code;

use crate::{
    support::until_layout,
    tls::support::{Caller, admin, client},
};

fn range() -> v1::KeyRange {
    v1::KeyRange { prefix: "a/".into(), ..Default::default() }
}

fn request(caller: &Caller, id: &str, action: Action) -> tonic::Request<v1::SnapshotRequest> {
    caller.request(v1::SnapshotRequest { id: id.to_owned(), action: Some(action) })
}

fn scan(caller: &Caller, id: &str) -> tonic::Request<v1::ScanRequest> {
    let consistency = v1::Consistency::Snapshot.into();
    caller.request(v1::ScanRequest { range: Some(range()), consistency, snapshot: id.to_owned(), ..Default::default() })
}

#[tokio::test]
#[ignore = "slow"]
async fn an_id_grants_nothing_and_the_audit_names_each_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let mut log = Some(AuditLog::new(Some(path.clone()), Audited::Reads));
    let start = TestCluster::start_secure_with(2, None, |config| {
        config.shards = 2;
        config.audit_log = log.take();
    });
    let cluster = start.await.unwrap();
    until_layout(&admin(&cluster), |layout| layout.level == Level::NEWEST.0).await;
    let app = &Caller::add_user(&cluster, "app", Rights::default().read("a/")).await;
    let other = &Caller::add_user(&cluster, "other", Rights::default().read("b/")).await;
    client(&cluster, "").put("a/1", "secret").await.unwrap();

    let mut kv = app.kv(&cluster, 1).await;
    let id = &kv.snapshot(request(app, "", Action::Open(range()))).await.unwrap().into_inner().id;
    let get = |caller| request(caller, id, Action::Get("a/1".into()));
    for node in [1, 2] {
        let mut kv = app.kv(&cluster, node).await;
        assert_eq!(kv.snapshot(get(other)).await.unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(kv.scan(scan(other, id)).await.unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(kv.scan(scan(other, "")).await.unwrap_err().code(), Code::PermissionDenied);
        let _without_effect = kv.snapshot(request(other, id, Action::Close(true))).await;
        assert_eq!(kv.snapshot(get(app)).await.unwrap().into_inner().entry.unwrap().value, "secret");
    }

    kv.scan(scan(app, &"0".repeat(48))).await.unwrap_err();
    admin(&cluster).set_rights("app", Rights::default().read("b/")).await.unwrap();
    assert_eq!(kv.snapshot(get(app)).await.unwrap_err().code(), Code::PermissionDenied);
    drop(cluster);

    let text = fs::read_to_string(path).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for expected in [
        ["app", "snapshot", "a/", "ok"],
        ["app", "get", "a/1", "ok"],
        ["app", "scan", "a/", "failed"],
        ["other", "get", "a/1", "denied"],
    ] {
        let is_it = |line: &Value| {
            ["user", "what", "key", "outcome"].map(|field| line[field].as_str().unwrap_or("")) == expected
        };
        assert!(lines.iter().any(is_it), "{expected:?} in {text}");
    }
}

#[tokio::test]
async fn an_opening_counts_for_each_shard() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 32).await.unwrap();
    until_layout(&admin(&cluster), |layout| layout.level == Level::NEWEST.0).await;
    for name in ["opener", "scanner"] {
        let user = &Caller::add_user(&cluster, name, Rights::default().read("a/")).await;
        admin(&cluster).limit_user(name, Limits { operations: Some(2), ..Limits::default() }).await.unwrap();
        let mut kv = user.kv(&cluster, 1).await;
        if name == "opener" {
            kv.snapshot(request(user, "", Action::Open(range()))).await.unwrap();
        } else {
            kv.scan(scan(user, "")).await.unwrap();
        }

        let get = user.request(v1::GetRequest { key: "a/1".into(), ..Default::default() });
        assert_eq!(kv.get(get).await.unwrap_err().code(), Code::ResourceExhausted, "{name}");
    }
}
