//! Congestion control for restore writes. The goal is to resend little data to an overloaded shard, without leaving the
//! shard idle for long.
//!
//! After a rejection, one of the shard's batches probes it with a single put while the others wait. Once the probe
//! succeeds, half as many batches as before may be in flight. That window then grows again, like TCP's congestion
//! window.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use kv_core::{
    error::{Error, ErrorKind},
    types::ShardId,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{admin::backup_calls::overload_pause, model::poison::lock};

/// Minimum congestion window, in batches. With fewer in flight, a shard would have no batch to accept while it is
/// fsyncing.
const WINDOW_MIN: f64 = 2.0;

/// The congestion window for each shard that a restore writes to.
#[derive(Default)]
pub(super) struct Pacing(Mutex<BTreeMap<ShardId, Arc<Gate>>>);

impl Pacing {
    /// Writes `puts` to a shard using `send`, within the shard's congestion window. Puts are removed from the list as
    /// they succeed.
    ///
    /// # Errors
    /// Returns any error from `send`, except that `Overloaded` is retried. These retries stop once `timeout` passes
    /// without the shard completing any batch.
    pub(super) async fn write<P: Clone, A, F: Future<Output = Result<A, Error>>>(
        &self,
        shard: ShardId,
        puts: &mut Vec<P>,
        timeout: Duration,
        send: impl Fn(Vec<P>) -> F,
    ) -> Result<(), Error> {
        let gate = Arc::clone(lock(&self.0).entry(shard).or_default());
        let began = Instant::now();
        let has_time = || lock(&gate.state).completed_at.unwrap_or(began).max(began).elapsed() < timeout;
        while !puts.is_empty() {
            let permit = gate.enter().await;
            let mut count = puts.len();
            if let Some(pause) = permit.probe_after {
                sleep(pause).await;
                count = 1;
            }

            match send(puts[..count].to_vec()).await {
                Ok(_) => {
                    puts.drain(..count);
                    permit.record_success();
                }
                Err(error) if error.kind() == ErrorKind::Overloaded && has_time() => permit.record_rejection(&error),
                Err(error) => return Err(error),
            }
        }

        lock(&gate.state).completed_at = Some(Instant::now());
        Ok(())
    }
}

/// Limits the write batches that a restore has in flight to one shard, according to the shard's congestion window.
/// Waiting batches are admitted in FIFO order.
#[derive(Default)]
struct Gate {
    /// Makes waiting write batches proceed in FIFO order. The first batch in line holds this mutex while it waits for
    /// an in-flight batch to finish, and the others wait for the mutex.
    queue: tokio::sync::Mutex<()>,
    permit_released: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    in_flight: u32,
    /// When a batch for this shard was last written completely.
    completed_at: Option<Instant>,
    /// Maximum number of in-flight batches, or `None` (unlimited) until the shard first rejects a batch.
    window: Option<f64>,
    /// The delay before probing an overloaded shard with a single put. `None` unless the shard is rejecting writes.
    probe_after: Option<Duration>,
}

impl Gate {
    async fn enter(&self) -> Permit<'_> {
        let _first_in_line = self.queue.lock().await;
        loop {
            if let Some(permit) = self.try_enter() {
                return permit;
            }
            self.permit_released.notified().await;
        }
    }

    fn try_enter(&self) -> Option<Permit<'_>> {
        let mut state = lock(&self.state);
        let window = if state.probe_after.is_some() { Some(1.0) } else { state.window };
        if window.is_some_and(|window| f64::from(state.in_flight + 1) > window) {
            return None;
        }
        state.in_flight += 1;
        Some(Permit { gate: self, probe_after: state.probe_after })
    }
}

/// A permit to send one write request to a shard: either a full batch, or a single put that probes whether the shard is
/// still overloaded.
struct Permit<'a> {
    gate: &'a Gate,
    probe_after: Option<Duration>,
}

impl Permit<'_> {
    fn record_success(self) {
        let mut state = lock(&self.gate.state);
        if self.probe_after.is_some() {
            state.probe_after = None;
        } else if let Some(window) = &mut state.window {
            *window += 1.0 / *window;
        }
    }

    fn record_rejection(self, error: &Error) {
        let mut state = lock(&self.gate.state);
        // Batches that were sent together are rejected together, so only halve the window once.
        if state.probe_after.replace(overload_pause(error)).is_none() {
            state.window = Some(WINDOW_MIN.max(f64::from(state.in_flight) / 2.0));
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        lock(&self.gate.state).in_flight -= 1;
        self.gate.permit_released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        future::ready,
    };

    use futures_util::{StreamExt, stream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_mins(1);

    fn overloaded() -> Error {
        Error::overloaded("the memtables are full", 100)
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalling_shard_gets_all_puts_promptly_with_few_duplicates() {
        let began = Instant::now();
        let sent = &Cell::new(0);
        let written = &RefCell::new(Vec::new());
        // The shard accepts 25,000 puts every two seconds.
        let send = |puts: Vec<u64>| async move {
            sent.set(sent.get() + puts.len());
            sleep(Duration::from_millis(1)).await;
            if written.borrow().len() as u64 >= 25_000 * (1 + began.elapsed().as_secs() / 2) {
                return Err(overloaded());
            }
            written.borrow_mut().extend(puts);
            Ok(())
        };

        let pacing = &Pacing::default();
        let all: Vec<u64> = (0..100_000).collect();
        let write = |batch: &[u64]| {
            let mut puts = batch.to_vec();
            async move { pacing.write(ShardId(1), &mut puts, TIMEOUT, send).await.unwrap() }
        };
        stream::iter(all.chunks(100)).for_each_concurrent(16, write).await;

        written.borrow_mut().sort_unstable();
        assert!(*written.borrow() == all);
        assert!(sent.get() < 110_000, "{sent:?}");
        assert!(began.elapsed() < Duration::from_millis(6_200), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn no_batch_times_out_while_others_are_being_written() {
        let calls = &Cell::new(0_u32);
        let send = |_: Vec<u8>| async move {
            sleep(TIMEOUT / 10).await;
            calls.set(calls.get() + 1);
            if calls.get().is_multiple_of(2) { Ok(()) } else { Err(overloaded()) }
        };
        let pacing = &Pacing::default();
        let write = |put| async move { pacing.write(ShardId(1), &mut vec![put], TIMEOUT, send).await.unwrap() };
        stream::iter(0..64).for_each_concurrent(None, write).await;
    }

    #[tokio::test(start_paused = true)]
    async fn failed_puts_stay_in_the_list_and_do_not_block_the_gate() {
        let pacing = Pacing::default();
        let mut puts = vec![1, 2, 3];
        for error in [overloaded(), Error::not_applied(ErrorKind::StaleEpoch, "the shard was split")] {
            let written = pacing.write(ShardId(1), &mut puts, TIMEOUT, |_| ready(Err::<(), _>(error.clone()))).await;
            assert_eq!(written, Err(error));
            assert_eq!(puts, [1, 2, 3]);
        }
        assert_eq!(pacing.write(ShardId(1), &mut puts, TIMEOUT, |_| ready(Ok(()))).await, Ok(()));
    }
}
