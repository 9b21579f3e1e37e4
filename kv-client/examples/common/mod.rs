//! The client of the examples.

use kv_client::{Client, testing::MemoryKv};

pub(crate) type Failed = Box<dyn std::error::Error + Send + Sync>;

/// A client of the cluster whose URL is the first argument, or else of a store in memory.
pub(crate) async fn client() -> Result<Client, Failed> {
    match std::env::args().nth(1) {
        Some(url) => Ok(Client::connect(url).await?),
        None => Ok(MemoryKv::new().client()),
    }
}
