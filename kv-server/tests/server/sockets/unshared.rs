//! Tests unshared streams, which each socket reads from the cluster separately: watches, and subscriptions to
//! multi-partition topics.

use kv_client::{WatchToken, topics::TopicOptions};
use tokio::time::Instant;

use super::{
    client::text,
    support::{ADA, SECOND, TestServer, paused},
};

#[test]
fn a_watch_lists_its_keys_and_follows_their_changes() {
    const LISTING: &str = r#"
        {"event":"exists","stream":2,"key":"profile/a","value":"1","revision":"1","token":"*"}
        {"event":"synced","token":"*"}
    "#;
    const CHANGES: &str = r#"
        {"event":"put","key":"profile/ab","value":"2","revision":"5","token":"*"}
        {"event":"delete","key":"profile/a","revision":"6"}
        {"event":"expired","key":"profile/ab","revision":"7"}
    "#;
    paused(async {
        let server = TestServer::start().await;
        server.client.put("profile/a", "1").await.unwrap();
        let mut all = server.login(ADA).await;
        all.call(r#"watch {"prefix":"profile/","initial":true}"#).await;
        all.expect(LISTING).await;
        let mut one = server.login(ADA).await;
        one.call(r#"watch {"key":"profile/a"}"#).await;

        server.client.put("secret", "1").await.unwrap();
        server.client.put("profile/ab", "2").ttl(SECOND).await.unwrap();
        server.client.delete("profile/a").await.unwrap();
        all.expect(CHANGES).await;
        one.expect(r#"{"event":"delete"}"#).await;
        one.expect_quiet(30).await;
    });
}

#[test]
fn a_watch_resumes_after_each_token_or_says_that_history_is_lost() {
    paused(async {
        let server = TestServer::start().await;
        let mut last = server.login(ADA).await.call(r#"watch {"prefix":"profile/"}"#).await;
        for key in ["profile/a", "profile/b", "profile/c"] {
            server.client.put(key, "1").await.unwrap();
        }

        for expected in [r#"{"key":"profile/a","value":null}"#, r#"{"key":"profile/b"}"#, r#"{"event":"history_lost"}"#]
        {
            if expected.contains("lost") {
                server.kv.forget_history();
            }
            let mut socket = server.another_server(|_| {}).await.login(ADA).await;
            socket.call(&format!(r#"watch {{"prefix":"profile/","keys_only":true,"after":{}}}"#, last["token"])).await;
            last = socket.expect(expected).await;
        }
    });
}

#[test]
fn a_watch_catches_up_if_asked_to() {
    const CATCH_UP: &str = r#"
        {"event":"catching_up","token":"*"}
        {"event":"delete","key":"profile/a"}
        {"event":"caught_up","token":"*"}
    "#;
    paused(async {
        let server = TestServer::start().await;
        let token = server.client.watch_prefix("profile/").await.unwrap().token();
        server.client.put("profile/a", "1").await.unwrap();
        server.client.delete("profile/a").await.unwrap();
        server.kv.forget_history();

        let mut socket = server.login(ADA).await;
        socket.call(&format!(r#"watch {{"prefix":"profile/","catch_up":true,"after":"{token}"}}"#)).await;
        socket.expect(CATCH_UP).await;
    });
}

#[test]
fn a_watch_is_sent_at_its_users_rate_and_leaves_capacity_for_calls() {
    paused(async {
        let server = TestServer::limited(|limits| limits.user_bytes_per_sec = 1024).await;
        let mut socket = server.login(ADA).await;
        socket.call(r#"watch {"key":"profile/a"}"#).await;

        let began = Instant::now();
        for _ in 0..20 {
            server.client.put("profile/a", "x".repeat(8192)).await.unwrap();
            socket.expect(r#"{"event":"put"}"#).await;
            socket.call(r#"get {"key":"profile/b"}"#).await;
        }
        assert!((8..=10).contains(&began.elapsed().as_secs()));
    });
}

#[test]
fn a_topic_with_several_partitions_resumes_after_each_message() {
    paused(async {
        let server = TestServer::start().await;
        server.room.create(TopicOptions::default().partitions(3)).await.unwrap();
        server.publish(0..9).await;

        let mut position = "start".to_owned();
        let mut next = [0; 3];
        for _ in 0..9 {
            let message = server.follow(&position).await.event().await;
            let partition = message["partition"].as_u64().unwrap() as usize;
            assert_eq!(message["offset"], next[partition].to_string());
            next[partition] += 1;
            position = text(&message["position"]).to_owned();
        }

        let mut socket = server.follow(&position).await;
        socket.expect_quiet(1).await;
        server.room.delete().await.unwrap();
        socket.expect(r#"{"event":"failed"}"#).await;
        assert_eq!(server.statistics().await.unshared_streams, 0);
    });
}

#[test]
fn a_token_with_far_more_arcs_than_shards_is_refused() {
    paused(async {
        let server = TestServer::start().await;
        let genuine = server.client.watch_prefix("profile/").await.unwrap().token();
        let mut socket = server.login(ADA).await;
        for (arcs, expected) in [(18, "ok"), (19, "Invalid")] {
            // A token's header is followed by the number of arcs, then each arc's end, shard and flags, and finally a
            // checksum.
            let mut bytes = [&genuine.as_bytes()[..11], &[arcs]].concat();
            for following in (0..arcs).rev() {
                bytes.extend((u64::MAX - u64::from(following)).to_le_bytes());
                bytes.extend([0, 0]);
            }
            // The checksum uses the ring's hash function.
            bytes.extend((kv_core::ring::position(&bytes).0 as u32).to_le_bytes());

            let token = WatchToken::from_bytes(bytes).unwrap();
            socket.script(&format!(r#"watch {{"prefix":"profile/","after":"{token}"}} -> {expected}"#)).await;
        }
    });
}

#[test]
fn the_watches_of_a_blocked_socket_hold_about_a_mebibyte() {
    paused(async {
        let server = TestServer::start().await;
        let mut socket = server.login(ADA).await;
        for _ in 0..20 {
            socket.call(r#"watch {"key":"profile/a"}"#).await;
        }
        server.client.put("profile/a", "x".repeat(100_000)).await.unwrap();
        assert!(server.statistics().await.memory_bytes < 1_400_000);

        for _ in 0..20 {
            socket.expect(r#"{"event":"put"}"#).await;
        }
    });
}
