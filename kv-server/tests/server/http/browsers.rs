//! Tests same-origin and cross-origin requests, as browsers send them.

use crate::http::support::{Reply, start_with};

const APP: &str = "https://app.example.com";

fn shared_with(reply: &Reply) -> Option<&str> {
    assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(reply.header("content-security-policy"), Some("sandbox"));
    reply.header("access-control-allow-origin")
}

#[tokio::test]
async fn no_data_is_served_unless_it_is_switched_on() {
    let (cluster, caller) = start_with(1, |config| config.http_data = false).await;
    for request in ["PUT /v1/keys/k", "GET /v1/keys/k", "GET /v1/keys", "GET /v1/watch"] {
        caller.ask(request).await.assert_refused(403, "--http-data");
    }
    assert_eq!(cluster.client().await.unwrap().get("k").await.unwrap(), None);
    caller.ask("GET /ready").await.expect(200);
}

#[tokio::test]
async fn a_browser_reads_the_metrics_only_under_a_known_name() {
    let (_cluster, caller) = start_with(1, |config| {
        config.http_data = false;
        config.ui = false;
        config.http_hosts = vec!["kv.example.com".to_owned()];
    })
    .await;
    let rebound = caller.with("host: other.example.com");

    for browser in ["user-agent: Mozilla/5.0", "user-agent: Prometheus/3.0\r\naccept-language: en"] {
        let refusal = rebound.with(browser).ask("GET /metrics").await.expect(403);
        assert!(refusal.text().contains("--http-hosts"), "{}", refusal.text());
        caller.with(browser).ask("GET /metrics").await.expect(200);
        caller.with(browser).with("host: kv.example.com").ask("GET /metrics").await.expect(200);
    }
    for scraper in ["user-agent: Prometheus/3.0", "user-agent: node\r\naccept-language: *\r\nsec-fetch-mode: cors"] {
        rebound.with(scraper).ask("GET /metrics").await.expect(200);
    }
}

#[tokio::test]
async fn only_known_names_and_origins_are_served() {
    let (_cluster, caller) = start_with(1, |config| {
        config.http_hosts = vec!["kv.example.com".to_owned()];
        config.http_origins = vec![APP.to_owned()];
    })
    .await;
    caller.put("k", "<script>").await;

    let refusals = [
        ("host: other.example.com", "--http-hosts"),
        ("host: other.example.com\r\norigin: http://other.example.com", "--http-hosts"),
        ("host: localhost\r\nhost: other.example.com", "--http-hosts"),
        ("origin: https://other.example.com", "--http-origins"),
        ("origin: null", "--http-origins"),
        ("host: localhost:7301\r\norigin: http://localhost:3000", "--http-origins"),
        ("host: localhost:7301\r\norigin: https://localhost:7301", "--http-origins"),
        ("sec-fetch-site: cross-site", "another site"),
    ];
    for (headers, says) in refusals {
        let page = caller.with(headers).with("access-control-request-method: PUT");
        for request in ["GET /v1/keys/k", "DELETE /v1/keys/k", "OPTIONS /v1/keys/k", "GET /v1/keys", "GET /v1/watch"] {
            assert_eq!(shared_with(&page.ask(request).await.assert_refused(403, says)), None);
        }
        page.ask("GET /health").await.expect(200);
    }
    assert_eq!(caller.metric("kv_calls_denied_total{port=\"http\"}").await, 5.0 * refusals.len() as f64);

    for headers in
        ["host: kv.example.com", "host: localhost:7301\r\norigin: http://localhost:7301", "sec-fetch-site: none"]
    {
        assert_eq!(shared_with(&caller.with(headers).ask("GET /v1/keys/k").await.expect(200)), None);
    }

    let app = caller.with(&format!("origin: {APP}")).with("sec-fetch-site: cross-site");
    let preflight = app.with("access-control-request-method: PUT").ask("OPTIONS /v1/keys/k").await.expect(204);
    for header in ["if-match", "traceparent", "tracestate"] {
        assert!(preflight.header("access-control-allow-headers").unwrap().contains(header), "{header}");
    }
    let read = app.ask("GET /v1/keys/k").await.expect(200);
    assert!(read.header("access-control-expose-headers").unwrap().contains("etag"));
    for reply in [preflight, read, app.ask("GET /v1/keys?no").await.expect(400), app.ask("GET /v1/watch").await] {
        assert_eq!(shared_with(&reply), Some(APP));
    }
}
