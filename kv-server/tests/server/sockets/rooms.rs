//! Tests subscriptions to single-partition topics (rooms), where all sockets share one reader of the topic, called a
//! feed.

use kv_client::{
    ErrorKind,
    testing::Failure,
    topics::{Cursor, Position, TopicOptions, WhenFull},
};
use kv_core::topic::{Name, Partition};
use tokio::time::{Instant, sleep};

use super::{
    client::summarize,
    support::{ADA, SECOND, TestServer, paused},
};

/// Makes every read of the message at `offset` in the test topic fail with `Unavailable`.
fn hide_message(server: &TestServer, offset: u64) {
    let key = Partition::new(&Name::new("room.7").unwrap(), 0).unwrap().message(offset);
    server.kv.fail(Failure::new(ErrorKind::Unavailable).key(key.as_bytes()).always());
}

async fn end_of_room(server: &TestServer) -> Position {
    server.room.subscribe().await.unwrap().position().clone()
}

#[test]
fn many_sockets_share_one_feed_that_outlives_them() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut sockets = Vec::new();
        for _ in 0..50 {
            sockets.push(server.follow("now").await);
        }

        server.kv.interrupt_after(20, || panic!("the sockets read the room by themselves"));
        server.publish(0..3).await;
        for socket in &mut sockets {
            socket.expect_messages(0..3).await;
        }
        server.kv.heal();
        assert_eq!(server.statistics().await.events, 150);

        drop(sockets);
        sleep(29 * SECOND).await;
        assert_eq!(server.statistics().await.feeds, 1);
    });
}

#[test]
fn each_start_works_with_and_without_a_running_feed() {
    paused(async {
        let server = TestServer::with_room().await;
        let _first = server.follow("now").await;
        server.publish(0..140).await;

        let mut readers = Vec::new();
        for (from, first) in [("now", 140), ("start", 0), ("last:50", 90), ("last:500", 0), ("offset:7", 7)] {
            for server in [&server, &server.another_server(|_| {}).await] {
                let socket = server.follow(from).await;
                assert_eq!(socket.events.front(), None, "the answer comes first");
                readers.push((socket, first));
            }
        }

        server.publish(140..141).await;
        for (mut socket, first) in readers {
            socket.expect_messages(first..141).await;
            socket.expect_quiet(1).await;
        }
    });
}

#[test]
fn a_reader_resumes_at_other_servers_even_before_its_first_message() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut position = server.login(ADA).await.subscribe("room.7", "now").await;
        for first in [0, 2, 4] {
            server.publish(first..first + 2).await;
            let mut socket = server.another_server(|_| {}).await.login(ADA).await;
            assert_eq!(socket.subscribe("room.7", &position).await, position);
            position = socket.expect_messages(first..first + 2).await;
        }
    });
}

#[test]
fn only_a_reader_before_the_buffer_reads_the_cluster_and_only_until_it_meets_the_buffer() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut first = server.follow("now").await;
        server.publish(0..10).await;
        let before = first.expect_messages(0..9).await;
        let inside = first.expect_messages(9..10).await;
        server.publish(10..1034).await;
        first.expect_messages(10..1034).await;

        server.follow(&inside).await.expect_messages(10..1034).await;
        assert_eq!(server.statistics().await.catch_ups, 0);
        let mut late = server.follow(&before).await;
        late.expect_messages(9..1034).await;

        server.publish(1034..1035).await;
        late.expect_messages(1034..1035).await;
        assert_eq!(server.statistics().await.catch_ups, 1);
    });
}

#[test]
fn a_feed_reports_an_outage_and_repeats_nothing_to_a_reader_ahead_of_it() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut waiting = server.follow("now").await;
        hide_message(&server, 0);
        server.publish(0..3).await;
        assert_eq!(summarize(&waiting.expect(r#"{"event":"trouble","position":null}"#).await), "Unavailable");

        let mut ahead = server.follow(&end_of_room(&server).await.to_string()).await;
        server.publish(3..5).await;
        server.kv.heal();
        waiting.expect_messages(0..5).await;
        ahead.expect_messages(3..5).await;
        ahead.expect_quiet(10).await;
    });
}

