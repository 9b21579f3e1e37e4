//! Tests topics in the HTTP API and the web UI, including user permissions and limits.

use kv_client::{
    Client,
    admin::{Limits, Rights},
    topics::TopicOptions,
};
use kv_core::level::Level;
use kv_server::testing::{TestCluster, until};
use serde_json::{Value, json};

use crate::http::{
    page::{open, read_until_shown},
    support::{Caller, Connection, MIB, TIMEOUT, start, with_data},
    users::add_user,
};

/// Connects a client, and waits until the cluster's feature level supports all topic commands.
async fn client_of(cluster: &TestCluster) -> Client {
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
    until(async || client.admin().layout().await.unwrap().level == Level::NEWEST.0).await;
    client
}

/// Starts a cluster with authentication and the web UI enabled, and creates the topic `t`.
async fn with_users(nodes: u64) -> (TestCluster, Client) {
    let cluster = TestCluster::start_secure_with(nodes, None, |config| {
        with_data(config);
        config.ui = true;
    });
    let cluster = cluster.await.unwrap();
    let client = client_of(&cluster).await;
    client.topic("t").create(TopicOptions::default().partitions(3)).await.unwrap();
    (cluster, client)
}

async fn subscribe(caller: &Caller, from: &str) -> Connection {
    let mut stream = caller.begin(&format!("GET /v1/topics/t/events?timeout=60&from={from}"), "").await;
    assert_eq!(stream.reply().await.expect(200).header("content-type"), Some("text/event-stream"));
    assert_eq!(stream.event().await.name, "started");
    stream
}

async fn post(caller: &Caller, rest: &str, body: &str) -> Value {
    caller.send(&format!("POST /v1/topics/t{rest}&timeout=60"), body).await.expect(200).json()
}

#[tokio::test]
async fn a_condition_that_can_not_be_checked_is_refused_and_changes_nothing() {
    let (cluster, caller) = start(1).await;
    client_of(&cluster).await;
    let if_absent = caller.with("if-none-match: *");
    let if_present = caller.with("if-match: *");
    if_present.ask("PUT /v1/topics/t?timeout=60").await.assert_refused(400, "If-Match");
    if_absent.ask("PUT /v1/topics/t?groups=g&timeout=60").await.expect(201);
    if_absent.ask("PUT /v1/topics/t?timeout=60").await.assert_refused(409, "exists already");

    for request in [
        "DELETE /v1/topics/t",
        "POST /v1/topics/t",
        "POST /v1/topics/t/claim?group=g",
        "POST /v1/topics/t/ack?group=g",
        "GET /v1/topics/t",
        "GET /v1/topics/t/events",
        "GET /v1/topics",
        "GET /v1/keys",
        "GET /v1/watch",
    ] {
        caller.with("if-match: \"7\"").ask(request).await.assert_refused(400, "If-Match");
        if_absent.ask(request).await.assert_refused(400, "If-None-Match");
    }

    let state = caller.with("if-none-match: \"7\"").ask("GET /v1/topics/t?timeout=60").await.expect(200).json();
    assert_eq!(state["messages"], 0);
    if_present.ask("DELETE /v1/topics/t?timeout=60").await.expect(204);
    if_present.ask("DELETE /v1/topics/t?timeout=60").await.expect(404);
}

