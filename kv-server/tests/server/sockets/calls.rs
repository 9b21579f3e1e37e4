//! Tests every WebSocket call on keys and topics, with its parameters and errors.

use kv_client::{
    ErrorKind,
    testing::Failure,
    topics::{TopicOptions, WhenFull},
};
use serde_json::json;

use super::{
    client::{lines, summarize, text},
    support::{ADA, ALL, SECOND, TestServer, paused},
};

#[test]
fn keys_are_read_and_written() {
    // Storing the ticket used revision 1.
    const SCRIPT: &str = r#"
        get {"key":"a"} -> null
        put {"key":"a","value":"ä \"1\"\n","if_revision":"0"} -> {"revision":"2"}
        put {"key":"a","value":"2","if_revision":"0"} -> Conflict
        get {"key":"a","consistency":"stale","timeout":"60s"} -> {"key":"a","value":"ä \"1\"\n","revision":"2"}
        put {"key":"a","value":"2","if_revision":"2","ttl":"30s"} -> {"revision":"3"}
        put {"key":"a","value":"","keep_ttl":true} -> {"revision":"4"}
        get {"key":"a","with_ttl":true} -> {"key":"a","value":"","revision":"4","ttl_ms":30000}

        renew {"key":"a","ttl":"500ms","if_revision":"4"} -> {"revision":"4"}
        renew {"key":"a","ttl":"1h","if_revision":"3"} -> Conflict
        get {"key":"a","with_ttl":true} -> {"key":"a","value":"","revision":"4","ttl_ms":500}
        renew {"key":"a","ttl":"none"} -> {"revision":"4"}
        get {"key":"a","with_ttl":true} -> {"key":"a","value":"","revision":"4"}

        delete {"key":"a","if_revision":"3"} -> Conflict
        delete {"key":"a","if_revision":"0"} -> Conflict
        delete {"key":"a","if_revision":"4"} -> {"revision":"5"}
        delete {"key":"a"} -> {"revision":"0"}
        renew {"key":"a","ttl":"1h"} -> Conflict

        increment {"key":"n","by":"9223372036854775807","ttl":"1s"} -> {"value":"9223372036854775807"}
        increment {"key":"n","by":"-9223372036854775808"} -> {"value":"-1"}
        get {"key":"n","with_ttl":true} -> {"key":"n","value":"-1","revision":"7","ttl_ms":1000}

        put {"key64":"/w==","value":"\u0000"} -> ok
        get {"key64":"/w=="} -> {"key64":"/w==","value64":"AA==","revision":"8"}
        put {"key":"b","value64":"aGk="} -> ok
        get {"key64":"Yg=="} -> {"key":"b","value":"hi","revision":"9"}

        scan {"to":"n"} -> {"entries":[{"key":"b","value":"hi","revision":"9"}],"more":false}
        scan {"limit":1,"keys_only":true} -> {"entries":[{"key":"b","revision":"9"}],"more":true}
    "#;
    paused(async { TestServer::start().await.login(ALL).await.script(SCRIPT).await });
}

#[test]
fn transactions_apply_all_or_nothing() {
    const SCRIPT: &str = r#"
        transact {"put":[{"key":"a","value":"1","ttl":"1s"},{"key":"b","value":"2"}]} -> ok
        transact {"require":[{"key":"a","revision":"0"}],"delete":[{"key":"b"}]} -> Conflict
        transact {"delete":[{"key":"b"}],"publish":[{"topic":"t","value":"lost"}]} -> NotFound
        transact {"get":[{"key":"b"},{"key":"c"}]} -> {"revisions":[],"reads":[{"value":"2","revision":"3"},null],"published":null}
        transact {"delete":[{"key":"c"}],"put":[{"key":"a","value":"3","keep_ttl":true}]} -> {"revisions":["4","0"],"reads":[],"published":null}
        get {"key":"a","with_ttl":true} -> {"key":"a","value":"3","revision":"4","ttl_ms":1000}

        create_topic {"topic":"t"} -> {}
        transact {"increment":[{"key":"b","by":"5"}],"publish":[{"topic":"t","value":"v","key":"k"}]} -> ok
        get {"key":"b"} -> {"key":"b","value":"7","revision":"*"}
        history {"topic":"t"} -> {"messages":[{"partition":0,"offset":"0","key":"k","value":"v","time_ms":"N"}]}
    "#;
    paused(async { TestServer::start().await.login(ALL).await.script(SCRIPT).await });
}

