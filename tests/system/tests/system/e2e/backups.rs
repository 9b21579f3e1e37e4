//! Disaster recovery tests using the backup library: a cluster is lost along with all its disks, and is restored from a
//! backup.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::{
    Durability, ErrorKind, Fate, Token,
    backup::{At, Backup, BackupOptions, Store, StoreOptions},
};
use kv_core::level::Level;
use kv_server::testing::TestCluster;
use kv_tests::workloads::drill::Drill;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::support::{address, client, cluster, until_some};

async fn store() -> (tempfile::TempDir, Store) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::create(directory.path().to_str().unwrap(), StoreOptions::default()).await.unwrap();
    (directory, store)
}

/// Starts a TCP proxy that forwards each connection to the address currently at index `at` in the list `behind`.
/// Returns the proxy's address, which stays the same when the node behind it is replaced.
async fn start_proxy(at: usize, behind: watch::Receiver<Vec<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            let Some(node) = behind.borrow().get(at).cloned() else { continue };
            tokio::spawn(async move {
                let mut node = TcpStream::connect(node).await?;
                caller.set_nodelay(true).and(node.set_nodelay(true))?;
                copy_bidirectional(&mut caller, &mut node).await
            });
        }
    });
    address
}

#[tokio::test]
async fn a_lost_cluster_is_restored_on_five_nodes_and_its_clients_are_notified() {
    let (_directory, store) = store().await;
    let behind = watch::Sender::new(Vec::new());
    let mut hosts = join_all((0..3).map(|at| start_proxy(at, behind.subscribe()))).await.into_iter();
    let take_the_hosts =
        |cluster: &TestCluster| behind.send_replace((1..=3).map(|node| address(cluster, node)).collect());
    let lost = TestCluster::start_with(3, None, |config| {
        config.shards = 4;
        config.client_address = hosts.next();
    });
    let lost = lost.await.unwrap();
    take_the_hosts(&lost);
    let old = client(&lost).await;
    old.put("key", "kept").await.unwrap();
    let drill = Drill::back_up(&old, &store, "drill/").await.unwrap();
    let lost_token = old.put("key", "lost").await.unwrap().token.unwrap();
    let last = old.get("key").await.unwrap().unwrap().revision;
    drop(lost);

    let successor = TestCluster::start_with(5, None, |config| config.shards = 7).await.unwrap();
    take_the_hosts(&successor);
    let new = client(&successor).await;
    drill.restore(&new, &store).await.unwrap();
    let entry = new.get("key").await.unwrap().unwrap();
    assert_eq!(entry.value, "kept", "{entry:?} after {last}");
    assert!(entry.revision.0 > last.0 + (1 << 30), "{entry:?} after {last}");
    assert_eq!(new.put("key", "late").if_revision(last).await.unwrap_err().kind(), ErrorKind::Conflict);
    let token = new.put("key", "new").durability(Durability::Async).await.unwrap().token.unwrap();
    assert_eq!(new.wait_durable(token).await.unwrap(), Fate::Durable);
    // The lost cluster may have issued a token for the same Raft log position.
    let twin = Token { term: lost_token.term, ..token };
    assert_eq!(new.wait_durable(twin).await.unwrap(), Fate::Unknown);
    let cause = format!("belongs to cluster {}, not {}", new.cluster_id().await.unwrap(), drill.backup.cluster);
    until_some("the old client names the cause", || async {
        let error = old.put("key", "stray").deadline(Duration::from_secs(1)).await.unwrap_err();
        error.to_string().contains(&cause).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_is_held_at_an_older_level_is_backed_up() {
    let (_directory, store) = store().await;
    let held = TestCluster::start_with(3, None, |config| {
        config.shards = 3;
        config.settings.level = Level::SERVED_MIN;
    });
    let held = held.await.unwrap();
    let drill = Drill::back_up(&client(&held).await, &store, "drill/").await.unwrap();
    let new = cluster(1).await;
    drill.restore(&client(&new).await, &store).await.unwrap();
}

#[tokio::test]
async fn the_calls_on_backups_run_in_a_task_of_their_own() {
    let (_directory, store) = store().await;
    let nodes = cluster(1).await;
    let client = client(&nodes).await;
    let task = tokio::spawn(async move {
        client.put("key", "value").await?;
        store.back_up(&client, &BackupOptions::default()).await?;
        client.delete("key").await?;
        let verified = store.verify(&store.find(&At::Newest).await?).await?;
        let whole = verified.restore(&client).await?;
        let preview = verified.preview(&client, b"k").await?;
        kv_client::backup::Result::Ok([whole, preview.keys, verified.restore_prefix(&client, b"k").await?])
    });
    assert_eq!(task.await.unwrap().unwrap(), [1; 3]);
}

#[tokio::test]
async fn a_cluster_that_takes_a_foreign_prefix_confirms_no_write_of_the_lost_one() {
    let (_directory, store) = store().await;
    let start = async || TestCluster::start_with(1, None, |config| config.shards = 1).await.unwrap();
    let lost = start().await;
    let successor = start().await;
    let old = client(&lost).await;
    let new = client(&successor).await;
    old.put("key", "kept").await.unwrap();
    let backup = store.back_up(&old, &BackupOptions::default()).await.unwrap().backup;
    let token = old.put("key", "lost").durability(Durability::Async).await.unwrap().token.unwrap();
    while new.put("other", "").await.unwrap().token.unwrap().index <= token.index {}
    let verified = store.verify(&backup).await.unwrap();
    until_some("the prefix is restored", || async { verified.restore_prefix(&new, b"").await.ok() }).await;
    assert_eq!(new.wait_durable(token).await.unwrap(), Fate::Unknown);
}

#[tokio::test]
#[ignore = "slow"]
async fn revisions_rise_across_back_to_back_restores() {
    let (_directory, store) = store().await;
    let original = cluster(1).await;
    let original = client(&original).await;
    original.put("key", "value").await.unwrap();
    let first = store.back_up(&original, &BackupOptions::default()).await.unwrap().backup;

    // Restores `backup` into a new cluster. Returns the key's new revision and a backup of the restored cluster.
    let restore = async |backup: &Backup, from: &Store, into: &Store| {
        let nodes = cluster(1).await;
        let client = client(&nodes).await;
        from.verify(backup).await.unwrap().restore(&client).await.unwrap();
        let revision = client.get("key").await.unwrap().unwrap().revision;
        (revision, into.back_up(&client, &BackupOptions::default()).await.unwrap().backup)
    };
    let others = join_all((0..3).map(|_| self::store())).await;
    let (low, second) = restore(&first, &store, &others[0].1).await;
    let (middle, _) = restore(&second, &others[0].1, &others[1].1).await;
    let (high, _) = restore(&first, &store, &others[2].1).await;
    assert!(low < middle, "{low}, then {middle}");
    assert!(middle < high, "{middle}, then {high}");
}
