//! The storage behind [`MemoryKv`](super::MemoryKv): its entries, their expiry times, the change history, and the
//! recent deletes.
//!
//! There is no background expiry task. Instead, every operation and every step of a watch first
//! [expires](Store::expire) the keys that are due.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use kv_core::{
    cluster_settings::CATCH_UP_HOURS_DEFAULT,
    command::{
        Action, Condition, Increment, Lifetime, Mutation, RejectedWrite, Transacted, Transaction,
        transaction::TRANSACTION_BYTES_MAX,
    },
    counter,
    error::Error as CoreError,
    level::Level,
    range::{BLOBS, KeyRange, successor},
    refusal::Refusal,
    scan::{Found, PAGE_ENTRIES_MAX, Page, PageRequest},
    topic::{ExpiredKey, Moment, PlannedWrite, TOPICS, TopicCommand, TopicResult, Wait, after_expiry},
    types::{self, ClusterId, Key, LogIndex, LogTime, Term, Ttl, Value},
    watch::{Event, EventKind},
};
use tokio::{sync::Notify, time::Instant};

use crate::model::{
    error::{Error, Result},
    operation::{Answer, KeyRead, Operation, Write, millis_rounded_up},
    types::{Durability, Entry, Fate, Previous, Read, Receipt, Revision, ShardId, Token},
};

/// Maximum size in bytes of the change history kept for watches, including an overhead of [`CHANGE_BYTES`] per change.
/// When the history grows larger, the oldest changes are evicted.
const HISTORY_BYTES_MAX: usize = 16 * 1024 * 1024;
const CHANGE_BYTES: usize = 128;
/// How long deletes are kept for catch-ups. Their total size has the same limit as the history.
const DELETE_RETENTION: Duration = Duration::from_hours(CATCH_UP_HOURS_DEFAULT);
/// The prefixes under which deletes are not kept for catch-ups, as in a cluster.
const UNRECORDED_PREFIXES: [&str; 2] = [TOPICS, BLOBS];

#[derive(Debug)]
pub(super) struct Store {
    /// A random cluster id, which makes each store reject the watch tokens of other stores.
    pub(super) cluster: ClusterId,
    entries: BTreeMap<bytes::Bytes, StoredEntry>,
    pub(super) revision: Revision,
    /// When the store was created, or `None` in a snapshot's copy of the store, whose clock is frozen. The store's
    /// clock is the time elapsed since creation plus `advanced`, the time that tests have skipped.
    created_at: Option<Instant>,
    pub(super) advanced: Duration,
    deadlines: BTreeSet<(Duration, Key)>,
    /// The most recent changes, contiguous up to `revision`.
    pub(super) history: VecDeque<Event>,
    history_bytes: usize,
    pub(super) histories_forgotten: u64,
    /// The deletes and expiries after `horizon` with their times, oldest first.
    deletes: VecDeque<(Duration, Event)>,
    delete_bytes: usize,
    /// The revision of the newest delete that was evicted from `deletes`.
    horizon: Revision,
    /// The revision of the newest delete under one of the [`UNRECORDED_PREFIXES`].
    unrecorded: Revision,
    /// Notified when a watch may have new events, or when the next key expiry may have moved earlier.
    pub(super) changed: Arc<Notify>,
}

#[derive(Clone, Debug)]
struct StoredEntry {
    key: Key,
    entry: types::Entry,
    deadline: Option<Duration>,
}

impl Default for Store {
    fn default() -> Self {
        Self {
            cluster: ClusterId(fastrand::u128(1..)),
            entries: BTreeMap::new(),
            revision: Revision(0),
            created_at: Some(Instant::now()),
            advanced: Duration::ZERO,
            deadlines: BTreeSet::new(),
            history: VecDeque::new(),
            history_bytes: 0,
            histories_forgotten: 0,
            deletes: VecDeque::new(),
            delete_bytes: 0,
            horizon: Revision(0),
            unrecorded: Revision(0),
            changed: Arc::default(),
        }
    }
}