#[test]
fn a_rejected_write_is_named_and_changes_nothing() {
    paused(async {
        let server = TestServer::start().await;
        let mut socket = server.login(ALL).await;
        socket.script(r#"increment {"key":"n","by":"2","at_most":"2"} -> {"value":"2"}"#).await;
        let before = server.entries().await;

        let violated = json!({"kind": "Conflict", "outcome": "NotApplied", "key": "n", "value": "2"});
        let overflow = json!({"kind": "Invalid", "outcome": "NotApplied", "key": "n"});
        let absent = json!({"kind": "Conflict", "outcome": "NotApplied", "key": "a", "current": "0"});
        for (method, step, expected) in [
            ("increment", r#"{"key":"n","by":"1","at_most":"2"}"#, &violated),
            ("increment", r#"{"key":"n","by":"-3","at_least":"0"}"#, &violated),
            ("increment", r#"{"key":"n","by":"9223372036854775807"}"#, &overflow),
            ("put", r#"{"key":"a","value":"","keep_ttl":true}"#, &absent),
        ] {
            for call in [format!("{method} {step}"), format!(r#"transact {{"{method}":[{step}]}}"#)] {
                assert_eq!(&socket.ask(&call).await["error"]["data"], expected, "{call}");
            }
        }
        assert_eq!(server.entries().await, before);
    });
}

#[test]
fn topics_are_created_described_and_deleted() {
    const SCRIPT: &str = r#"
        create_topic {"topic":"t","max_messages":"1"} -> {}
        create_topic {"topic":"t"} -> Conflict
        publish {"topic":"t","value":"1"} -> {"partition":0,"offset":"0","duplicate":false,"delayed":false}
        publish {"topic":"t","value":"2"} -> Full
        delete_topic {"topic":"t"} -> {}

        describe_topic {"topic":"t"} -> NotFound
        publish {"topic":"t","value":"3"} -> NotFound
        subscribe {"topic":"t"} -> NotFound
        history {"topic":"t"} -> NotFound

        create_topic {"topic":"q","partitions":2,"queue":true,"ordered":true,"groups":["g"],"max_attempts":"3"} -> {}
        create_topic {"topic":"l","max_bytes":"1MiB","max_age":"1h","when_full":"drop-oldest","backoff":"1s..2s"} -> {}
    "#;
    paused(async {
        let server = TestServer::start().await;
        let mut socket = server.login(ALL).await;
        socket.script(SCRIPT).await;

        let queue = TopicOptions::queue().partitions(2).ordered().group("g").max_attempts(3);
        let limited = TopicOptions::default().max_bytes(1 << 20).max_age(3600 * SECOND);
        let limited = limited.when_full(WhenFull::DropOldest).backoff(SECOND, 2 * SECOND);
        for (name, options) in [("q", queue), ("l", limited)] {
            assert_eq!(server.client.topic(name).describe().await.unwrap().options, options);
        }

        let described = socket.call(r#"describe_topic {"topic":"l"}"#).await.to_string();
        for field in [r#""max_bytes":"1048576""#, r#""max_age_ms":3600000"#, r#""max_attempts":10"#] {
            assert!(described.contains(field), "{described}");
        }
    });
}

#[test]
fn scans_resume_after_their_last_key() {
    paused(async {
        let server = TestServer::start().await;
        for key in ["a", "k1", "k2", "k3", "k4", "k5", "z"] {
            server.client.put(key, "x".repeat(400_000)).await.unwrap();
        }

        let mut socket = server.login(ALL).await;
        for (range, expected) in [
            (r#""prefix":"k""#, "k1 k2 k3 k4 k5"),
            (r#""prefix":"k","limit":2,"reverse":true,"keys_only":true"#, "k5 k4 k3 k2 k1"),
            (r#""from":"k2","to":"k5","limit":1,"keys_only":true"#, "k2 k3 k4"),
            (r#""prefix":"k","from":"k4","keys_only":true"#, "k4 k5"),
            (r#""prefix":"none""#, ""),
        ] {
            let mut keys = Vec::new();
            loop {
                let after = keys.last().map_or_default(|key| format!(r#","after":"{key}""#));
                let page = socket.call(&format!("scan {{{range}{after}}}")).await;
                keys.extend(page["entries"].as_array().unwrap().iter().map(|entry| text(&entry["key"]).to_owned()));
                if page["more"] == false || keys.len() > 7 {
                    break;
                }
            }
            assert_eq!(keys.join(" "), expected, "{range}");
        }
        assert!(socket.longest_message_bytes < 1_500_000, "a page ends with the entry that fills 1 MiB");
    });
}

#[test]
fn history_pages_backwards() {
    paused(async {
        let server = TestServer::with_room().await;
        server.publish(0..200).await;

        let mut socket = server.login(ADA).await;
        for (options, offsets) in [
            ("", 150..200),
            (r#","partition":0,"limit":128"#, 72..200),
            (r#","before":"150","limit":3"#, 147..150),
            (r#","before":"18446744073709551615","limit":1"#, 199..200),
            (r#","before":"2""#, 0..2),
            (r#","before":"0""#, 0..0),
        ] {
            let page = socket.call(&format!(r#"history {{"topic":"room.7"{options}}}"#)).await;
            let messages = page["messages"].as_array().unwrap();
            assert_eq!(messages.len(), offsets.len(), "{options}");
            for (message, offset) in messages.iter().zip(offsets) {
                assert_eq!(message["value"], offset.to_string());
            }
        }
    });
}

const INVALID_CALLS: &str = r#"
    get {}
    get {"key":""}
    get {"key":7}
    get {"key":"a","key64":"YQ=="}
    get {"key64":"not base64"}
    get {"key":"a","consistency":"eventual"}
    get {"key":"a","timeout":"61s"}
    get {"key":"a","timeout":5}

    put {"key":"a"}
    put {"key":"a","value":"1","ifRevision":"1"}
    put {"key":"a","value":"1","if_revision":null}
    put {"key":"a","value":"1","if_revision":0}
    put {"key":"a","value":"1","if_revision":""}
    put {"key":"a","value":"1","if_revision":"-1"}
    put {"key":"a","value":"1","if_revision":"18446744073709551616"}
    put {"key":"a","value":"1","ttl":"1s","keep_ttl":true}
    put {"key":"a","value":"1","ttl":"0s"}
    put {"key":"a","value":"1","ttl":"99999999999999999999h"}
    delete {"key":"a","if_revision":null}
    increment {"key":"a","by":1}
    increment {"key":"a","by":"1.5"}
    increment {"key":"a","at_least":"0"}
    increment {"key":"a","by":"-1","at_least":0}
    increment {"key":"a","by":"-1","at_least":null}
    increment {"key":"a","by":"1","at_least":"2","at_most":"1"}
    put {"key":"a","value":"1","at_most":"0"}
    renew {"key":"a"}

    scan {"limit":0}
    scan {"limit":1001}
    watch {"key":"a","prefix":"a"}
    watch {"prefix":"a","after":"no token"}
    transact {"put":[{"key":"a","value":"1","if_revision":"1"}]}
    transact {"put":[{"key":"a","value":"1"}],"require":null}
    transact {"put":[{"key":"a","value":"1"}],"require":[{"key":"a"}]}
    transact {"put":[{"key":"a","value":"1"},null]}

    create_topic {"topic":"a/b"}
    create_topic {"topic":"t","partitions":0}
    create_topic {"topic":"t","partitions":4294967297}
    create_topic {"topic":"t","when_full":"explode"}
    create_topic {"topic":"t","retention":"1h"}
    delete_topic {"topic":"room.7","if_empty":true}
    publish {"topic":"room.7"}
    publish {"topic":"room.7","value":"1","id":""}
    publish {"topic":"room.7","value":"1","resend":true}
    subscribe {"topic":"room.7","from":"yesterday"}
    subscribe {"topic":"room.7","from":null}
    subscribe {"topic":"room.7","from":"offset:1"}
    history {"topic":"room.7","limit":0}
    history {"topic":"room.7","limit":129}
    history {"topic":"room.7","partition":1}
    cancel {}
"#;

#[test]
fn invalid_parameters_are_refused_without_an_effect() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut socket = server.login(ALL).await;
        let before = server.entries().await;

        for call in lines(INVALID_CALLS) {
            let answer = socket.ask(call).await;
            assert_eq!(summarize(&answer), "Invalid", "{call}");
            assert_eq!(answer["error"]["code"], -32602, "{call}");
        }
        assert_eq!(server.entries().await, before);
    });
}

#[test]
fn errors_keep_their_kind_outcome_and_details() {
    paused(async {
        let server = TestServer::start().await;
        let mut socket = server.login(ALL).await;

        server.kv.fail(Failure::new(ErrorKind::Unavailable).increments());
        socket.script(r#"increment {"key":"n","by":"1"} -> Unavailable"#).await;
        server.kv.fail(Failure::new(ErrorKind::Timeout).increments().after_the_fact());
        socket.script(r#"increment {"key":"n","by":"1"} -> Timeout Unknown"#).await;
        socket.script(r#"get {"key":"n"} -> {"key":"n","value":"1","revision":"2"}"#).await;

        let absent = socket.ask(r#"delete {"key":"a","if_revision":"9"}"#).await;
        assert_eq!(absent["error"]["code"], -32000);
        assert_eq!(absent["error"]["data"]["current"], "0");

        let unmet = socket.ask(r#"transact {"require":[{"key":"n","revision":"9"}],"delete":[{"key":"a"}]}"#).await;
        assert_eq!(unmet["error"]["data"]["current"], "2");
        assert_eq!(unmet["error"]["data"]["key"], "n");
    });
}

#[test]
fn only_a_backend_sees_the_clusters_own_text_for_an_outage() {
    paused(async {
        let server = TestServer::with_room().await;
        for rights in [ADA, ALL] {
            let mut socket = server.login(rights).await;
            socket.subscribe("room.7", "now").await;
            server.publish(0..1).await;
            server.kv.fail(Failure::new(ErrorKind::Unavailable).always());

            for report in [socket.ask(r#"get {"key":"profile/a"}"#).await, socket.event().await] {
                assert_eq!(summarize(&report), "Unavailable");
                assert_eq!(report.to_string().contains("a planned failure"), rights == ALL, "{report}");
            }
            server.kv.heal();
        }
    });
}
