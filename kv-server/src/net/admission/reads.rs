//! Admits the memory of requests that read repeatedly: scans, subscriptions and claims.
//!
//! Invariant: a request reserves what it is expected to need when its first data arrives, and holds nothing while it
//! waits for that. Requests that held a part would wait for each other.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use kv_core::error::{Error, RETRY_MUCH_LATER_MS};
use kv_proto::limits::DEADLINE_MAX;
use tokio::time::{Instant, timeout, timeout_at};

use super::{ConnectionState, Demand, Permit, Resource, SMALL_VALUE_BYTES, no_memory_for_value, rules::SCAN_BYTES};
use crate::support::locks::lock;

/// Maximum time for which a round of a scan keeps its reservation, so that an unresponsive shard blocks no other scan.
const ROUND_RESERVATION_MAX: Duration = Duration::from_secs(1);
/// A scan's first page is kept small. The scan is expected to hold this many times as much later.
const SCAN_GROWTH_FACTOR: usize = 10;
/// A subscription reserves this many times the size of a message. It also reads the preceding message, to verify its
/// position, and holds an encoded copy.
const SUBSCRIPTION_COPIES: usize = 3;
/// The subscriptions of a port may together prefetch the port's memory limit divided by this number.
const READ_AHEAD_DIVISOR: usize = 8;

/// The memory of one scan.
pub(crate) struct ScanMemory {
    /// The entries that were fetched but not returned yet.
    buffered: Permit,
    /// The reservation with which the scan was admitted. It is released once the scan has reached its full size.
    admitted: Option<Permit>,
    /// How much the scan is expected to hold after its next round. It is 0 until the scan has been admitted.
    expected_bytes: usize,
    pages: usize,
}

impl ScanMemory {
    pub(crate) fn new(connection: &Arc<ConnectionState>) -> Self {
        Self { buffered: connection.charge(Resource::BufferedScans, 0), admitted: None, expected_bytes: 0, pages: 0 }
    }

    /// Returns an empty charge for a page that is about to be fetched. The pages of the first round can still be
    /// dropped, so they don't count towards the limit.
    pub(crate) fn page_charge(&self) -> Permit {
        let resource = if self.expected_bytes == 0 { Resource::ReservedScans } else { Resource::BufferedScans };
        self.buffered.connection().charge(resource, 0)
    }

    /// Returns a future that runs `round` once there is memory for the pages that it fetches.
    pub(crate) fn fetch<T, F: Future<Output = Result<T, Error>>>(
        &self,
        round: F,
    ) -> impl Future<Output = Result<T, Error>> + use<T, F> {
        let expected_bytes = self.expected_bytes.saturating_sub(self.admitted.as_ref().map_or(0, Permit::amount));
        let reservation = self.buffered.connection().admit(Demand::Fetch { expected_bytes });
        async move {
            let mut round = pin!(round);
            let reservation = reservation.await?;
            if let Ok(result) = timeout(ROUND_RESERVATION_MAX, &mut round).await {
                return result;
            }
            drop(reservation);
            round.await
        }
    }

    /// Records that a round has fetched `fetched_bytes`, and produced a page of `page_bytes`, which may be empty.
    ///
    /// After the first round, fails if there is no memory for the scan. The caller must then drop all entries, pass the
    /// error to [`Self::wait_to_restart`], and start over.
    pub(crate) fn finish_round(
        &mut self,
        fetched_bytes: usize,
        page_bytes: usize,
        is_last: bool,
    ) -> Result<(), Demand> {
        let held = self.buffered.amount() + fetched_bytes;
        let grown = if page_bytes == 0 { SCAN_BYTES } else { SCAN_BYTES.min(SCAN_GROWTH_FACTOR * held) };
        if std::mem::replace(&mut self.expected_bytes, grown) == 0 {
            let demand = Demand::Scan(if is_last { held } else { held.max(grown) });
            self.admitted = Some(self.buffered.connection().try_admit(demand).ok_or(demand)?);
        }

        self.buffered.set(held.saturating_sub(page_bytes));
        self.pages += usize::from(page_bytes > 0);
        if is_last || self.pages > 1 {
            self.admitted = None;
        }
        Ok(())
    }

    /// Waits until the `demand` with which [`Self::finish_round`] failed is admitted.
    pub(crate) async fn wait_to_restart(&mut self, demand: Demand) -> Result<(), Error> {
        let admitted = timeout(DEADLINE_MAX, self.buffered.connection().admit(demand)).await;
        self.admitted = Some(admitted.map_err(|_| no_memory_for_value())??);
        Ok(())
    }
}

/// The slot and the memory of one subscription or claim.
pub(crate) struct TopicMemory {
    slot: Permit,
    /// The maximum size of a claim's messages, or `None` for a subscription.
    claim_bytes_max: Option<usize>,
    held: Mutex<HeldMessages>,
    /// Lets only one of the concurrent reads wait for memory. The others use its reservation.
    waiting: tokio::sync::Mutex<()>,
}

/// The messages that were read, and the reservation for further ones.
struct HeldMessages {
    buffered: Permit,
    reserved: Permit,
}

