//! The clients' scans, watches, transactions, counters, [`topics`] and keys with deadlines.
//!
//! They go through the ordinary clients' routers and sessions, but are not in the history. The judges compare them with the
//! changes that the model has made: [`atomic`], [`CrossShardChecker`], [`scan`](crate::invariants::data::scan), [`watch`] and [`expiry`]. Writes have keys of their own, in a few hash
//! tags. Scans and watches also cover the keys of the history.
//!
//! *Never produced*: a transaction near its bounds, more changes than one answer holds, a watch that runs through a recovery.

mod calls;
mod cross_shard;
pub(crate) mod forger;
mod scans;
mod topics;
mod watches;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use fastrand::Rng;
use kv_core::{
    command::{Command, CommandOutcome, Mutation},
    error::{Error, Outcome},
    io::{Answer, Operation},
    range::KeyRange,
    state::memtable::{FrozenMemtable, Memtable},
    types::{Key, RequestId},
    watch::{EventKind, WatchCall},
};

use self::{
    forger::{is_forged, is_forged_timer},
    scans::ActiveScan,
    topics::TopicUsers,
    watches::ActiveWatch,
};
use super::{Event, World, clients::record, random};
use crate::{
    invariants::{
        data::{
            atomic::{self, AtomicityChecker},
            backup::BackupChecker,
            cross_shard::CrossShardChecker,
            expiry::{self, ExpiryChecker},
            lateness::{self, LatenessChecker},
            topics::TopicChecker,
            watch,
        },
        facts::versions::Versions,
        model::Effect,
    },
    simulator::plan::{
        Plan,
        bursts::{RATE_PPM_MAX, TRUE_RATE_PPM},
    },
};

/// Most scans and calls that are under way.
const OPEN_MAX: usize = 4;
/// The keys of writes: so many hash tags, with so many keys each. The first key of each tag is mostly a counter.
pub(crate) const KEYS: (usize, usize) = (6, 4);

/// An event of the data clients.
#[derive(Debug)]
pub(crate) enum DataEvent {
    /// The next operation begins.
    Work,
    /// A watch goes on after a pause.
    Watch(usize),
    /// A watch sends a request.
    Ask(RequestId, Box<WatchCall>),
    /// A user of the topic makes its next call.
    Topic(usize),
    /// The forger makes its next call.
    Forge,
}

/// The operations under way, and the judges.
#[derive(Debug)]
pub(crate) struct DataClients {
    rng: Rng,
    /// The number of the last scan or call.
    pub(crate) last: u64,
    pub(crate) calls_open: usize,
    pub(crate) scans: BTreeMap<u64, ActiveScan>,
    pub(crate) watches: Vec<ActiveWatch>,
    /// For each request of a watch: the watch, and its number there.
    watch_requests: BTreeMap<RequestId, (usize, u64)>,
    /// The changes as the shards have applied them, which watches tell.
    pub(crate) versions: Versions,
    pub(crate) topics: TopicUsers,
    pub(crate) topic_checker: TopicChecker,
    atomic: AtomicityChecker,
    pub(crate) spread: CrossShardChecker,
    pub(crate) backups: BackupChecker,
    /// The number of transactions over shards that callers have heard to be committed.
    pub(crate) commits: u64,
    expiry: ExpiryChecker,
    lateness: LatenessChecker,
    /// The tables that nodes have frozen, as long as something holds them.
    tables: Vec<Weak<Memtable>>,
    /// Committed entries were lost, so only the model judges.
    is_after_loss: bool,
    /// Whether calls may keep or remove deadlines. In a cluster with older builds they would only be refused.
    keeps_deadlines: bool,
}

impl DataClients {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            rng: plan.stream("data clients"),
            last: 0,
            calls_open: 0,
            scans: BTreeMap::new(),
            watches: Vec::new(),
            watch_requests: BTreeMap::new(),
            versions: Versions::default(),
            topics: TopicUsers::new(plan),
            topic_checker: TopicChecker::default(),
            atomic: AtomicityChecker::default(),
            spread: CrossShardChecker::default(),
            backups: BackupChecker::default(),
            commits: 0,
            expiry: ExpiryChecker::default(),
            lateness: LatenessChecker::default(),
            tables: Vec::new(),
            is_after_loss: false,
            keeps_deadlines: plan.members.older == 0 && plan.members.newest() >= kv_core::level::Level::KEPT_DEADLINES,
        }
    }

    /// The cluster has lost committed entries.
    pub(crate) fn record_data_loss(&mut self) {
        self.is_after_loss = true;
    }

    /// A node has frozen a table for a checkpoint.
    pub(crate) fn frozen(&mut self, table: &FrozenMemtable) {
        self.tables.retain(|table| table.strong_count() > 0);
        self.tables.push(Arc::downgrade(table));
    }

    /// A node's clock jumps forward.
    pub(crate) fn clock_jumped(&mut self, micros: u64) {
        self.expiry.record_clock_jump(micros);
    }

    fn may_begin_call(&self) -> bool {
        self.calls_open + self.scans.len() < OPEN_MAX + self.topics.open() / 2
    }

    fn key_in(&mut self, tag: usize) -> Key {
        key(tag, self.rng.usize(..KEYS.1))
    }

    fn range(&mut self) -> KeyRange {
        draw_range(&mut self.rng)
    }
}

