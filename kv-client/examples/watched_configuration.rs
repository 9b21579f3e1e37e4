//! Keeps a local copy of all keys under a prefix. A watch keeps the copy up to date, even if watch history is lost.
//!
//! `cargo run -p kv-client --example watched_configuration [URL]`

mod common;

use common::Failed;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    client.put("example/config/colour", "blue").await?;
    client.put("example/config/debug", "on").await?;

    let mut configuration = client.watched_map("example/config/").await?;
    println!("{:?}", configuration.snapshot());
    client.put("example/config/colour", "green").await?;
    configuration.changed().await?;
    println!("the colour is now {}", configuration.get("example/config/colour").ok_or("no colour")?.text()?);
    Ok(())
}
