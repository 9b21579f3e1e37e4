//! Client setup shared by the examples.

use kv_client::{Client, testing::MemoryKv};

pub(crate) type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Connects to the cluster whose URL is the first command-line argument, or to an in-memory store if there is no
/// argument.
pub(crate) async fn client() -> Result<Client, Failed> {
    match std::env::args().nth(1) {
        Some(url) => Ok(Client::connect(url).await?),
        None => Ok(MemoryKv::new().client()),
    }
}
