//! Data directories that the servers of releases wrote (`tests/releases/make`). They hold small and long values,
//! overwritten and deleted keys, on both engines, from stopped and from killed servers.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use flate2::read::GzDecoder;
use kv_client::Client;
use kv_server::{disk::Engine, testing::TestCluster};

/// The archives of all releases.
fn archives() -> Vec<PathBuf> {
    let entries = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let releases = entries(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("releases")).filter(|path| path.is_dir());
    releases.flat_map(entries).collect()
}

/// The value of a key from `tests/releases/make`.
fn value(number: u32) -> Option<String> {
    let text = format!("new value {number};");
    match number {
        _ if number.is_multiple_of(5) => None,
        _ if number.is_multiple_of(7) => Some(text.repeat(200)),
        _ => Some(text),
    }
}

async fn check(client: &Client, told: &str) {
    for number in 0..100 {
        let entry = client.get(format!("key-{number}")).await.unwrap();
        let found = entry.map(|entry| String::from_utf8(entry.value.to_vec()).unwrap());
        assert_eq!(found, value(number), "{told}: key-{number}");
    }
}

#[tokio::test]
async fn data_of_every_release_opens_whole_on_either_engine() {
    let archives = archives();
    assert!(archives.len() >= 4, "{archives:?}");
    for archive in archives {
        let name = archive.file_name().unwrap().to_string_lossy().replace(".tar.gz", "");
        let folder = tempfile::tempdir().unwrap();
        tar::Archive::new(GzDecoder::new(File::open(&archive).unwrap())).unpack(folder.path()).unwrap();
        fs::rename(folder.path().join(&name), folder.path().join("1")).unwrap();
        let (own, other) =
            if name.starts_with("sled") { (Engine::Sled, Engine::Redb) } else { (Engine::Redb, Engine::Sled) };
        for engine in [own, other] {
            let mut cluster = TestCluster::start_with(1, Some(folder.path().to_owned()), |config| {
                (config.engine, config.shards, config.replication) = (engine, 2, 1);
            })
            .await
            .unwrap();
            let client = cluster.client().await.unwrap();
            check(&client, &format!("{} on {engine:?}", archive.display())).await;
            client.put("since", "then").await.unwrap();
            cluster.kill(1).unwrap();
        }
    }
}
