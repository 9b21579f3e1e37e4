//! Compatibility tests for clusters written by release 0.1.1 and later (see `tests/system/releases/make-cluster`), one
//! per storage engine. All data must be intact when the cluster is opened, after it has upgraded to this build's level
//! and accepted writes, and after it is killed again and restarted.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use kv_client::{
    Client, ClientBuilder, ErrorKind, Event, NodeId, Outcome, Revision, Transaction, WatchToken,
    admin::{Limits, Rights, Standing},
};
use kv_core::level::Level;
use kv_server::{Config, Host, testing::TestCluster};
use kv_tests::harness::until;
use serde_json::Value;

use super::data::{WAIT, check, unpack, until_newest_level};

/// Returns the hash tags (key prefixes that select a shard) used by the cross-shard transactions in the fixture
/// `folder`, one for each of three shards. The old release that created the fixture left two such transactions: one
/// committed and one undecided.
fn tags(folder: &Path) -> Vec<String> {
    let keys = listed(folder).into_keys().filter_map(|key| key.strip_suffix("undecided").map(str::to_owned));
    keys.collect()
}

fn text(folder: &Path, name: &str) -> String {
    fs::read_to_string(folder.join(name)).unwrap().trim().to_owned()
}

/// Returns the entries that the fixture in `folder` is expected to contain, indexed by key. They come from a scan on
/// the old release that created the fixture, and don't include the few writes made after that scan.
fn listed(folder: &Path) -> BTreeMap<String, Value> {
    let lines = text(folder, "keys.jsonl");
    let entries = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    entries.map(|entry| (entry["key"].as_str().unwrap().to_owned(), entry)).collect()
}

fn builder(cluster: &TestCluster, token: &str) -> ClientBuilder {
    Client::builder().url(&cluster.url()).unwrap().token(token).deadline(WAIT)
}

/// Checks that all values, revisions and TTLs match those recorded in `folder`, a fixture created by an old release.
/// Also checks that the fixture's committed cross-shard transaction was fully applied.
async fn check_keys(client: &Client, folder: &Path) {
    check(client, "the cluster").await;
    let scan = client.scan(..).await.unwrap().into_iter();
    let mut found: BTreeMap<_, _> = scan.map(|entry| (String::from_utf8(entry.key.to_vec()).unwrap(), entry)).collect();
    for (key, listed) in listed(folder) {
        let entry = found.remove(&key).unwrap_or_else(|| panic!("{key} is gone"));
        assert_eq!(entry.value, listed["value"].as_str().unwrap(), "{key}");
        assert_eq!(entry.revision.0, listed["revision"].as_u64().unwrap(), "{key}");
        // A shard's clock doesn't advance while all its replicas are down.
        let hours = |millis: u64| (millis as f64 / 3_600_000.0).round();
        let left = entry.ttl.map(|ttl| hours(u64::try_from(ttl.as_millis()).unwrap()));
        assert_eq!(left, listed["ttl_ms"].as_u64().map(hours), "{key}");
    }
    let tags = tags(folder);
    assert_eq!(tags.len(), 3);
    for (tag, value) in tags.iter().zip(["first-of-three", "second-of-three", "third-of-three"]) {
        assert_eq!(found.remove(&format!("{tag}committed")).map(|entry| entry.value), Some(value.into()), "{tag}");
    }
    found.retain(|key, _| key != "soon" && !key.starts_with("app/"));
    assert!(found.is_empty(), "{found:?}");
}

/// Checks that the cluster kept the topology changes made by the old release that created it: a node that joined, and a
/// shard split.
async fn check_members(client: &Client, folder: &Path) {
    let layout = client.admin().layout().await.unwrap();
    let nodes: Vec<_> = layout.nodes.iter().map(|node| (node.node.0, node.zone.as_str(), node.weight)).collect();
    assert_eq!(nodes, [(1, "a", 1), (2, "b", 1), (3, "c", 1), (4, "d", 2)]);
    assert!(layout.nodes.iter().all(|node| node.standing == Standing::Active));
    assert!(layout.node(NodeId(4)).unwrap().replicas > 0);
    let arcs = layout.shards.iter().filter_map(|shard| Some((shard.shard.0, shard.arc.clone()?)));
    let listed: Value = serde_json::from_str(&text(folder, "shards.json")).unwrap();
    let listed = listed["shards"].as_array().unwrap().iter().filter_map(|shard| {
        Some((shard["shard"].as_u64()?, shard["arc"]["first"].as_u64()?..=shard["arc"]["last"].as_u64()?))
    });
    let arcs: BTreeMap<u64, _> = arcs.collect();
    let listed: BTreeMap<_, _> = listed.collect();
    assert_eq!((arcs.len(), &arcs), (5, &listed));
}

