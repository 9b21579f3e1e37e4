//! Tests publishing over WebSockets: sender attribution, ordering and retries.

use kv_client::{ErrorKind, Outcome, testing::Failure, topics::TopicOptions};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    client::{Socket, summarize, text},
    support::{ADA, ALL, SECOND, TestServer, paused},
};

const FIRST: &str = r#"publish {"topic":"room.7","value":"1","id":"x"}"#;
const RESEND: &str = r#"publish {"topic":"room.7","value":"1","id":"x","resend":true}"#;

#[test]
fn the_key_names_the_sender_unless_a_backend_sets_it() {
    const CALLS: &str = r#"
        publish {"topic":"room.7","value":"late","delay":"9s"} -> {"partition":0,"offset":"*","duplicate":false,"delayed":true}
        publish {"topic":"room.7","value":"2","key":"bob"} -> ok
        publish {"topic":"room.7","value64":"/w==","key":""} -> ok
    "#;
    const EVENTS: &str = r#"
        {"event":"message","stream":2,"partition":0,"offset":"0","key":"ada","value":"1","time_ms":"N","position":"*"}
        {"key":"bob","value":"2"}
        {"key":null,"value":null,"value64":"/w=="}
        {"key":"backend","value":"late"}
    "#;
    paused(async {
        let server = TestServer::with_room().await;
        let mut ada = server.login(ADA).await;
        ada.subscribe("room.7", "now").await;
        ada.call(FIRST).await;

        let began = Instant::now();
        server.login(ALL).await.script(CALLS).await;
        ada.expect(EVENTS).await;
        assert_eq!(began.elapsed().as_secs(), 9);
    });
}

#[test]
fn no_id_suppresses_the_message_of_another_user() {
    paused(async {
        let server = TestServer::with_room().await;
        server.room.publish("1").key("ada").id("mx").await.unwrap();

        // Some of these pairs would collide if the user and the id were simply concatenated.
        for (user, id) in [("ada", "mx"), ("bob", "mx"), ("adam", "x"), ("ada", "m:x"), ("ada:m", "x")] {
            let mut socket = server.login(&ADA.replace("ada", user)).await;
            for is_duplicate in [false, true] {
                assert_eq!(socket.call(&FIRST.replace('x', id)).await["duplicate"], is_duplicate, "{user} {id}");
            }
        }
    });
}

#[test]
fn a_resend_to_another_server_stores_the_message_once() {
    paused(async {
        for was_stored in [false, true] {
            let server = TestServer::with_room().await;
            let lost = Failure::new(ErrorKind::Timeout).transactions().outcome(Outcome::Unknown);
            server.kv.fail(if was_stored { lost.after_the_fact() } else { lost });
            server.login(ADA).await.script(&format!("{FIRST} -> Timeout Unknown")).await;

            let second = server.another_server(|_| {}).await;
            let published = second.login(ADA).await.call(RESEND).await;
            assert_eq!(published["offset"], "0");
            assert_eq!(published["duplicate"], was_stored);
        }
    });
}

#[test]
fn a_resend_is_unknown_if_the_topic_may_have_forgotten_its_id() {
    paused(async {
        let server = TestServer::with_room().await;
        let room = &server.room;
        let mut socket = server.login(ADA).await;
        room.configure(&TopicOptions::default().dedup_window(120 * SECOND)).await.unwrap();
        socket.call(RESEND).await;

        room.configure(&TopicOptions::default().dedup_window(119 * SECOND)).await.unwrap();
        let answer = socket.ask(&RESEND.replace('x', "y")).await;
        assert_eq!(answer["error"]["data"]["outcome"], "Unknown", "{answer}");
        assert_eq!(room.describe().await.unwrap().messages(), 1);
    });
}

/// Publishes a batch to the topic `room.7`. Returns one string per message: `PARTITION/OFFSET` if the message was
/// stored, a summary of the error if it failed, or `untried` if the server did not attempt it.
async fn send_batch(socket: &mut Socket, mut params: Value) -> Vec<String> {
    params["topic"] = "room.7".into();
    let describe = |answer: &Value| match answer.get("result") {
        Some(place) => format!("{}/{}", place["partition"], text(&place["offset"])),
        None if answer.is_null() => "untried".to_owned(),
        None => summarize(answer),
    };
    socket.call(&format!("publish_batch {params}")).await["answers"].as_array().unwrap().iter().map(describe).collect()
}

#[test]
fn a_batch_that_fails_in_one_partition_is_resent_whole_or_in_part_and_stored_once() {
    paused(async {
        let server = TestServer::start().await;
        server.room.create(TopicOptions::default().partitions(2)).await.unwrap();
        let mut socket = server.login(ALL).await;
        let messages = [0, 1, 2, 3].map(|number| json!({"value": "v", "spread": number}));

        server.kv.fail(Failure::new(ErrorKind::Timeout).transactions().outcome(Outcome::Unknown).after_the_fact());
        let first = send_batch(&mut socket, json!({"id": "x", "messages": messages})).await;
        assert_eq!(first, ["Timeout Unknown", "1/0", "Timeout Unknown", "1/1"]);

        let part = json!({"id": "x", "resend": true, "messages": [messages[0], messages[2]]});
        assert_eq!(send_batch(&mut socket, part).await, ["0/0", "0/1"]);
        let whole = json!({"id": "x", "resend": true, "messages": messages});
        assert_eq!(send_batch(&mut socket, whole).await, ["0/0", "1/0", "0/1", "1/1"]);
        assert_eq!(server.room.describe().await.unwrap().messages(), 4);
    });
}

#[test]
fn a_resent_batch_that_exceeds_the_limits_is_unknown_because_its_first_attempt_may_still_fit() {
    paused(async {
        let server = TestServer::start().await;
        server.room.create(TopicOptions::default().max_messages(1)).await.unwrap();
        let mut socket = server.login(ADA).await;
        let messages = [json!({"value": "1"}), json!({"value": "2"})];

        let first = json!({"id": "x", "messages": messages});
        assert_eq!(send_batch(&mut socket, first).await, ["untried"; 2]);
        let resend = json!({"id": "x", "resend": true, "messages": messages});
        assert_eq!(send_batch(&mut socket, resend).await, ["Invalid Unknown"; 2]);
    });
}

#[test]
fn no_message_of_a_batch_overtakes_one_that_has_failed() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut socket = server.login(ADA).await;
        let batch = json!({"messages": [{"value": "1", "id": "x"}, {"value": "2", "id": "y"}]});

        server.kv.fail(Failure::new(ErrorKind::Timeout).transactions().outcome(Outcome::Unknown));
        assert_eq!(send_batch(&mut socket, batch.clone()).await, ["Timeout Unknown", "untried"]);
        assert_eq!(send_batch(&mut socket, batch).await, ["0/0", "0/1"]);
        assert_eq!(socket.call(RESEND).await["duplicate"], true);
    });
}

#[test]
fn each_message_of_a_batch_counts_for_the_users_rate() {
    paused(async {
        let server = TestServer::limited(|limits| limits.user_calls_per_sec = 10).await;
        let mut socket = server.login(ADA).await;
        for count in [0, 33] {
            let params = json!({"topic": "room.7", "messages": vec![json!({"value": "1"}); count]});
            socket.script(&format!("publish_batch {params} -> Invalid")).await;
        }

        send_batch(&mut socket, json!({"id": "x", "messages": vec![json!({"value": "1"}); 32]})).await;
        socket.script(&format!("{FIRST} -> Overloaded")).await;
    });
}
