//! A cluster in this process, for tests: real servers on loopback sockets and real files in a temporary directory.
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
//! // A new node, in place of an old one.
//! cluster.join().await?;
//! cluster.remove(3).await?;
//! // Or ten faults of all kinds, drawn from a seed, while the application goes on.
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
