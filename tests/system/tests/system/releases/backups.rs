//! Compatibility tests for backups written by release 0.1.2 and later (see `tests/system/releases/make-backup`).

use std::{fs, path::Path};

use futures_util::TryStreamExt;
use kv_client::{
    Client, Keys,
    backup::{Backup, Retention, Store, StoreOptions, Verified},
};
use kv_server::testing::TestCluster;

use super::{
    bounds::{COUNTERS, check_bounds},
    data::{WAIT, check, unpack, until_newest_level},
    pages::{check_pages_and_skip, check_stored_pages},
    tickets::{check_single_keys, check_tickets},
    timers::{Origin, check_stored_keys, check_timers},
    topics_and_blobs::{check_blob, check_queue},
};

/// Number of non-topic keys in each old release's backup fixture: 81 plain keys and 6 keys that store blobs.
const OTHER_KEYS: usize = 81 + 6;
/// Number of unrevoked WebSocket tickets in the backups from release 0.1.4 and later.
const TICKETS: usize = 2;

/// Opens the backup store in `folder`, an unpacked fixture written by an old release. Returns the store and its two
/// backups: first the unencrypted one, then the encrypted one.
async fn open(folder: &Path) -> (Store, [Backup; 2]) {
    let mut options = StoreOptions::default();
    options.identities = fs::read_to_string(folder.join("identity")).unwrap();
    let store = Store::open(folder.join("store").to_str().unwrap(), options).await.unwrap();

    let backups: Vec<_> = store.list().await.unwrap().into_iter().map(Result::unwrap).collect();
    assert_eq!(backups.iter().map(|backup| backup.is_encrypted).collect::<Vec<_>>(), [false, true]);
    (store, backups.try_into().unwrap())
}

async fn topic_keys(verified: &Verified) -> Vec<String> {
    let entries = verified.scan(Keys::prefix("topics/")).try_concat().await.unwrap();
    entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()).collect()
}

async fn empty_cluster() -> TestCluster {
    TestCluster::start_secure_with(1, None, |config| config.shards = 2).await.unwrap()
}

async fn connect(cluster: &TestCluster, token: &str) -> Client {
    Client::builder().url(&cluster.url()).unwrap().token(token).deadline(WAIT).connect().await.unwrap()
}

