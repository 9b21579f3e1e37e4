//! Tests HTTP transactions: their responses, their errors, and the manual's recipe for counting exactly once.

use futures_util::future::join_all;
use kv_client::admin::Rights;
use kv_server::testing::{TestCluster, until};
use serde_json::{Value, json};

use crate::http::{
    support::{Caller, MIB, Reply, start, start_with, with_data},
    users::add_user,
};

const TRANSACT: &str = "POST /v1/transact?timeout=60";
const PUT: &str = r#"{"put":[{"key":"a","value":"1"}]}"#;

async fn transact(caller: &Caller, steps: Value) -> Reply {
    caller.send(TRANSACT, steps.to_string()).await
}

#[tokio::test]
async fn all_steps_happen_or_none() {
    let (_cluster, caller) = start(1).await;
    let revision = caller.put("%FF", b"\xfe").await.to_string();
    caller.put("old", "").await;
    let steps = json!({
        "require": [{"key64": "/w==", "revision": revision}],
        "get": [{"key64": "/w=="}, {"key": "n"}],
        "put": [{"key64": "/w==", "value": "new", "ttl": "1h"}],
        "delete": [{"key": "old"}, {"key": "absent"}],
        "increment": [{"key": "n", "by": "-5"}],
        "publish": [{"topic": "t", "value": "done"}],
    });
    transact(&caller, steps.clone()).await.assert_refused(404, "no topic t");

    caller.ask("PUT /v1/topics/t?timeout=60").await.expect(201);
    let committed = transact(&caller, steps.clone()).await.expect(200).json();
    assert_eq!(committed["reads"], json!([{"value64": "/g==", "revision": revision}, null]));
    assert_eq!(committed["revisions"][2], "0");
    assert_eq!(committed["published"]["offset"], "0");

    let unmet = transact(&caller, steps).await.assert_refused(412, "did not hold").json();
    assert_eq!(unmet["key64"], "/w==");
    assert_eq!(committed["revisions"][0], unmet["current"].to_string());

    assert_eq!(caller.ask("GET /v1/keys/%FF?timeout=60").await.text(), "new");
    assert_eq!(caller.ask("GET /v1/keys/n?timeout=60").await.text(), "-5");
    assert_eq!(caller.ask("GET /v1/topics/t?timeout=60").await.json()["messages"], 1);
    let gone = transact(&caller, json!({"require": [{"key": "old", "revision": "1"}]})).await.expect(412).json();
    assert_eq!(gone["key"], "old");
    assert_eq!(gone["current"], 0);
}

#[tokio::test]
async fn revisions_and_increments_may_be_integers() {
    let (_cluster, caller) = start(1).await;
    let revision = caller.put("a", "1").await;
    let steps = json!({
        "require": [{"key": "a", "revision": revision}, {"key": "absent", "revision": 0}],
        "put": [{"key": "a", "value": "2"}],
        "increment": [{"key": "low", "by": i64::MIN}, {"key": "high", "by": i64::MAX}],
    });
    transact(&caller, steps.clone()).await.expect(200);
    transact(&caller, steps).await.assert_refused(412, "did not hold");

    assert_eq!(caller.ask("GET /v1/keys/low?timeout=60").await.text(), i64::MIN.to_string());
    assert_eq!(caller.ask("GET /v1/keys/high?timeout=60").await.text(), i64::MAX.to_string());
}

#[tokio::test]
async fn a_rejected_write_is_named_and_fails_the_whole_transaction() {
    let (_cluster, caller) = start(1).await;
    caller.put("stock", "2").await;
    let order = async |mut step: Value| {
        step["key"] = "stock".into();
        let increments = json!([{"key": "orders", "by": 1}, step]);
        transact(&caller, json!({"put": [{"key": "order", "value": ""}], "increment": increments})).await
    };

    for step in [json!({"by": -3, "at_least": 0}), json!({"by": 1, "at_most": 2}), json!({"by": "1", "at_most": "2"})] {
        let problem = order(step).await.assert_refused(412, "bounds").json();
        assert_eq!(problem["key"], "stock");
        assert_eq!(problem["value"], 2);
        assert_eq!(problem.get("current"), None);
    }
    assert_eq!(order(json!({"by": i64::MAX})).await.assert_refused(400, "does not fit").json()["key"], "stock");

    let puts = json!([{"key": "order", "value": ""}, {"key": "session", "value": "", "keep_ttl": true}]);
    let absent = transact(&caller, json!({"put": puts})).await.assert_refused(412, "absent").json();
    assert_eq!(absent["key"], "session");
    assert_eq!(absent["current"], 0);
    assert_eq!(caller.ask("GET /v1/keys").await.expect(200).json()["entries"].as_array().unwrap().len(), 1);

    order(json!({"by": -2, "at_least": 0})).await.expect(200);
    assert_eq!(caller.ask("GET /v1/keys/stock?timeout=60").await.text(), "0");
}

