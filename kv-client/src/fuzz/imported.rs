//! Fuzzes importing or restoring the keys of a topic and a blob, and reading them back through the client.
//!
//! Each input mutates one entry of a real export. Its first byte selects the entry, and whether the remaining bytes
//! replace that entry's key or its value.

use std::time::Duration;

use bytes::Bytes;
use kv_judge::fuzz::{Target, mode, with_mode};

use crate::{
    api::{client::Client, topics::TopicOptions},
    import::{Catalog, Import, ImportOptions},
    model::types::KeyEntry,
    testing::MemoryKv,
};

#[test]
fn the_keys_of_a_topic_and_a_blob() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let export = runtime.block_on(export());
    let parts = export.iter().flat_map(|entry| [&entry.key, &entry.value]);
    let seeds = (0..).zip(parts).map(|(mode, part)| with_mode(mode, part)).collect();

    Target { name: "imported", runs: 300, bytes_max: 512, seeds }.run(|input| {
        let (mode, part) = mode(input);
        let mut entries = export.clone();
        let changed = &mut entries[usize::from(mode / 2) % export.len()];
        *if mode % 2 == 0 { &mut changed.key } else { &mut changed.value } = Bytes::copy_from_slice(part);

        runtime.block_on(async {
            let client = MemoryKv::new().client();
            let left_out = import(&client, entries).await;
            format!("{left_out:?} {:?}", read(&client).await)
        })
    });
}

async fn export() -> Vec<KeyEntry> {
    let client = MemoryKv::new().client();
    let topic = client.topic("t");
    topic.create(TopicOptions::default()).await.unwrap();
    topic.group("g").add().await.unwrap();
    topic.publish_batch(["a", "b"]).await.unwrap();
    topic.publish("c").id("once").delay(Duration::from_hours(1)).await.unwrap();
    client.blobs("b").put("file", "bytes").await.unwrap();
    client.scan(..).await.unwrap()
}

/// Imports `entries`. Returns how many topics and blobs the import skipped, or `None` if the import failed.
async fn import(client: &Client, entries: Vec<KeyEntry>) -> Option<usize> {
    let mut catalog = Catalog::default();
    for entry in &entries {
        catalog.note(&entry.key, &entry.value, true);
    }
    catalog.choose().compare(client, false).await.ok()?;

    let import = Import::new(client, ImportOptions::default());
    for entry in entries {
        import.put(entry.key, entry.value, entry.ttl).await.ok()?;
    }
    Some(import.finish().await.ok()?.left_out.len())
}

/// Exercises the imported topic and blob with calls that an operator might make, such as describe, read, delete and
/// garbage-collect. Returns whether each call succeeded.
async fn read(client: &Client) -> Vec<bool> {
    let topic = client.topic("t");
    let bucket = client.blobs("b");
    vec![
        topic.describe().await.is_ok_and(|status| status.messages() + status.delayed() > status.groups().len() as u64),
        topic.history(0, None, 9).await.is_ok(),
        async { topic.delayed().await.ok()?.next().await?.ok() }.await.is_some(),
        async { topic.group("g").dead().await.ok()?.next().await?.ok() }.await.is_some(),
        topic.delete().await.is_ok(),
        async { bucket.get("file").await.ok()??.bytes().await.ok() }.await.is_some(),
        bucket.collect_garbage().deep().await.is_ok(),
    ]
}