impl Store {
    pub(super) fn apply(&mut self, operation: Operation) -> Result<Answer> {
        self.expire();
        match operation {
            Operation::Get { key, read: KeyRead::Entry, .. } => {
                Ok(Answer::Read(Read { entry: self.entry(&key), revision: self.revision, age: Some(Duration::ZERO) }))
            }
            Operation::Get { key, read: KeyRead::Ttl, .. } => {
                Ok(Answer::Found(self.stored_entry(&key).map(|held| self.found(held, false))))
            }
            Operation::Page { request, .. } => Ok(Answer::Page(self.page(&request))),
            Operation::Write(write) => self.write(write),
            Operation::Transact(transaction) => self.transact(*transaction).map(Answer::Transacted),
            Operation::AwaitMessages(wait) => Ok(Answer::Awaited(self.time_to_wait(&wait).is_none())),
            Operation::WaitDurable(token) if token.index.0 <= self.revision.0 => Ok(Answer::Fate(Fate::Durable)),
            Operation::WaitDurable(_) => Ok(Answer::Fate(Fate::Unknown)),
        }
    }

    /// Removes expired keys, and returns the time until the next key expires, if any.
    pub(super) fn expire(&mut self) -> Option<Duration> {
        self.evict_deletes();
        loop {
            let (deadline, key) = self.deadlines.first()?.clone();
            match deadline.saturating_sub(self.now()) {
                Duration::ZERO => self.expire_key(key),
                left => return Some(left),
            }
        }
    }

    fn expire_key(&mut self, key: Key) {
        let of_topic = ExpiredKey::classify(&key, Level::NEWEST).zip(self.stored(&key));
        self.remove(key, EventKind::Expired);

        let Some(((partition, kind), entry)) = of_topic else { return };
        let writes =
            after_expiry(&partition, &[ExpiredKey::of(kind, entry)], self.moment(), &mut |key| self.stored(key));
        writes.into_iter().for_each(|write| self.write_planned(write));
    }

    /// Returns how long a long poll for topic messages may sleep before it must check again, even if no write wakes it.
    /// Returns `None` if the poll must finish now, because messages are available or the partition would reject the
    /// next command.
    pub(super) fn time_to_wait(&mut self, wait: &Wait) -> Option<Duration> {
        let next_expiry = self.expire().unwrap_or(Duration::MAX);
        let moment = self.moment();
        let availability =
            wait.awaited.availability(&wait.partition, wait.topic_id, moment, &mut |key| self.stored(key));

        let next_due =
            Duration::from_micros(availability.next_due.map_or(1_000 * wait.millis, |due| due.0 - moment.time.0));
        (availability.ready == 0).then_some(next_due.min(next_expiry))
    }

    pub(super) fn forget_history(&mut self) {
        self.history = VecDeque::new();
        self.history_bytes = 0;
        self.histories_forgotten += 1;
    }

    fn evict_deletes(&mut self) {
        while let Some((time, oldest)) = self.deletes.front()
            && (self.delete_bytes > HISTORY_BYTES_MAX || self.now().saturating_sub(*time) >= DELETE_RETENTION)
        {
            self.horizon = oldest.revision;
            self.delete_bytes -= CHANGE_BYTES + oldest.bytes();
            self.deletes.pop_front();
        }
    }

