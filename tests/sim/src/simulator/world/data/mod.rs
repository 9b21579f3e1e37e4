//! The data clients, which exercise scans, watches, transactions, counters, [`topics`] and keys with TTLs.
//!
//! Their operations go through the ordinary clients' routers and sessions, but are not recorded in the history.
//! Instead, these checkers compare them with the changes that the model made: [`atomic`], [`CrossShardChecker`],
//! [`scan`](crate::invariants::data::scan), [`watch`] and [`expiry`]. Writes use their own keys, in a few hash tags.
//! Scans and watches also cover the keys in the history.
//!
//! *Never produced*: a transaction near its size limits, more changes than fit in one response, or a watch that runs
//! through a cluster recovery.

mod bounds;
mod calls;
mod cross_shard;
pub(crate) mod forger;
mod ranges;
mod scans;
mod topics;
mod watches;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use fastrand::Rng;
use kv_core::{
    command::{Command, CommandOutcome, Mutation, Transacted},
    error::{Error, ErrorKind, Outcome},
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
    watches::{ActiveWatch, PendingCall},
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

/// Maximum number of scans, writes and transactions that the simulator's data workload has in flight. Half the number
/// of pending topic requests is added to this limit.
const OPEN_MAX: usize = 4;
/// The size of the key space for transactions, counters and TTL writes: the number of hash tags, and the number of keys
/// per tag. The first key of each tag is usually a counter.
pub(crate) const KEYS: (usize, usize) = (6, 4);

/// A scheduled event for the clients that exercise scans, watches, transactions and topics.
#[derive(Debug)]
pub(crate) enum DataEvent {
    /// The next scan, write or transaction starts.
    Work,
    /// The watch with this index resumes after a pause.
    Watch(usize),
    /// A watch sends a request for changes.
    Ask(RequestId, Box<WatchCall>),
    /// The topic user with this index makes its next call.
    Topic(usize),
    /// The simulated user who writes arbitrary topic records sends its next request.
    Forge,
}

/// The in-flight scans, watches, transactions and topic calls of a run, and the checkers that verify them.
#[derive(Debug)]
pub(crate) struct DataClients {
    rng: Rng,
    /// Sequence number of the most recent scan, write, transaction or topic request.
    pub(crate) last: u64,
    pub(crate) calls_open: usize,
    pub(crate) scans: BTreeMap<u64, ActiveScan>,
    pub(crate) watches: Vec<ActiveWatch>,
    watch_requests: BTreeMap<RequestId, PendingCall>,
    /// The changes to each key as the shards applied them, which is what watches report.
    pub(crate) versions: Versions,
    pub(crate) topics: TopicUsers,
    pub(crate) topic_checker: TopicChecker,
    atomic: AtomicityChecker,
    pub(crate) cross_shard: CrossShardChecker,
    pub(crate) backups: BackupChecker,
    /// Number of cross-shard transactions that were reported to their callers as committed.
    pub(crate) commits: u64,
    /// The transactions whose results a scenario waits for, by sequence number, each with its result once that arrives.
    awaited: BTreeMap<u64, Option<Result<(), ErrorKind>>>,
    expiry: ExpiryChecker,
    lateness: LatenessChecker,
    /// Weak references to the memtables that nodes froze for checkpoints, used to detect leaks.
    tables: Vec<Weak<Memtable>>,
    /// Whether the cluster lost committed entries in a recovery. If so, the scan, watch, transaction and topic checks
    /// are disabled, and replicas are only compared with the reference model.
    is_after_loss: bool,
    /// The random stream for the bounds of increments.
    bounds_rng: Rng,
    /// The random stream that gives TTLs to the increments in transactions.
    counter_ttl_rng: Rng,
    /// The random stream for range requirements, or `None` if the run has none.
    ranges_rng: Option<Rng>,
    /// The random stream for concurrent increments of one counter.
    rush_rng: Rng,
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
            cross_shard: CrossShardChecker::default(),
            backups: BackupChecker::default(),
            commits: 0,
            awaited: BTreeMap::new(),
            expiry: ExpiryChecker::default(),
            lateness: LatenessChecker::default(),
            tables: Vec::new(),
            is_after_loss: false,
            bounds_rng: plan.stream("bounds"),
            counter_ttl_rng: plan.stream("counter TTLs"),
            ranges_rng: (plan.data.spread_percent > 0).then(|| plan.stream("ranges")),
            rush_rng: plan.stream("rushes"),
        }
    }

    /// Records that the cluster lost committed entries. This stops the scan, watch, transaction and topic workload, and
    /// its checks.
    pub(crate) fn record_data_loss(&mut self) {
        self.is_after_loss = true;
    }

    /// Tracks a memtable that a node froze for a checkpoint, to check later that it was freed.
    pub(crate) fn frozen(&mut self, table: &FrozenMemtable) {
        self.tables.retain(|table| table.strong_count() > 0);
        self.tables.push(Arc::downgrade(table));
    }

    /// Notifies the expiry checker that a node's clock jumped forward at the simulated time `micros`.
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

