//! Tests the socket server with slow readers, large messages and a limited memory budget.

use kv_client::topics::TopicOptions;
use tokio::time::{Instant, sleep};

use super::{
    client::{TEXT, UPGRADE, frame, summarize, text},
    support::{ADA, ALL, MOMENT, PIPE_BYTES, SECOND, TestServer, paused},
};

const BUDGET: usize = 256 * 1024;

#[test]
fn a_blocked_reader_delays_nobody_has_no_queue_and_loses_nothing() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut blocked = server.follow("now").await;
        let mut quick = server.follow("now").await;
        let began = Instant::now();
        for first in (0..300).step_by(50) {
            server.publish_padded(first..first + 50, 5_000).await;
            quick.expect_messages(first..first + 50).await;
        }
        assert!(began.elapsed() < MOMENT);

        let before = server.statistics().await;
        assert_eq!(before.blocked_sockets, 1);
        assert!(before.memory_bytes < (1 << 20) + PIPE_BYTES, "{before:?}");
        blocked.send(r#"get {"key":"profile/a"}"#).await;
        assert_eq!(server.statistics().await.calls, before.calls, "a blocked socket is not read");

        blocked.answer().await;
        assert!(blocked.events.len() < 50, "an answer does not wait for the backlog");
        blocked.expect_messages(0..300).await;
        assert!((15_000..16_500).contains(&blocked.longest_message_bytes), "events come in batches of 16 KiB");
    });
}

#[test]
fn blocked_readers_hold_no_turn_to_catch_up() {
    paused(async {
        let server = TestServer::with_room().await;
        server.publish_padded(0..5, 9_000).await;
        let mut sockets = vec![server.follow("now").await];
        for _ in 0..65 {
            sockets.push(server.follow("start").await);
        }
        assert_eq!(server.statistics().await.blocked_sockets, 65);

        let began = Instant::now();
        server.follow("start").await.expect_messages(0..5).await;
        assert!(began.elapsed() < MOMENT);
    });
}

#[test]
fn the_largest_message_arrives_without_a_reconnect() {
    paused(async {
        let server = TestServer::with_room().await;
        let small = server.another_server(|limits| limits.memory_bytes = BUDGET).await;
        let early = [server.follow("now").await, small.follow("now").await];
        let value = "x".repeat((1 << 20) - 16);
        server.login(ALL).await.call(&format!(r#"publish {{"topic":"room.7","key":"","value":"{value}"}}"#)).await;
        server.publish(1..2).await;

        for mut socket in early.into_iter().chain([server.follow("start").await]) {
            assert!(text(&socket.event().await["value"]) == value);
            socket.expect_messages(1..2).await;
        }
    });
}

#[test]
fn feeds_shrink_before_a_socket_suffers() {
    paused(async {
        let server = TestServer::limited(|limits| limits.memory_bytes = BUDGET).await;
        let mut socket = server.login(ADA).await;
        for name in ["room.1", "room.2", "room.3", "room.4"] {
            let room = server.client.topic(name);
            room.create(TopicOptions::default()).await.unwrap();
            socket.subscribe(name, "now").await;
            for offset in 0..20 {
                room.publish(format!("{offset:<5000}")).await.unwrap();
                socket.expect_messages(offset..offset + 1).await;
            }
            socket.expect_quiet(1).await;
            assert!(server.statistics().await.memory_bytes <= BUDGET / 2);
        }
    });
}

#[test]
fn full_memory_refuses_work_and_then_closes_the_socket_that_was_blocked_longest() {
    paused(async {
        let server = TestServer::limited(|limits| limits.memory_bytes = BUDGET).await;
        let mut idle = server.login(ADA).await;
        let mut blocked = Vec::new();
        for _ in 0..3 {
            server.client.put("profile/a", "x".repeat(100_000)).await.unwrap();
            let mut socket = server.login(ADA).await;
            socket.send(r#"get {"key":"profile/a"}"#).await;
            blocked.push(socket);
            sleep(MOMENT).await;
        }

        idle.script(r#"get {"key":"profile/b"} -> Overloaded"#).await;
        assert!(server.dial().await.http(&format!("{UPGRADE}\r\n")).await.starts_with("HTTP/1.1 503"));

        idle.expect_quiet(3).await;
        idle.script(r#"get {"key":"profile/b"} -> null"#).await;
        assert_eq!(server.statistics().await.blocked_sockets, 1);
        blocked[2].answer().await;
    });
}

#[test]
fn an_unfinished_request_counts_for_the_budget() {
    paused(async {
        let server = TestServer::limited(|limits| limits.memory_bytes = BUDGET).await;
        let mut idle = server.login(ADA).await;
        let mut greedy = server.login(ALL).await;
        greedy.write(&frame(TEXT, &vec![b' '; 2 * BUDGET])[..BUDGET]).await;

        greedy.listen(14 * SECOND).await;
        assert_eq!(greedy.close_code, Some(1013));
        idle.expect_quiet(1).await;
    });
}

#[test]
fn reads_that_were_admitted_together_stay_within_the_budget() {
    paused(async {
        let server = TestServer::limited(|limits| limits.memory_bytes = BUDGET).await;
        server.client.put("profile/a", "x".repeat(100_000)).await.unwrap();
        server.publish_padded(0..1, 100_000).await;

        for read in [r#"get {"key":"profile/a"}"#, r#"scan {"prefix":"profile/"}"#, r#"history {"topic":"room.7"}"#] {
            let mut socket = server.login(ADA).await;
            for _ in 0..8 {
                socket.send(read).await;
            }
            assert!(server.statistics().await.memory_bytes < BUDGET + 110_000, "{read}");

            for _ in 0..8 {
                assert_eq!(summarize(&socket.answer().await), "ok");
            }
            assert_eq!(socket.count("beat"), 8, "each long answer is announced");
        }
    });
}
