//! Tests single-key operations, conditional requests and key listings over HTTP.

use kv_core::types::Durability;
use kv_server::testing::until;
use serde_json::{Value, json};

use crate::http::support::{Caller, MIB, start, start_with};

#[tokio::test]
async fn any_node_serves_any_key_and_value_and_grpc_sees_the_same() {
    let (cluster, one) = start(3).await;
    let other = Caller::of(&cluster, 2);
    let client = cluster.client().await.unwrap();

    let value: Vec<u8> = (0..=255).cycle().take(MIB).collect();
    let revision =
        one.send("PUT /v1/keys/a%2F%FB%FF+%20?timeout=60", &value).await.expect(200).json()["revision"].clone();
    assert_eq!(client.get(&b"a/\xfb\xff+ "[..]).await.unwrap().unwrap().value, value);

    for target in ["/a%2f%fb%ff+%20", "/a/%fb%ff+%20", "?key=a/%FB%FF%2B+", "?key64=YS/7/ysg", "?key64=YS_7_ysg"] {
        let reply = other.ask(&format!("GET /v1/keys{target}")).await.expect(200);
        assert!(reply.body == value, "{target}");
        assert!(reply.header("etag") == Some(&format!("\"{revision}\"")), "{target}");
        assert_eq!(reply.header("content-type"), Some("application/octet-stream"));
        assert_eq!(reply.header("kv-age-ms"), None);
    }

    let bounded = other.ask("GET /v1/keys/absent?consistency=bounded=1m&timeout=60").await.expect(404);
    assert!(bounded.header("kv-age-ms").unwrap().parse::<u64>().unwrap() <= 60_000);

    let mut head = other.with("connection: close").begin("HEAD /v1/keys?key64=YS_7_ysg", "").await;
    assert_eq!(head.head().await.expect(200).header("content-length"), Some("1048576"));
    assert!(head.rest().await.is_empty());

    assert!(
        other.ask("DELETE /v1/keys?key64=YS_7_ysg").await.expect(200).json()["revision"].as_u64() > revision.as_u64()
    );
    assert_eq!(other.ask("DELETE /v1/keys?key64=YS_7_ysg").await.expect(200).json(), json!({"revision": 0}));
    assert_eq!(one.ask("GET /v1/keys?key64=YS_7_ysg").await.expect(404).json()["current"], 0);

    let longest = "%00".repeat(4_096);
    one.put(&longest, "").await;
    assert!(other.ask(&format!("GET /v1/keys/{longest}")).await.expect(200).body.is_empty());
}

#[tokio::test]
async fn a_post_adds_to_a_counter_and_a_refused_one_changes_nothing() {
    let (_cluster, caller) = start(1).await;
    assert_eq!(caller.ask("POST /v1/keys/n?increment=+5&timeout=60").await.expect(200).json()["value"], 5);
    let counted = caller.ask("POST /v1/keys?key=n&increment=-7&timeout=60").await.expect(200);
    assert_eq!(counted.json()["value"], -2);
    for wrong in ["", "1.5", "one", "9223372036854775808"] {
        caller.ask(&format!("POST /v1/keys/n?increment={wrong}")).await.assert_refused(400, "whole number");
    }
    caller.ask("POST /v1/keys/n?increment=-9223372036854775807&timeout=60").await.expect(400);
    caller.send("POST /v1/keys/n?increment=1", "5").await.assert_refused(400, "no body");
    caller.with("if-none-match: *").ask("POST /v1/keys/n?increment=1").await.assert_refused(400, "no condition");
    caller.with("idempotency-key: 7").ask("POST /v1/keys/n?increment=1").await.assert_refused(400, "Idempotency-Key");
    // A form on any web page can send a POST without a CORS preflight.
    caller.with("origin: https://other.example.com").ask("POST /v1/keys/n?increment=1").await.expect(403);
    let read = caller.ask("GET /v1/keys/n").await.expect(200);
    assert_eq!((read.text().as_str(), read.header("etag")), ("-2", counted.header("etag")));
    caller.put("text", "five").await;
    caller.ask("POST /v1/keys/text?increment=1&timeout=60").await.expect(400);
}

