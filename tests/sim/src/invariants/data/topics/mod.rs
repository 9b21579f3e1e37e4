//! Checks the guarantees of topics (specific to kv).
//!
//! The model plans topic commands with the core's own logic, so it would reproduce any bugs in that logic. This checker
//! uses none of that logic for its decisions. From commands, results and changed keys, it maintains a [`ledger`] of
//! each partition's messages and the [`deliveries`] of each consumer group. It only shares key names and record
//! decoders with the core.
//!
//! [`super::atomic`] and [`super::cross_shard`] additionally check that a command executes once, between its request
//! and its response, and that the client receives that result. Offsets are therefore assigned in request order.
//!
//! *Not checked*: the reasons stored with dead-lettered messages. The checker models the limits on pending and
//! dead-lettered messages, but randomly generated runs don't reach them.

mod backup;
mod deliveries;
mod ledger;
mod records;
mod restore;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use kv_core::{
    level::Level,
    refusal::Refusal,
    topic::{Head, KeyKind, Name, Partition, TopicCommand},
    types::{Entry, Key, LogTime},
    watch::Event,
};

pub use self::{backup::check_backup, ledger::Ledger};
use super::expiry::ExpiryChecker;
use crate::invariants::facts::{TopicRun, TopicStep};

/// Name of the property that a publish stores exactly the messages that were sent, and that none of them was stored
/// before.
pub const STORED_ONCE: &str = "a publish is stored once";
/// Name of the property that each append starts at the offset right after the previous append.
pub const NO_GAP: &str = "offsets have no gap";
/// Name of the property that messages are delivered in order:
///
/// - A consumer gets either the most overdue retry or the oldest new message.
/// - In an ordered topic, a consumer group gets only one message at a time.
/// - A subscriber skips no stored message.
pub const IN_ORDER: &str = "messages come in order";
/// Name of the property that a consumer group's claims alternate between retries and new messages whenever both are
/// available. Applies from cluster feature level 4.
pub const FAIR: &str = "retries and new messages take turns";
/// Name of the property that a delayed message's timer fires exactly once, and not before the delay has elapsed.
pub const ON_TIME: &str = "a delayed message comes once, after its delay";
/// Name of the property that a shard keeps its clock running while a message is waiting for its visibility timeout or
/// retry delay to elapse. Without this, a rolling restart would reset that wait.
pub const TIME_RUNS: &str = "a shard keeps its time while a delivery is not due";
/// Name of the property that a topic partition only writes the kinds of keys that its shard's feature level supports.
/// Older builds apply the same log entries, and don't recognize newer kinds of keys.
pub const OWN_LEVEL: &str = "a partition follows the rules of its shard's level";
/// Name of the property that a message is kept until all consumer groups have settled it, unless the topic's age or
/// size limits drop it earlier.
pub const KEPT: &str = "a message stays until all groups have settled it";
/// Name of the property that a topic partition enforces its limits and keeps correct counts. It may only reject
/// messages that exceed a limit, and its metadata must count every message that it stores or drops.
pub const COUNTED: &str = "a partition keeps its limits and counts";
/// Name of the property that a message is not redelivered within its visibility timeout. This is measured both on the
/// shard's clock and in simulated time, allowing for clock rates and jumps.
pub const ONE_CONSUMER: &str = "one consumer has a message within its visibility time";
/// Name of the property that only the consumer that currently holds a message can acknowledge it. An acknowledgement
/// from any other consumer is rejected, along with the transaction that contains it.
pub const NO_LATE_ACK: &str = "only the holder of a delivery settles it";
/// Name of the property that every stored message is delivered once faults stop: each consumer group settles or
/// dead-letters the message, and each subscriber reads it.
pub const DELIVERED: &str = "in quiet, every message reaches each group and subscriber";
/// Name of the property that every stored message stays reachable: it remains in its partition's list of message
/// offsets, and consumers never skip it. Applies from cluster feature level 5.
pub const REACHES_ALL: &str = "every message that a topic counts reaches every reader and every group";
/// Name of the property that a backup captures each topic partition consistently: its metadata, consumer groups and
/// messages all match.
pub const BACKED_UP: &str = "a backup has whole partitions";
/// Name of the property that restoring a backup invalidates all earlier message deliveries, and that each consumer
/// group then receives the messages it had not acknowledged.
pub const RESTORED: &str = "a restored partition delivers what it owes";

/// The result of a topic check. An error holds the name of the violated property and a description of the evidence.
pub type CheckResult = Result<(), (&'static str, String)>;

fn ensure(holds: bool, property: &'static str, evidence: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err((property, evidence())) }
}

/// Checks the guarantees of topics by maintaining an independent ledger for each partition.
#[derive(Debug, Default)]
pub struct TopicChecker {
    ledgers: BTreeMap<Partition, Ledger>,
    /// The simulated time at which each command was first sent, keyed by the command's `Debug` output.
    calls: BTreeMap<String, u64>,
}

/// The context in which a topic command or key expiry ran: the times involved, and which topic features were enabled.
struct CommandTimes<'a> {
    shard: LogTime,
    /// Whether the shard is at feature level 4 or later, where topics use timers for delayed messages and retries.
    has_timers: bool,
    /// Whether the shard is at feature level 5 or later, where a message stays in its partition's offset list while it
    /// awaits a retry.
    lists_retries: bool,
    called_micros: u64,
    ran_micros: u64,
    /// The speed of the fastest clock in the run, in parts per million of true simulated time. A value of 1,000,000
    /// means no drift.
    rate_ppm: u64,
    expiry: &'a mut ExpiryChecker,
}

