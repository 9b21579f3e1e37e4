//! Tests the HTTP port's connection handling: keep-alive, long-running requests, limits and shutdown.

use kv_server::{Ending, testing::until};
use tokio::net::TcpStream;

use crate::http::support::{MIB, start, start_with};

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_connection_is_closed_and_long_requests_stay() {
    let (_cluster, caller) = start(1).await;
    let (mut watch, _) = caller.watch("key=k").await;
    let mut wait = caller.with("if-none-match: \"0\"").begin("GET /v1/keys/k?wait=10m", "").await;
    let mut kept = caller.connect().await;
    for (request, status) in [("PUT /v1/keys/a", 200), ("GET /v1/keys?no", 400), ("GET /v1/keys/a", 200)] {
        kept.send(request, b"").await;
        kept.reply().await.expect(status);
    }
    // The other two connections are older, so once this one times out, the port's timeout has passed for them too.
    kept.write(b"GET /v1/keys/a HTTP/1.1\r\nhost: loc").await;
    assert!(kept.rest().await.is_empty());
    assert_eq!(watch.any_event().await.name, "progress");
    caller.put("k", "late").await;
    assert_eq!(watch.event().await.data["value"], "late");
    assert_eq!(wait.reply().await.expect(200).text(), "late");
}

#[tokio::test]
async fn long_polls_leave_capacity_for_short_requests_and_no_connection_is_closed() {
    let port = 32;
    let (_cluster, caller) = start_with(1, |config| config.http_connections_max = Some(port)).await;
    let mut idle = caller.begin("GET /v1/keys/k", "").await;
    idle.reply().await.expect(404);

    let mut watches = Vec::new();
    let refusal = loop {
        let mut watch = caller.begin("GET /v1/watch?key=k", "").await;
        match watch.reply().await {
            reply if reply.status == 200 => watches.push(watch),
            reply => break reply.assert_refused(429, "at a time"),
        }
    };

    assert_eq!((watches.len(), refusal.header("retry-after")), (port * 3 / 4, Some("1")));
    assert_eq!(caller.ask("GET /v1/keys/k").await.expect(404).header("connection"), Some("close"));

    // A browser's `EventSource` never reconnects after a status other than 200.
    let mut page = caller.with("accept: text/event-stream").begin("GET /v1/watch?key=k", "").await;
    assert_eq!(page.reply().await.expect(200).header("content-type"), Some("text/event-stream"));
    assert_eq!(page.event().await.data["kind"], "ERROR_KIND_OVERLOADED");
    idle.send("GET /v1/keys/k", b"").await;
    idle.reply().await.expect(404);

    let mut silent = Vec::new();
    for _ in 0..port / 2 {
        silent.push(TcpStream::connect(caller.address).await.unwrap());
    }
    for probe in ["GET /health", "GET /ready", "GET /metrics"] {
        assert_eq!(caller.ask(probe).await.expect(200).header("connection"), Some("close"));
    }

    watches.pop();
    until(async || caller.send("PUT /v1/keys/k", "v").await.status == 200).await;
    for watch in &mut watches {
        assert_eq!([watch.event().await.name, watch.event().await.name], ["started", "put"]);
    }
}

#[tokio::test]
async fn long_bodies_and_values_of_many_callers_take_turns_in_memory() {
    let (_cluster, caller) = start_with(1, |config| config.unread_bytes_max = 8 * MIB).await;
    let round_trip = async || {
        caller.put("k", vec![1; MIB]).await;
        caller.ask("GET /v1/keys/k?timeout=60s").await.expect(200).body.len()
    };
    assert_eq!(futures_util::future::join_all((0..20).map(|_| round_trip())).await, [MIB; 20]);
}

#[tokio::test]
async fn bodies_that_have_hardly_begun_hold_up_no_other() {
    let (_cluster, caller) = start_with(1, |config| config.unread_bytes_max = 8 * MIB).await;
    let mut slow = Vec::new();
    for _ in 0..10 {
        slow.push(caller.with("content-length: 1000000").begin("PUT /v1/keys/slow", &"v".repeat(10_000)).await);
    }
    until(async || caller.metric("kv_asking_bytes").await >= 140_000.0).await;
    caller.put("k", vec![1; MIB]).await;
}