#[tokio::test]
async fn a_violated_bound_returns_the_key_and_its_unchanged_value() {
    let (_cluster, caller) = start(1).await;
    let add = async |query: &str| caller.ask(&format!("POST /v1/keys/n?timeout=60&{query}")).await;
    assert_eq!(add("increment=-1&at_least=0&ttl=1h").await.assert_refused(412, "bounds").json()["value"], 0);
    caller.ask("GET /v1/keys/n?timeout=60").await.expect(404);

    assert_eq!(add("increment=3&at_least=0&at_most=+3").await.expect(200).json()["value"], 3);
    for query in ["increment=1&at_most=3", "increment=-4&at_least=0", "increment=0&at_least=4"] {
        let problem = add(query).await.assert_refused(412, "bounds").json();
        assert_eq!(problem["key"], "n", "{query}");
        assert_eq!(problem["value"], 3, "{query}");
        assert_eq!(problem.get("current"), None, "{query}");
    }

    let overflow = add(&format!("increment={}", i64::MAX)).await.assert_refused(400, "does not fit").json();
    assert_eq!(overflow["key"], "n");
    assert_eq!(overflow.get("value"), None);
    assert_eq!(add("increment=-3&at_least=0").await.expect(200).json()["value"], 0);
}

#[tokio::test]
async fn a_bound_is_never_ignored() {
    let (_cluster, caller) = start(1).await;
    for (request, status, says) in [
        ("POST /v1/keys/n?increment=-1&at_least=", 400, "`at_least` is invalid"),
        ("POST /v1/keys/n?increment=1&at_most=0.5", 400, "`at_most` is invalid"),
        ("POST /v1/keys/n?increment=1&at_least=2&at_most=1", 400, "`at_least` is invalid"),
        ("POST /v1/keys/n?increment=-1&atleast=0", 400, "did you mean `at_least`?"),
        ("POST /v1/keys/n?at_least=0", 405, "?increment=1"),
        ("PUT /v1/keys/n?at_least=0", 400, "no parameter `at_least`"),
        ("POST /v1/transact?at_most=0", 400, "no parameter `at_most`"),
    ] {
        caller.ask(request).await.assert_refused(status, says);
    }
    caller.ask("GET /v1/keys/n?timeout=60").await.expect(404);
}

#[tokio::test]
async fn a_header_shows_the_time_to_live_and_its_renewal() {
    let (_cluster, caller) = start(1).await;
    let left = async || caller.ask("GET /v1/keys/n?with_ttl").await.expect(200).header("kv-ttl-ms").unwrap().to_owned();
    caller.ask("POST /v1/keys/n?increment=1&ttl=1h&timeout=60").await.expect(200);
    assert!((1..=3_600_000).contains(&left().await.parse::<u64>().unwrap()));
    caller.ask("PATCH /v1/keys/n?ttl=7d&timeout=60").await.expect(200);
    assert!(left().await.parse::<u64>().unwrap() > 3_600_000);
    caller.ask("PATCH /v1/keys/n?ttl=none&timeout=60").await.expect(200);
    assert_eq!(left().await, "none");
    let knowing = caller.with("if-none-match: *");
    assert_eq!(knowing.ask("GET /v1/keys/n?with_ttl").await.expect(304).header("kv-ttl-ms"), Some("none"));
    knowing.ask("GET /v1/keys/n?with_ttl&wait=1s").await.assert_refused(400, "leave one out");
    assert_eq!(caller.ask("GET /v1/keys/absent?with_ttl").await.expect(404).header("kv-ttl-ms"), None);
}

#[tokio::test]
async fn a_deadline_is_kept_set_and_removed() {
    let (_cluster, caller) = start(1).await;
    let left = async || caller.ask("GET /v1/keys?prefix=k").await.expect(200).json()["entries"][0]["ttl_ms"].as_u64();
    let absent = caller.send("PUT /v1/keys/k?keep_ttl&timeout=60", "0").await.assert_refused(412, "To create it");
    assert_eq!(absent.json()["current"], 0);
    caller.ask("GET /v1/keys/k?timeout=60").await.expect(404);

    caller.send("PUT /v1/keys/k?ttl=1h&timeout=60", "1").await.expect(200);
    let kept = caller.send("PUT /v1/keys/k?keep_ttl&timeout=60", "2").await.expect(200);
    assert!(left().await.is_some_and(|left| left <= 3_600_000));
    let at_kept = caller.with(&format!("if-match: {}", kept.header("etag").unwrap()));
    assert_eq!(at_kept.ask("PATCH /v1/keys/k?ttl=7d").await.expect(200).json(), kept.json());
    assert!(left().await > Some(3_600_000));
    caller.with("if-match: \"999\"").ask("PATCH /v1/keys/k?ttl=none").await.assert_refused(412, "did not hold");
    caller.ask("PATCH /v1/keys/k?ttl=none").await.expect(200);
    assert_eq!(left().await, None);
    caller.ask("PATCH /v1/keys/absent?ttl=none").await.expect(404);
    caller.ask("PATCH /v1/keys/k").await.assert_refused(400, "only the deadline");
    caller.send("PATCH /v1/keys/k?ttl=1h", "3").await.assert_refused(400, "takes no body");
    caller.ask("PUT /v1/keys/k?ttl=1h&keep_ttl").await.assert_refused(400, "both");
}

