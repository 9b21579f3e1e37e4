//! Preserves the order of delayed messages across an import.
//!
//! A delay starts when its timer is written, and an import writes many keys concurrently, in any order. So the import
//! first writes each timer with an extra hour. Once the topic exists, it rewrites the timers with their real delays,
//! shortest first. If the import is interrupted between these steps, the remaining messages are delivered late, but
//! none is lost.

use std::time::Duration;

use futures_util::future::try_join_all;
use kv_core::{
    command::transaction::TRANSACTION_KEYS_MAX,
    topic::{Partition, Slot, Timer},
    types::{Entry, Ttl, VALUE_BYTES_MAX},
};
use kv_proto::convert::message_from_value;

use super::Topic;
use crate::{
    api::operations::transaction::Transaction,
    model::error::{Error, ErrorKind, Outcome, Result},
};

/// Extra delay, in milliseconds, that a topic import adds to each delayed message, so that none becomes due before the
/// import finishes. The real delays are restored afterwards.
const HOLD_MILLIS: u64 = 3_600_000;
/// The longest time that is assumed to pass, while a topic is exported, between reading one delayed message and reading
/// the next.
const READ_GAP_MAX: Duration = Duration::from_secs(10);
/// Maximum number of attempts to set the final delays of a batch of imported delayed messages, after which the import
/// fails. An attempt has to be retried if one of the messages becomes due or is purged in the meantime.
const ATTEMPTS_MAX: u32 = 16;

/// A delayed message that was imported with a temporarily extended delay. Its real delay must be restored once the
/// topic is complete.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    slot: Slot,
    left: Duration,
    /// The time at which the message is due according to the publisher's clock, in milliseconds since the Unix epoch.
    time_ms: u64,
    bytes: usize,
}

impl Delay {
    /// Decodes a delayed message from the entry that stores it until it is due. `left` is that entry's remaining time
    /// to live. Returns `None` if the entry holds anything else, such as a scheduled retry.
    pub(super) fn of(slot: Slot, entry: Entry, left: Duration) -> Option<Self> {
        let (_, Timer::Message(message)) = Timer::decode(entry).ok()? else { return None };
        let time_ms = message_from_value(message.as_bytes()).time_ms;
        Some(Self { slot, left, time_ms, bytes: message.as_bytes().len() })
    }

    /// Returns the temporary time to live of a delayed message's key during an import. This is the remaining delay plus
    /// an hour, so that the message doesn't become due before the import finishes.
    pub(super) fn initial_ttl(&self) -> Duration {
        let millis = u64::try_from(self.left.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(Ttl::clamped(millis.saturating_add(HOLD_MILLIS)).millis())
    }
}

/// Adjusts the remaining delays of imported messages, so that the time that the export took doesn't reorder them.
///
/// An export records each message's remaining delay at the moment it reads the message. A message that is read later
/// therefore appears to have less time left, and could overtake one with an earlier timestamp. Only differences of up
/// to `READ_GAP_MAX` are corrected.
pub(super) fn preserve_order(delays: &mut [Delay]) {
    delays.sort_unstable_by_key(|delay| (delay.time_ms, delay.slot));
    let mut last_read = Duration::ZERO;
    let mut last_set = Duration::ZERO;
    for delay in delays {
        let read = delay.left;
        if last_read.saturating_sub(read) <= READ_GAP_MAX {
            delay.left = read.max(last_set);
        }
        last_read = read;
        last_set = delay.left;
    }
}

impl Topic {
    /// Starts the real delays of a partition's imported messages, shortest first. Until now, the import had extended
    /// these delays so that no message would become due.
    pub(super) async fn start_delays(&self, partition: &Partition, mut delays: Vec<Delay>) -> Result<()> {
        delays.sort_unstable_by_key(|delay| (delay.left, delay.slot));

        let mut rest = &delays[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(TRANSACTION_KEYS_MAX).take_while(|delay| {
                bytes += delay.bytes;
                bytes <= VALUE_BYTES_MAX
            });
            let (batch, later) = rest.split_at(fitting.count().max(1));
            self.start_batch(partition, batch).await.map_err(|error| self.late_delays_error(&error))?;
            rest = later;
        }
        Ok(())
    }

    async fn start_batch(&self, partition: &Partition, batch: &[Delay]) -> Result<()> {
        let keys: Vec<_> = batch.iter().map(|delay| partition.slot(delay.slot)).collect();
        let mut tries = 1;
        loop {
            let reads: Vec<_> = keys.iter().map(|key| self.read(key, None)).collect();
            let entries = try_join_all(reads).await?;
            if entries.iter().all(Option::is_none) {
                return Ok(());
            }

            // Make the writes conditional, so that a timer that fired or was purged isn't recreated.
            let mut writes = Transaction::new();
            for ((key, entry), delay) in keys.iter().zip(entries).zip(batch) {
                let Some(Entry { revision, value }) = entry else { continue };
                writes = writes.require(key.as_bytes(), revision);
                writes = writes.put_with_ttl(key.as_bytes(), value.as_bytes().clone(), delay.left);
            }
            match self.client().transact(writes).await {
                Err(error) if error.kind() == ErrorKind::Conflict && tries < ATTEMPTS_MAX => tries += 1,
                result => return result.map(drop),
            }
        }
    }

    fn late_delays_error(&self, error: &Error) -> Error {
        let message = format!(
            "{}. The topic {} is written, but its delayed messages may be delivered up to an hour late; to avoid that, \
             delete the topic and write it again",
            error.message(),
            self.name()
        );
        Error::not_applied(error.kind(), message).with_outcome(Outcome::Unknown)
    }
}
