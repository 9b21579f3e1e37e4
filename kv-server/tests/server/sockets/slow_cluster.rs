//! Tests calls that stay in flight, and ticket handling without a watch. `MemoryKv` responds immediately, so a slow
//! `Relay` stands in for the cluster.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kv_client::{Client, Relay, testing::MemoryKv};
use kv_core::error::{Error, ErrorKind};
use kv_proto::v1::{self, op::Operation, result::Result as Answer};
use tokio::time::{Instant, sleep};

use super::{
    client::summarize,
    support::{ADA, ALL, MOMENT, SECOND, TestServer, issue, key_of, paused},
    tickets::login_for,
};

pub(super) const SLOW_PUT: &str = r#"put {"key":"profile/ada/a","value":"1","timeout":"30s"}"#;

/// A fake cluster that responds slowly. `GetTtl` calls, which the WebSocket server uses to look up login tickets,
/// succeed after one second. Plain gets fail after at most two seconds. All other calls time out at their deadline, so
/// no watch ever starts.
#[derive(Debug)]
pub(super) struct SlowCluster(pub(super) Client);

impl Relay for SlowCluster {
    fn call(&self, call: Operation, time: Duration) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            match call {
                Operation::GetTtl(get) => {
                    let found = self.0.ttl(get.key).await.unwrap();
                    let ttl_ms = found.as_ref().and_then(|found| found.ttl).map(|ttl| ttl.as_millis() as u64);
                    let entry = found.map(|found| v1::Entry { value: found.value, revision: found.revision.0 });
                    sleep(SECOND).await;
                    Ok(Answer::GetTtl(v1::GetTtlResponse { entry, ttl_ms }))
                }
                Operation::Get(_) => {
                    sleep(time.min(2 * SECOND)).await;
                    Err(Error::not_applied(ErrorKind::Overloaded, "node 7 is busy"))
                }
                _ => {
                    sleep(time).await;
                    Err(Error::unknown(ErrorKind::Timeout, "no answer"))
                }
            }
        })
    }
}

pub(super) async fn slow_server() -> TestServer {
    let kv = MemoryKv::new();
    TestServer::on(&kv, Client::relayed(SlowCluster(kv.client()), 5 * SECOND), |_| {}).await
}

