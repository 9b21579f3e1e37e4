//! Waits for a condition by polling.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Delay between checks of the awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `check` repeatedly until it succeeds, and returns its result. `check` is called at least once, and a call in
/// progress is never cancelled.
///
/// # Errors
/// Returns the last error from `check` once `timeout` has elapsed.
pub async fn until<T, E>(timeout: Duration, mut check: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
    let began = Instant::now();
    loop {
        match check().await {
            Err(_) if began.elapsed() < timeout => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_gives_the_first_success_or_the_last_error() {
        let succeeds_at = async |wanted: u32| {
            let mut checks = 0;
            let check = async || {
                checks += 1;
                if checks == wanted { Ok(checks) } else { Err(checks) }
            };
            until(POLL_INTERVAL * 5, check).await
        };
        assert_eq!((succeeds_at(1).await, succeeds_at(6).await, succeeds_at(7).await), (Ok(1), Ok(6), Err(6)));
    }
}
