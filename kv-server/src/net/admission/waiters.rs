//! Queues the demands that must wait, and grants them when permits are released.
//!
//! Each connection has one FIFO queue for each kind of demand, and the queues take turns. One task per port hands out
//! the permits, so a waiter whose stream is not being polled blocks nobody. That task runs exactly while a queue
//! exists.

use std::{
    collections::{HashMap, VecDeque},
    mem::{Discriminant, discriminant},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kv_core::error::Error;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use super::{ConnectionState, Demand, Permit, PortMemory, Resource, no_memory_for_request};
use crate::support::{locks::lock, stop::stopping};

/// Maximum time between two checks of the waiting demands. Connections and queues stall without any event.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of streaming calls per port that may wait for a slot. Additional calls are rejected immediately.
const WAITING_STREAMS_MAX: usize = 4_096;

/// The waiting demands of a port.
#[derive(Default)]
pub(super) struct Waiters {
    queues: Mutex<Queues>,
    /// Makes the port check its waiting demands again.
    pub(super) released: Notify,
}

/// A connection's address in memory, and a kind of demand.
type QueueKey = (usize, Discriminant<Demand>);

#[derive(Default)]
struct Queues {
    by_key: HashMap<QueueKey, Queue>,
    /// The keys of `by_key`, starting with the queue that has gone longest without a permit.
    turns: VecDeque<QueueKey>,
}

struct Queue {
    connection: Weak<ConnectionState>,
    waiters: VecDeque<(Demand, oneshot::Sender<Result<Permit, Error>>)>,
}

fn key_of(connection: &Arc<ConnectionState>, demand: Demand) -> QueueKey {
    (Arc::as_ptr(connection).addr(), discriminant(&demand))
}

impl Waiters {
    /// Checks whether `connection` has earlier demands of the same kind, which `demand` must not overtake.
    pub(super) fn has_queue(&self, connection: &Arc<ConnectionState>, demand: Demand) -> bool {
        connection.ledger.has_waiters() && lock(&self.queues).by_key.contains_key(&key_of(connection, demand))
    }
}

/// Queues `demand`, and returns a future for its permit. Fails if the demand isn't worth waiting for.
pub(super) fn enqueue(
    connection: &Arc<ConnectionState>,
    demand: Demand,
) -> Result<BoxFuture<'static, Result<Permit, Error>>, Error> {
    connection.check_progress(demand)?;
    let is_stream = matches!(demand, Demand::Stream { .. });
    if is_stream && connection.port.held(Resource::WaitingStreams) >= WAITING_STREAMS_MAX {
        return Err(no_memory_for_request());
    }
    let place = connection.charge(if is_stream { Resource::WaitingStreams } else { Resource::Waiters }, 1);
    let (sender, receiver) = oneshot::channel();

    let Queues { by_key, turns } = &mut *lock(&connection.port.waiters.queues);
    if turns.is_empty() {
        tokio::spawn(dispatch(Arc::clone(&connection.port)));
    }
    let queue = by_key.entry(key_of(connection, demand)).or_insert_with_key(|key| {
        turns.push_back(*key);
        Queue { connection: Arc::downgrade(connection), waiters: VecDeque::new() }
    });
    // Prune cancelled demands before the queue grows, because they may be stuck behind one that keeps waiting.
    if queue.waiters.len() == queue.waiters.capacity() {
        queue.waiters.retain(|(_, sender)| !sender.is_closed());
    }
    queue.waiters.push_back((demand, sender));

    Ok(Box::pin(async move {
        let _place = place;
        receiver.await.unwrap_or_else(|_| Err(stopping()))
    }))
}

async fn dispatch(port: Arc<PortMemory>) {
    while lock(&port.waiters.queues).serve() {
        let _released_or_due = timeout(RECHECK_INTERVAL, port.waiters.released.notified()).await;
    }
}

impl Queues {
    /// Decides one demand of each queue in turn, until all that remain must wait. Returns whether any remain.
    fn serve(&mut self) -> bool {
        let mut turns = std::mem::take(&mut self.turns);
        while let Some(key) = turns.pop_front() {
            match self.by_key.get_mut(&key).and_then(Queue::serve_first) {
                Some(true) => turns.push_back(key),
                Some(false) => self.turns.push_back(key),
                None => drop(self.by_key.remove(&key)),
            }
        }
        !self.turns.is_empty()
    }
}

