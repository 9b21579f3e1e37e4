//! Waits for a condition in a test, without assuming how fast the machine is.

use std::{fmt::Debug, panic::Location, time::Duration};

use tokio::time::{sleep, timeout};

/// Only a test that fails waits so long.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a poll of [`until`]: a `bool`, an `Option`, or a `Result` whose error says what is still missing.
pub trait Polled {
    /// The value that the test waits for.
    type Found;

    /// That, or a description of what was seen instead.
    ///
    /// # Errors
    /// If the test has to go on waiting.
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

/// Repeats `poll` until it gives `true`, `Some` or `Ok`, and returns what that holds.
///
/// ```no_run
/// # async fn example(client: kv_client::Client) {
/// let entry = kv_server::testing::until(async || client.get("job").await.ok().flatten()).await;
/// # }
/// ```
///
/// # Panics
/// After two minutes, with the place of the call and the result of the last poll.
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
    async fn a_wait_in_vain_shows_the_last_poll() {
        until(async || Err::<(), _>(41)).await;
    }
}
