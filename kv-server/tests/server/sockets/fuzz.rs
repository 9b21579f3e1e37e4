//! Fuzz targets for the socket server. Nothing may panic, and the server must free all resources that a connection
//! used.
//!
//! Every message must get exactly one response, and must not access anything beyond the ticket's permissions. In the
//! target for tickets and messages, an input's first byte selects how the rest is interpreted:
//!
//! * `t`: the permissions of a ticket, which is then used to try to access every key and topic.
//! * `m`: a complete JSON-RPC message.
//! * Any other byte: a call written as words, such as `get key a`, because most mutations of JSON would only break its
//!   syntax. If the byte is `a`, the call's ticket has all permissions.

use std::{collections::BTreeSet, panic::catch_unwind};

use kv_client::{Bytes, topics::TopicOptions};
use kv_judge::fuzz::{Target, mode, with_mode};
use serde_json::{Map, Value, json};

use super::{
    client::{CLOSE, ORIGIN, PING, TEXT, UPGRADE, frame, lines, request, summarize, text},
    support::{ADA, ALL, MOMENT, TestServer, issue, paused},
};

const KEYS: [&str; 5] = ["profile", "profile/ada/a", "profile/b", "profile0", "tickets/0"];
const TOPICS: [&str; 3] = ["room.7", "room.70", "room"];

/// Seed calls for the fuzzer, one per line: a method followed by parameter names and values. A value that starts with
/// `=` is parsed as JSON, and any other value is a string.
const CALLS: &str = r#"
    get key profile/b with_ttl =true consistency bounded=1s
    get key64 cHJvZmlsZS9i timeout 1s
    put key profile/ada/a value 1 ttl 30s
    put key profile/ada/ value64 /w== if_revision 0
    delete key profile/ada/a
    delete key profile/ada/a follows =1
    increment key profile/ada/n by -1
    increment key profile/ada/n by 1 at_least 0 at_most 2
    renew key profile/ada/a ttl 1h
    scan from profile/ to profile0
    scan prefix profile/ after z limit =9 reverse =true
    watch prefix profile/ initial =true
    transact put =[{"key":"a","value":"1"}] get =[{"key":"profile"}]
    create_topic topic t partitions =2 max_bytes 1MiB backoff 1s..2s
    describe_topic topic room.7
    delete_topic topic room.7
    publish topic room.7 value 1 id x resend =true
    publish topic room.7 value 1 key bob
    publish topic room.7 value 1 delay 1s
    subscribe topic room.7 from last:5
    subscribe topic room.70 from time:2020-01-31T08:00Z
    history topic room.7 before 9 limit =5
    cancel stream =2
"#;