/// Generates a random key range: a single key, one hash tag, or a wider range.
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
    /// Starts the workload of scans, writes, transactions, watches and topic requests. If the plan enables it, also
    /// starts the simulated user who writes arbitrary topic records.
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

    /// Handles the final result of an operation of the scan, transaction and topic workload. `number` is the
    /// operation's sequence number in that workload.
    pub(crate) fn data_answered(&mut self, number: u64, operation: &Operation, result: Result<Answer, Error>) {
        if self.data.is_after_loss {
            return;
        }
        self.take_effects();
        self.trace.log(self.now, || format!("data {number} is told {result:?} to {operation:?}"));
        let outcome = result
            .as_ref()
            .map_or_else(|error| if error.outcome() == Outcome::Unknown { "unknown" } else { "failed" }, |_| "ok");
        *self.counts.operations.entry((record::operation_label(operation), outcome)).or_default() += 1;
        if let Some(awaited) = self.data.awaited.get_mut(&number) {
            let is_aborted = matches!(&result, Ok(Answer::Transacted(outcome)) if **outcome == Transacted::Aborted);
            *awaited = Some(if is_aborted {
                Err(ErrorKind::Conflict)
            } else {
                result.as_ref().map(drop).map_err(Error::kind)
            });
        }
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

    /// Passes the effects of all commands committed since the last call to the checkers for scans, watches,
    /// transactions, topics, backups and expiry.
    pub(crate) fn take_effects(&mut self) {
        let rate_ppm =
            if self.plan.bursts.change_rates() { RATE_PPM_MAX } else { TRUE_RATE_PPM + self.plan.drift_ppm_max };

        let mut timed = Vec::new();
        let mut is_cross_shard = false;
        for (at, effect) in self.observer.take_effects() {
            match &effect {
                Effect::Ran(Command::Transact(ran), CommandOutcome::Transacted(outcome)) => {
                    self.data.backups.ran(ran, outcome)
                }
                Effect::Committed(decide, outcome) => {
                    self.data.backups.ran(&decide.transaction, outcome);
                    is_cross_shard = decide.transaction.topic.is_some();
                }
                Effect::OnTopic(run) if std::mem::take(&mut is_cross_shard) => {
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
                Effect::Committed(decide, outcome) => match self.data.cross_shard.committed(at, &decide, &outcome) {
                    Ok((called, transaction)) => {
                        for Mutation { key, put } in &transaction.mutations {
                            let ttl = put.as_ref().and_then(|(_, lifetime)| lifetime.ttl());
                            ttl.into_iter()
                                .for_each(|ttl| self.data.expiry.record_ttl(key.clone(), ttl, called.micros));
                        }
                        for increment in &transaction.increments {
                            let exists = self.data.versions.of(&increment.key).last().is_some_and(|last| last.exists());
                            if let Some(ttl) = increment.ttl.filter(|_| !exists) {
                                self.data.expiry.record_ttl(increment.key.clone(), ttl, called.micros);
                            }
                        }
                    }
                    Err(what) => self.fail(atomic::NAME, what),
                },
                Effect::LockReleased(lock, change) => {
                    if let Err(what) = self.data.cross_shard.freed(at, lock, change.as_ref()) {
                        self.fail(atomic::NAME, what);
                    }
                    change.into_iter().for_each(|change| self.data.versions.add(at, change));
                }
                Effect::MemberFinished(lock, adds) => {
                    if let Err(what) = self.data.cross_shard.member_finished(lock, adds) {
                        self.fail(atomic::NAME, what);
                    }
                }
                Effect::Changed(change) => {
                    if let Err(what) = self.data.cross_shard.changed(at, &change) {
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

    /// Fails the run if a key selected by `is_selected` still exists `late_micros_max` microseconds after its deadline.
    /// A deadline is only tracked from the first call that observes it, so call this at least once before the key is
    /// due.
    pub(crate) fn check_expiry_lateness(&mut self, late_micros_max: u64, is_selected: impl Fn(&Key) -> bool) {
        let mut deadlines = self.observer.deadlines();
        deadlines.retain(|deadline| is_selected(deadline.key));
        if let Err(what) = self.data.lateness.check(self.now, &deadlines, late_micros_max) {
            self.fail(lateness::NAME, what);
        }
    }

    /// Runs the final checks of the scan, watch and transaction workload, after fault injection has stopped. Every key
    /// with a TTL must expire, every watch must receive every change, and no scan may keep an immutable memtable from
    /// being freed.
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
            // After data loss the forger can't delete its timers, and timers without a partition head restart forever.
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
