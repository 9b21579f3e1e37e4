//! Tests the socket server's limits on counts, sizes, rates and durations. Each limit must produce a clear error, leave
//! other users unaffected, and free its capacity again.

use kv_client::topics::TopicOptions;
use tokio::time::{Instant, sleep};

use super::{
    client::{DROPPED, PING, TEXT, UPGRADE, frame, request, summarize},
    support::{ADA, ALL, MOMENT, TestServer, issue, paused},
};

const GET: &str = r#"get {"key":"profile/a"}"#;
const WATCH: &str = r#"watch {"prefix":"profile/"}"#;

#[test]
fn sockets_are_limited_for_each_user_and_in_all() {
    paused(async {
        let server = TestServer::limited(|limits| limits.sockets = 18).await;
        let mut sockets = Vec::new();
        for _ in 0..16 {
            sockets.push(server.login(ADA).await);
        }
        let mut refused = server.connect().await;
        assert_eq!(refused.hello(&issue(&server.client, ADA).await).await, "Overloaded");
        assert_eq!(refused.closed().await, 1013);
        assert_eq!(server.statistics().await.sockets, 16);

        let _others = [server.login(r#"{"user":"bob"}"#).await, server.login(r#"{"user":"ada","all":true}"#).await];
        let response = server.dial().await.http(&format!("{UPGRADE}\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        assert!(response.contains("Retry-After"), "{response}");

        sockets.pop();
        assert_eq!(server.statistics().await.refusals, 2);
        server.login(ADA).await;
    });
}

#[test]
fn an_unauthenticated_socket_has_five_seconds_and_the_oldest_is_evicted() {
    paused(async {
        let server = TestServer::limited(|limits| limits.anonymous_sockets = 3).await;
        let mut known = server.login(ADA).await;
        let began = Instant::now();
        let mut oldest = server.connect().await;
        let mut pinging = server.connect().await;
        let mut unfinished = server.dial().await;

        server.login(ADA).await;
        assert_eq!(oldest.closed().await, 1013);

        pinging.expect_quiet(3).await;
        pinging.write(&frame(PING, b"")).await;
        unfinished.write(UPGRADE.as_bytes()).await;
        assert_eq!(pinging.closed().await, 1008);
        assert_eq!(unfinished.closed().await, DROPPED);
        assert_eq!(began.elapsed().as_secs(), 5);
        known.call(GET).await;
    });
}

#[test]
fn the_longest_request_depends_on_the_ticket() {
    let padded = |call: &str, bytes: usize| {
        let message = request(1, call);
        frame(TEXT, (" ".repeat(bytes - message.len()) + &message).as_bytes())
    };
    paused(async {
        let server = TestServer::start().await;
        for (rights, limit) in [(ADA, 64 << 10), (ALL, 4 << 20)] {
            let hello = format!(r#"hello {{"ticket":"{}"}}"#, issue(&server.client, rights).await);
            let mut stranger = server.connect().await;
            stranger.write(&padded(&hello, 4097)).await;
            assert_eq!(stranger.closed().await, 1009);

            let mut socket = server.connect().await;
            socket.write(&[padded(&hello, 4096), padded(GET, limit)].concat()).await;
            assert_eq!(socket.answer().await["result"]["limits"]["request_bytes"], limit);
            assert_eq!(summarize(&socket.answer().await), "ok");
            socket.write(&padded(GET, limit + 1)).await;
            assert_eq!(socket.closed().await, 1009);
        }
    });
}

#[test]
fn a_users_sockets_share_its_rates() {
    let put = format!(r#"put {{"key":"profile/ada/a","value":"{}"}}"#, "x".repeat(5_000));
    paused(async {
        // The burst allowance is 100 calls (including the two hellos), 20,000 sent bytes, or 16 times as many read
        // bytes.
        for (call, burst) in [(GET, 98), (&put, 4), (r#"get {"key":"profile/large"}"#, 8)] {
            let server = TestServer::limited(|limits| limits.user_bytes_per_sec = 10_000).await;
            server.client.put("profile/large", "x".repeat(40_000)).await.unwrap();
            let mut backend = server.login(ALL).await;
            let mut sockets = [server.login(ADA).await, server.login(ADA).await];
            for number in 0..burst {
                sockets[number % 2].call(call).await;
                backend.call(call).await;
                backend.call(call).await;
            }

            // The response to the cancel counts as read bytes, so send it before the call whose rejection states the
            // retry delay.
            sockets[0].call(r#"cancel {"stream":1}"#).await;
            let refusal = sockets[0].ask(call).await;
            assert_eq!(summarize(&refusal), "Overloaded", "{call:.40}");
            server.login(&ADA.replace("ada", "bob")).await.call(GET).await;
            assert_eq!(server.connect().await.hello(&issue(&server.client, ADA).await).await, "Overloaded");

            sleep(MOMENT * refusal["error"]["data"]["retry_after_ms"].as_u64().unwrap() as u32).await;
            sockets[1].call(call).await;
        }
    });
}

#[test]
fn a_flood_of_pings_is_read_at_ten_times_the_rate_of_calls() {
    paused(async {
        let mut socket = TestServer::limited(|limits| limits.user_calls_per_sec = 5).await.login(ADA).await;
        let began = Instant::now();
        socket.write(&frame(PING, b"").repeat(325)).await;
        socket.call(GET).await;
        assert_eq!(began.elapsed().as_secs(), 4);
    });
}

#[test]
fn a_socket_has_a_limit_of_streams() {
    paused(async {
        let server = TestServer::with_room().await;
        for (rights, limit) in [(ADA, 64), (ALL, 1024)] {
            let mut socket = server.login(rights).await;
            socket.script(r#"subscribe {"topic":"room.0"} -> NotFound"#).await;
            for _ in 0..limit {
                socket.subscribe("room.7", "now").await;
            }
            assert_eq!(summarize(&socket.ask(WATCH).await), "Overloaded");

            socket.call(r#"cancel {"stream":3}"#).await;
            socket.call(WATCH).await;
            assert_eq!(server.statistics().await.streams, limit);
        }
    });
}

#[test]
fn a_server_has_limits_of_feeds_and_unshared_streams() {
    const SCRIPT: &str = r#"
        subscribe {"topic":"room.8"} -> ok
        subscribe {"topic":"room.7"} -> Overloaded
        cancel {"stream":2} -> {}
        subscribe {"topic":"room.7"} -> ok
        subscribe {"topic":"room.7"} -> ok

        watch {"prefix":"profile/"} -> ok
        subscribe {"topic":"room.wide"} -> Overloaded
        cancel {"stream":7} -> {}
        subscribe {"topic":"room.wide"} -> ok
        watch {"prefix":"profile/"} -> Overloaded
    "#;
    paused(async {
        let server = TestServer::limited(|limits| {
            limits.feeds = 1;
            limits.unshared_streams = 1;
        });
        let server = server.await;
        for (name, partitions) in [("room.8", 1), ("room.wide", 2)] {
            server.client.topic(name).create(TopicOptions::default().partitions(partitions)).await.unwrap();
        }
        server.login(ADA).await.script(SCRIPT).await;
    });
}

#[test]
fn a_user_leaves_unshared_streams_to_others() {
    paused(async {
        let server = TestServer::limited(|limits| limits.user_calls_per_sec = 1000).await;
        let mut sockets = [server.login(ADA).await, server.login(ADA).await];
        for number in 0..128 {
            sockets[number % 2].call(WATCH).await;
        }
        let mut third = server.login(ADA).await;
        assert_eq!(summarize(&third.ask(WATCH).await), "Overloaded");
        server.login(&ADA.replace("ada", "bob")).await.call(WATCH).await;

        drop(sockets);
        assert_eq!(server.statistics().await.unshared_streams, 0);
        third.call(WATCH).await;
    });
}

#[test]
fn pongs_keep_a_socket_and_silent_or_blocked_ones_are_closed() {
    paused(async {
        let server = TestServer::with_room().await;
        // A page in a background tab runs no timers, but its browser answers pings.
        let mut background = server.login(ADA).await;
        let mut silent = server.login(ADA).await;
        let mut blocked = server.follow("now").await;
        server.publish_padded(0..10, 10_000).await;

        background.expect_quiet(59).await;
        blocked.send(GET).await;
        assert_eq!(server.statistics().await.sockets, 3);
        background.expect_quiet(17).await;
        assert_eq!(server.statistics().await.sockets, 1);
        assert_eq!(silent.closed().await, 1001);
        assert_eq!(blocked.closed().await, DROPPED);

        background.expect_quiet(75).await;
        assert_eq!(background.count("beat"), 10);
    });
}
