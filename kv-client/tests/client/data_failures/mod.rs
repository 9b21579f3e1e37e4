//! Tests scans, transactions, watches and locks under injected failures. kv-server's tests cover them on a real
//! cluster.

use crate::fake;
mod bulk;
mod memory;
mod nodes;

use std::time::Duration;

const HOUR: Duration = Duration::from_hours(1);

/// Awaits `future` with a generous timeout that only a failing test should hit.
async fn with_timeout<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), future).await.expect("it happens in time")
}
