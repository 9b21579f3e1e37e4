//! Tests permissions, rate limits and auditing for open scans and watches.

use std::fs;

use kv_client::admin::{Limits, Rights};
use kv_proto::v1::{self, WatchNews};
use kv_server::{
    AuditLog, Audited,
    testing::{TestCluster, until},
};
use serde_json::Value;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::tls::support::{Caller, TIMEOUT, admin, certified, client, generate_certificate};

fn prefix(prefix: &'static str) -> Option<v1::KeyRange> {
    Some(v1::KeyRange { prefix: prefix.into(), ..Default::default() })
}

/// Opens one stream with a watch for each of `prefixes`, and waits until all have started. Each watch's id is its index
/// in `prefixes`.
async fn watch(
    caller: &Caller,
    cluster: &TestCluster,
    node: u64,
    prefixes: &[&'static str],
) -> Streaming<v1::WatchResponse> {
    let requests: Vec<_> = (0..)
        .zip(prefixes)
        .map(|(id, keys)| v1::WatchRequest { id, range: prefix(keys), ..Default::default() })
        .collect();
    let news = caller.kv(cluster, node).await.watch(caller.request(tokio_stream::iter(requests))).await;
    let mut news = news.unwrap().into_inner();
    for _ in prefixes {
        assert_eq!(next(&mut news).await.unwrap().news(), WatchNews::Started);
    }
    news
}

/// Returns the next watch response, skipping progress responses that carry only a token.
async fn next(news: &mut Streaming<v1::WatchResponse>) -> Result<v1::WatchResponse, Status> {
    loop {
        let response = timeout(TIMEOUT, news.message()).await.unwrap()?.unwrap();
        if response.news() != WatchNews::Events || !response.events.is_empty() {
            return Ok(response);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn watches_end_when_permission_is_lost_at_nodes_with_and_without_the_shard() {
    let cluster = TestCluster::start_secure_with(2, None, |config| {
        config.shards = 1;
        config.replication = 1;
    })
    .await
    .unwrap();
    let app = Caller::add_user(&cluster, "app", Rights::default().read("a/").read("b/")).await;
    let mut streams = [watch(&app, &cluster, 1, &["a/", "b/"]).await, watch(&app, &cluster, 2, &["a/", "b/"]).await];
    client(&cluster, "").put("a/1", "v").await.unwrap();
    for news in &mut streams {
        assert_eq!(next(news).await.unwrap().events[0].key, "a/1");
    }
    admin(&cluster).set_rights("app", Rights::default().read("b/")).await.unwrap();
    client(&cluster, "").put("a/2", "secret").await.unwrap();
    for news in &mut streams {
        let mut ends =
            [next(news).await.unwrap(), next(news).await.unwrap()].map(|end| (end.id, end.news(), end.denied));
        ends.sort();
        assert_eq!(ends, [(0, WatchNews::Failed, true), (1, WatchNews::Failed, false)]);
        assert_eq!(next(news).await.unwrap_err().code(), Code::Unavailable);
    }
}

#[tokio::test]
async fn a_watch_from_before_authentication_needs_permission_afterwards() {
    let cluster = TestCluster::start_encrypted_with(1, None, |_| {}).await.unwrap();
    let name = |params: &mut rcgen::CertificateParams| params.distinguished_name.push(rcgen::DnType::CommonName, "app");
    let directory = cluster.certificates().unwrap();
    let app = Caller::new(directory, Some(certified(&generate_certificate(Some(directory), &["app"], name))));
    let mut news = watch(&app, &cluster, 1, &["b/"]).await;
    until(async || admin(&cluster).layout().await.unwrap().level == kv_core::level::Level::NEWEST.0).await;
    admin(&cluster).add_user("app", Rights::default().read("a/")).await.unwrap();
    admin(&cluster).enable_authentication("admin", &["app"]).await.unwrap();
    client(&cluster, "").put("b/1", "secret").await.unwrap();
    let end = next(&mut news).await.unwrap();
    assert!(end.denied);
    assert!(end.events.is_empty());
    assert!(end.error.unwrap().message.contains("user app"));
}

#[tokio::test]
async fn a_scan_waits_for_its_users_limit_and_ends_when_permission_is_lost() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let app = Caller::add_user(&cluster, "app", Rights::default().read("a/")).await;
    for key in ["a/1", "a/2", "a/3"] {
        client(&cluster, "").put(key, vec![0; 600_000]).await.unwrap();
    }
    admin(&cluster).limit_user("app", Limits { bytes: Some(100), ..Limits::default() }).await.unwrap();
    let mut kv = app.kv(&cluster, 1).await;
    let scan = || app.request(v1::ScanRequest { range: prefix("a/"), ..Default::default() });
    let mut pages = kv.scan(scan()).await.unwrap().into_inner();
    assert_eq!(pages.message().await.unwrap().unwrap().entries.len(), 1);
    assert_eq!(kv.scan(scan()).await.unwrap_err().code(), Code::ResourceExhausted);
    admin(&cluster).set_rights("app", Rights::default().read("b/")).await.unwrap();
    assert_eq!(timeout(TIMEOUT, pages.message()).await.unwrap().unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn the_audit_names_ranges_and_each_key_of_a_transaction() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let log = AuditLog::new(Some(path.clone()), Audited::Reads);
    let cluster = TestCluster::start_secure_with(1, None, |config| config.audit_log = Some(log.clone())).await.unwrap();
    let app = Caller::add_user(&cluster, "app", Rights::default().write("a/")).await;
    let mut kv = app.kv(&cluster, 1).await;

    let transact = |read: &'static str, revision| {
        let put = v1::Mutation { key: "a/{t}1".into(), value: "precious".into(), ..Default::default() };
        let delete = v1::Mutation { key: "a/{t}2".into(), delete: true, ..Default::default() };
        let requirements = vec![v1::Requirement { key: read.into(), revision, range: None }];
        app.request(v1::TransactRequest { requirements, mutations: vec![put, delete], ..Default::default() })
    };
    kv.transact(transact("a/{t}3", 0)).await.unwrap();
    kv.transact(transact("a/{t}4", 9)).await.unwrap();
    kv.transact(transact("b/{t}", 0)).await.unwrap_err();

    let pages = kv.scan(app.request(v1::ScanRequest { range: prefix("a/x"), ..Default::default() })).await;
    assert_eq!(pages.unwrap().into_inner().message().await.unwrap(), None);
    let _open = watch(&app, &cluster, 1, &["a/"]).await;
    drop(cluster);

    let text = fs::read_to_string(path).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for expected in [
        ["transact_put", "a/{t}1", "", "ok"],
        ["transact_delete", "a/{t}2", "", "ok"],
        ["transact_get", "a/{t}3", "", "ok"],
        ["transact_get", "a/{t}4", "", "failed"],
        ["transact", "b/{t}", "", "denied"],
        ["scan", "a/x", "a/y", "ok"],
        ["watch", "a/", "a0", "ok"],
    ] {
        let is_it =
            |line: &Value| ["what", "key", "to", "outcome"].map(|field| line[field].as_str().unwrap_or("")) == expected;
        assert!(lines.iter().any(is_it), "{expected:?} in {text}");
    }
    assert!(!text.contains("precious"));
}
