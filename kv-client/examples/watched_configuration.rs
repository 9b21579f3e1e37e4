//! A copy of all keys with a prefix, which a watch keeps up to date, also over a loss of history.
//!
//! `cargo run -p kv-client --example watched_configuration [URL]`

mod common;

use std::collections::BTreeMap;

use bytes::Bytes;
use common::Failed;
use kv_client::{Event, Watching};
use tokio::sync::watch;

type Configuration = BTreeMap<Bytes, Bytes>;

/// Publishes the configuration whenever it is complete and has changed.
async fn follow(mut watching: Watching, published: watch::Sender<Configuration>) {
    let (mut copy, mut is_complete) = (Configuration::new(), false);
    while let Some(event) = watching.next().await {
        match event {
            Ok(Event::Exists(entry) | Event::Put(entry)) => drop(copy.insert(entry.key, entry.value)),
            Ok(Event::Delete { key, .. } | Event::Expired { key, .. }) => drop(copy.remove(&key)),
            // All keys come again. The application keeps the last configuration meanwhile.
            Ok(Event::HistoryLost) => (copy, is_complete) = (Configuration::new(), false),
            Ok(Event::Synced) => is_complete = true,
            Ok(_) => continue,
            Err(error) => {
                eprintln!("the configuration may be out of date: {error}");
                continue;
            }
        }
        if is_complete {
            published.send_replace(copy.clone());
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    client.put("example/config/colour", "blue").await?;
    client.put("example/config/debug", "on").await?;

    let (published, mut configuration) = watch::channel(Configuration::new());
    tokio::spawn(follow(client.watch_prefix("example/config/").initial().await?, published));
    let mut show = async || {
        configuration.changed().await?;
        println!("{:?}", *configuration.borrow_and_update());
        Ok::<_, Failed>(())
    };
    show().await?;
    client.put("example/config/colour", "green").await?;
    show().await?;
    client.delete("example/config/debug").await?;
    show().await
}