impl TopicMemory {
    /// Waits for up to `wait_max` for a slot for a subscription or, if `claim_bytes_max` is given, for a claim.
    pub(crate) async fn open(
        connection: &Arc<ConnectionState>,
        claim_bytes_max: Option<usize>,
        wait_max: Duration,
    ) -> Result<Self, Error> {
        let slot = timeout(wait_max, connection.admit(Demand::TopicReader)).await;
        let slot = slot.map_err(|_| connection.no_slot(Demand::TopicReader))??;
        let buffered = connection.charge(Resource::BufferedFeeds, 0);
        let held = Mutex::new(HeldMessages { buffered, reserved: connection.charge(Resource::ReservedFeeds, 0) });
        Ok(Self { slot, claim_bytes_max, held, waiting: tokio::sync::Mutex::default() })
    }

    /// Returns how many bytes of messages one subscription may prefetch.
    pub(crate) fn read_ahead_bytes(&self) -> usize {
        let port = &self.slot.connection().port;
        port.bytes_max / READ_AHEAD_DIVISOR / port.held(Resource::TopicReaders)
    }

    /// Calls `read`, which returns an answer and the size of its messages, until there is memory to keep them.
    ///
    /// A claim fails if it gets no memory by `deadline`, or while it holds other messages. If the node closed its
    /// connection instead, the messages would use up a delivery attempt without being seen.
    pub(crate) async fn read<T, F: Future<Output = Result<(T, usize), Error>>>(
        &self,
        deadline: Instant,
        read: impl Fn() -> F,
    ) -> Result<T, Error> {
        let connection = self.slot.connection();
        let claim_again =
            || Error::overloaded("the node is buffering too many large responses; claim again", RETRY_MUCH_LATER_MS);
        loop {
            let (answer, bytes) = read().await?;
            if self.keep(bytes) {
                return Ok(answer);
            }
            drop(answer);

            let _turn = self.waiting.lock().await;
            let reserved = match self.claim_bytes_max {
                _ if lock(&self.held).reserved.amount() >= bytes => continue,
                None if lock(&self.held).buffered.amount() >= SMALL_VALUE_BYTES => continue,
                None => connection.admit(Demand::Feed(SUBSCRIPTION_COPIES * bytes)).await,
                Some(_) if lock(&self.held).buffered.amount() >= SMALL_VALUE_BYTES => Err(claim_again()),
                Some(bytes_max) => {
                    let admitted = timeout_at(deadline, connection.admit(Demand::Feed(bytes_max))).await;
                    admitted.map_err(|_| claim_again())?
                }
            };
            lock(&self.held).reserved = reserved?;
        }
    }

    /// Charges `bytes` of messages if there is memory for them. A subscription always completes a batch that it has
    /// begun, which [`Self::read_ahead_bytes`] bounds. A few bytes of metadata don't count as a beginning.
    fn keep(&self, bytes: usize) -> bool {
        let HeldMessages { buffered, reserved } = &mut *lock(&self.held);
        let is_subscription = self.claim_bytes_max.is_none();
        if reserved.amount() < bytes {
            let copies = if is_subscription { SUBSCRIPTION_COPIES } else { 1 };
            match self.slot.connection().try_admit(Demand::Feed(copies * bytes)) {
                Some(permit) => *reserved = permit,
                None if is_subscription && buffered.amount() >= SMALL_VALUE_BYTES => {}
                None => return false,
            }
        }
        reserved.set(reserved.amount().saturating_sub(bytes));
        buffered.set(buffered.amount() + bytes);
        true
    }

    /// Releases the reservation for a message's encoded copy, once that copy is about to be charged as unsent.
    pub(crate) fn release_reservation(&self) {
        lock(&self.held).reserved.set(0);
    }

    /// Releases the memory of all messages that were read so far.
    pub(crate) fn release(&self) {
        let HeldMessages { buffered, reserved } = &mut *lock(&self.held);
        buffered.set(0);
        reserved.set(0);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::{
        net::admission::{PortMemory, UNREAD_BYTES_MIN},
        telemetry::metrics::UnreadCounters,
    };

    #[tokio::test(start_paused = true)]
    async fn rounds_on_an_unresponsive_shard_delay_other_scans_only_until_their_reservations_expire() {
        let port = PortMemory::new(UNREAD_BYTES_MIN, UnreadCounters::unregistered());
        let scan = || ScanMemory::new(&ConnectionState::open(&port, None));
        let rounds = UNREAD_BYTES_MIN / 2 / SCAN_BYTES;
        let stuck: Vec<_> = (0..rounds).map(|_| tokio::spawn(scan().fetch(pending::<Result<(), Error>>()))).collect();

        let began = Instant::now();
        timeout(DEADLINE_MAX, scan().fetch(ready(Ok(())))).await.unwrap().unwrap();
        assert_eq!(began.elapsed(), ROUND_RESERVATION_MAX);
        assert!(!stuck.iter().any(|round| round.is_finished()), "a slow round must keep running");
    }
}
