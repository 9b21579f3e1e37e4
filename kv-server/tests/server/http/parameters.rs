//! Tests that a well-formed but invalid parameter value is rejected with an error that names the parameter.

use crate::http::support::start;

#[tokio::test]
async fn a_refusal_names_the_parameter() {
    let (_cluster, caller) = start(1).await;
    caller.ask("PUT /v1/topics/t?timeout=60").await.expect(201);
    let long = "k".repeat(5_000);

    for (request, name, value) in [
        ("GET /v1/keys?", "prefix", long.as_str()),
        ("GET /v1/keys?", "to", &long),
        ("GET /v1/keys?", "after", &long),
        ("GET /v1/watch?", "from", &long),
        ("GET /v1/watch?", "after", "x"),
        ("GET /v1/topics?", "prefix", &long),
        ("PUT /v1/topics/u?", "groups", "a,b!"),
        ("PUT /v1/topics/u?", "dedup_window", "0"),
        ("PUT /v1/topics/u?", "dedup_window", "2d"),
        ("GET /v1/topics/t/events?", "from", "7"),
        ("POST /v1/topics/t/claim?", "group", "b!"),
        ("POST /v1/topics/t/claim?group=g", "count", "129"),
        ("POST /v1/topics/t/ack?group=g", "extend", "0"),
        ("POST /v1/topics/t/ack?group=g", "retry_after", "9000w"),
        ("POST /v1/topics/t/fail?group=g", "retry_after", "9000w"),
    ] {
        caller.ask(&format!("{request}&{name}={value}")).await.assert_refused(400, &format!("`{name}`"));
    }
    for request in ["GET /v1/watch", "GET /v1/topics/t/events"] {
        caller.with("last-event-id: x").ask(request).await.assert_refused(400, "Last-Event-ID");
    }
    caller.send("POST /v1/topics/t/ack?group=g", "x").await.assert_refused(400, "the body");
}
