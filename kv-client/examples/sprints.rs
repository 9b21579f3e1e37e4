//! A multi-tenant issue tracker. Starting a sprint enforces three things in one transaction: a project has at most one
//! open sprint, a tenant can start only a few sprints a day, and every start is announced on a topic.
//!
//! `cargo run -p kv-client --example sprints [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::{
    Client, KeyPath, Result,
    topics::{Topic, TopicOptions},
};

/// The number of sprints that a tenant may start per day.
const DAILY_QUOTA: i64 = 3;

#[derive(Debug, PartialEq)]
enum Start {
    Started,
    AnotherIsOpen,
    OverQuota,
}

struct Tenant {
    name: String,
    /// A client whose keys are all relative to the tenant's prefix.
    keys: Client,
    /// The outbox that all tenants share.
    events: Topic,
}

impl Tenant {
    async fn open(client: &Client, name: &str) -> Result<Self> {
        let events = client.topic("example.sprints");
        events.create_if_absent(TopicOptions::default()).await?;
        let keys = client.prefixed(KeyPath::new("example").part("tenant").part(name))?;
        Ok(Self { name: name.to_owned(), keys, events })
    }

    async fn start_sprint(&self, project: u32, sprint: u32) -> Result<Start> {
        // The hash tag keeps a project's open sprints in one shard, so that a transaction can scan them.
        let open = format!("open/{{{project}}}/");
        let start = self.keys.transaction(async |txn| {
            if !txn.scan_prefix(&open).limit(1).await?.is_empty() {
                return Ok(Start::AnotherIsOpen);
            }
            txn.put(format!("{open}{sprint}"), "");
            txn.increment_with_ttl("started-today", 1, ..=DAILY_QUOTA, Duration::from_hours(24));
            txn.publish_with_key(&self.events, &self.name, format!("sprint {sprint} of project {project} started"));
            Ok(Start::Started)
        });
        match start.await {
            Err(error) if error.counter().is_some() => Ok(Start::OverQuota),
            result => result,
        }
    }

    async fn close_sprint(&self, project: u32, sprint: u32) -> Result<()> {
        self.keys.delete(format!("open/{{{project}}}/{sprint}")).await.map(drop)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::result::Result<(), Failed> {
    let client = common::client().await?;
    client.delete_prefix("example/tenant/").await?;
    let tenant = Tenant::open(&client, "acme").await?;

    // Exactly one of the two succeeds, although they write different keys.
    let (first, second) = tokio::try_join!(tenant.start_sprint(7, 1), tenant.start_sprint(7, 2))?;
    println!("sprint 1: {first:?}, sprint 2: {second:?}");
    tenant.close_sprint(7, if first == Start::Started { 1 } else { 2 }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_client::testing::MemoryKv;

    use super::*;

    #[tokio::test]
    async fn a_sprint_starts_with_its_quota_and_its_event_or_not_at_all() -> Result<()> {
        let client = MemoryKv::new().client();
        let (acme, other) = (Tenant::open(&client, "acme").await?, Tenant::open(&client, "other").await?);

        assert_eq!(acme.start_sprint(7, 1).await?, Start::Started);
        assert_eq!(acme.start_sprint(7, 2).await?, Start::AnotherIsOpen);
        acme.close_sprint(7, 1).await?;
        assert_eq!(acme.start_sprint(7, 2).await?, Start::Started);
        assert_eq!(acme.start_sprint(8, 1).await?, Start::Started);
        assert_eq!(acme.start_sprint(9, 1).await?, Start::OverQuota);
        assert_eq!(other.start_sprint(7, 1).await?, Start::Started);

        assert_eq!(acme.keys.scan_prefix("open/").await?.len(), 2);
        assert_eq!(acme.events.describe().await?.messages(), 4);
        Ok(())
    }
}