#[tokio::test]
async fn a_write_happens_only_if_its_condition_holds() {
    let (_cluster, caller) = start_with(1, |config| config.durability = Durability::Async).await;
    let create = caller.with("if-none-match: *");
    let first = create.send("PUT /v1/keys/k", "1").await.expect(200);
    let tag = first.header("etag").unwrap();
    let revision = first.json()["revision"].clone();

    let conflict = create.send("PUT /v1/keys/k", "2").await.assert_refused(412, "did not hold").json();
    assert_eq!((&conflict["kind"], &conflict["current"]), (&json!("ERROR_KIND_CONFLICT"), &revision));

    for known in ["*".to_owned(), tag.to_owned(), format!("\"99\", W/{tag}")] {
        let reply = caller.with(&format!("if-none-match: {known}")).ask("GET /v1/keys/k").await.expect(304);
        assert_eq!(reply.header("etag"), Some(tag));
    }

    assert_eq!(create.begin("HEAD /v1/keys/k", "").await.head().await.expect(304).header("content-length"), Some("1"));
    let foreign = caller.with(&format!("if-none-match: \"{revision}-gzip\", W/\"a,b\""));
    assert_eq!(foreign.ask("GET /v1/keys/k").await.expect(200).text(), "1");
    foreign.ask("GET /v1/keys/k?wait=1s").await.assert_refused(400, "the ETag that you have");
    foreign.ask("PUT /v1/keys/k").await.assert_refused(400, "only with *");
    caller.with("if-none-match: 1").ask("GET /v1/keys/k").await.assert_refused(400, "double quotes");

    let at_first = caller.with(&format!("if-match: {tag}"));
    let second = at_first.send("PUT /v1/keys/k", "3").await.expect(200);
    for request in ["PUT /v1/keys/k", "PUT /v1/keys/k?ttl=1h", "DELETE /v1/keys/k", "GET /v1/keys/k"] {
        at_first.ask(request).await.assert_refused(412, "did not hold");
    }

    let now = second.header("etag").unwrap();
    caller.with(&format!("if-match: W/{tag}")).ask("DELETE /v1/keys/k").await.assert_refused(412, "did not hold");
    let many = [format!("{now}, {now}"), format!("{now}\r\nif-match: {now}")];
    for wrong in many.iter().map(String::as_str).chain(["*", "", "2", "\"+2\"", "\"ä\""]) {
        caller.with(&format!("if-match: {wrong}")).ask("DELETE /v1/keys/k").await.assert_refused(400, "one ETag");
    }
    caller.with("if-none-match: \"99\"").ask("PUT /v1/keys/k").await.assert_refused(400, "only with *");
    create.with(&format!("if-match: {now}")).ask("PUT /v1/keys/k").await.assert_refused(400, "both");

    assert_eq!(caller.with(&format!("if-none-match: {tag}")).ask("GET /v1/keys/k").await.expect(200).text(), "3");
    caller.with(&format!("if-match: W/{now}")).ask("DELETE /v1/keys/k").await.expect(200);
    caller.with("if-match: \"0\"").ask("PUT /v1/keys/k").await.expect(200);
}

#[tokio::test]
async fn if_match_with_a_star_needs_the_key_at_any_revision() {
    let (_cluster, caller) = start(1).await;
    let if_present = caller.with("if-match: *");
    if_present.send("PUT /v1/keys/k?timeout=60", "0").await.assert_refused(412, "did not hold");
    if_present.ask("PATCH /v1/keys/k?ttl=1h&timeout=60").await.expect(404);
    if_present.ask("GET /v1/keys/k?timeout=60").await.expect(404);

    // These concurrent writers keep changing the key's revision, but the condition must hold for all of them.
    caller.put("k", "1").await;
    let writes = (0..8).map(|_| if_present.send("PUT /v1/keys/k?ttl=1h&timeout=60", "2"));
    for reply in futures_util::future::join_all(writes).await {
        reply.expect(200);
    }
    if_present.ask("PATCH /v1/keys/k?ttl=none&timeout=60").await.expect(200);
    assert_eq!(if_present.ask("GET /v1/keys/k?timeout=60").await.expect(200).text(), "2");
}