#[test]
fn a_reader_that_is_catching_up_survives_an_outage() {
    paused(async {
        let server = TestServer::with_room().await;
        server.publish(0..200).await;
        hide_message(&server, 150);
        let mut socket = server.follow("start").await;
        socket.listen(10 * SECOND).await;

        let received = socket.events.len();
        socket.events.retain(|event| event["event"] != "trouble");
        assert!((1..=11).contains(&(received - socket.events.len())), "it reports at most once a second");
        server.kv.heal();
        socket.expect_messages(0..200).await;
    });
}

#[test]
fn a_reader_learns_how_many_messages_it_has_missed() {
    paused(async {
        let server = TestServer::with_room().await;
        server.room.configure(&TopicOptions::default().max_messages(2).when_full(WhenFull::DropOldest)).await.unwrap();
        let mut positions = Vec::new();
        for offset in 0..10 {
            positions.push(end_of_room(&server).await.to_string());
            server.publish(offset..offset + 1).await;
        }

        // The first reader starts the feed. The other readers resume before, inside and at the start of the gap that
        // the feed itself skipped.
        for next in [3, 1, 5, 3] {
            let mut socket = server.follow(&positions[next]).await;
            socket
                .expect(&format!(r#"{{"event":"dropped","partition":0,"count":"{}","position":"*"}}"#, 8 - next))
                .await;
            socket.expect_messages(8..10).await;
        }
    });
}

#[test]
fn a_newcomer_gets_no_purged_message_from_the_buffer() {
    paused(async {
        let server = TestServer::with_room().await;
        let beginning = end_of_room(&server).await.to_string();
        let mut first = server.follow("now").await;
        server.publish(0..3).await;
        first.expect_messages(0..3).await;
        server.room.purge().await.unwrap();
        server.publish(3..4).await;

        for from in ["start", "offset:1", "last:50", "ago:1h", &beginning] {
            let mut socket = server.follow(from).await;
            socket.listen(SECOND).await;
            socket.events.retain(|event| event["event"] != "dropped");
            assert_eq!(socket.event().await["offset"], "3", "{from}");
        }
    });
}

#[test]
fn a_position_with_a_wrong_hash_is_refused_or_holds_up_nobody() {
    paused(async {
        let server = TestServer::with_room().await;
        server.publish(0..1).await;
        let mut sockets = vec![server.follow("now").await];
        let wrong = Position::new(end_of_room(&server).await.topic_id(), vec![Cursor { next: 1, last_hash: 7 }]);
        sockets[0].script(&format!(r#"subscribe {{"topic":"room.7","from":"{wrong}"}} -> HistoryLost"#)).await;

        // Once the message is purged, the cluster accepts any hash, but the feed still has the correct hash.
        server.room.purge().await.unwrap();
        for _ in 0..64 {
            sockets.push(server.follow(&wrong.to_string()).await);
        }
        let began = Instant::now();
        server.follow("start").await.expect(r#"{"event":"dropped"}"#).await;
        assert!(began.elapsed() < SECOND);

        server.publish(1..2).await;
        sockets[64].expect_messages(1..2).await;
    });
}

#[test]
fn a_recreated_topic_ends_its_old_streams() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut old = server.follow("now").await;
        server.publish(7..8).await;
        let position = old.event().await["position"].take();

        server.room.delete().await.unwrap();
        server.room.create(TopicOptions::default()).await.unwrap();
        server.publish(0..3).await;
        server.follow("start").await.expect_messages(0..3).await;

        assert_eq!(summarize(&old.expect(r#"{"event":"failed"}"#).await), "NotFound");
        old.script(&format!(r#"subscribe {{"topic":"room.7","from":{position}}} -> HistoryLost"#)).await;
        old.expect_quiet(1).await;
        assert_eq!(server.statistics().await.streams, 0);
    });
}

#[test]
fn no_event_follows_a_cancel_which_frees_the_streams_id() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut socket = server.follow("now").await;
        socket.last_id = 1;
        socket.script(r#"subscribe {"topic":"room.7"} -> Invalid"#).await;
        server.login(ADA).await.call(r#"cancel {"stream":2}"#).await;

        server.publish_padded(0..100, 2_000).await;
        socket.expect_messages(0..1).await;
        socket.call(r#"cancel {"stream":2}"#).await;
        assert!(socket.events.len() < 90, "the cancel meets a backlog");
        socket.events.clear();
        socket.call(r#"cancel {"stream":2}"#).await;
        socket.expect_quiet(10).await;

        socket.last_id = 1;
        socket.subscribe("room.7", "last:1").await;
        socket.expect_messages(99..100).await;
    });
}