/// Checks that users kept their permissions and limits, that tokens grant the same access as before, and that the audit
/// log was preserved.
async fn check_users(cluster: &TestCluster, client: &Client, folder: &Path) {
    let users = client.admin().users().await.unwrap().users;
    assert_eq!(users.iter().map(|user| user.name.as_str()).collect::<Vec<_>>(), ["admin", "app"]);
    assert_eq!(users[1].rights, Rights::default().write("app/").read("key-"));
    assert_eq!(users[1].limits, Limits { operations: Some(5_000), bytes: Some(0), connections: Some(0) });
    let acts = client.admin().acts().await.unwrap();
    assert!(acts.iter().any(|act| act.user == "admin" && act.what.contains("gone")), "{acts:?}");
    let app = builder(cluster, &text(folder, "app.token")).connect().await.unwrap();
    assert!(app.get("key-1").await.unwrap().is_some());
    app.put("app/own", "written").await.unwrap();
    assert_eq!(app.put("key-1", "not allowed").await.unwrap_err().kind(), ErrorKind::Denied);
    for ended in ["replaced.token", "revoked.token"] {
        let read = async { builder(cluster, &text(folder, ended)).connect().await?.get("key-1").await };
        assert_eq!(read.await.unwrap_err().kind(), ErrorKind::Denied, "{ended}");
    }
}

/// Checks that a watch misses no changes when it resumes from a token issued by an old release. The watch must deliver
/// the writes of the fixture's committed transaction. They may arrive as change events or, if the change history is
/// lost, in a new listing of all keys.
async fn check_watch(client: &Client, folder: &Path) {
    let mut unseen: Vec<_> = tags(folder).iter().map(|tag| format!("{tag}committed")).collect();
    let mut watching = client.watch(..).after(text(folder, "watch.token").parse().unwrap()).await.unwrap();
    while !unseen.is_empty() {
        if let Event::Put(entry) | Event::Exists(entry) = watching.next().await.unwrap().unwrap() {
            unseen.retain(|key| entry.key != key);
        }
    }
}

/// The revision of each key, except for `soon`, which may expire at any time.
type Revisions = BTreeMap<Vec<u8>, Revision>;

async fn scan_revisions(client: &Client) -> Revisions {
    let entries = client.scan(..).await.unwrap().into_iter().filter(|entry| entry.key != "soon");
    entries.map(|entry| (entry.key.to_vec(), entry.revision)).collect()
}

/// Resumes from `token` with catch-ups allowed, until the events have made `copy` equal to a scan. Returns the events
/// that don't name a key.
async fn update_copy(client: &Client, token: WatchToken, mut copy: Revisions) -> Vec<Event> {
    let wanted = scan_revisions(client).await;
    let mut watching = client.watch(..).after(token).catch_up().await.unwrap();
    let mut markers = Vec::new();
    let follow = async {
        while copy != wanted {
            match watching.next().await.unwrap().unwrap() {
                Event::Put(entry) | Event::Exists(entry) => _ = copy.insert(entry.key.to_vec(), entry.revision),
                Event::Delete { key, .. } | Event::Expired { key, .. } => _ = copy.remove(&key[..]),
                Event::HistoryLost => {
                    copy.clear();
                    markers.push(Event::HistoryLost);
                }
                marker => markers.push(marker),
            }
            copy.remove(b"soon".as_slice());
        }
    };
    let followed = tokio::time::timeout(WAIT, follow).await;
    assert!(followed.is_ok(), "the watch left a gap: the copy is {copy:?} instead of {wanted:?}");
    markers
}

/// Checks that a token from before level 7 leaves no gap if the watch allows catch-ups. The old release recorded
/// no deletes, so the watch must either resume exactly or report the loss of its history.
async fn check_old_token(client: &Client, folder: &Path) {
    let revision = |entry: Value| Revision(entry["revision"].as_u64().unwrap());
    let copy = listed(folder).into_iter().map(|(key, entry)| (key.into_bytes(), revision(entry))).collect();
    update_copy(client, text(folder, "watch.token").parse().unwrap(), copy).await;
}