/// Restores an old release's backup into a new, empty cluster, and returns the cluster. Checks the test data that is
/// common to the fixtures of all releases.
async fn restore_and_check(folder: &Path, verified: &Verified, further_keys: usize) -> TestCluster {
    let cluster = empty_cluster().await;
    let admin = connect(&cluster, "").await;
    assert_eq!(verified.restore(&admin).await.unwrap(), (OTHER_KEYS + further_keys) as u64);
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
#[ignore = "slow"]
async fn backups_of_0_1_2_are_restored_with_their_deadlines_users_queue_and_blob() {
    let folder = unpack("0.1.2/backups");
    let (store, backups) = open(folder.path()).await;
    for backup in backups {
        restore_and_check(folder.path(), &store.verify(&backup).await.unwrap(), 7).await;
    }
}

/// Checks that backups from release 0.1.3, which use manifest format 2, are restored with their queue state. The
/// unencrypted and encrypted backups are restored concurrently, since each check has to wait for delayed messages and
/// retries to become due.
#[tokio::test]
#[ignore = "slow"]
async fn backups_of_0_1_3_are_restored_with_their_retries_delays_and_ids() {
    let folder = unpack("0.1.3/backups");
    let (store, [plain, encrypted]) = open(folder.path()).await;

    let into_empty_cluster = async |backup: &Backup| {
        let verified = store.verify(backup).await.unwrap();
        let keys = topic_keys(&verified).await;
        check_stored_keys(&keys);

        let cluster = restore_and_check(folder.path(), &verified, keys.len()).await;
        check_timers(&connect(&cluster, "").await, Origin::Backup).await;
    };
    tokio::join!(into_empty_cluster(&plain), into_empty_cluster(&encrypted));
}

/// Checks that the topics in a backup from release 0.1.3 can be restored into a live cluster. This uses a different
/// code path than restoring into an empty cluster.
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

#[tokio::test]
#[ignore = "slow"]
async fn a_protected_backup_of_0_1_4_survives_a_prune_and_restores_its_pages_and_tickets() {
    let folder = unpack("0.1.4/backups");
    let (store, [protected, newer]) = open(folder.path()).await;
    assert!(protected.is_protected);
    assert!(!newer.is_protected);

    let mut retention = Retention::default();
    retention.last = 1;
    assert_eq!(store.prune(&retention).await.unwrap().kept, 2);

    let verified = store.verify(&protected).await.unwrap();
    let keys = topic_keys(&verified).await;
    check_stored_keys(&keys);
    check_stored_pages(&keys);

    let cluster = restore_and_check(folder.path(), &verified, keys.len() + TICKETS).await;
    let client = connect(&cluster, "").await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_timers(&client, Origin::Backup).await;

    // Confirm that the backup was only retained because it was protected.
    fs::remove_dir_all(folder.path().join("store/protected")).unwrap();
    assert_eq!(store.prune(&retention).await.unwrap().removed, [protected.id]);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_pages_of_an_encrypted_backup_of_0_1_4_are_restored_into_a_serving_cluster() {
    let folder = unpack("0.1.4/backups");
    let (store, [_, encrypted]) = open(folder.path()).await;
    let verified = store.verify(&encrypted).await.unwrap();
    check_stored_pages(&topic_keys(&verified).await);

    let cluster = empty_cluster().await;
    let client = connect(&cluster, "").await;
    until_newest_level(&client).await;

    verified.restore_prefix(&client, b"topics/").await.unwrap();
    check_pages_and_skip(&client).await;
    check_timers(&client, Origin::Backup).await;
}

#[tokio::test]
async fn the_orphans_that_0_1_4_has_listed_stay_until_they_are_given_up() {
    let folder = unpack("0.1.4/backups");
    let place = folder.path().join("orphaned");
    // An orphan list expires 30 days after its file's modification time, so rewrite the file to refresh it.
    let list = fs::read_dir(place.join("orphans")).unwrap().next().expect("the store has a list").unwrap().path();
    fs::write(&list, fs::read(&list).unwrap()).unwrap();

    let store = Store::open(place.to_str().unwrap(), StoreOptions::default()).await.unwrap();
    assert_eq!(store.prune(&Retention::default()).await.unwrap().freed_bytes, 0);
    assert!(store.prune_with_orphans(&Retention::default()).await.unwrap().freed_bytes > 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_of_0_1_5_is_restored_with_its_tickets_for_single_keys() {
    let folder = unpack("0.1.5/backups");
    let (store, [plain, encrypted]) = open(folder.path()).await;
    store.verify(&plain).await.unwrap();
    let verified = store.verify(&encrypted).await.unwrap();
    let keys = topic_keys(&verified).await;
    check_stored_keys(&keys);
    check_stored_pages(&keys);

    let cluster = restore_and_check(folder.path(), &verified, keys.len() + TICKETS).await;
    let client = connect(&cluster, "").await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_single_keys(&client, folder.path()).await;
    check_timers(&client, Origin::Backup).await;
}

/// Restores and checks the backup of `release`, which has `further_keys` more keys than that of release 0.1.6. Returns
/// the restored cluster.
async fn assert_has_an_end_time_and_is_restored(release: &str, further_keys: usize) -> TestCluster {
    let folder = unpack(&format!("{release}/backups"));
    let (store, [plain, encrypted]) = open(folder.path()).await;
    let end_time = plain.end_time().expect("the manifest records its time span");
    assert!((plain.time..=encrypted.time).contains(&end_time), "{end_time:?}");

    store.verify(&plain).await.unwrap();
    let verified = store.verify(&encrypted).await.unwrap();
    let keys = topic_keys(&verified).await;
    check_stored_keys(&keys);
    check_stored_pages(&keys);

    let cluster = restore_and_check(folder.path(), &verified, keys.len() + TICKETS + further_keys).await;
    let client = connect(&cluster, "").await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_single_keys(&client, folder.path()).await;
    check_timers(&client, Origin::Backup).await;
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_of_0_1_6_has_an_end_time_and_is_restored() {
    assert_has_an_end_time_and_is_restored("0.1.6", 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_of_0_1_7_has_an_end_time_and_is_restored() {
    assert_has_an_end_time_and_is_restored("0.1.7", 0).await;
}

/// Release 0.1.8 is the first to write manifest format 3, and shards at level 6.
#[tokio::test]
async fn a_backup_of_0_1_8_is_restored_with_its_bounded_increments() {
    let cluster = assert_has_an_end_time_and_is_restored("0.1.8", COUNTERS).await;
    check_bounds(&connect(&cluster, "").await).await;
}