#[tokio::test]
async fn a_body_that_is_too_long_or_cut_short_writes_nothing() {
    let (_cluster, caller) = start(1).await;
    let chunked = caller.with("transfer-encoding: chunked");
    let long = "v".repeat(MIB + 1);
    caller.send("PUT /v1/keys/k", &long).await.assert_refused(413, "1048576");
    chunked.send("PUT /v1/keys/k", format!("100001\r\n{long}\r\n0\r\n\r\n")).await.assert_refused(413, "1048576");
    for announced in ["content-length: 1048577\r\nexpect: 100-continue", "content-length: 99999999999"] {
        let reply = caller.with(announced).ask("PUT /v1/keys/k").await.assert_refused(413, "1048576");
        assert_eq!(reply.header("connection"), Some("close"));
    }
    chunked.send("PUT /v1/keys/k", "1\r\nv\r\nno number\r\n").await.assert_refused(400, "truncated");
    let half = caller.with("content-length: 900000").begin("PUT /v1/keys/k", &long[..500_000]).await;
    until(async || caller.metric("kv_asking_bytes").await >= 500_000.0).await;
    drop(half);
    until(async || caller.metric("kv_asking_bytes").await == 0.0).await;
    caller.ask("GET /v1/keys/k").await.expect(404);
    chunked.send("PUT /v1/keys/k", "1\r\na\r\n1\r\nb\r\n0\r\n\r\n").await.expect(200);
    assert_eq!(caller.ask("GET /v1/keys/k").await.text(), "ab");
}

#[tokio::test]
async fn answers_that_nobody_reads_count_and_cost_their_connection() {
    let (_cluster, caller) = start_with(1, |config| config.unread_bytes_max = 8 * MIB).await;
    // Each of these bytes takes six bytes when escaped in JSON.
    caller.put("k", vec![1; MIB]).await;
    let mut unread = Vec::new();
    until(async || {
        unread.push(caller.begin("GET /v1/keys", "").await);
        unread.last_mut().unwrap().head().await.expect(200);
        caller.metric("kv_unread_closed_total").await > 0.0
    })
    .await;
    assert_eq!(caller.ask("GET /v1/keys/k").await.expect(200).body.len(), MIB);
    drop(unread);
    until(async || caller.metric("kv_unread_bytes").await == 0.0).await;
}

#[tokio::test]
async fn a_node_that_stops_answers_what_it_has_begun_and_ends_what_only_waits() {
    let (cluster, caller) = start(1).await;
    let mut wait = caller.with("if-none-match: \"0\"").begin("GET /v1/keys/other?wait=10m", "").await;
    let (mut watch, _) = caller.watch("key=other").await;
    let mut slow =
        caller.with("content-length: 1\r\nexpect: 100-continue").begin("PUT /v1/keys/k?timeout=200ms", "").await;
    slow.head().await.expect(100);
    cluster.server(1).unwrap().shutdown();
    assert_eq!(watch.event().await.data["kind"], "ERROR_KIND_NO_QUORUM");
    wait.reply().await.assert_refused(503, "shutting down");
    let mut page = caller.with("accept: text/event-stream").begin("GET /v1/watch", "").await;
    page.reply().await.expect(200);
    assert_eq!(page.event().await.name, "failed");
    caller.ask("PUT /v1/keys/late").await.assert_refused(503, "shutting down");
    slow.write(b"v").await;
    // The only node no longer accepts writes, but the client still learns that its write was not applied.
    let reply = slow.reply().await;
    assert_eq!(reply.json()["outcome"], "OUTCOME_NOT_APPLIED");
    assert_eq!(reply.header("connection"), Some("close"));
    assert_eq!(cluster.server(1).unwrap().ended().await, Ending::Shutdown);
}

#[tokio::test]
async fn http2_gets_no_data() {
    let (_cluster, caller) = start(1).await;
    let (mut sender, connection) =
        h2::client::handshake(TcpStream::connect(caller.address).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let request = tonic::codegen::http::Request::get("http://localhost/v1/keys/k").body(()).unwrap();
    assert_eq!(sender.send_request(request, true).unwrap().0.await.unwrap().status(), 505);
}
