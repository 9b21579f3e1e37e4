//! Tests the web UI as the node serves it. `tests/observe` tests how a browser renders it.

use std::time::Duration;

use kv_client::{Client, admin::Rights};
use kv_server::testing::{TestCluster, until};

use crate::http::{
    support::{Caller, Connection, start, start_with, with_data},
    users::add_user,
};

pub(super) async fn open(caller: &Caller, screen: &str) -> Connection {
    let mut stream = caller.begin(&format!("GET /ui/events?screen={screen}"), "").await;
    stream.head().await.expect(200);
    stream
}

/// Reads two keys of the same shard in an endless loop, so that the web UI reports both of their prefixes, `secret/`
/// and `own/`, as hot.
async fn keep_reading(client: Client) {
    loop {
        client.get_many(["secret/{1}", "own/{1}"]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads the web UI's event stream until a screen contains `words`, and returns that screen's HTML.
pub(super) async fn read_until_shown(stream: &mut Connection, words: &str) -> String {
    until(async || {
        let html = stream.event().await.data["html"].as_str().unwrap().to_owned();
        if html.contains(words) { Ok(html) } else { Err(html) }
    })
    .await
}

#[tokio::test]
async fn it_is_off_by_default_and_opens_neither_keys_nor_other_sites() {
    let (_cluster, caller) = start(1).await;
    assert!(caller.ask("GET /").await.expect(404).text().contains("--ui"));
    caller.ask("GET /ui/events").await.assert_refused(403, "--ui");

    let (cluster, caller) = start_with(1, |config| {
        config.ui = true;
        config.http_data = false;
    })
    .await;
    let frame = caller.ask("GET /").await.expect(200);
    assert!(frame.header("content-security-policy").unwrap().starts_with("default-src 'none'; script-src 'self';"));
    caller.ask("GET /v1/keys").await.assert_refused(403, "--http-data");
    caller.with("host: other.example").ask("GET /ui/events").await.assert_refused(403, "--http-hosts");
    caller.with("origin: http://other.example").ask("GET /ui/events").await.assert_refused(403, "--http-origins");
    caller.ask("GET /ui/events?screen=all").await.assert_refused(400, "overview");
    let mut hot = open(&caller, "hot").await;
    let client = cluster.client().await.unwrap();
    tokio::spawn(keep_reading(client));
    assert!(!read_until_shown(&mut hot, "<meter").await.contains("secret"));
    // An open UI page must not delay the node's shutdown.
    cluster.server(1).unwrap().shutdown();
    assert!(hot.rest().await.ends_with(b"0\r\n\r\n"));
}

#[tokio::test]
async fn it_works_without_any_leader_and_shows_markup_as_text() {
    let (mut cluster, caller) = start_with(3, |config| {
        config.ui = true;
        config.zone = format!("<script>{}", config.node);
        config.settings.election_ticks = 10;
    })
    .await;
    (2..=3).for_each(|node| cluster.kill(node).unwrap());
    read_until_shown(&mut open(&caller, "overview").await, "kv-server recover").await;
    read_until_shown(&mut open(&caller, "shards&node=2").await, "meta shard: no leader").await;
    assert!(!read_until_shown(&mut open(&caller, "nodes").await, "&#60;script&#62;3").await.contains("<script"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_back_is_not_shown_as_dead() {
    // Shorten the failure detector's "minute" to one second.
    let (mut cluster, caller) = start_with(3, |config| {
        config.ui = true;
        config.settings.silence_ticks = 20;
    })
    .await;
    let admin = cluster.client().await.unwrap().admin();
    // The cluster's level rises only while all its nodes run.
    until(async || admin.set("repair-minutes", "3").await).await;
    cluster.kill(3).unwrap();
    read_until_shown(&mut open(&caller, "overview").await, "bring node 3 back").await;

    // Stop the count of minutes, so that node 3 doesn't become active during the test.
    (1..=2).for_each(|node| cluster.kill(node).unwrap());
    for node in 1..=3 {
        cluster.configure(node, |config| config.settings.silence_ticks = 1 << 30).unwrap();
        cluster.restart(node).unwrap();
    }
    cluster.ready().await.unwrap();

    let overview = read_until_shown(&mut open(&Caller::of(&cluster, 1), "overview").await, "node 3 is back").await;
    assert!(overview.contains(">rejoining<"), "{overview}");
    assert!(!overview.contains("dead"), "{overview}");
    assert!(!overview.to_lowercase().contains("add a node"), "{overview}");

    // The node learns of its death and of the setting only now, but neither is news.
    let own = read_until_shown(&mut open(&Caller::of(&cluster, 3), "overview").await, "this node is rejoining").await;
    assert!(!own.contains("dead"), "{own}");
    assert!(!own.contains("repair-minutes is"), "{own}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_user_with_monitor_permission_sees_the_cluster_and_only_its_own_prefixes() {
    let cluster = TestCluster::start_secure_with(2, None, |config| {
        with_data(config);
        config.ui = true;
    });
    let cluster = cluster.await.unwrap();
    let nobody = Caller::of(&cluster, 1);
    let client = cluster.client().await.unwrap();
    nobody.ask("GET /").await.expect(200);
    nobody.ask("GET /ui/events").await.expect(401);
    add_user(&cluster, "reader", Rights::default().read("own/")).await.ask("GET /ui/events").await.expect(403);
    let monitor = add_user(&cluster, "monitor", Rights::default().read("own/eu/").monitor()).await;
    until(async || !read_until_shown(&mut open(&monitor, "overview").await, "").await.contains("node-silent")).await;

    let mut hot = open(&monitor, "hot").await;
    read_until_shown(&mut hot, "No recent operations").await;
    let admin = client.admin();
    tokio::spawn(keep_reading(client));
    assert!(!read_until_shown(&mut hot, "<code>own/</code>").await.contains("secret"));
    admin.revoke_user("monitor").await.unwrap();
    assert!(hot.rest().await.ends_with(b"0\r\n\r\n"));
}