/// A key, a hash tag, or a wider range.
pub(crate) fn draw_range(rng: &mut Rng) -> KeyRange {
    let tag = rng.usize(..KEYS.0);
    let bound = |rng: &mut Rng| format!("k{}", rng.u32(..30)).into();
    match rng.u32(..8) {
        0 => KeyRange::key(&key(tag, rng.usize(..KEYS.1))),
        1 => KeyRange::prefix(format!("{{t{tag}}}").as_bytes()),
        2 => KeyRange::prefix(b"{"),
        3 => KeyRange { from: bound(rng), to: None },
        4 => KeyRange { from: "k".into(), to: Some(bound(rng)) },
        _ => KeyRange::default(),
    }
}

pub(crate) fn key(tag: usize, number: usize) -> Key {
    Key::new(format!("{{t{tag}}}{number}")).expect("a short key is a key")
}

impl World {
    /// Schedules the first operation and the watches.
    pub(crate) fn schedule_data(&mut self) {
        if self.plan.data.operations_per_second > 0 {
            self.schedule_data_work();
            (0..self.plan.data.watches).for_each(|_| self.draw_watch());
            self.wake_topic_users();
            if self.plan.data.forge_millis > 0 {
                self.queue.push(self.now, Event::Data(DataEvent::Forge));
            }
        }
    }

    fn schedule_data_work(&mut self) {
        let after = random::exponential(&mut self.data.rng, 1e6 / self.plan.data.operations_per_second as f64);
        self.queue.push(self.now + 1 + after as u64, Event::Data(DataEvent::Work));
    }

    pub(crate) fn data_event(&mut self, event: DataEvent) {
        match event {
            _ if self.data.is_after_loss => {}
            DataEvent::Work | DataEvent::Forge if self.closing => {}
            DataEvent::Forge => self.forge(),
            DataEvent::Work => {
                self.schedule_data_work();
                self.take_effects();
                if self.data.may_begin_call() {
                    let client = self.data.rng.usize(..self.clients.len());
                    self.data.last += 1;
                    if self.data.rng.u32(..4) == 0 { self.begin_scan(client) } else { self.begin_call(client) }
                }
            }
            DataEvent::Watch(number) => self.continue_watch(number),
            DataEvent::Topic(user) => self.use_topic(user),
            DataEvent::Ask(id, ask) => self.send_watch_request(id, *ask),
        }
    }

    /// An operation of a scan or a call has its final result.
    pub(crate) fn data_answered(&mut self, number: u64, operation: &Operation, result: Result<Answer, Error>) {
        if self.data.is_after_loss {
            return;
        }
        self.take_effects();
        self.trace.log(self.now, || format!("data {number} is told {result:?} to {operation:?}"));
        let told = result
            .as_ref()
            .map_or_else(|error| if error.outcome() == Outcome::Unknown { "unknown" } else { "failed" }, |_| "ok");
        *self.counts.operations.entry((record::operation_label(operation), told)).or_default() += 1;
        let is_on_topic = self.topic_answered(number, operation, &result);
        match operation {
            Operation::AwaitMessages(_) | Operation::GetTtl { .. } if is_on_topic => {}
            Operation::Page { .. } | Operation::GetTtl { .. } => self.scan_answered(number, result),
            Operation::Transact(transaction) if transaction.is_spread() => {
                self.cross_shard_answered(transaction, &result)
            }
            _ => self.call_answered(operation, &result),
        }
    }

