//! A fixed-window rate limiter. Each user has a counter that expires at the end of the window.
//!
//! `cargo run -p kv-client --example rate_limiter [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::Client;

const REQUESTS_MAX: i64 = 3;
const WINDOW: Duration = Duration::from_mins(1);

/// Counts a request against the user's rate limit. Returns `None` if the request is allowed, or otherwise how long the
/// user must wait before retrying.
async fn must_wait(client: &Client, user: &str) -> Result<Option<Duration>, Failed> {
    let key = format!("example/rate/{user}");
    // Only the first request in a window sets the TTL.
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