/// Checks that a watch from after the upgrade catches up on changes to the old release's keys, across a restart.
async fn check_catch_up(cluster: &mut TestCluster, client: &Client, folder: &Path) {
    let copy = scan_revisions(client).await;
    let token = client.watch(..).await.unwrap().token();
    client.delete("key-1").await.unwrap();
    client.put("key-2", "changed").await.unwrap();

    (1..=4).for_each(|node| cluster.kill(node).unwrap());
    let keep_no_history = |config: &mut Config| {
        config.settings.watch_history_bytes = 0;
        config.sets_watch_history = true;
    };
    for node in 1..=4 {
        cluster.configure(node, keep_no_history).unwrap();
        cluster.restart(node).unwrap();
    }
    // A replica may briefly have the history that it rebuilds from its Raft log.
    let catches_up = async || {
        let markers = update_copy(client, token.clone(), copy.clone()).await;
        assert!(!markers.contains(&Event::HistoryLost), "{markers:?}");
        if markers.contains(&Event::CatchingUp) { Ok(()) } else { Err(markers) }
    };
    until(WAIT, catches_up).await.expect("the watch catches up");
    check_old_token(client, folder).await;
}

async fn check_all(cluster: &TestCluster, folder: &Path) -> Client {
    let client = builder(cluster, "").connect().await.unwrap();
    check_keys(&client, folder).await;
    check_members(&client, folder).await;
    check_users(cluster, &client, folder).await;
    check_watch(&client, folder).await;
    check_old_token(&client, folder).await;
    client
}

/// Commits a transaction that writes to every shard. This also checks that the locks of the fixture's undecided
/// transactions get released, because the new transaction has preconditions on the keys with write locks, and writes
/// the key with shared read locks (from release 0.1.8).
async fn write(client: &Client, folder: &Path) {
    let listed = listed(folder);
    let mut transaction = Transaction::new();
    for key in tags(folder).iter().map(|tag| format!("{tag}undecided")) {
        transaction = transaction.require(&key, Revision(listed[&key]["revision"].as_u64().unwrap()));
    }
    for tag in tags(folder) {
        transaction = transaction.put(format!("app/{tag}shared"), "since");
    }
    client.transact((0..40).fold(transaction, |all, number| all.put(format!("app/{number}"), "since"))).await.unwrap();
}

async fn start(folder: &Path) -> TestCluster {
    start_at(folder, Level::NEWEST).await
}

/// Starts the fixture's nodes as builds of the given feature level.
async fn start_at(folder: &Path, level: Level) -> TestCluster {
    let configure = |config: &mut Config| {
        let (zone, weight) = [("a", 1), ("b", 1), ("c", 1), ("d", 2)][usize::try_from(config.node.0).unwrap() - 1];
        config.shards = 4;
        config.settings.level = level;
        config.zone = zone.to_owned();
        config.weight = weight;
        // Ensure that checkpoints are written at the new level during the test, and that no shard is split.
        config.settings.checkpoint_ticks = 20;
        config.settings.raise_ticks = 20;
        config.settings.shards_per_node = 0;
    };
    TestCluster::start_secure_with(3, Some(folder.to_owned()), configure).await.unwrap()
}