impl<'a> CommandTimes<'a> {
    fn of(step: &TopicStep, called_micros: u64, ran_micros: u64, rate_ppm: u64, expiry: &'a mut ExpiryChecker) -> Self {
        let has_timers = step.moment.level >= Level::TOPIC_TIMERS;
        let lists_retries = step.moment.level >= Level::LISTED_RETRIES;
        Self { shard: step.moment.time, has_timers, lists_retries, called_micros, ran_micros, rate_ppm, expiry }
    }
}

impl TopicChecker {
    /// Returns the checker's model of a topic partition, or `None` if the partition doesn't exist.
    #[must_use]
    pub fn ledger(&self, partition: &Partition) -> Option<&Ledger> {
        self.ledgers.get(partition).filter(|ledger| ledger.exists)
    }

    /// Records that a client is about to send a topic command at simulated time `micros`.
    pub fn called(&mut self, command: &TopicCommand, micros: u64) {
        self.calls.entry(format!("{command:?}")).or_insert(micros);
    }

    /// Records a change to a key, ignoring keys that don't belong to a topic. The first write of a partition's head
    /// record creates the partition.
    ///
    /// # Errors
    /// Fails if a record can't be decoded, or a message is written to a partition without a head record.
    pub fn changed(&mut self, change: &Event) -> CheckResult {
        let Some((partition, kind)) = Partition::of_key(change.key.as_bytes()) else { return Ok(()) };
        let rest = &change.key.as_bytes()[partition.prefix().len()..];
        let ledger = self.ledgers.entry(partition).or_default();

        match kind {
            KeyKind::Head => {
                ledger.head = Head::decode(Entry { revision: change.revision, value: change.value.clone() })
                    .map_err(|error| (COUNTED, format!("{change:?}: {error}")))?;
                if !ledger.exists {
                    ledger.create();
                }
            }
            KeyKind::Message(offset) => {
                ensure(ledger.exists, COUNTED, || format!("{change:?} has no head"))?;
                ledger.changed(offset, change);
            }
            _ => ledger.records.changed(ledger.head.topic_id, kind, rest, change)?,
        }
        Ok(())
    }

    /// Checks an executed topic command. All key changes recorded since the previous command are treated as this
    /// command's changes. `rate_ppm` is the rate of the fastest clock, in millionths of true time. The TTLs of new
    /// messages are recorded in `expiry`.
    ///
    /// # Errors
    /// Fails if the command's result or changes violate a guarantee.
    pub fn ran(&mut self, run: &TopicRun, ran_micros: u64, rate_ppm: u64, expiry: &mut ExpiryChecker) -> CheckResult {
        let called_micros = self.calls.get(&format!("{:?}", run.command)).copied().unwrap_or(0);
        let checked = match self.ledgers.get_mut(&run.command.partition).filter(|ledger| ledger.exists) {
            Some(ledger) => {
                ledger.ran(run, &mut CommandTimes::of(&run.step, called_micros, ran_micros, rate_ppm, expiry))
            }
            None => ensure(run.result == Err(Refusal::NoTopic), COUNTED, || "there is no such topic".to_owned()),
        };
        checked.map_err(|(property, what)| (property, format!("{what}, in {run:?}")))
    }

    /// Checks the changes that a shard made after some of a topic partition's keys expired. `ran_micros` is the
    /// simulated time of the expiry. `rate_ppm` is the rate of the fastest clock, as in [`Self::ran`].
    ///
    /// # Errors
    /// Fails if the changes violate a guarantee.
    pub fn expired(
        &mut self,
        partition: &Partition,
        step: &TopicStep,
        ran_micros: u64,
        rate_ppm: u64,
        expiry: &mut ExpiryChecker,
    ) -> CheckResult {
        // An expiry has no client request that would indicate when the leader read its clock.
        let mut times = CommandTimes::of(step, 0, ran_micros, rate_ppm, expiry);
        let checked = self.ledgers.entry(partition.clone()).or_default().expired(step, &mut times);
        checked.map_err(|(property, what)| (property, format!("{what}, in the expiry {step:?}")))
    }
}

/// Parses a consumer group's key into its partition and group name. Returns `None` for any other key.
#[must_use]
pub fn group_of(key: &Key) -> Option<(Partition, Name)> {
    let (tag, name) = str::from_utf8(key.as_bytes()).ok()?.split_once("}g/")?;
    Partition::of_head(format!("{tag}}}head").into()).zip(Name::new(name.to_owned()).ok())
}
