//! Tests the audit log and per-user limits.

use std::{fs, time::Duration};

use kv_client::{
    ErrorKind, Transaction,
    admin::{Limits, Rights},
    topics::TopicOptions,
};
use kv_proto::v1::{self, cluster_client::ClusterClient};
use kv_server::{
    AuditLog, Audited,
    testing::{TestCluster, until},
};
use serde_json::Value;
use tonic::Code;

use crate::tls::support::{Caller, TIMEOUT, admin, client};

#[tokio::test]
async fn the_audit_names_callers_and_keys_and_no_secret() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let log = AuditLog::new(Some(path.clone()), Audited::Writes);
    let cluster = TestCluster::start_secure_with(1, None, |config| config.audit_log = Some(log.clone())).await.unwrap();
    let token = admin(&cluster).add_user("app", Rights::default().write("a/").admin()).await.unwrap().token;
    let app = client(&cluster, token.reveal());
    let caller = Caller::with_token(&cluster, token.reveal());
    app.put("a/\"1", "precious").await.unwrap();
    app.put("a/\"1", "precious").if_absent().await.unwrap_err();
    app.get("a/unaudited").await.unwrap();
    app.get("b/hidden").await.unwrap_err();
    assert!(!Caller::with_token(&cluster, &format!("{}0", token.reveal())).is_known(&cluster, 1).await);
    // A client that marks its request as forwarded is audited like any other client.
    let mut cluster_client = ClusterClient::new(caller.channel(cluster.addresses(1).unwrap().client).await);
    cluster_client.accept_plan(caller.request(v1::AcceptPlanRequest { forwarded: true })).await.unwrap();

    let acts = admin(&cluster).acts().await.unwrap();
    assert!(acts.iter().all(|act| act.address.starts_with("127.0.0.1:")));
    assert_eq!(
        acts.iter().map(|act| format!("{}: {}", act.user, act.what)).collect::<Vec<_>>(),
        [
            "admin: enable authentication with administrator admin",
            "admin: add user app: admin, write \"a/\"",
            "app: accept the plan"
        ]
    );
    let metrics = caller.get(cluster.addresses(1).unwrap().http.unwrap(), "/metrics").await;
    drop(cluster);
    let text = fs::read_to_string(path).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for expected in [
        ["app", "put", "a/\"1", "ok"],
        ["app", "put", "a/\"1", "failed"],
        ["app", "get", "b/hidden", "denied"],
        ["", "/kv.v1.Kv/Get", "", "denied"],
        ["app", "accept the plan", "", "ok"],
    ] {
        let is_it = |line: &Value| {
            ["user", "what", "key", "outcome"].map(|field| line[field].as_str().unwrap_or("")) == expected
        };
        assert!(lines.iter().any(is_it), "{expected:?} in {text}");
    }
    assert!(
        [&token.reveal()[3..20], "precious", "unaudited"]
            .iter()
            .all(|secret| !text.contains(secret) && !metrics.contains(secret))
    );
    assert!(!metrics.contains("b/hidden"));
}

#[tokio::test]
async fn a_user_past_its_limit_is_throttled_and_others_are_not() {
    let cluster = TestCluster::start_secure(1).await.unwrap();
    let admin = admin(&cluster);
    let other = client(&cluster, "");
    let app = Caller::add_user(&cluster, "app", Rights::default().read_all()).await;
    let get = || app.request(v1::GetRequest { key: "k".into(), ..Default::default() });
    other.put("k", vec![0; 100_000]).await.unwrap();
    admin.limit_user("app", Limits { bytes: Some(10), ..Limits::default() }).await.unwrap();
    let mut first = app.kv(&cluster, 1).await;
    first.get(get()).await.unwrap();
    let refusal = first.get(get()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    assert!(refusal.metadata().contains_key("grpc-retry-pushback-ms"), "{refusal}");
    other.get("k").await.unwrap();
    let monitor = Caller::add_user(&cluster, "monitor", Rights::default().monitor()).await;
    let metrics = monitor.get(cluster.addresses(1).unwrap().http.unwrap(), "/metrics").await;
    for line in ["kv_requests_limited_total 1", "kv_requests_failed_total{kind=\"Overloaded\"} 1"] {
        assert!(metrics.lines().any(|found| found == line), "{line} is not in {metrics}");
    }

    admin.limit_user("app", Limits { bytes: Some(0), connections: Some(1), operations: None }).await.unwrap();
    first.get(get()).await.unwrap();
    assert!(app.kv(&cluster, 1).await.get(get()).await.unwrap_err().message().contains("limit of connections"));
    first.get(get()).await.unwrap();
    drop(first);
    until(async || app.kv(&cluster, 1).await.get(get()).await.is_ok()).await;
}

#[tokio::test]
async fn a_user_past_its_limit_can_renew_what_it_holds_and_nothing_else() {
    const HOUR: Duration = Duration::from_hours(1);
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let token = admin(&cluster).add_user("app", Rights::default().write_all()).await.unwrap().token;
    let app = client(&cluster, token.reveal());
    app.put("large", vec![0; 1_000_000]).await.unwrap();
    let lock = app.lock("lock").ttl(HOUR).await.unwrap();
    let topic = app.topic("t");
    until(async || topic.create(TopicOptions::queue()).await).await;
    topic.publish("job").await.unwrap();
    let job = topic.consume("g").visibility(HOUR).claim(TIMEOUT).await.unwrap().remove(0);

    // Paying for this value takes the user a quarter of an hour.
    admin(&cluster).limit_user("app", Limits { bytes: Some(1_000), ..Limits::default() }).await.unwrap();
    app.get("large").await.unwrap();

    app.renew("lock", HOUR).if_revision(lock.token()).deadline(Duration::from_secs(20)).await.unwrap();
    job.extend(HOUR).await.unwrap();

    // The node asks for a longer backoff than this deadline allows, so the client returns the first rejection.
    let deadline = Duration::from_millis(900);
    let is_limited = |error: kv_client::Error| error.kind() == ErrorKind::Overloaded;
    until(async || is_limited(app.renew("large", HOUR).deadline(deadline).await.unwrap_err())).await;
    until(async || is_limited(app.transact(Transaction::new().ack(&job)).deadline(deadline).await.unwrap_err())).await;
}