async fn assert_opens_intact(release: &str, engine: &str) {
    let folder = unpack(&format!("{release}/{engine}-cluster"));
    let folder = folder.path();
    let whole = async {
        let cluster = start(folder).await;
        let client = check_all(&cluster, folder).await;
        until_newest_level(&client).await;
        write(&client, folder).await;
        until(WAIT, async || client.get("soon").await.unwrap().map_or(Ok(()), Err)).await.expect("the key expires");
        check_all(&cluster, folder).await;
        drop(cluster);
        let mut cluster = start(folder).await;
        let client = check_all(&cluster, folder).await;
        assert_eq!(client.scan_prefix("app/").await.unwrap().len(), 44);
        assert_eq!(client.increment("counter", 1).await.unwrap(), 43);
        check_catch_up(&mut cluster, &client, folder).await;
    };
    tokio::time::timeout(5 * WAIT, whole).await.expect("the test does not hang");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_1_on_sled_opens_intact() {
    assert_opens_intact("0.1.1", "sled").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_1_on_redb_opens_intact() {
    assert_opens_intact("0.1.1", "redb").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_1_on_files_opens_intact() {
    assert_opens_intact("0.1.1", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_2_opens_intact() {
    assert_opens_intact("0.1.2", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_3_opens_intact() {
    assert_opens_intact("0.1.3", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_4_opens_intact() {
    assert_opens_intact("0.1.4", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_5_opens_intact() {
    assert_opens_intact("0.1.5", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_6_opens_intact() {
    assert_opens_intact("0.1.6", "files").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_7_opens_intact() {
    assert_opens_intact("0.1.7", "files").await;
}

/// The fixture has two undecided transactions that share a read lock. `check_keys` fails if either one's writes appear.
#[tokio::test]
async fn a_cluster_of_0_1_8_opens_intact_and_releases_its_shared_read_locks() {
    assert_opens_intact("0.1.8", "files").await;
}

/// Holds the fixture of `release` at its `level`, and upgrades all nodes at once.
async fn assert_serves_after_a_hold(release: &str, level: Level) {
    let folder = unpack(&format!("{release}/files-cluster"));
    let mut cluster = start_at(folder.path(), level).await;
    let client = builder(&cluster, "").connect().await.unwrap();
    client.admin().hold_upgrade().await.unwrap();
    (1..=4).for_each(|node| cluster.kill(node).unwrap());
    for node in 1..=4 {
        cluster.configure(node, |config| config.settings.level = Level::NEWEST).unwrap();
        cluster.restart(node).unwrap();
    }

    let is_held = async || client.admin().layout().await.ok().filter(|layout| layout.is_level_held).ok_or(());
    assert_eq!(until(WAIT, is_held).await.unwrap().level, level.0);
    let is_rejected = async || {
        let error = client.put("app/early", "rejected").deadline(Duration::from_millis(300)).await.unwrap_err();
        if error.to_string().contains("`kv upgrade finish`") { Ok(error) } else { Err(error) }
    };
    let error = until(WAIT, is_rejected).await.unwrap();
    assert_ne!(error.kind(), ErrorKind::Invalid, "{error}");
    assert_eq!(error.outcome(), Outcome::NotApplied, "{error}");
    assert!(cluster.server(1).unwrap().unready().is_some());

    until(WAIT, async || client.admin().finish_upgrade().await).await.unwrap();
    check_all(&cluster, folder.path()).await;
    assert_eq!(client.get("app/early").await.unwrap(), None);
    until_newest_level(&client).await;
    write(&client, folder.path()).await;
}

/// Only levels 3 to 5 can store a hold and are too low to serve.
#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_held_below_level_6_serves_once_the_hold_ends() {
    for (release, level) in [("0.1.2", 3), ("0.1.3", 4), ("0.1.7", 5)] {
        assert_serves_after_a_hold(release, Level(level)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_with_a_dead_member_serves_at_level_6_and_rises_after_its_removal() {
    for release in ["0.1.1", "0.1.2", "0.1.3", "0.1.7", "0.1.8"] {
        let folder = unpack(&format!("{release}/files-cluster"));
        fs::remove_dir_all(folder.path().join("4")).unwrap();
        let cluster = start(folder.path()).await;
        let client = builder(&cluster, "").connect().await.unwrap();
        check_keys(&client, folder.path()).await;
        write(&client, folder.path()).await;
        assert_eq!(client.admin().layout().await.unwrap().level, Level::SERVED_MIN.0, "{release}");

        let removal = client.admin().remove([NodeId(4)]).allow_fewer_replicas().wait(WAIT).await.unwrap();
        assert!(removal.is_done(), "{release}: {removal:?}");
        until_newest_level(&client).await;
    }
}

#[test]
fn a_check_rejects_a_rolling_upgrade_from_below_level_6() {
    for (archive, node, level) in [
        ("0.1.0/sled-stopped", "sled-stopped", Some(1)),
        ("0.1.7/files-cluster", "4", Some(5)),
        ("0.1.8/files-cluster", "1", None),
    ] {
        let folder = unpack(archive);
        let config = Config::new(NodeId(1), [(NodeId(1), "127.0.0.1:1".to_owned())].into(), folder.path().join(node));
        match (Host::check(config, 1), level) {
            (Ok(()), None) => {}
            (Err(failure), Some(level)) => {
                assert!(failure.message.contains(&format!("at level {level}, and a rolling")), "{failure}")
            }
            (checked, _) => panic!("{archive}: {checked:?}"),
        }
    }
}