#[tokio::test]
async fn a_key_with_a_time_to_live_is_listed_with_it_and_goes() {
    let (_cluster, caller) = start(1).await;
    caller.put("long&ttl=1.5h", "v").await;
    caller.put("short&ttl=100ms", "v").await;
    until(async || caller.ask("GET /v1/keys/short").await.status == 404).await;
    let entries = caller.ask("GET /v1/keys").await.expect(200).json()["entries"].clone();
    assert_eq!(entries.as_array().unwrap().len(), 1);
    assert!((3_600_000..=5_400_000).contains(&entries[0]["ttl_ms"].as_u64().unwrap()), "{entries}");
}

#[tokio::test]
async fn a_near_miss_is_refused_with_its_cause_and_changes_nothing() {
    let (_cluster, caller) = start(1).await;
    caller.put("k", "before").await;

    for (request, status, says) in [
        ("PUT /v1/keys/k?ttls=1s", 400, "did you mean `ttl`?"),
        ("PUT /v1/keys/k?ttl=soon", 400, "the parameter `ttl` is invalid"),
        ("PUT /v1/keys/k?ttl", 400, "the parameter `ttl` is invalid"),
        ("PUT /v1/keys/k?ttl=0", 400, "1 millisecond"),
        ("PUT /v1/keys/k?ttl=1s&ttl=2s", 400, "twice"),
        ("PUT /v1/keys/k?timeout=2m", 400, "at most 1m"),
        ("PUT /v1/keys/k?key=other", 400, "both name a key"),
        ("PUT /v1/keys?key=k&key64=aw", 400, "twice"),
        ("PUT /v1/keys?key64=a", 400, "no base64"),
        ("PUT /v1/keys?key=", 400, "key"),
        ("PUT /v1/keys/k//1", 400, "?key=KEY"),
        ("PUT /v1/keys//k", 400, "?key=KEY"),
        ("PUT /v1/keys/a/../k", 400, "?key=KEY"),
        ("GET /v1/watch?ids=short", 400, "must be full"),
        ("PUT /v1/keys/100%", 400, "%25"),
        ("PUT /v1/keys/", 400, "names no key"),
        ("POST /v1/keys/k", 405, "PUT"),
        ("DELETE /v1/keys?prefix=k", 405, "name it"),
        ("DELETE /v1/keys/k?prefix", 400, "no parameter `prefix`"),
        ("PUT /v1/watch", 405, "GET"),
        ("GET /v1/key/k", 404, "/v1/keys/KEY"),
        ("GET /v1/", 404, "/v1/keys/KEY"),
        ("GET /v1/keys/k?consistency=fresh", 400, "linearizable, stale, bounded="),
        ("GET /v1/keys/k?wait=1s", 400, "If-None-Match"),
        ("GET /v1/keys/k?wait=1h", 400, "at most 10m"),
        ("GET /v1/keys?limit=0", 400, "1 to 1000"),
        ("GET /v1/keys?limit=1001", 400, "1 to 1000"),
        ("GET /v1/keys?keys-only", 400, "did you mean `keys_only`?"),
        ("GET /v1/keys?reverse=maybe", 400, "true or false"),
        ("GET /v1/watch?after=", 400, "not a watch token"),
        ("GET /v1/watch?key=k&prefix=k", 400, "leave one out"),
        ("GET /v1/watch?from=b&to=a", 400, "swap them"),
    ] {
        assert_eq!(
            caller.ask(request).await.assert_refused(status, says).json()["kind"],
            "ERROR_KIND_INVALID",
            "{request}"
        );
    }

    caller.ask(&format!("PUT /v1/keys/{}", "k".repeat(4_097))).await.assert_refused(400, "4096");
    caller.send("DELETE /v1/keys/k", "if=1").await.assert_refused(400, "no body");
    caller.with("content-range: bytes 0-0/9").send("PUT /v1/keys/k", "a").await.assert_refused(400, "whole");
    caller.with("content-encoding: gzip").send("PUT /v1/keys/k", "a").await.assert_refused(415, "Content-Encoding");

    let listed = caller.ask("GET /v1/keys").await.json();
    assert_eq!(listed, json!({"entries": [{"key": "k", "value": "before", "revision": 1}], "next": null}));
}

/// Lists keys with `query`, following the `next` links to the last page. Returns the entries of each page.
async fn pages(caller: &Caller, query: &str) -> Vec<Vec<Value>> {
    let mut pages = Vec::new();
    let mut next = Some(format!("/v1/keys?{query}"));
    while let Some(target) = next {
        let page = caller.ask(&format!("GET {target}")).await.expect(200).json();
        pages.push(page["entries"].as_array().unwrap().clone());
        next = page["next"].as_str().map(str::to_owned);
    }
    pages
}

