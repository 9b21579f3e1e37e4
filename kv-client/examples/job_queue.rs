//! A job queue: a counter numbers the jobs, a lock claims one, and a fenced transaction completes it.
//!
//! If a worker dies, its claim expires and another worker takes the job. So a job may be begun twice, but only one result
//! is recorded.
//!
//! `cargo run -p kv-client --example job_queue [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::{Client, ErrorKind, KeyEntry, Transaction};

const WAITING: &str = "example/{jobs}/waiting/";

async fn submit(client: &Client, job: &'static str) -> Result<(), Failed> {
    let number = client.increment("example/{jobs}/count", 1).await?;
    // With leading zeros, byte order is the order of submission.
    client.put(format!("{WAITING}{number:019}"), job).await?;
    Ok(())
}

/// Works until the queue is empty. A service would go on waiting.
async fn work(client: &Client, worker: &str) -> Result<(), Failed> {
    loop {
        // The watch starts before the scan, so no change between the two is missed.
        let mut changes = client.watch_prefix("example/{jobs}/").keys_only().await?;
        let jobs = client.scan_prefix(WAITING).limit(100).await?;
        if jobs.is_empty() {
            return Ok(());
        }
        for job in jobs {
            try_job(client, worker, job).await?;
        }
        changes.next().await.transpose()?;
    }
}

async fn try_job(client: &Client, worker: &str, job: KeyEntry) -> Result<(), Failed> {
    let number = str::from_utf8(&job.key[WAITING.len()..])?;
    let claim = match client.lock(format!("example/{{jobs}}/claim/{number}")).wait(Duration::ZERO).await {
        Err(error) if error.kind() == ErrorKind::Conflict => return Ok(()),
        claim => claim?,
    };
    // Another worker may have completed the job since the scan.
    if client.get(&job.key).await?.is_some() {
        let result = str::from_utf8(&job.value)?.to_uppercase();
        let key = format!("example/{{jobs}}/done/{number}");
        let done = Transaction::new().fence(&claim).delete(&job.key);
        client.transact(done.put_with_ttl(key, result.clone(), Duration::from_secs(3600))).await?;
        println!("{worker} has done {result}");
    }
    Ok(claim.release().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    for job in ["resize", "index", "mail", "bill"] {
        submit(&client, job).await?;
    }
    tokio::try_join!(work(&client, "worker 1"), work(&client, "worker 2"))?;
    Ok(())
}