impl Queue {
    /// Tries to decide the first demand. Returns whether it has left the queue, or `None` if the queue is empty.
    fn serve_first(&mut self) -> Option<bool> {
        let connection = self.connection.upgrade()?;
        let (demand, sender) = self.waiters.pop_front()?;
        if sender.is_closed() {
            return Some(true);
        }
        let decision = match (connection.try_admit(demand), connection.check_progress(demand)) {
            (Some(permit), _) => Ok(permit),
            (None, Err(error)) => Err(error),
            (None, Ok(())) => {
                self.waiters.push_front((demand, sender));
                return Some(false);
            }
        };
        // If the waiter has just left, the permit is dropped and so returned.
        let _cancelled = sender.send(decision);
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future::join_all};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{
        net::admission::{UNREAD_BYTES_MIN, rules::QUEUE_STALL_TIMEOUT},
        telemetry::metrics::UnreadCounters,
    };

    const FETCH: Demand = Demand::Fetch { expected_bytes: 0 };

    fn port() -> Arc<PortMemory> {
        PortMemory::new(UNREAD_BYTES_MIN, UnreadCounters::unregistered())
    }

    /// Takes all permits for `demand` except `spare`.
    fn take_all(connection: &Arc<ConnectionState>, demand: Demand, spare: usize) -> Vec<Permit> {
        let mut permits: Vec<_> = std::iter::from_fn(|| connection.try_admit(demand)).collect();
        permits.truncate(permits.len() - spare);
        permits
    }

    /// Starts 20 calls with 4 free slots, and returns how many of them got a slot. The first four calls finish one
    /// after another. Every call except the first runs for longer than `QUEUE_STALL_TIMEOUT`.
    async fn served_calls(are_finite: bool) -> usize {
        let connection = ConnectionState::open(&port(), None);
        let _taken = take_all(&connection, Demand::TopicReader, 4);
        let call = async |number: u32| {
            let permit = connection.admit(Demand::TopicReader).await.ok()?;
            if are_finite {
                permit.set_finite();
            }
            sleep(QUEUE_STALL_TIMEOUT * 3 / 4 * (number + 1).min(4)).await;
            Some(())
        };
        join_all((0..20).map(call)).await.into_iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_behind_finite_calls_but_not_behind_long_polls() {
        assert_eq!(served_calls(true).await, 20);
        assert_eq!(served_calls(false).await, 6);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_queue_rejects_immediately_until_a_permit_is_released() {
        let connection = ConnectionState::open(&port(), None);
        let paused = take_all(&connection, Demand::Snapshot, 0);
        let began = Instant::now();
        assert!(connection.admit(Demand::Snapshot).await.is_err());
        assert!(connection.admit(Demand::Snapshot).await.is_err());
        assert_eq!(began.elapsed(), QUEUE_STALL_TIMEOUT);

        drop(paused);
        assert!(connection.admit(Demand::Snapshot).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_release_wakes_the_first_waiter_that_is_not_cancelled() {
        for demand in [Demand::Write, Demand::Value(1 << 20), FETCH] {
            let connection = ConnectionState::open(&port(), None);
            let mut taken = take_all(&connection, demand, 0);
            let [cancelled, first, mut second] = [(); 3].map(|()| connection.admit(demand));
            drop(cancelled);
            sleep(RECHECK_INTERVAL / 2).await;

            let released = Instant::now();
            taken.pop();
            let mut late = connection.admit(demand);
            let _permit = first.await.unwrap();
            assert!(released.elapsed().is_zero(), "{demand:?}");
            assert!((&mut second).now_or_never().is_none() && (&mut late).now_or_never().is_none(), "{demand:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_waiters_of_one_connection_delay_another_by_one_turn() {
        let port = port();
        let [greedy, other] = [(); 2].map(|()| ConnectionState::open(&port, None));
        let mut taken = take_all(&greedy, FETCH, 0);
        let _never_polled: Vec<_> = (0..50).map(|_| greedy.admit(FETCH)).collect();
        let waiting = other.admit(FETCH);
        taken.truncate(taken.len() - 2);
        assert!(timeout(RECHECK_INTERVAL / 2, waiting).await.is_ok());
    }
}