#[tokio::test]
async fn bad_input_is_named_and_writes_nothing() {
    let (_cluster, caller) = start(1).await;
    caller.put("text", "five").await;

    for (more, says) in [
        (r#""requires":[]"#, "\"requires\" is unknown"),
        (r#""require":null"#, "`require` must be an array"),
        (r#""require":[{"key":"a"}]"#, "`require[0]`, `revision` is missing"),
        (r#""require":[{"key":"a","revision":null}]"#, "`revision` must be"),
        (r#""require":[{"key":"a","revision":-1}]"#, "`revision` is not valid"),
        (r#""require":[{"key":"a","revision":0.0}]"#, "`revision` is not valid"),
        (r#""require":[{"key":"a","revision":18446744073709551616}]"#, "`revision` is not valid"),
        (r#""increment":[{"key":"n","by":1.5}]"#, "`by` is not valid"),
        (r#""increment":[{"key":"n","by":9223372036854775808}]"#, "`by` is not valid"),
        (r#""increment":[{"key":"n","by":-9223372036854775809}]"#, "`by` is not valid"),
        (r#""require":[{"key":"a","revision":"9"}],"require":[]"#, "`require` is given twice"),
        (r#""get":[{"key":"b"},{"key":""}]"#, "`get[1]`, the key"),
        (r#""get":[{"key64":"?"}]"#, "`key64` must be base64"),
        (r#""delete":[{"key":"b","if_revision":"1"}]"#, "`delete[0]`, the field \"if_revision\""),
        (r#""delete":[{"key":"a"}]"#, "\"a\" twice"),
        (r#""increment":[{"key":"n","by":"1.5"}]"#, "`increment[0]`, `by`"),
        (r#""increment":[{"key":"n","at_least":0}]"#, "`by` is missing"),
        (r#""increment":[{"key":"n","by":-1,"at_least":null}]"#, "`at_least` must be"),
        (r#""increment":[{"key":"n","by":1,"at_most":0.5}]"#, "`at_most` is not valid"),
        (r#""increment":[{"key":"n","by":1,"at_least":2,"at_most":1}]"#, "`increment[0]`, the lower bound"),
        (r#""delete":[{"key":"b","at_least":0}]"#, "\"at_least\" is unknown"),
        (r#""increment":[{"key":"text","by":"1"}]"#, "no counter"),
        (r#""publish":[{"topic":"a b","value":""}]"#, "`publish[0]`, `topic`"),
        (r#""get":[]} {"#, "not JSON"),
    ] {
        caller
            .send(TRANSACT, format!(r#"{{"put":[{{"key":"a","value":"1"}}],{more}}}"#))
            .await
            .assert_refused(400, says);
    }
    for (body, says) in [("", "not JSON"), ("[]", "object"), ("{}", "empty"), (&"[".repeat(1_000), "not JSON")] {
        caller.send(TRANSACT, body).await.assert_refused(400, says);
    }
    for (header, status, says) in [
        ("if-match: \"7\"", 400, "`require`"),
        ("if-none-match: *", 400, "`require`"),
        ("idempotency-key: 7", 400, "Idempotency-Key"),
        ("content-encoding: gzip", 415, "Content-Encoding"),
    ] {
        caller.with(header).send(TRANSACT, PUT).await.assert_refused(status, says);
    }
    caller.send("PUT /v1/transact", PUT).await.assert_refused(405, "POST");

    caller.ask("GET /v1/keys/a?timeout=60").await.expect(404);
}

#[tokio::test]
async fn an_idempotency_key_needs_a_requirement_that_stops_a_second_increment() {
    let (_cluster, caller) = start(1).await;
    let caller = caller.with("idempotency-key: 7");
    let require = json!([{"key": "stop", "revision": "0"}]);
    for (list, step) in [("increment", json!({"key": "n", "by": "1"})), ("publish", json!({"topic": "t", "value": ""}))]
    {
        transact(&caller, json!({"require": require, list: [step]})).await.assert_refused(400, "Idempotency-Key");
    }
    transact(&caller, json!({"require": require, "put": [{"key": "a", "value": ""}]})).await.expect(200);
    transact(&caller, json!({"get": [{"key": "a"}]})).await.expect(200);
}

#[tokio::test]
async fn steps_bodies_and_answers_have_limits() {
    let (_cluster, caller) = start(1).await;
    let of_keys = |count: usize| {
        let each = |step: fn(String) -> Value| (0..count).map(|at| step(format!("{{k}}{at}"))).collect::<Value>();
        json!({
            "require": each(|key| json!({"key": key, "revision": "0"})),
            "get": each(|key| json!({"key": key})),
            "put": each(|key| json!({"key": key, "value": "", "ttl": "1h", "keep_ttl": false})),
        })
    };
    transact(&caller, of_keys(129)).await.assert_refused(400, "128 keys");
    transact(&caller, of_keys(500)).await.assert_refused(400, "4096 values");
    transact(&caller, of_keys(128)).await.expect(200);

    caller.send(TRANSACT, " ".repeat(MIB) + PUT).await.assert_refused(413, "too large");
    caller.put("long", "v".repeat(MIB)).await;
    transact(&caller, json!({"get": vec![json!({"key": "long"}); 3]})).await.assert_refused(400, "2 MiB");
}

#[tokio::test]
async fn a_user_needs_permission_for_every_step() {
    let cluster = TestCluster::start_secure_with(1, None, with_data).await.unwrap();
    cluster.client().await.unwrap().topic("t").create(Default::default()).await.unwrap();
    let user = add_user(
        &cluster,
        "user",
        Rights::default().write("a").unterminated("a").read("seen").unterminated("seen").read("topics/"),
    )
    .await;
    Caller::of(&cluster, 1).send(TRANSACT, PUT).await.assert_refused(401, "");

    for (list, step) in [
        ("require", json!({"key": "secret", "revision": "0"})),
        ("get", json!({"key": "secret"})),
        ("put", json!({"key": "seen", "value": ""})),
        ("delete", json!({"key": "seen"})),
        ("increment", json!({"key": "seen", "by": "1"})),
        ("publish", json!({"topic": "t", "value": ""})),
    ] {
        let mut steps = json!({"put": [{"key": "a", "value": "1"}]});
        steps[list] = json!([step]);
        transact(&user, steps).await.assert_refused(403, "user may not");
    }

    user.ask("GET /v1/keys/a?timeout=60").await.expect(404);
    transact(&user, json!({"get": [{"key": "seen"}], "put": [{"key": "a", "value": "1"}]})).await.expect(200);
}

#[tokio::test]
async fn only_pages_of_listed_origins_may_send_one() {
    let (_cluster, caller) = start_with(1, |config| config.http_origins = vec!["https://app.example".to_owned()]).await;
    for header in ["origin: https://other.example", "origin: null", "sec-fetch-site: cross-site"] {
        caller
            .with(header)
            .with("content-type: text/plain")
            .send(TRANSACT, PUT)
            .await
            .assert_refused(403, "--http-origins");
    }
    caller.ask("GET /v1/keys/a?timeout=60").await.expect(404);

    let app = caller.with("origin: https://app.example");
    let preflight = app.with("access-control-request-method: POST").ask("OPTIONS /v1/transact").await.expect(204);
    assert!(preflight.header("access-control-allow-methods").unwrap().contains("POST"));
    let reply = app.send(TRANSACT, PUT).await.expect(200);
    assert_eq!(reply.header("access-control-allow-origin"), Some("https://app.example"));
}

#[tokio::test]
async fn an_unknown_outcome_has_its_own_status() {
    let (cluster, caller) = start(1).await;
    caller.send(TRANSACT, PUT).await.expect(200);
    cluster.faults(1).unwrap().stall_log();
    let reply = caller.send("POST /v1/transact?timeout=1s", PUT).await.expect(424);
    assert_eq!(reply.json()["outcome"], "OUTCOME_UNKNOWN");
}

#[tokio::test]
async fn the_transaction_of_the_manual_counts_once_however_often_it_is_sent() {
    let (_, section) = include_str!("../../../../docs/http.md").split_once("### Count exactly once").unwrap();
    let (_, block) = section.split_once("```json").unwrap();
    let (recipe, _) = block.split_once("```").unwrap();

    let (cluster, first) = start(3).await;
    let callers = [1, 2, 3].map(|node| Caller::of(&cluster, node).with("idempotency-key: any"));
    let count = async || first.ask("GET /v1/keys/{visits}?timeout=60").await.text();

    // The first attempt commits, but its response is never read.
    let unread = first.begin(TRANSACT, recipe).await;
    until(async || count().await == "1").await;
    drop(unread);
    callers[1].send(TRANSACT, recipe).await.expect(412);

    // Race several attempts for a different event against each other.
    let other = recipe.replace("ID", "other");
    let replies = join_all(callers.iter().map(|caller| caller.send(TRANSACT, &other))).await;
    let mut statuses: Vec<_> = replies.iter().map(|reply| reply.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412]);
    assert_eq!(count().await, "2");
}

#[tokio::test]
async fn a_listing_returns_a_requirement_for_its_page() {
    let (_cluster, caller) = start(1).await;
    for name in ["a", "c", "e"] {
        caller.put(&format!("%7Bt%7D{name}"), "").await;
    }
    let first = caller.ask("GET /v1/keys?prefix=%7Bt%7D&limit=2&requirement").await.expect(200).json();
    let second = caller.ask(&format!("GET {}", first["next"].as_str().unwrap())).await.expect(200).json();
    let unchanged = |page: &Value| transact(&caller, json!({"require_range": [page["requirement"]]}));
    unchanged(&first).await.expect(200);
    unchanged(&second).await.expect(200);

    caller.put("%7Bt%7Dd", "").await;
    unchanged(&first).await.expect(200);
    unchanged(&second).await.assert_refused(412, "has changed since it was scanned");
    caller.ask("GET /v1/keys?prefix=t&requirement").await.assert_refused(400, "within one hash tag");
}