    /// Returns the first page of a catch-up: the latest change of each key in `range` that changed after `since`, in
    /// key order. Returns `None` if the store may have forgotten such a change.
    pub(super) fn changed_after(&self, range: &KeyRange, since: Revision) -> Option<Vec<Event>> {
        let overlaps = |prefix: &&str| !KeyRange::prefix(prefix.as_bytes()).and(range.clone()).is_empty();
        if !(self.horizon..=self.revision).contains(&since)
            || (since < self.unrecorded && UNRECORDED_PREFIXES.iter().any(overlaps))
        {
            return None;
        }

        let deletes = self.deletes.iter().map(|(_, event)| event);
        let deletes = deletes.filter(|event| event.revision > since && range.contains(event.key.as_bytes())).cloned();
        let within = self.entries.range(range.from.clone()..).take_while(|(key, _)| range.contains(key));
        let puts = within.filter(|(_, held)| held.entry.revision > since).take(PAGE_ENTRIES_MAX).map(|(_, held)| {
            let types::Entry { revision, value } = held.entry.clone();
            Event { kind: EventKind::Put, key: held.key.clone(), revision, place: revision, value }
        });

        // An existing entry is newer than any delete of its key.
        let mut latest = BTreeMap::new();
        latest.extend(deletes.chain(puts).map(|event| (event.key.clone(), event)));
        Some(latest.into_values().take(PAGE_ENTRIES_MAX).collect())
    }

    /// Returns a copy of the store that contains only the entries in `range`, and whose clock is frozen.
    pub(super) fn copy(&mut self, range: &KeyRange) -> Self {
        let now = self.now();
        self.expire();

        let within = self.entries.range(range.from.clone()..).take_while(|(key, _)| range.contains(key));
        let entries = within.map(|(key, held)| (key.clone(), held.clone())).collect();
        Self { entries, revision: self.revision, created_at: None, advanced: now, ..Self::default() }
    }

