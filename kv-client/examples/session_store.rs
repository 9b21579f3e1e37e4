//! Sessions that expire when they are not used: each use renews the time to live.
//!
//! `cargo run -p kv-client --example session_store [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::{Client, ErrorKind};

const IDLE_MAX: Duration = Duration::from_secs(1);

/// The session's user; `None` if the session has ended.
async fn visit(client: &Client, session: &str) -> Result<Option<String>, Failed> {
    // A renewal never brings back a session that has expired or was deleted, as a put would.
    match client.renew(session, IDLE_MAX).await {
        Err(error) if error.kind() == ErrorKind::Conflict => return Ok(None),
        renewed => renewed?,
    };
    Ok(client.get(session).await?.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    // A real id is a secret from the operating system's random numbers.
    let session = "example/session/7";
    client.put(session, "ada").ttl(IDLE_MAX).await?;
    for _ in 0..3 {
        tokio::time::sleep(IDLE_MAX / 2).await;
        println!("in use: {:?}", visit(&client, session).await?);
    }
    let mut sessions = client.watched_map("example/session/").await?;
    while sessions.get(session).is_some() {
        sessions.changed().await?;
    }
    println!("expired: {:?}", visit(&client, session).await?);
    Ok(())
}
