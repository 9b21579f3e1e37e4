//! Compatibility tests for data directories written by release 0.1.0 (see `tests/system/releases/make`). They cover
//! small and large values, overwritten and deleted keys, both storage engines, and both cleanly stopped and killed
//! servers.

use std::{
    fs::{self, File},
    path::PathBuf,
    time::Duration,
};

use flate2::read::GzDecoder;
use kv_client::Client;
use kv_core::level::Level;
use kv_server::testing::TestCluster;
use kv_tests::harness::until;
use tempfile::TempDir;

/// Timeout for each test step. It is far longer than any step takes, even on a busy machine.
pub(super) const WAIT: Duration = Duration::from_mins(2);

/// Unpacks the named archive from `tests/system/releases` into a temporary directory.
pub(super) fn unpack(name: &str) -> TempDir {
    let archive = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("releases/{name}.tar.gz"));
    let folder = tempfile::tempdir().unwrap();
    tar::Archive::new(GzDecoder::new(File::open(archive).unwrap())).unpack(folder.path()).unwrap();
    folder
}

pub(super) async fn until_newest_level(client: &Client) {
    let is_newest =
        async || client.admin().layout().await.ok().filter(|layout| layout.level == Level::NEWEST.0).ok_or(());
    until(WAIT, is_newest).await.expect("the cluster rises to the level of this build");
}

/// Returns the expected value of the key with the given number, as written by the fixture script
/// `tests/system/releases/make`. Returns `None` if the script deleted the key.
fn value(number: u32) -> Option<String> {
    let text = format!("new value {number};");
    match number {
        _ if number.is_multiple_of(5) => None,
        _ if number.is_multiple_of(7) => Some(text.repeat(200)),
        _ => Some(text),
    }
}

pub(super) async fn check(client: &Client, told: &str) {
    for number in 0..100 {
        let entry = client.get(format!("key-{number}")).await.unwrap();
        let found = entry.map(|entry| String::from_utf8(entry.value.to_vec()).unwrap());
        assert_eq!(found, value(number), "{told}: key-{number}");
    }
}

#[tokio::test]
async fn data_of_0_1_0_opens_intact_and_rises_to_the_newest_level() {
    for name in ["sled-stopped", "sled-killed", "redb-stopped", "redb-killed"] {
        let folder = unpack(&format!("0.1.0/{name}"));
        fs::rename(folder.path().join(name), folder.path().join("1")).unwrap();
        for start in 1..=2 {
            let mut cluster = TestCluster::start_with(1, Some(folder.path().to_owned()), |config| {
                config.shards = 2;
                config.replication = 1;
                config.settings.raise_ticks = 4;
            })
            .await
            .unwrap();
            let client = cluster.client().await.unwrap();
            check(&client, &format!("{name}, start {start}")).await;
            until_newest_level(&client).await;
            client.put("since", "then").await.unwrap();
            check(&client, &format!("{name}, start {start}, raised")).await;
            cluster.kill(1).unwrap();
        }
    }
}
