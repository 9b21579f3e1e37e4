//! Fuzz target for the object names and manifests in a backup store. It checks that a prune keeps every file that a
//! remaining backup needs.
//!
//! Each input line describes one object: its path, a space, and its contents. A `*` in the path is replaced with the id
//! that the contents would have as a manifest.

use std::sync::Arc;

use kv_core::types::ClusterId;
use kv_judge::fuzz::Target;
use object_store::{ObjectStore, ObjectStoreExt, memory::InMemory, path::Path};

use super::{
    Store, StoreBackend, StoreOptions, keys,
    listing::{At, ID_DIGITS},
    retention::Retention,
    sha256,
    window::WindowEnd,
};

#[test]
fn the_objects_of_a_store() {
    let file = format!("{}-{}", "a".repeat(32), "b".repeat(16));
    let hash = sha256(b"rotten");
    let manifest = |revision: u64| {
        let files = format!(r#"[{{"name":"{file}","bytes":6,"stored_bytes":6,"sha256":"{hash}"}}]"#);
        let state = format!(r#""revision":{revision},"time":5,"digest":"0","data_bytes":9,"files":{files}"#);
        let shards = format!(r#"{{"shard":1,"arc":[0,9],{state}}},{{"shard":2,"arc":[10,{}],{state}}}"#, u64::MAX);
        format!(r#"{{"format":2,"cluster":"7","millis":1,"span_millis":900,"recipients":[],"shards":[{shards}]}}"#)
    };
    let objects = [
        format!("backups/2020-01-31T08_00_00.500Z-*.json {}", manifest(1)),
        format!("backups/2020-02-01T08_00_00.000Z-*.json {}", manifest(2)),
        format!("order/*-1580457600999 {}", manifest(1)),
        format!("files/{file} rotten\nhashes/{file}-6-{hash} "),
        format!("protected/* {}", manifest(1)),
        format!("damaged/{file} \nrunning/pin-*-0123456789abcdef "),
    ];
    let seeds = (1..=objects.len()).map(|count| objects[..count].join("\n").into_bytes()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();

    Target { name: "backup_store", runs: 200, bytes_max: 4_096, seeds }.run_on_text(|input| {
        runtime.block_on(async {
            let store = store_of(&String::from_utf8_lossy(input)).await;
            [read(&store).await, prune(&store).await].concat()
        })
    });
}

async fn store_of(text: &str) -> Store {
    let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    for (name, content) in text.lines().filter_map(|line| line.split_once(' ')) {
        let Ok(path) = Path::parse(name.replace('*', &sha256(content.as_bytes())[..ID_DIGITS])) else { continue };
        objects.put(&path, content.to_owned().into()).await.unwrap();
    }

    let StoreOptions { timeout, tracker, .. } = StoreOptions::default();
    let identities = keys::identities("").unwrap();
    Store { backend: Arc::new(StoreBackend::of(objects)), url: "memory".into(), timeout, identities, jobs: 1, tracker }
}

/// Exercises each way of selecting a backup and reads the newest one. Returns the error messages, with hex digits
/// removed.
async fn read(store: &Store) -> String {
    let from: WindowEnd = "2020-01-31T09:00".parse().unwrap();
    let window = store.window(&from, &WindowEnd::Backup(At::Newest), ClusterId(7)).await;
    let by_time = store.find(&"2020-01-31T08:00:00".parse().unwrap()).await;
    let salvaged = match store.find_for(&At::Newest, ClusterId(7)).await {
        Ok(backup) => store.salvage(&backup).await.map(drop),
        Err(error) => Err(error),
    };

    let errors = [window.err(), by_time.err(), salvaged.err()].into_iter().flatten();
    errors.map(|error| error.to_string().replace(|letter: char| letter.is_ascii_hexdigit(), "") + "\n").collect()
}

async fn prune(store: &Store) -> String {
    let before = store.files().await.unwrap().files;
    let had_backups = store.list().await.unwrap().iter().any(Result::is_ok);
    let pruned = store.prune(&Retention { last: 1, monthly: 1, ..Retention::default() }).await;

    let after = store.files().await.unwrap().files;
    let backups: Vec<_> = store.list().await.unwrap().into_iter().flatten().collect();
    assert_eq!(!backups.is_empty(), had_backups, "the last backup is pruned");
    for file in backups.iter().flat_map(|backup| backup.manifest.files()) {
        assert_eq!(after.contains_key(&file.name), before.contains_key(&file.name), "a backup has lost a file");
    }
    format!("{:?}", pruned.ok().map(|pruned| pruned.removed.is_empty()))
}