#[tokio::test]
async fn messages_are_published_followed_claimed_and_acknowledged() {
    let (cluster, caller) = start(1).await;
    client_of(&cluster).await;
    caller.ask("PUT /v1/topics/t?queue&groups=g&max_messages=2&timeout=60").await.expect(201);
    assert_eq!(caller.ask("GET /v1/topics?timeout=60").await.json(), json!({ "topics": ["t"] }));
    let mut events = subscribe(&caller, "now").await;
    let text = "a\n\nid: b";
    assert_eq!(post(&caller, "?key=k", text).await, json!({ "partition": 0, "offset": 0 }));
    post(&caller, "?", "\0").await;
    caller.ask("POST /v1/topics/t?timeout=60").await.assert_refused(429, "slowest group is g");
    let first = events.event().await;
    assert_eq!(first.name, "message", "{first:?}");
    assert_eq!(first.data["value"], text, "{first:?}");
    assert_eq!(first.data["key"], "k", "{first:?}");
    let back = caller.with(&format!("last-event-id: {}", first.id.unwrap()));
    assert_eq!(subscribe(&back, "start").await.event().await.data["value64"], "AA==");

    let claimed = post(&caller, "/claim?group=g&count=5&visibility=1h", "").await;
    let ids = [0, 1].map(|at| claimed["deliveries"][at]["id"].as_str().unwrap());
    assert_eq!(post(&caller, "/ack?group=g&retry_after=0", ids[1]).await, json!({ "late": [] }));
    assert_eq!(post(&caller, "/ack?group=g", &json!(ids).to_string()).await, json!({ "late": [ids[1]] }));
    assert_eq!(post(&caller, "/claim?group=g&wait=1m", "").await["deliveries"][0]["attempts"], 2);
    let state = caller.ask("GET /v1/topics/t?timeout=60").await.json();
    assert_eq!(state["messages"], 1, "{state}");
    assert_eq!(state["groups"][0]["pending"], 1, "{state}");
    let mut late = subscribe(&caller, "start").await;
    assert_eq!([late.event().await.name, late.event().await.name], ["dropped", "message"]);

    caller.ask("DELETE /v1/topics/t?timeout=60").await.expect(204);
    assert_eq!(late.event().await.data["status"], 404);
    caller.ask("PUT /v1/topics/t?timeout=60").await.expect(201);
    back.ask("GET /v1/topics/t/events?timeout=60").await.assert_refused(410, "created anew");
}

