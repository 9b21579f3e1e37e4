//! A job queue built on a topic. If a worker dies, its job is redelivered to another worker after the visibility
//! timeout. A job may therefore be started twice, but its result is written exactly once, in the same transaction as
//! the acknowledgement.
//!
//! `cargo run -p kv-client --example job_queue [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::{
    Client, Transaction,
    topics::{Topic, TopicOptions},
};

/// Processes jobs until the queue is empty. A long-running service would instead await `consume` and read the resulting
/// stream indefinitely.
async fn work(client: &Client, jobs: &Topic, worker: &str) -> Result<(), Failed> {
    while let Some(job) = jobs.consume("workers").claim(Duration::ZERO).await?.pop() {
        let result = job.text()?.to_uppercase();
        client
            .transact(Transaction::new().ack(&job).put(format!("example/done/{}", job.offset), result.clone()))
            .await?;
        println!("{worker} has done {result}");
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    let jobs = client.topic("example.jobs");
    jobs.create_if_absent(TopicOptions::queue()).await?;
    jobs.publish_batch(["resize", "index", "mail", "bill"]).await?;
    tokio::try_join!(work(&client, &jobs, "worker 1"), work(&client, &jobs, "worker 2"))?;
    Ok(())
}
