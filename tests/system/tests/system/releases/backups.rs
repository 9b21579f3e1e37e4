//! Backups that releases from 0.1.2 on wrote (`tests/system/releases/make-backup`).

use std::fs;

use kv_client::{
    Client,
    backup::{Store, StoreOptions},
};
use kv_server::testing::TestCluster;

use super::{
    data::{WAIT, check, unpack},
    topics_and_blobs::{check_blob, check_queue},
};

/// The number of keys that make up the queue depends on the release.
async fn are_restored_whole(release: &str, queue_keys: u64) {
    let folder = unpack(&format!("{release}/backups"));
    let mut options = StoreOptions::default();
    let text = |name| fs::read_to_string(folder.path().join(name)).unwrap();
    options.identities = text("identity");
    let store = Store::open(folder.path().join("store").to_str().unwrap(), options).await.unwrap();
    let backups: Vec<_> = store.list().await.unwrap().into_iter().map(Result::unwrap).collect();
    assert_eq!(backups.iter().map(|backup| backup.is_encrypted).collect::<Vec<_>>(), [false, true]);
    for backup in backups {
        let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 2).await.unwrap();
        let connect =
            |token: &str| Client::builder().url(&cluster.url()).unwrap().token(token).deadline(WAIT).connect();
        let admin = connect("").await.unwrap();
        let verified = store.verify(&backup).await.unwrap();
        let restored = verified.restore(&admin).await.unwrap();
        assert_eq!(restored, 81 + queue_keys + 6, "keys, and those of the queue and the blobs");
        assert_eq!(verified.restore_users(&admin).await.unwrap(), ["app", "nightly"]);
        check(&connect(text("app.token").trim()).await.unwrap(), &backup.id).await;
        let left = admin.scan_prefix("lasting").await.unwrap()[0].ttl.unwrap();
        assert_eq!((left.as_secs_f64() / 86_400.0).round() as u64, 300);
        check_blob(&admin).await;
        check_queue(&admin, &["pending", "waiting-1", "waiting-2"]).await;
    }
}

#[tokio::test]
async fn backups_of_0_1_2_are_restored_with_their_deadlines_users_queue_and_blob() {
    are_restored_whole("0.1.2", 7).await;
}

/// Their manifests have format 2, and their chains mix files of format 1 with files that have compressed blocks.
#[tokio::test]
async fn backups_of_0_1_3_are_restored_with_their_deadlines_users_queue_and_blob() {
    are_restored_whole("0.1.3", 9).await;
}
