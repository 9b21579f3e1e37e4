//! Scans, transactions, watches and locks under planned failures. kv-server's tests run them on a real cluster.

use crate::fake;
mod bulk;
mod memory;
mod nodes;

use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

/// Only a test that fails comes near this limit.
async fn soon<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), future).await.expect("it happens in time")
}
