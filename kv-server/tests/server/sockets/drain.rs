//! Tests that a draining socket server moves its clients away gradually, and responds to all their calls.

use std::time::Duration;

use tokio::{
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep},
};

use super::{
    client::{UPGRADE, summarize},
    slow_cluster::{SLOW_PUT, slow_server},
    support::{ADA, MOMENT, SECOND, TestServer, issue, paused},
};

async fn drain(server: &TestServer, within: Duration) -> JoinHandle<()> {
    let service = server.service.clone();
    let drain = spawn_local(async move { service.drain(within).await });
    sleep(MOMENT).await;
    drain
}

#[test]
fn sockets_are_asked_to_leave_at_different_times_and_are_served_meanwhile() {
    paused(async {
        let server = TestServer::with_room().await;
        let mut sockets = Vec::new();
        for _ in 0..40 {
            sockets.push(server.follow("now").await);
        }
        assert!(server.service.is_ready());

        let began = Instant::now();
        let drain = drain(&server, 20 * SECOND).await;
        assert!(!server.service.is_ready());
        assert!(server.dial().await.http(&format!("{UPGRADE}\r\n")).await.starts_with("HTTP/1.1 503"));

        sleep(9 * SECOND).await;
        sockets[0].call(r#"publish {"topic":"room.7","value":"0"}"#).await;
        let mut asked = 0;
        for socket in &mut sockets {
            socket.expect_messages(0..1).await;
            asked += socket.count("leave");
        }
        assert!((1..40).contains(&asked), "{asked}");

        for socket in &mut sockets {
            assert_eq!(socket.closed().await, 1012);
            assert_eq!(socket.count("leave"), 1);
        }
        sleep(MOMENT).await;
        assert!(drain.is_finished());
        assert!(began.elapsed() < 31 * SECOND);
    });
}

#[test]
fn open_calls_are_answered_and_late_ones_are_refused() {
    paused(async {
        let server = slow_server().await;
        let mut socket = server.login(ADA).await;
        let drain = drain(&server, Duration::ZERO).await;
        socket.expect_quiet(9).await;
        socket.send(SLOW_PUT).await;

        socket.expect_quiet(2).await;
        assert_eq!(summarize(&socket.ask(SLOW_PUT).await), "Unavailable");
        assert!(!drain.is_finished());
        assert_eq!(summarize(&socket.answer().await), "Timeout Unknown");
        assert_eq!(socket.closed().await, 1012);
    });
}

#[test]
fn a_drain_ends_in_spite_of_blocked_silent_and_late_sockets() {
    paused(async {
        let server = TestServer::with_room().await;
        let _blocked = server.follow("now").await;
        server.publish_padded(0..10, 10_000).await;
        let _silent = server.dial().await;
        let mut late = server.connect().await;

        let drain = drain(&server, SECOND).await;
        assert_eq!(late.hello(&issue(&server.client, ADA).await).await, "ok");
        // A blocked socket gets 10 s to disconnect, and another 5 s to receive its last frames.
        sleep(17 * SECOND).await;
        assert!(drain.is_finished());
        assert_eq!(late.closed().await, 1012);
    });
}

#[test]
fn a_stream_that_is_still_opening_is_answered() {
    paused(async {
        let server = slow_server().await;
        let mut socket = server.login(ADA).await;
        let _drain = drain(&server, Duration::ZERO).await;
        socket.expect_quiet(9).await;

        assert_eq!(summarize(&socket.ask(r#"subscribe {"topic":"room.7"}"#).await), "Overloaded");
        assert_eq!(socket.closed().await, 1012);
    });
}
