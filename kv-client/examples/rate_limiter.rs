//! A rate limiter with fixed windows: one counter for each user, which expires at the end of its window.
//!
//! `cargo run -p kv-client --example rate_limiter [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::Client;

const REQUESTS_MAX: i64 = 3;
const WINDOW: Duration = Duration::from_secs(60);

/// `None` if the request may pass; otherwise the time until the next one may.
async fn must_wait(client: &Client, user: &str) -> Result<Option<Duration>, Failed> {
    let key = format!("example/rate/{user}");
    // Only the first request of a window sets the time to live.
    if client.increment(&key, 1).ttl(WINDOW).await? <= REQUESTS_MAX {
        return Ok(None);
    }
    Ok(Some(client.ttl(&key).await?.and_then(|entry| entry.ttl).unwrap_or_default()))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    for user in ["ada", "ada", "ada", "ada", "bob"] {
        match must_wait(&client, user).await? {
            None => println!("{user}: allowed"),
            Some(wait) => println!("{user}: refused; try again in {:.0} s", wait.as_secs_f64()),
        }
    }
    Ok(())
}
