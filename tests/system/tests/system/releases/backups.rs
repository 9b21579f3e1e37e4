//! Backups that releases from 0.1.2 on wrote (`tests/system/releases/make-backup`).

use std::{fs, path::Path};

use futures_util::TryStreamExt;
use kv_client::{
    Client, Keys,
    backup::{Backup, Store, StoreOptions, Verified},
};
use kv_server::testing::TestCluster;

use super::{
    data::{WAIT, check, unpack, until_newest_level},
    timers::{Origin, check_stored_keys, check_timers},
    topics_and_blobs::{check_blob, check_queue},
};

/// The keys of an archive that belong to no topic: 81 plain ones, and those of the blobs.
const OTHER_KEYS: usize = 81 + 6;

/// The store of an archive, with its plain and its encrypted backup.
async fn open(folder: &Path) -> (Store, [Backup; 2]) {
    let mut options = StoreOptions::default();
    options.identities = fs::read_to_string(folder.join("identity")).unwrap();
    let store = Store::open(folder.join("store").to_str().unwrap(), options).await.unwrap();

    let backups: Vec<_> = store.list().await.unwrap().into_iter().map(Result::unwrap).collect();
    assert_eq!(backups.iter().map(|backup| backup.is_encrypted).collect::<Vec<_>>(), [false, true]);
    (store, backups.try_into().unwrap())
}

async fn empty_cluster() -> TestCluster {
    TestCluster::start_secure_with(1, None, |config| config.shards = 2).await.unwrap()
}

async fn connect(cluster: &TestCluster, token: &str) -> Client {
    Client::builder().url(&cluster.url()).unwrap().token(token).deadline(WAIT).connect().await.unwrap()
}

/// Restores a backup into an empty cluster, and checks what all releases have written.
async fn restore_whole(folder: &Path, verified: &Verified, topic_keys: usize) -> TestCluster {
    let cluster = empty_cluster().await;
    let admin = connect(&cluster, "").await;
    assert_eq!(verified.restore(&admin).await.unwrap(), (OTHER_KEYS + topic_keys) as u64);
    assert_eq!(verified.restore_users(&admin).await.unwrap(), ["app", "nightly"]);

    let token = fs::read_to_string(folder.join("app.token")).unwrap();
    check(&connect(&cluster, token.trim()).await, "the restored cluster").await;
    let left = admin.scan_prefix("lasting").await.unwrap()[0].ttl.unwrap();
    assert_eq!((left.as_secs_f64() / 86_400.0).round() as u64, 300);
    check_blob(&admin).await;
    check_queue(&admin, &["pending", "waiting-1", "waiting-2"]).await;
    cluster
}

#[tokio::test]
async fn backups_of_0_1_2_are_restored_with_their_deadlines_users_queue_and_blob() {
    let folder = unpack("0.1.2/backups");
    let (store, backups) = open(folder.path()).await;
    for backup in backups {
        restore_whole(folder.path(), &store.verify(&backup).await.unwrap(), 7).await;
    }
}

/// Their manifests have format 2. The restores run side by side, since each waits for its timers.
#[tokio::test]
async fn backups_of_0_1_3_are_restored_with_their_retries_delays_and_ids() {
    let folder = unpack("0.1.3/backups");
    let (store, [plain, encrypted]) = open(folder.path()).await;

    let into_empty_cluster = async |backup: &Backup| {
        let verified = store.verify(backup).await.unwrap();
        let entries = verified.scan(Keys::prefix("topics/")).try_concat().await.unwrap();
        let keys = Vec::from_iter(entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()));
        check_stored_keys(&keys);

        let cluster = restore_whole(folder.path(), &verified, keys.len()).await;
        check_timers(&connect(&cluster, "").await, Origin::Backup).await;
    };
    tokio::join!(into_empty_cluster(&plain), into_empty_cluster(&encrypted));
}

/// Such a restore writes topics by other code than one into an empty cluster.
#[tokio::test]
async fn the_retries_delays_and_ids_of_0_1_3_are_restored_into_a_serving_cluster() {
    let folder = unpack("0.1.3/backups");
    let (store, [plain, _]) = open(folder.path()).await;
    let cluster = empty_cluster().await;
    let client = connect(&cluster, "").await;
    until_newest_level(&client).await;

    store.verify(&plain).await.unwrap().restore_prefix(&client, b"topics/").await.unwrap();
    check_timers(&client, Origin::Backup).await;
}
