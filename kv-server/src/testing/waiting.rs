//! Waits for a condition in a test, without making assumptions about the machine's speed.

use std::{fmt::Debug, panic::Location, time::Duration};

use tokio::time::{sleep, timeout};

/// Timeout for waiting on a test condition. It is generous enough that only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_mins(2);
/// Interval between polls of a test condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A value that a closure passed to [`until`] can return: a `bool`, an `Option`, or a `Result` whose error describes
/// what is still missing.
pub trait Polled {
    /// The type of the value that is produced once the condition holds.
    type Found;

    /// Returns the awaited value if the condition holds.
    ///
    /// # Errors
    /// Returns a description of what was observed instead if the test must keep waiting.
    fn found(self) -> Result<Self::Found, String>;
}

impl Polled for bool {
    type Found = ();

    fn found(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Polled for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> Polled for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Calls `poll` repeatedly until it returns `true`, `Some` or `Ok`, and returns the contained value.
///
/// ```no_run
/// # async fn example(client: kv_client::Client) {
/// let entry = kv_server::testing::until(async || client.get("job").await.ok().flatten()).await;
/// # }
/// ```
///
/// # Panics
/// Panics after two minutes, reporting the caller's location and the result of the last poll.
#[track_caller]
pub fn until<P: Polled>(mut poll: impl AsyncFnMut() -> P) -> impl Future<Output = P::Found> {
    let place = Location::caller();
    async move {
        let mut last = "nothing".to_owned();
        let polls = async {
            loop {
                match poll().await.found() {
                    Ok(found) => return found,
                    Err(seen) => last = seen,
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let found = timeout(TIMEOUT, polls).await;
        found.unwrap_or_else(|_| panic!("the condition at {place} never held; the last poll gave {last}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_value_is_returned() {
        let mut polls = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(until(async || polls.next().flatten()).await, 7);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "never held; the last poll gave 41")]
    async fn a_timeout_reports_the_last_poll_result() {
        until(async || Err::<(), _>(41)).await;
    }
}