#[tokio::test]
async fn mistakes_and_foreign_pages_change_nothing() {
    let (cluster, caller) = start(1).await;
    let topic = client_of(&cluster).await.topic("t");
    topic.create(TopicOptions::default()).await.unwrap();
    let before = topic.describe().await.unwrap();

    for (method, rest, body, status, says) in [
        ("POST", "x?", "", 404, "there is no topic x"),
        ("GET", "x/events?", "", 404, "there is no topic x"),
        ("PUT", "t?", "", 409, "exists"),
        ("PUT", "t?", "message", 400, "POST"),
        ("PUT", "a%20b?", "", 400, "is no name"),
        ("PUT", "u?max-age=1h", "", 400, "`max_age`"),
        ("PUT", "u?max_bytes=1MB", "", 400, "64MiB"),
        ("POST", "t?", &"x".repeat(MIB), 400, "1 MiB"),
        ("POST", "t/publish?", "message", 404, "no such path"),
        ("GET", "t/events?from=7", "", 400, "`start`"),
        ("GET", "t/claim?group=g", "", 405, "POST"),
        ("POST", "t/claim?", "", 400, "?group="),
        ("POST", "t/claim?group=g&count=129", "", 400, "128"),
        ("POST", "t/ack?group=g", "", 400, "1 to 128"),
        ("POST", "t/ack?group=g", "null", 400, "not a delivery id"),
        ("POST", "t/ack?group=g&extend=1&retry_after=1", "", 400, "both"),
    ] {
        caller.send(&format!("{method} /v1/topics/{rest}&timeout=60"), body).await.assert_refused(status, says);
    }

    caller.with("content-encoding: gzip").ask("POST /v1/topics/t").await.assert_refused(415, "Content-Encoding");
    for header in ["origin: https://other.example.com", "origin: null", "sec-fetch-site: cross-site"] {
        for request in ["POST /v1/topics/t", "POST /v1/topics/t/claim?group=g", "GET /v1/topics/t/events"] {
            caller.with(header).ask(request).await.assert_refused(403, "--http-origins");
        }
    }

    assert_eq!(topic.describe().await.unwrap(), before);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reader_may_only_subscribe_and_the_page_shows_it_no_other_topic() {
    let (cluster, client) = with_users(2).await;
    client.topic("secret").create(TopicOptions::default()).await.unwrap();
    let callers = [
        add_user(&cluster, "other", Rights::default().write("topics/secret/")).await,
        add_user(&cluster, "reader", Rights::default().read("topics/t/").monitor()).await,
        add_user(&cluster, "writer", Rights::default().write("topics/t/")).await,
    ];

    let mut events = subscribe(&callers[1], "now").await;
    post(&callers[2], "?", "news").await;
    assert_eq!(events.event().await.data["value"], "news");
    assert!(!read_until_shown(&mut open(&callers[1], "topics").await, "<code>t</code>").await.contains("secret"));

    let claimed = post(&callers[2], "/claim?group=g", "").await;
    for (request, body, statuses) in [
        ("GET /v1/topics?", "", [403, 403, 403]),
        ("GET /v1/topics/t?", "", [403, 200, 200]),
        ("GET /v1/topics/t/events?", "", [403, 200, 200]),
        ("POST /v1/topics/t/claim?group=g", "", [403, 403, 200]),
        ("POST /v1/topics/t/ack?group=g", claimed["deliveries"][0]["id"].as_str().unwrap(), [403, 403, 200]),
        ("POST /v1/topics/t?", "", [403, 403, 200]),
        ("DELETE /v1/topics/t?", "", [403, 403, 204]),
        ("PUT /v1/topics/t?", "", [403, 403, 201]),
    ] {
        for (caller, status) in callers.iter().zip(statuses) {
            let reply = caller.send(&format!("{request}&timeout=60"), body).await;
            assert_eq!(reply.status, status, "{request}: {}", reply.text());
        }
    }
}

#[tokio::test]
async fn a_revocation_and_a_stop_end_subscriptions_and_claims() {
    let (cluster, client) = with_users(1).await;
    for (groups, name) in [(1, "revoked"), (2, "kept")] {
        let user = add_user(&cluster, name, Rights::default().write("topics/t/")).await;
        let mut events = subscribe(&user, "now").await;
        let mut claim = user.begin(&format!("POST /v1/topics/t/claim?group={name}&wait=1m&timeout=60"), "").await;
        until(async || {
            client.topic("t").describe().await.unwrap().partitions.iter().all(|it| it.groups.len() == groups)
        })
        .await;
        if name == "revoked" {
            client.admin().revoke_user(name).await.unwrap();
        } else {
            cluster.server(1).unwrap().shutdown();
        }
        assert_eq!(events.event().await.name, "failed");
        assert_eq!(claim.reply().await.json()["outcome"], "OUTCOME_NOT_APPLIED");
    }
}

#[tokio::test]
async fn a_claim_may_need_more_operations_than_its_user_has_in_a_second() {
    let (cluster, client) = with_users(1).await;
    client.topic("t").publish_batch(["m"; 40]).await.unwrap();
    let user = add_user(&cluster, "slow", Rights::default().write("topics/t/")).await;
    client.admin().limit_user("slow", Limits { operations: Some(30), ..Limits::default() }).await.unwrap();
    assert_eq!(post(&user, "/claim?group=g&count=40", "").await["deliveries"][39]["offset"], 39);
}

#[tokio::test]
async fn ids_delays_and_failures_work_over_http() {
    let (cluster, caller) = start(1).await;
    let client = client_of(&cluster).await;
    caller.ask("PUT /v1/topics/t?backoff=1m..1s&timeout=60").await.assert_refused(400, "must not be longer");
    caller.ask("PUT /v1/topics/t?queue&backoff=1ms..2ms&dedup_window=1h&timeout=60").await.expect(201);
    caller.ask("POST /v1/topics/t?delay=6000w&timeout=60").await.assert_refused(400, "a delay must be between");
    caller.ask("POST /v1/topics/t?id=&timeout=60").await.assert_refused(400, "1 to 128 bytes");

    assert_eq!(post(&caller, "?id=a", "job").await, json!({ "partition": 0, "offset": 0 }));
    assert_eq!(post(&caller.with("idempotency-key: a"), "?", "job").await["duplicate"], true);
    let long = caller.with(&format!("idempotency-key: {}", "k".repeat(200)));
    assert_eq!(post(&long, "?delay=1h", "later").await, json!({ "partition": 0, "offset": 1, "delayed": true }));
    assert_eq!(post(&long, "?delay=1h", "later").await["duplicate"], true);

    for rest in ["", "&dead"] {
        let claimed = post(&caller, "/claim?group=g&wait=1m", "").await;
        let id = claimed["deliveries"][0]["id"].as_str().unwrap();
        assert_eq!(post(&caller, &format!("/fail?group=g&reason=no%20luck{rest}"), id).await, json!({ "late": [] }));
    }
    let dead = client.topic("t").group("g").dead().await.unwrap().next().await.unwrap().unwrap();
    assert_eq!(dead.reason.as_deref(), Some("no luck"));

    let state = caller.ask("GET /v1/topics/t?timeout=60").await.json();
    assert_eq!([&state["messages"], &state["delayed"], &state["max_backoff_ms"]], [1, 1, 2]);
}
