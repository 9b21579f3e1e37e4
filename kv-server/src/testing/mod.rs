//! An in-process cluster for tests, with real servers on loopback sockets and real files in a temporary directory.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kv_server::testing::TestCluster;
//!
//! let mut cluster = TestCluster::start(3).await?;
//! let client = cluster.client().await?;
//! client.put("hello", "world").await?;
//! cluster.kill(2)?;
//! assert!(client.get("hello").await?.is_some());
//! cluster.restart(2)?;
//! // Replace an old node with a new one.
//! cluster.join().await?;
//! cluster.remove(3).await?;
//! // Inject ten random faults, generated from a seed, while the application keeps running.
//! cluster.torment(&kv_server::testing::Nemesis::ALL, 1, 10, std::time::Duration::from_secs(2)).await?;
//! # Ok(())
//! # }
//! ```

mod cluster;
mod leftovers;
mod members;
mod nemesis;
mod secure;
mod waiting;

pub use self::{
    cluster::TestCluster,
    nemesis::{Fault, Nemesis},
    waiting::{Polled, until},
};