#[tokio::test]
async fn pages_list_each_key_once_and_in_order() {
    let (_cluster, caller) = start(1).await;
    for key in ["a", "a/1", "a/2%26+", "a/3", "a/%FE", "a/%FF", "a0"] {
        caller.put(key, b"\xff").await;
    }
    let keys = async |query| {
        let name = |entry: &Value| entry.get("key").or(entry.get("key64")).unwrap().as_str().unwrap().to_owned();
        let pages = pages(&caller, query).await;
        pages.iter().map(|page| page.iter().map(name).collect::<Vec<_>>().join(",")).collect::<Vec<_>>()
    };
    assert_eq!(keys("prefix=a/&limit=2").await, ["a/1,a/2& ", "a/3,YS/+", "YS//"]);
    assert_eq!(keys("prefix=a/&limit=2&reverse&consistency=stale").await, ["YS//,YS/+", "a/3,a/2& ", "a/1"]);
    assert_eq!(keys("from=a/1&to=a/3&limit=2").await, ["a/1,a/2& "]);
    assert_eq!(keys("after64=YS/+").await, ["YS//,a0"]);
    assert_eq!(keys("prefix=b").await, [""]);
    assert_eq!(pages(&caller, "prefix=a0").await[0][0]["value64"], "/w==");
    assert_eq!(pages(&caller, "prefix=a0&keys_only").await[0][0].as_object().unwrap().len(), 2);
    for (key, bytes) in [("big/1", MIB), ("big/2", MIB / 3), ("big/3", MIB / 3), ("big/4", MIB / 2)] {
        caller.put(key, "v".repeat(bytes)).await;
    }
    assert_eq!(keys("prefix=big/").await, ["big/1", "big/2,big/3", "big/4"]);
}

#[tokio::test]
async fn behind_a_proxy_the_next_page_is_relative_and_can_still_be_appended_to_the_address() {
    let (_cluster, caller) = start(1).await;
    for key in ["a", "b"] {
        caller.put(key, "v").await;
    }
    let mut plain = caller.connect().await;
    plain.write(b"GET /v1/keys?limit=1 HTTP/1.0\r\nhost: localhost\r\n\r\n").await;
    for reply in [plain.reply().await, caller.with("x-forwarded-for: ::1").ask("GET /v1/keys?limit=1").await] {
        assert_eq!(reply.json()["next"], "?limit=1&after=a");
    }
    assert_eq!(caller.ask("GET /?limit=1&after=a").await.expect(200).json()["entries"][0]["key"], "b");
    caller.with("origin: https://other.example").ask("GET /?after=a").await.assert_refused(403, "--http-origins");
}

#[tokio::test]
async fn large_values_are_listed_with_the_smallest_memory_budget() {
    let (_cluster, caller) = start_with(1, |config| {
        config.shards = 24;
        config.unread_bytes_max = 8 * MIB;
    })
    .await;
    for number in 10..34 {
        caller.put(&number.to_string(), "v".repeat(1_000_000)).await;
    }
    let page = caller.ask("GET /v1/keys?limit=1").await.expect(200).json();
    assert_eq!(page["entries"][0]["key"], "10");
    assert_eq!(page["next"], "/v1/keys?limit=1&after=10");
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_has_a_status_that_nobody_retries() {
    let (cluster, caller) = start(1).await;
    caller.put("k", "before").await;
    cluster.faults(1).unwrap().stall_log();
    let reply = caller.send("PUT /v1/keys/k?timeout=1s", "perhaps").await.expect(424);
    assert_eq!(reply.json()["outcome"], "OUTCOME_UNKNOWN", "{}", reply.text());
    assert!(reply.header("retry-after").is_none(), "{}", reply.text());
}

#[tokio::test]
async fn without_a_quorum_only_stale_reads_are_served() {
    let (mut cluster, caller) = start(3).await;
    caller.put("k", "v").await;
    until(async || caller.ask("GET /v1/keys/k?consistency=stale").await.status == 200).await;
    for node in [2, 3] {
        cluster.kill(node).unwrap();
    }
    let reply = caller.ask("GET /v1/keys/k?timeout=300ms").await;
    assert!([503, 504].contains(&reply.status), "{}", reply.text());
    assert_eq!(reply.json()["outcome"], "OUTCOME_NOT_APPLIED", "{}", reply.text());
    assert_eq!(caller.ask("GET /v1/keys/k?consistency=stale").await.expect(200).text(), "v");
}
