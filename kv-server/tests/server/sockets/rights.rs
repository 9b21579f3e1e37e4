//! Tests that a ticket allows exactly the calls that its permissions cover.

use super::{
    client::{lines, summarize, text},
    support::{ADA, ALL, TestServer, paused},
};

/// Test calls, one per line, each preceded by the permission that it requires.
const CALLS: &str = r#"
    read get {"key":"room.7"}
    read get {"key":"room.7","with_ttl":true}
    read scan {"prefix":"room.7"}
    read watch {"prefix":"room.7"}
    read watch {"key":"room.7"}
    write put {"key":"room.7","value":"1"}
    write increment {"key":"room.7","by":"1"}
    write renew {"key":"room.7","ttl":"1h"}
    write delete {"key":"room.7"}
    subscribe subscribe {"topic":"room.7"}
    subscribe history {"topic":"room.7"}
    publish publish {"topic":"room.7","value":"1"}
    publish publish_batch {"topic":"room.7","messages":[{"value":"1"}]}

    all publish_batch {"topic":"room.7","id":"x","messages":[{"value":"1"},{"value":"2","key":"bob"}]}
    all publish_batch {"topic":"room.7","messages":[{"value":"1","delay":"1h"}]}
    all publish {"topic":"room.7","value":"1","spread":1}
    all publish {"topic":"room.7","value":"1","key":"bob"}
    all publish {"topic":"room.7","value":"1","key64":"Ym9i"}
    all publish {"topic":"room.7","value":"1","key":""}
    all publish {"topic":"room.7","value":"1","delay":"1h"}
    all transact {"get":[{"key":"room.7"}]}
    all transact {"put":[{"key":"room.7","value":"1"}]}
    all transact {"publish":[{"topic":"room.7","value":"1"}]}
    all scan {"prefix":"tickets/"}
    all put {"key":"tickets/0","value":"{}"}
    all scan {"prefix":"topics/room.7/"}
    all delete {"key":"topics/room.7/x"}
    all describe_topic {"topic":"room.7"}
    all delete_topic {"topic":"room.7"}
    all create_topic {"topic":"room.7"}
"#;

#[test]
fn each_call_needs_its_permission() {
    paused(async {
        for granted in ["", "read", "write", "subscribe", "publish", "read write subscribe publish", "all"] {
            // The key has the same name as the topic, to catch any confusion between key and topic permissions.
            let fields: String = granted.split_whitespace().map(|right| format!(r#","{right}":["room.7"]"#)).collect();
            let rights = if granted == "all" { ALL.to_owned() } else { format!(r#"{{"user":"ada"{fields}}}"#) };
            let server = TestServer::with_room().await;
            let mut socket = server.login(&rights).await;

            // A feed opened by another socket must not give this socket access to the topic.
            let mut other = server.login(ALL).await;
            other.subscribe("room.7", "now").await;

            for line in lines(CALLS) {
                let (needed, call) = line.split_once(' ').unwrap();
                let before = server.entries().await;
                let answer = socket.ask(call).await;
                if granted == "all" || granted.contains(needed) {
                    assert_eq!(summarize(&answer), "ok", "{rights} {call}: {answer}");
                } else {
                    assert_eq!(summarize(&answer), "Denied", "{rights} {call}: {answer}");
                    assert_eq!(server.entries().await, before, "{rights} {call}");
                }
            }
        }
    });
}

#[test]
fn a_permission_ends_at_its_prefix_or_name() {
    const SCRIPT: &str = r#"
        get {"key":"profile/"} -> null
        get {"key":"profile"} -> Denied
        get {"key":"profile0"} -> Denied
        get {"key":"Profile/ada"} -> Denied
        get {"key64":"c2VjcmV0"} -> Denied
        put {"key":"profile/ada/name","value":"1"} -> ok
        put {"key":"profile/adam","value":"1"} -> Denied
        delete {"key":"profile/bob/name","if_revision":"9"} -> Denied
        watch {"key":"profile"} -> Denied

        subscribe {"topic":"room.8"} -> NotFound
        subscribe {"topic":"room"} -> Denied
        subscribe {"topic":"rooms"} -> Denied
        history {"topic":"a.room.7"} -> Denied
        history {"topic":"room.7/../secret"} -> Invalid
        publish {"topic":"room.70","value":"1"} -> Denied
        publish {"topic":"room.","value":"1"} -> Denied
    "#;
    paused(async { TestServer::with_room().await.login(ADA).await.script(SCRIPT).await });
}

#[test]
fn a_range_must_lie_within_one_prefix() {
    const RANGES: &str = r#"
        {"prefix":"b/"} -> ok
        {"prefix":"d/x"} -> ok
        {"from":"b/","to":"b0"} -> ok
        {"prefix":"b/","from":"a","to":"z"} -> ok
        {} -> Denied
        {"prefix":""} -> Denied
        {"prefix":"b"} -> Denied
        {"from":"b/"} -> Denied
        {"to":"b0"} -> Denied
        {"from":"b.","to":"b0"} -> Denied
        {"from":"b/","to":"b0\u0000"} -> Denied
        {"from":"b/1","to":"d/1"} -> Denied
    "#;
    paused(async {
        let server = TestServer::start().await;
        let mut socket = server.login(r#"{"user":"ada","read":["b/","d/"]}"#).await;
        for range in lines(RANGES) {
            socket.script(&format!("scan {range}\nwatch {range}")).await;
        }
    });
}

#[test]
fn a_resume_position_widens_no_permission() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut backend = server.login(ALL).await;
        let watch = backend.call(r#"watch {"prefix":"secret"}"#).await;
        backend.call(r#"create_topic {"topic":"secret"}"#).await;
        let position = backend.subscribe("secret", "now").await;
        for key in ["b", "secret"] {
            server.client.put(key, "1").await.unwrap();
        }

        let token = text(&watch["token"]);
        let script = format!(
            r#"
            scan {{"prefix":"profile/","after":"a"}} -> {{"entries":[],"more":false}}
            scan {{"prefix":"profile/","after":"z","reverse":true}} -> {{"entries":[],"more":false}}
            watch {{"prefix":"profile/","after":"{token}"}} -> Invalid
            subscribe {{"topic":"room.7","from":"{position}"}} -> HistoryLost
            "#
        );
        server.login(ADA).await.script(&script).await;
    });
}

#[test]
fn a_permission_for_one_key_covers_no_neighbour() {
    const RIGHTS: &str = r#"{"user":"ada","read_keys":["r/7"],"write_keys":["w/7"]}"#;
    const SCRIPT: &str = r#"
        get {"key":"r/7"} -> null
        watch {"key":"r/7"} -> ok
        put {"key":"w/7","value":"1"} -> ok
        get {"key":"r/71"} -> Denied
        get {"key":"w/7"} -> Denied
        scan {"prefix":"r/7"} -> Denied
        watch {"from":"r/7","to":"r/70"} -> Denied
        put {"key":"w/71","value":"1"} -> Denied
        delete {"key":"r/7"} -> Denied
    "#;
    paused(async {
        for rights in [RIGHTS, &RIGHTS.replace("_keys", "Keys")] {
            TestServer::start().await.login(rights).await.script(SCRIPT).await;
        }
    });
}