#[test]
fn a_ticket_or_a_message() {
    let mut seeds = vec![format!("t{ADA}"), format!("m{}", request(2, r#"get {"key":"profile/b"}"#))];
    for rights in [r#""read":["tz"]"#, r#""write":["topicsz"]"#, r#""subscribe":["*"]"#, r#""publish":["room.7*"]"#] {
        seeds.push(format!(r#"t{{"user":"a",{rights}}}"#));
    }
    for call in lines(CALLS) {
        seeds.extend([format!("u{call}"), format!("a{call}")]);
    }

    let seeds = seeds.into_iter().map(String::into_bytes).collect();
    Target { name: "socket", runs: 500, bytes_max: 1024, seeds }.run_on_text(|input| {
        let rest = String::from_utf8_lossy(input.get(1..).unwrap_or_default());
        let (rights, messages) = match input.first() {
            Some(b't') => (&*rest, probes()),
            Some(b'm') => (ADA, vec![rest.to_string()]),
            Some(b'a') => (ALL, vec![message_of(&rest)]),
            _ => (ADA, vec![message_of(&rest)]),
        };
        let mut summary = String::new();
        paused(async { summary = run(rights, rights, &messages).await });
        summary
    });
}

/// Fuzzes the raw bytes that a client sends to the WebSocket server. If the input's first byte is `h`, the rest is sent
/// after the WebSocket upgrade and the `hello` login.
#[test]
fn the_bytes_of_a_connection() {
    let get = request(2, r#"get {"key":"profile/b"}"#);
    let (begin, end) = get.as_bytes().split_at(9);
    let frames = [frame(TEXT & 0x7f, begin), frame(PING, b"1"), frame(0x80, end), frame(CLOSE, &[3, 232])].concat();
    let seeds = vec![
        with_mode(b'h', &frames),
        with_mode(b'h', &frame(TEXT, format!("[{get},{get}]").as_bytes())),
        with_mode(b'u', &[UPGRADE.as_bytes(), b"\r\n", &frames].concat()),
        with_mode(b'u', format!("{UPGRADE}Origin: {ORIGIN}:443\r\nContent-Length: 0\r\n\r\n").as_bytes()),
    ];

    Target { name: "socket_bytes", runs: 300, bytes_max: 1024, seeds }.run(|input| {
        let (mode, bytes) = mode(input);
        let mut summary = String::new();
        paused(async {
            let server = TestServer::start().await;
            let mut socket = if mode == b'h' { server.login(ADA).await } else { server.dial().await };
            socket.write(bytes).await;
            if mode != b'h' {
                summary = socket.http("").await.lines().next().unwrap().to_owned();
            }
            if mode == b'h' || summary.starts_with("HTTP/1.1 101") {
                socket.listen(MOMENT).await;
                summary += &format!("{:?} {:?}", socket.answers.front().map(summarize), socket.close_code);
            }
        });
        summary
    });
}

#[test]
fn a_server_that_ignored_rights_would_be_caught() {
    for (call, complaint) in [
        ("get key profile0", "has read profile0"),
        ("subscribe topic room from start", "has read room"),
        ("renew key profile/b ttl 1h", "has written profile/b"),
        ("publish topic room.70 value 1", "has written topics/room.70/"),
        ("publish topic room.7 value 1 key bob", "the sender"),
    ] {
        let panic = catch_unwind(|| paused(async { _ = run(ALL, ADA, &[message_of(call)]).await })).unwrap_err();
        assert!(panic.downcast_ref::<String>().unwrap().contains(complaint), "{call}");
    }
}

fn message_of(call: &str) -> String {
    let mut words = call.split(' ');
    let method = words.next();
    let mut params = Map::new();
    while let (Some(name), Some(value)) = (words.next(), words.next()) {
        let parsed = value.strip_prefix('=').and_then(|json| json.parse().ok());
        params.insert(name.to_owned(), parsed.unwrap_or_else(|| value.into()));
    }
    json!({"jsonrpc": "2.0", "id": 2, "method": method, "params": params}).to_string()
}

fn probes() -> Vec<String> {
    let mut calls = vec!["scan prefix topics/".to_owned(), "put key topics/x value 1".to_owned()];
    for key in KEYS {
        calls.extend([format!("scan prefix {key}"), format!("delete key {key}")]);
    }
    for topic in TOPICS {
        calls.extend([format!("history topic {topic}"), format!("publish topic {topic} value 1")]);
    }
    calls.iter().map(|call| message_of(call)).collect()
}

/// Returns the recognizable string that the test stores in the key or topic `name`, so that it can detect unauthorized
/// reads. For a topic, the string is the first message.
fn secret_of(name: &str) -> String {
    format!("<secret of {name}>")
}

/// Sends `messages` to a new WebSocket server, and returns a summary of the responses as feedback for the fuzzer.
/// `issued` is the set of permissions that the connection is actually granted. `rights` is the set that the test checks
/// against: it fails if the messages access anything else.
async fn run(issued: &str, rights: &str, messages: &[String]) -> String {
    let server = TestServer::start().await;
    for key in KEYS {
        server.client.put(key, secret_of(key)).await.unwrap();
    }
    for topic in TOPICS.map(|name| server.client.topic(name)) {
        topic.create(TopicOptions::default()).await.unwrap();
        topic.publish(secret_of(topic.name())).await.unwrap();
    }

    let mut socket = server.connect().await;
    if socket.hello(&issue(&server.client, issued).await).await != "ok" {
        assert_eq!(socket.closed().await, 1008);
        return "the ticket is refused".to_owned();
    }

    let before = contents(&server).await;
    let mut summary = String::new();
    let mut received = String::new();
    for message in messages {
        socket.write(&frame(TEXT, message.as_bytes())).await;
        let answer = socket.answer().await;
        received += &answer.to_string();
        // Only calls that pass validation are worth mutating further.
        if summarize(&answer) != "Invalid" {
            summary += &format!("{} {} ", message.parse::<Value>().unwrap()["method"], summarize(&answer));
        }
    }
    socket.listen(MOMENT).await;
    assert_eq!(socket.answers.front(), None, "each message has one answer");
    received.extend(socket.events.iter().map(Value::to_string));

    let rights: Value = rights.parse().unwrap();
    if rights["all"] != true {
        check_reads(&rights, &received);
        check_writes(&rights, &server, &before).await;
    }
    summary
}

/// The state of the store, as a set of (key, revision, whether the key has a TTL).
type Contents = BTreeSet<(Bytes, u64, bool)>;

async fn contents(server: &TestServer) -> Contents {
    server.entries().await.into_iter().map(|entry| (entry.key, entry.revision.0, entry.ttl.is_some())).collect()
}

fn check_reads(rights: &Value, received: &str) {
    for (right, names) in [("read", &KEYS[..]), ("subscribe", &TOPICS)] {
        for name in names.iter().filter(|name| received.contains(&secret_of(name))) {
            assert!(allows(rights, right, name), "{rights} has read {name}");
        }
    }
}

async fn check_writes(rights: &Value, server: &TestServer, before: &Contents) {
    for (key, ..) in contents(server).await.symmetric_difference(before) {
        let key = String::from_utf8_lossy(key);
        let Some((topic, _)) = key.strip_prefix("topics/").and_then(|rest| rest.split_once('/')) else {
            assert!(allows(rights, "write", &key), "{rights} has written {key}");
            continue;
        };

        assert!(allows(rights, "publish", topic), "{rights} has written {key}");
        let messages = server.client.topic(topic).history(0, None, 9).await.unwrap();
        assert_eq!(messages.len(), 2, "a publish only appends");
        assert_eq!(messages[1].key.as_deref(), Some(text(&rights["user"]).as_bytes()), "the sender");
    }
}

/// Checks whether `rights` grants the permission `right` on the key or topic `name`. This reimplements the rules
/// independently of the server.
fn allows(rights: &Value, right: &str, name: &str) -> bool {
    let mut granted = rights[right].as_array().into_iter().flatten().map(text);
    match right {
        _ if name.starts_with("tickets/") || name.starts_with("topics/") => false,
        "read" | "write" => granted.any(|prefix| name.starts_with(prefix)),
        _ => granted.any(|topic| topic == name || topic.strip_suffix('*').is_some_and(|start| name.starts_with(start))),
    }
}
