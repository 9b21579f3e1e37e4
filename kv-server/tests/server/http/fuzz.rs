//! Fuzz target for the HTTP port of a real node. Every request must get a response, and no request may harm the node.
//!
//! An input consists of a method and a path on the first line, one header on each following line, and then an empty
//! line and a body. All inputs are sent to the same node, so the effect of an input may depend on earlier inputs.

use std::time::Duration;

use kv_judge::fuzz::Target;
use tokio::time::timeout;

use super::support::{Caller, start_with};

const SEEDS: [&str; 24] = [
    "PUT /v1/keys/a%2Fb?ttl=1h&durability=sync\nif-none-match: *\n\nvalue",
    "PUT /v1/keys?key64=_wA&keep_ttl\nif-match: W/\"7\"\n\n1",
    "POST /v1/keys/n?increment=-7&ttl=30s&at_least=-20&at_most=9",
    "PATCH /v1/keys/n?ttl=none",
    "GET /v1/keys/n?with_ttl&consistency=bounded=1s\nif-none-match: \"1\", \"2\"",
    "DELETE /v1/keys/n\norigin: https://app.example.com",
    "OPTIONS /v1/keys/n\norigin: http://localhost:80\naccess-control-request-method: PUT",
    "GET /v1/keys?from=a&to=z&after=b&limit=2&reverse&keys_only",
    "GET /v1/keys?prefix=a&consistency=snapshot\nauthorization: Bearer kv_1",
    "GET /v1/watch?prefix=a&initial&ids=full\naccept: text/event-stream\nlast-event-id: AQ",
    "POST /v1/transact\ncontent-type: application/json\n\n\
     {\"put\":[{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"1m\"}],\"get\":[{\"key64\":\"Yg\"}]}",
    "POST /v1/transact\n\n{\"require\":[{\"key\":\"a\",\"revision\":\"1\"}],\"increment\":[{\"key\":\"n\",\"by\":1}]}",
    "PUT /v1/topics/t?queue&groups=g,h&partitions=2&max_bytes=1MiB&backoff=1s..2s",
    "POST /v1/topics/t?key=k&id=1&delay=1s\n\nmessage",
    "POST /v1/topics/t/claim?group=g&count=2",
    "POST /v1/topics/t/ack?group=g&extend=1m\n\n0-0-00000000000000010000000000000002",
    "POST /v1/topics/t/fail?group=g&retry_after=1s\n\n0-0-00000000000000010000000000000002",
    "GET /v1/topics/t/events?from=last:5",
    "GET /v1/topics/t",
    "GET /v1/topics?prefix=t",
    "DELETE /v1/topics/t",
    "GET /?limit=1\nhost: [::1]:80",
    "GET /ui/events",
    "GET /ready",
];

#[test]
fn a_request() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_cluster, caller) = runtime.block_on(start_with(1, |config| config.ui = true));
    let seeds = SEEDS.map(|seed| seed.as_bytes().to_vec()).to_vec();

    Target { name: "http", runs: 300, bytes_max: 512, seeds }.run_on_text(|input| {
        let text = String::from_utf8_lossy(input);
        let asking = ask(&caller, &text);
        if !may_wait(&text) {
            return runtime.block_on(asking);
        }

        // The node sees a cancelled call. Ignore whether it responded in time, so that timing doesn't affect which
        // inputs are generated next.
        let _status = runtime.block_on(async { timeout(Duration::from_millis(20), asking).await });
        "it may wait".to_owned()
    });
}

/// Checks whether the request in `text` might block, either waiting for a change or for the rest of its body.
fn may_wait(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["wait", "content-length", "transfer-encoding"].iter().any(|word| text.contains(word))
}

async fn ask(caller: &Caller, text: &str) -> String {
    let (head, body) = text.split_once("\n\n").unwrap_or((text, ""));
    let mut lines = head.split(['\r', '\n']).filter(|line| !line.is_empty());
    let request = lines.next().unwrap_or_default();
    let sender = lines.fold(caller.clone(), |sender, header| sender.with(header));

    // If a handler panics, its connection is closed and `head` fails.
    let status = sender.begin(request, body).await.head().await.status;
    assert_ne!(status, 500);
    if status > 500 {
        caller.put("still-serves", "").await;
    }

    // The fuzzer ignores digits when it decides whether an outcome is new, so spell the status in letters.
    status.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')).collect()
}