    /// Returns one page of a scan. Server-side counting is not implemented, so a request for a count also returns plain
    /// entries. The client then counts them itself.
    pub(super) fn page(&self, request: &PageRequest) -> Page {
        let scan = &request.scan;
        let mut page = Page { arc: request.arc, entries: Vec::new(), next: None, left_out: None, groups: Vec::new() };
        if scan.range.is_empty() {
            return page;
        }
        let KeyRange { from, to } = scan.range.clone();
        let within = self.entries.range((Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded)));
        let mut within = within.filter(|(key, _)| request.arc.contains(kv_core::ring::position(key)));
        let mut bytes = 0;
        while let Some((key, held)) = if scan.reverse { within.next_back() } else { within.next() } {
            let found = self.found(held, scan.keys_only);
            bytes += found.bytes();
            page.entries.push(found);
            if page.entries.len() >= request.count_max || bytes >= request.bytes_max {
                page.next = Some(if scan.reverse { key.clone() } else { successor(key) });
                break;
            }
        }
        page
    }

    fn write(&mut self, write: Write) -> Result<Answer> {
        let Write { key, action, condition, return_previous, .. } = write;
        let held = self.entry(&key);
        // Revision 0 means that the key is absent.
        let current = self.revision_of(&key);
        let holds = match condition {
            Condition::Always => true,
            Condition::Absent => held.is_none(),
            Condition::RevisionIs(revision) => current == revision,
        };
        let needs_key = matches!(action, Action::Renew(_) | Action::Persist | Action::PutKeepingTtl(_));
        if !holds || (needs_key && held.is_none()) {
            return Err(Error::from(CoreError::conflict(current)).with_current_entry(held.filter(|_| return_previous)));
        }

        let deadline = self.deadline(action.ttl());
        let revision = match action {
            Action::Put(value) | Action::PutWithTtl(value, _) => self.put(key, value, deadline),
            Action::Delete => self.remove(key, EventKind::Delete),
            Action::PutKeepingTtl(value) => self.put_keeping_ttl(key, value),
            Action::Renew(_) | Action::Persist => {
                if let Some(held) = self.take(&key) {
                    self.insert_entry(StoredEntry { deadline, ..held });
                }
                current
            }
            Action::Increment(by, ttl, bounds) => {
                let number =
                    counter::add(held.as_ref().map(|entry| &entry.value[..]), by, bounds).map_err(CoreError::from)?;
                self.put_counter(key, number, ttl);
                return Ok(Answer::Counted(number));
            }
        };

        let previous = match (return_previous, held) {
            (false, _) => Previous::NotAsked,
            (true, None) => Previous::Absent,
            (true, Some(entry)) => Previous::Entry(entry),
        };
        let token = Some(Token { shard: ShardId(1), term: Term(1), index: LogIndex(self.revision.0) });
        Ok(Answer::Receipt(Receipt { revision: Some(revision), previous, token, durability: Durability::Sync }))
    }

    fn transact(&mut self, transaction: Transaction) -> Result<Transacted> {
        for (requirement, (key, required)) in transaction.requirements.iter().enumerate() {
            let current = self.revision_of(key);
            if current != *required {
                return Ok(Transacted::Unmet { requirement, current });
            }
        }

        for (index, required) in transaction.ranges.iter().enumerate() {
            let within = self.entries.range(required.from.as_bytes().clone()..required.to.clone());
            if required.digest != within.map(|(_, held)| held.entry.revision).collect() {
                let requirement = transaction.requirements.len() + index;
                return Ok(Transacted::Unmet { requirement, current: Revision(0) });
            }
        }

        let reads: Vec<_> = transaction.reads.iter().map(|key| self.stored(key)).collect();
        let read_bytes: usize = reads.iter().flatten().map(|entry| entry.value.as_bytes().len()).sum();
        if transaction.bytes() + read_bytes > TRANSACTION_BYTES_MAX {
            return Err(Transaction::too_large().into());
        }

        // Run every step that can be rejected before writing any keys, so that a rejection leaves them unchanged.
        let keeps_ttl_of_absent_key = |mutation: &Mutation| {
            matches!(mutation.put, Some((_, Lifetime::Kept))) && self.stored_entry(&mutation.key).is_none()
        };
        if let Some(index) = transaction.mutations.iter().position(keeps_ttl_of_absent_key) {
            return Ok(Transacted::Rejected(RejectedWrite::AbsentKey(index)));
        }
        let mut sums = Vec::new();
        for (index, Increment { key, by, bounds, ttl }) in transaction.increments.into_iter().enumerate() {
            match counter::add(self.entry(&key).map(|entry| entry.value).as_deref(), by, bounds) {
                Ok(sum) => sums.push((key, sum, ttl)),
                Err(reason) => return Ok(Transacted::Rejected(RejectedWrite::Increment(index, reason))),
            }
        }
        let topic = match transaction.topic.map(|command| self.run_on_topic(&command)).transpose() {
            Ok(topic) => topic,
            Err(refusal) => return Ok(Transacted::Refused(refusal)),
        };

        let counted: Vec<_> = sums.into_iter().map(|(key, sum, ttl)| self.put_counter(key, sum, ttl)).collect();
        let revisions = transaction.mutations.into_iter().map(|mutation| match mutation.put {
            Some((value, Lifetime::Kept)) => self.put_keeping_ttl(mutation.key, value),
            Some((value, lifetime)) => self.put(mutation.key, value, self.deadline(lifetime.ttl())),
            None => self.remove(mutation.key, EventKind::Delete),
        });
        Ok(Transacted::Committed { revisions: revisions.chain(counted).collect(), reads: Some(reads), topic })
    }

    fn run_on_topic(&mut self, command: &TopicCommand) -> std::result::Result<TopicResult, Refusal> {
        let plan = command.plan(self.moment(), &mut |key| self.stored(key));
        plan.writes.into_iter().for_each(|write| self.write_planned(write));
        plan.result
    }

    fn write_planned(&mut self, write: PlannedWrite) {
        match write {
            PlannedWrite::Put(key, value, ttl) => _ = self.put(key, value, self.deadline(ttl)),
            PlannedWrite::PutGroup(key, value) => {
                let revision = self.put(key.clone(), Value::default(), None);
                self.insert_entry(StoredEntry { key, entry: types::Entry { revision, value }, deadline: None });
            }
            PlannedWrite::Delete(key) => _ = self.remove(key, EventKind::Delete),
        }
    }

    fn put(&mut self, key: Key, value: Value, deadline: Option<Duration>) -> Revision {
        self.take(&key);
        let revision = self.record(EventKind::Put, key.clone(), value.clone());
        self.insert_entry(StoredEntry { key, entry: types::Entry { revision, value }, deadline });
        revision
    }

    fn put_keeping_ttl(&mut self, key: Key, value: Value) -> Revision {
        let deadline = self.stored_entry(&key).and_then(|held| held.deadline);
        self.put(key, value, deadline)
    }

    /// Writes the sum of an increment. `ttl` only applies if the counter is new.
    fn put_counter(&mut self, key: Key, sum: i64, ttl: Option<Ttl>) -> Revision {
        let deadline = self.stored_entry(&key).map_or(self.deadline(ttl), |held| held.deadline);
        self.put(key, counter::value_of(sum), deadline)
    }

    fn remove(&mut self, key: Key, kind: EventKind) -> Revision {
        self.take(&key).map_or(Revision(0), |_| self.record(kind, key, Value::default()))
    }

    fn insert_entry(&mut self, held: StoredEntry) {
        self.deadlines.extend(held.deadline.map(|deadline| (deadline, held.key.clone())));
        self.entries.insert(held.key.as_bytes().clone(), held);
    }

    fn take(&mut self, key: &Key) -> Option<StoredEntry> {
        self.changed.notify_waiters();
        let held = self.entries.remove(key.as_bytes())?;
        if let Some(deadline) = held.deadline {
            self.deadlines.remove(&(deadline, key.clone()));
        }
        Some(held)
    }

    /// Assigns the next revision to a change, appends the change to the history, and returns the revision.
    fn record(&mut self, kind: EventKind, key: Key, value: Value) -> Revision {
        self.revision = self.revision.next();
        let event = Event { kind, key, revision: self.revision, place: self.revision, value };
        if kind != EventKind::Put {
            self.record_delete(&event);
        }
        self.history_bytes += CHANGE_BYTES + event.bytes();
        self.history.push_back(event);
        while self.history_bytes > HISTORY_BYTES_MAX
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= CHANGE_BYTES + oldest.bytes();
        }
        self.revision
    }

    fn record_delete(&mut self, event: &Event) {
        if UNRECORDED_PREFIXES.iter().any(|prefix| event.key.as_bytes().starts_with(prefix.as_bytes())) {
            self.unrecorded = event.revision;
        } else {
            self.delete_bytes += CHANGE_BYTES + event.bytes();
            self.deletes.push_back((self.now(), event.clone()));
        }
    }

    fn now(&self) -> Duration {
        self.created_at.map_or(Duration::ZERO, |created_at| created_at.elapsed()).saturating_add(self.advanced)
    }

    fn deadline(&self, ttl: Option<Ttl>) -> Option<Duration> {
        ttl.map(|ttl| self.now().saturating_add(Duration::from_millis(ttl.millis())))
    }

    fn stored_entry(&self, key: &Key) -> Option<&StoredEntry> {
        self.entries.get(key.as_bytes())
    }

    fn stored(&self, key: &Key) -> Option<types::Entry> {
        self.stored_entry(key).map(|held| held.entry.clone())
    }

    fn moment(&self) -> Moment {
        let time = LogTime(u64::try_from(self.now().as_micros()).unwrap_or(u64::MAX));
        Moment { time, revision: self.revision.next(), level: Level::NEWEST }
    }

    fn revision_of(&self, key: &Key) -> Revision {
        self.stored_entry(key).map_or(Revision(0), |held| held.entry.revision)
    }

    fn entry(&self, key: &Key) -> Option<Entry> {
        self.stored(key).map(Entry::of)
    }

    fn found(&self, held: &StoredEntry, keys_only: bool) -> Found {
        let value = if keys_only { Value::default() } else { held.entry.value.clone() };
        let ttl_millis = held.deadline.map(|deadline| millis_rounded_up(deadline.saturating_sub(self.now())));
        Found { key: held.key.clone(), entry: types::Entry { value, ..held.entry }, ttl_millis }
    }
}
