//! Tests chained writes, in which each write names its predecessor in `follows`. The first call after `hello` has id 2.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kv_client::{
    Client, ErrorKind, Outcome, Relay,
    testing::{Failure, MemoryKv},
};
use kv_core::error;
use kv_proto::v1::{op::Operation, result::Result as Answer};
use tokio::time::{Instant, sleep};

use super::{
    client::{Socket, summarize},
    slow_cluster::SlowCluster,
    support::{ADA, ALL, SECOND, TestServer, paused},
    tickets::login_for,
};

const KEY: &str = "profile/ada/a";

/// A fake cluster with a full disk. It rejects each increment with `DiskFull` after two seconds. Increments whose
/// timeout is under two seconds, and all other calls, are passed to the wrapped `SlowCluster`.
#[derive(Debug)]
struct FullCluster(SlowCluster);

impl Relay for FullCluster {
    fn call(&self, call: Operation, time: Duration) -> BoxFuture<'_, Result<Answer, error::Error>> {
        if !matches!(call, Operation::Increment(_)) || time < 2 * SECOND {
            return self.0.call(call, time);
        }
        Box::pin(async {
            sleep(2 * SECOND).await;
            Err(error::Error::not_applied(error::ErrorKind::DiskFull, "the disk is full"))
        })
    }
}

async fn full_server() -> TestServer {
    let kv = MemoryKv::new();
    TestServer::on(&kv, Client::relayed(FullCluster(SlowCluster(kv.client())), 5 * SECOND), |_| {}).await
}

/// Sends a chain of increments, one for each timeout in `timeouts_secs`. Each uses `follows` to run after the previous
/// one. Returns each increment's result with the number of seconds until its response arrived, for example
/// `DiskFull 2`.
async fn increments(socket: &mut Socket, timeouts_secs: &[u64]) -> Vec<String> {
    let began = Instant::now();
    for (index, timeout) in timeouts_secs.iter().enumerate() {
        let follows = if index == 0 { String::new() } else { format!(r#","follows":{}"#, index + 1) };
        socket.send(&format!(r#"increment {{"key":"{KEY}","by":"1","timeout":"{timeout}s"{follows}}}"#)).await;
    }

    let mut verdicts = vec![String::new(); timeouts_secs.len()];
    for _ in timeouts_secs {
        let answer = socket.answer().await;
        let index = answer["id"].as_u64().unwrap() as usize - 2;
        verdicts[index] = format!("{} {}", summarize(&answer), began.elapsed().as_secs());
    }
    verdicts
}

#[test]
fn a_write_follows_only_the_latest_write_and_only_if_that_was_admitted() {
    const SCRIPT: &str = r#"
        put {"key":"a","value":"1"} -> ok
        delete {"key":"a","if_revision":"999","follows":2} -> Conflict
        renew {"key":"a","ttl":"1h","follows":3} -> ok
        transact {"increment":[{"key":"a","by":"1"}],"follows":4} -> ok
        get {"key":"a","follows":5} -> Invalid
        increment {"key":"a","by":"1","follows":5} -> {"value":"3"}
        delete {"key":"a","color":"red","follows":7} -> Invalid
        delete {"key":"a","follows":8} -> Unavailable
        put {"key":"b","value":"1"} -> ok
        delete {"key":"a","follows":7} -> Unavailable
        delete {"key":"a","follows":null} -> Invalid
        increment {"key":"a","by":"1"} -> {"value":"4"}
    "#;
    paused(async { TestServer::start().await.login(ALL).await.script(SCRIPT).await });
}

#[test]
fn a_chain_ends_at_a_write_that_may_be_repeated_or_may_still_land() {
    paused(async {
        for (rights, kind, outcome, continues) in [
            (ALL, ErrorKind::Overloaded, Outcome::NotApplied, false),
            (ALL, ErrorKind::Unavailable, Outcome::NotApplied, false),
            (ALL, ErrorKind::Timeout, Outcome::NotApplied, false),
            (ALL, ErrorKind::SessionExpired, Outcome::Unknown, false),
            (ADA, ErrorKind::Denied, Outcome::NotApplied, false),
            (ALL, ErrorKind::Denied, Outcome::NotApplied, true),
            (ADA, ErrorKind::DiskFull, Outcome::NotApplied, true),
        ] {
            let server = TestServer::start().await;
            let mut socket = server.login(rights).await;
            server.kv.fail(Failure::new(kind).increments().outcome(outcome));

            let rest = if continues { "ok 0" } else { "Unavailable 0" };
            assert_eq!(increments(&mut socket, &[5; 3]).await[1..], [rest; 2], "{kind:?}");
            assert_eq!(server.client.get(KEY).await.unwrap().is_some(), continues, "{kind:?}");
        }
    });
}

#[test]
fn the_wait_in_a_chain_counts_towards_the_timeout() {
    paused(async {
        let server = full_server().await;
        for (timeout, expected) in [
            (9, ["DiskFull 2", "DiskFull 4", "DiskFull 6"]),
            (3, ["DiskFull 2", "Timeout Unknown 3", "Unavailable 3"]),
            (1, ["DiskFull 2", "Timeout 0", "Unavailable 0"]),
        ] {
            assert_eq!(increments(&mut server.login(ALL).await, &[9, timeout, 9]).await, expected);
        }
    });
}

#[test]
fn the_end_of_a_ticket_leaves_no_write_of_a_long_chain_unanswered() {
    paused(async {
        let server = full_server().await;
        let (mut socket, _) = login_for(&server, 10).await;
        let verdicts = increments(&mut socket, &[60; 20]).await;
        assert!(verdicts[19].starts_with("Unavailable"), "{verdicts:?}");
        assert_eq!(socket.closed().await, 1008);
    });
}