#[test]
fn a_socket_has_a_limit_of_open_calls_which_end_at_their_timeout() {
    paused(async {
        let server = slow_server().await;
        for (rights, limit) in [(ADA, 64), (ALL, 1024)] {
            let mut socket = server.login(rights).await;
            let began = Instant::now();
            for _ in 0..limit {
                socket.send(SLOW_PUT).await;
            }
            assert_eq!(summarize(&socket.ask(SLOW_PUT).await), "Overloaded");
            socket.call(r#"cancel {"stream":1}"#).await;

            for _ in 0..limit {
                assert_eq!(summarize(&socket.answer().await), "Timeout Unknown");
            }
            assert_eq!(began.elapsed().as_secs(), 30);
            socket.send(SLOW_PUT).await;
            socket.expect_quiet(1).await;
        }
    });
}

#[test]
fn a_call_that_is_cut_off_says_whether_it_may_have_had_an_effect() {
    const SCRIPT: &str = r#"
        subscribe {"topic":"t","timeout":"1s"} -> Timeout
        history {"topic":"t","timeout":"1s"} -> Timeout
        describe_topic {"topic":"t","timeout":"1s"} -> Timeout
        create_topic {"topic":"t","timeout":"1s"} -> Timeout Unknown
        delete_topic {"topic":"t","timeout":"1s"} -> Timeout Unknown
        publish {"topic":"t","value":"1","id":"x"} -> Overloaded
        publish {"topic":"t","value":"1","id":"x","resend":true} -> Overloaded Unknown
    "#;
    paused(async { slow_server().await.login(ALL).await.script(SCRIPT).await });
}

#[test]
fn publishes_to_one_topic_run_one_at_a_time() {
    paused(async {
        let mut socket = slow_server().await.login(ALL).await;
        let began = Instant::now();
        for (topic, timeout) in [("a", "9s"), ("a", "1s"), ("a", "9s"), ("a", "9s"), ("b", "9s")] {
            socket.send(&format!(r#"publish {{"topic":"{topic}","value":"1","timeout":"{timeout}"}}"#)).await;
        }

        let mut seconds = [0; 5];
        for _ in 0..5 {
            let id = socket.answer().await["id"].as_u64().unwrap();
            seconds[id as usize - 2] = began.elapsed().as_secs();
        }
        assert_eq!(seconds, [2, 1, 4, 6, 2]);
    });
}

#[test]
fn a_stream_that_is_cancelled_while_it_opens_gets_one_error() {
    paused(async {
        let mut socket = slow_server().await.login(ADA).await;
        socket.send(r#"subscribe {"topic":"room.7"}"#).await;
        socket.expect_quiet(1).await;
        socket.call(r#"cancel {"stream":2}"#).await;
        assert_eq!(summarize(&socket.answer().await), "Invalid");
        socket.expect_quiet(10).await;
    });
}

#[test]
fn tickets_expire_and_are_revoked_without_a_watch() {
    paused(async {
        let server = slow_server().await;
        let ticket = issue(&server.client, ADA).await;
        let mut revoked = server.connect().await;
        assert_eq!(revoked.hello(&ticket).await, "ok");
        server.client.delete(key_of(&ticket)).await.unwrap();
        revoked.listen(35 * SECOND).await;
        assert_eq!(revoked.close_code, Some(1008));

        // Send the call after the ticket expired, while the server is checking whether it was renewed.
        let (mut expired, _) = login_for(&server, 10).await;
        expired.expect_quiet(9).await;
        sleep(MOMENT).await;
        expired.send(r#"cancel {"stream":1}"#).await;
        expired.listen(2 * SECOND).await;
        assert_eq!(expired.close_code, Some(1008));
        assert_eq!(expired.answers.front(), None);

        let (mut renewed, key) = login_for(&server, 10).await;
        server.client.renew(key, 60 * SECOND).await.unwrap();
        sleep(9 * SECOND + MOMENT).await;
        renewed.send(r#"cancel {"stream":1}"#).await;
        renewed.listen(2 * SECOND).await;
        assert_eq!(renewed.answers.len(), 1);
    });
}

#[test]
fn reads_wait_for_memory_but_hanging_ones_hold_it_for_only_a_second() {
    paused(async {
        let kv = MemoryKv::new();
        let client = Client::relayed(SlowCluster(kv.client()), 5 * SECOND);
        let server = TestServer::on(&kv, client, |limits| limits.memory_bytes = 16 << 20).await;
        let mut socket = server.login(ALL).await;
        let began = Instant::now();
        for _ in 0..5 {
            socket.send(r#"get {"key":"a"}"#).await;
        }

        for seconds in [2, 2, 2, 2, 3] {
            socket.answer().await;
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    });
}

#[test]
fn the_last_beat_of_an_expired_ticket_comes_only_if_all_open_calls_are_answered() {
    paused(async {
        let server = slow_server().await;
        for (timeout, count) in [("11s", 1), ("30s", 0)] {
            let (mut socket, _) = login_for(&server, 10).await;
            socket.send(&SLOW_PUT.replace("30s", timeout)).await;
            assert_eq!(socket.closed().await, 1008);
            assert_eq!(socket.answers.len(), count);
            assert_eq!(socket.count("beat"), count);
        }
    });
}

#[test]
fn the_hanging_reads_of_one_socket_starve_no_other() {
    const GET: &str = r#"get {"key":"a","timeout":"60s"}"#;
    paused(async {
        let kv = MemoryKv::new();
        let client = Client::relayed(SlowCluster(kv.client()), 5 * SECOND);
        let server = TestServer::on(&kv, client, |limits| limits.memory_bytes = 16 << 20).await;
        let mut other = server.login(ALL).await;
        let mut stuck = server.login(ALL).await;
        for _ in 0..200 {
            stuck.send(GET).await;
        }
        sleep(MOMENT).await;

        let began = Instant::now();
        other.script(r#"get {"key":"a","with_ttl":true} -> null"#).await;
        assert!(began.elapsed() <= 2 * SECOND);
    });
}