    /// Gives the judges all that was committed since the last call.
    pub(crate) fn take_effects(&mut self) {
        let rate_ppm =
            if self.plan.bursts.change_rates() { RATE_PPM_MAX } else { TRUE_RATE_PPM + self.plan.drift_ppm_max };

        let mut timed = Vec::new();
        let mut is_spread = false;
        for (at, effect) in self.observer.take_effects() {
            match &effect {
                Effect::Ran(Command::Transact(ran), CommandOutcome::Transacted(outcome)) => {
                    self.data.backups.ran(ran, outcome)
                }
                Effect::Committed(decide, outcome) => {
                    self.data.backups.ran(&decide.transaction, outcome);
                    is_spread = decide.transaction.topic.is_some();
                }
                Effect::OnTopic(run) if std::mem::take(&mut is_spread) => {
                    self.data.backups.also_wrote(&run.step.writes)
                }
                Effect::Changed(change) | Effect::LockReleased(_, Some(change)) if !is_forged(&change.key) => {
                    self.check_topic_change(change)
                }
                _ => {}
            }

            match effect {
                Effect::OnTopic(run) if is_forged(run.command.partition.head()) => self.record_forged_step(&run.step),
                Effect::ExpiredInTopic(partition, step) if is_forged(partition.head()) => {
                    self.record_forged_step(&step)
                }
                Effect::OnTopic(run) => self.check_topic_run(&run, at.micros, rate_ppm),
                Effect::ExpiredInTopic(partition, step) => {
                    self.check_topic_expiry(&partition, &step, at.micros, rate_ppm)
                }
                Effect::TtlSet(key, ttl) => timed.push((key, ttl)),
                Effect::Ran(command, outcome) => match self.data.atomic.ran(&command, outcome) {
                    Ok(called) => timed
                        .drain(..)
                        .for_each(|(key, ttl)| self.data.expiry.record_ttl(key, ttl, called.unwrap_or(at).micros)),
                    Err(what) => self.fail(atomic::NAME, what),
                },
                Effect::Blocked(command, entry) => {
                    if let Err(what) = self.data.atomic.blocked(&command, entry) {
                        self.fail(atomic::NAME, what);
                    }
                }
                Effect::Committed(decide, outcome) => match self.data.spread.committed(at, &decide, &outcome) {
                    Ok((called, transaction)) => {
                        for Mutation { key, put } in &transaction.mutations {
                            let ttl = put.as_ref().and_then(|(_, lifetime)| lifetime.ttl());
                            ttl.into_iter()
                                .for_each(|ttl| self.data.expiry.record_ttl(key.clone(), ttl, called.micros));
                        }
                    }
                    Err(what) => self.fail(atomic::NAME, what),
                },
                Effect::LockReleased(lock, change) => {
                    if let Err(what) = self.data.spread.freed(lock, change.as_ref()) {
                        self.fail(atomic::NAME, what);
                    }
                    change.into_iter().for_each(|change| self.data.versions.add(at, change));
                }
                Effect::Changed(change) => {
                    if let Err(what) = self.data.spread.changed(at, &change) {
                        self.fail(atomic::NAME, what);
                    }
                    if change.kind == EventKind::Expired
                        && let Err(what) = self.data.expiry.expired(&change.key, at.micros, rate_ppm)
                    {
                        self.fail(expiry::NAME, what);
                    }
                    self.data.versions.add(at, change);
                }
            }
        }
    }

    /// Fails the run if one of these keys is still there so long after its deadline. It takes an earlier call to learn
    /// when a key is due.
    pub(crate) fn check_expiry_lateness(&mut self, late_micros_max: u64, is_judged: impl Fn(&Key) -> bool) {
        let mut deadlines = self.observer.deadlines();
        deadlines.retain(|deadline| is_judged(deadline.key));
        if let Err(what) = self.data.lateness.check(self.now, &deadlines, late_micros_max) {
            self.fail(lateness::NAME, what);
        }
    }

    /// In the quiet phase: all keys with deadlines go, all watches hear of every change, and no scan has kept a table.
    pub(crate) fn end_data(&mut self) {
        if self.plan.data.operations_per_second == 0 {
            return;
        }

        self.end_topics();
        let limit = self.now + self.plan.quiet_micros_max;
        self.end_transactions(limit);
        self.end_forgery();

        let limit = self.now + self.plan.quiet_micros_max;
        let waits = |world: &Self| {
            // After a loss the forger can't delete its timers, and those without a head start again for ever.
            let key = world.observer.key_with_deadline(|key| !(world.data.is_after_loss && is_forged_timer(key)))?;
            Some(format!("{key:?} still has a deadline"))
        };
        self.wait_for(limit, "in quiet, no key outlives its deadline", waits);
        if !self.data.is_after_loss {
            self.take_effects();
            self.wait_for(limit, watch::NAME, Self::undelivered_change);
        }

        let tables = std::mem::take(&mut self.data.tables);
        let limit = self.now + self.plan.quiet_micros_max;
        let held = |_: &Self| {
            let count = tables.iter().filter(|table| table.strong_count() > 0).count();
            (count > 0).then(|| format!("{count} frozen tables are still in memory"))
        };
        self.wait_for(limit, "in quiet, no table outlives its checkpoint", held);
    }
}
