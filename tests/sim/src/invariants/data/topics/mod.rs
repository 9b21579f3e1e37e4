//! The promises of topics (ours).
//!
//! The model plans commands by the core's own rules, so it would repeat their faults. This judge decides by none of them. It
//! keeps a [`ledger`] of each partition's messages, and each group's [`deliveries`], from commands, results and changed
//! keys. It shares only the names of keys and the decoders of records with the core.
//!
//! [`super::atomic`] and [`super::spread`] add that a command runs once, within its call, and that its caller hears that
//! result. So the order of offsets is that of the calls.
//!
//! *Left out*: the reasons of dead messages. The judge knows the bounds of pending and dead messages, but the drawn runs
//! do not reach them.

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

pub use self::{backup::judge_backup, ledger::Ledger};
use super::expiry::ExpiryChecker;
use crate::invariants::facts::{TopicRun, TopicStep};

/// An append writes its own messages and no others, and none that was stored before.
pub const STORED_ONCE: &str = "a publish is stored once";
/// An append begins where the last one has ended.
pub const NO_GAP: &str = "offsets have no gap";
/// A claim gets the retry that is due longest, or the oldest new message; in an ordered topic, one at a time. A subscriber
/// skips none that is stored.
pub const IN_ORDER: &str = "messages come in order";
/// From level 4 on, whenever a claim could take either.
pub const FAIR: &str = "retries and new messages take turns";
/// Its timer fires once, and not before its delay has passed.
pub const ON_TIME: &str = "a delayed message comes once, after its delay";
/// Otherwise a rolling restart would begin its visibility time or its pause anew.
pub const TIME_RUNS: &str = "a shard keeps its time while a delivery is not due";
/// Older builds apply the same entries, and know no other keys.
pub const OWN_LEVEL: &str = "a partition follows the rules of its shard's level";
/// Only age and limits drop a message earlier.
pub const KEPT: &str = "a message stays until all groups have settled it";
/// It refuses only what does not fit, and its head counts all that it stores and drops.
pub const COUNTED: &str = "a partition keeps its limits and counts";
/// By the shard's clock, and by simulated time as far as the clocks of the run allow.
pub const ONE_CONSUMER: &str = "one consumer has a message within its visibility time";
/// Any other acknowledgement is refused, and its transaction with it.
pub const NO_LATE_ACK: &str = "only the holder of a delivery settles it";
/// Each group settles each stored message or has it as dead, and each subscriber reads it.
pub const DELIVERED: &str = "in quiet, every message reaches each group and subscriber";
/// From level 5 on, no message leaves the partition's list while it is stored, and no claim passes over one.
pub const REACHES_ALL: &str = "every message that a topic counts reaches every reader and every group";
/// Head, groups and messages of a partition fit together.
pub const BACKED_UP: &str = "a backup has whole partitions";
/// Its old deliveries are void, and each group gets the messages that it had not settled.
pub const RESTORED: &str = "a restored partition delivers what it owes";

/// The error has the property that does not hold, and the evidence.
pub type CheckResult = Result<(), (&'static str, String)>;

fn ensure(holds: bool, property: &'static str, evidence: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err((property, evidence())) }
}

/// The ledgers of all partitions.
#[derive(Debug, Default)]
pub struct TopicChecker {
    ledgers: BTreeMap<Partition, Ledger>,
    /// The simulated time of each command's first call.
    calls: BTreeMap<String, u64>,
}

/// The times of a command.
struct CommandTimes<'a> {
    shard: LogTime,
    /// Whether the shard has level 4.
    has_timers: bool,
    /// Whether it has level 5.
    lists_retries: bool,
    called_micros: u64,
    ran_micros: u64,
    /// The rate of the fastest clock.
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
    /// The ledger of a partition that exists.
    #[must_use]
    pub fn ledger(&self, partition: &Partition) -> Option<&Ledger> {
        self.ledgers.get(partition).filter(|ledger| ledger.exists)
    }

    /// A caller is about to send a command.
    pub fn called(&mut self, command: &TopicCommand, micros: u64) {
        self.calls.entry(format!("{command:?}")).or_insert(micros);
    }

    /// Any key has changed. The first head of a partition creates it.
    ///
    /// # Errors
    /// If a head is no record, or a message has no head.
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

    /// A command has run, and made the changes since the last one. No clock runs faster than `rate_ppm` millionths of true
    /// time. `expiry` learns the age at which new messages may go.
    ///
    /// # Errors
    /// If its result or its changes break a promise.
    pub fn ran(&mut self, run: &TopicRun, ran_micros: u64, rate_ppm: u64, expiry: &mut ExpiryChecker) -> CheckResult {
        let called_micros = self.calls.get(&format!("{:?}", run.command)).copied().unwrap_or(0);
        let judged = match self.ledgers.get_mut(&run.command.partition).filter(|ledger| ledger.exists) {
            Some(ledger) => {
                ledger.ran(run, &mut CommandTimes::of(&run.step, called_micros, ran_micros, rate_ppm, expiry))
            }
            None => ensure(run.result == Err(Refusal::NoTopic), COUNTED, || "there is no such topic".to_owned()),
        };
        judged.map_err(|(property, what)| (property, format!("{what}, in {run:?}")))
    }

    /// The same after keys of a partition have expired.
    ///
    /// # Errors
    /// If the changes break a promise.
    pub fn expired(
        &mut self,
        partition: &Partition,
        step: &TopicStep,
        ran_micros: u64,
        rate_ppm: u64,
        expiry: &mut ExpiryChecker,
    ) -> CheckResult {
        // No call shows when the leader has read its clock for an expiry.
        let mut times = CommandTimes::of(step, 0, ran_micros, rate_ppm, expiry);
        let judged = self.ledgers.entry(partition.clone()).or_default().expired(step, &mut times);
        judged.map_err(|(property, what)| (property, format!("{what}, in the expiry {step:?}")))
    }
}

/// The partition and the name of the group with this key.
#[must_use]
pub fn group_of(key: &Key) -> Option<(Partition, Name)> {
    let (tag, name) = str::from_utf8(key.as_bytes()).ok()?.split_once("}g/")?;
    Partition::of_head(format!("{tag}}}head").into()).zip(Name::new(name.to_owned()).ok())
}
