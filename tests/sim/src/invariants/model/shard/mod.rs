//! A data shard in the reference model, with its entries, sessions and counters.

mod computed;
mod deletions;
pub(super) mod earlier;
mod groups;
mod steps;
mod writes;

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    backup::Noted,
    command::{Command, CommandOutcome, two_phase::LockId},
    configuration::ConfigurationChange,
    level::Level,
    ring,
    shard_map::{Arc, DroppedChild, Split},
    state::{
        record::{
            SplitChild, StateHeader, TERMS_MAX,
            codec::{StoredEntry, commit_list_key, deadline_key, deadline_of_key, entry_key, parse_commit_list_key},
            deletions::DeletionRow,
            digest::RecordSum,
            generations::GENERATIONS_MAX,
        },
        sessions::SessionBounds,
        transactions::locks::KeyLock,
    },
    types::{Digest, Key, LogIndex, LogTime, Position, RECOVERY_BUMP, Revision, SessionId, ShardId, Term},
};

use self::earlier::Undo;
use super::{
    Effect,
    sessions::{CommandPosition, Sessions},
};

/// Size of the range of session ids available to each shard.
const SESSION_NUMBERS: u64 = 1 << 40;

/// The expected state of one data shard in the reference model.
#[derive(Debug)]
pub(super) struct Shard {
    header: StateHeader,
    entries: BTreeMap<Key, StoredEntry>,
    rows: BTreeSet<(LogTime, Key)>,
    /// Every deletion row that was written for each key, with the index of the log entry that wrote it.
    deletion_rows: BTreeMap<Key, Vec<(LogIndex, DeletionRow)>>,
    /// Every deletion horizon that the shard had, with the index of the log entry that set it.
    horizons: Vec<(LogIndex, Revision)>,
    locks: BTreeMap<LockId, KeyLock>,
    /// The locks in other shards whose transactions this shard has committed. Each lock is paired with the hash ring
    /// position of its transaction's primary key.
    commit_list: BTreeSet<(Position, LockId)>,
    /// The effects of applied commands that the model has not collected yet.
    pub(super) effects: Vec<Effect>,
    /// An undo record for every change, with the index of the log entry that made the change.
    undo_log: Vec<(LogIndex, Undo)>,
    sessions: Sessions,
    sum: RecordSum,
    /// The session records that this shard still stores on behalf of the child shards split off from it, indexed by
    /// record key.
    child_sessions: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The child shards that the last entry split off, each with the log index of the split.
    split_off: Vec<(ShardId, LogIndex, Shard)>,
    /// Total size of all entries, in bytes.
    bytes: u64,
    /// The total size of the entries that this shard still stores, although a split has moved them to another shard. It
    /// is included in `bytes`.
    leftover_bytes: u64,
    /// The peak total size of the entries that the shard owns, in bytes, since it was created or last split.
    peak_bytes: u64,
    /// For each split of this shard, the peak size in bytes (`peak_bytes`) that it had reached beforehand.
    pub(super) sizes_at_splits: Vec<u64>,
}

impl Shard {
    /// Creates a shard's initial state after bootstrap, with the given header and no records.
    pub(super) fn bootstrapped(header: StateHeader, bounds: SessionBounds) -> Self {
        Self {
            deletion_rows: BTreeMap::new(),
            horizons: vec![(header.index, header.deletions.horizon)],
            header,
            entries: BTreeMap::new(),
            rows: BTreeSet::new(),
            locks: BTreeMap::new(),
            commit_list: BTreeSet::new(),
            effects: Vec::new(),
            undo_log: Vec::new(),
            sessions: Sessions::new(bounds),
            sum: RecordSum::default(),
            child_sessions: BTreeMap::new(),
            split_off: Vec::new(),
            bytes: 0,
            leftover_bytes: 0,
            peak_bytes: 0,
            sizes_at_splits: Vec::new(),
        }
    }

    /// Removes and returns the child shards that the last applied entry split off.
    pub(super) fn take_split_off(&mut self) -> Vec<(ShardId, LogIndex, Self)> {
        std::mem::take(&mut self.split_off)
    }

    /// Checks whether the shard still has leftover records that belong to a child shard split off from it.
    pub(super) fn has_leftovers(&self) -> bool {
        !self.child_sessions.is_empty()
            || !self.locks.values().all(|lock| self.owns(&lock.key))
            || !self.commit_list.iter().all(|(primary, _)| self.has(*primary))
            || !self.entries.keys().chain(self.rows.iter().map(|(_, key)| key)).all(|key| self.owns(key))
    }

    pub(super) fn header(&self) -> &StateHeader {
        &self.header
    }

    /// Returns the shard's keys that have an expiry deadline. This includes keys whose deadline was superseded by a
    /// later write, but not yet removed from the shard's index of deadlines.
    pub(super) fn keys_with_deadlines(&self) -> impl Iterator<Item = &Key> {
        let timed = self.entries.iter().filter(|(_, stored)| stored.deadline.is_some()).map(|(key, _)| key);
        timed.chain(self.rows.iter().map(|(_, key)| key)).filter(|key| self.owns(key))
    }

    pub(super) fn deadlines(&self) -> impl Iterator<Item = super::Deadline<'_>> {
        let own = self.rows.iter().filter(|(_, key)| self.owns(key));
        own.map(|(at, key)| super::Deadline { key, at: *at, shard_time: self.header.time })
    }

    fn owns(&self, key: &Key) -> bool {
        self.has(ring::position(key.as_bytes()))
    }

    fn has(&self, position: Position) -> bool {
        self.header.arc.expect("only the meta shard has none").contains(position)
    }

    pub(super) fn arc(&self) -> Option<Arc> {
        self.header.arc
    }

    pub(super) fn level(&self) -> Level {
        self.header.level
    }

    pub(super) fn digest(&self) -> Digest {
        self.sum.digest(&self.header)
    }

    /// Returns a short summary of the shard's contents for error messages.
    pub(super) fn summary(&self) -> String {
        let entries = self.entries.len();
        let sessions = self.sessions.count();
        let revision = self.header.revision;
        format!("{entries} entries, {sessions} sessions, revision {revision} at {}", self.header.index)
    }

    /// Applies the shard's next log entry and returns the outcomes of its commands.
    pub(super) fn apply(
        &mut self,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        change: Option<&ConfigurationChange>,
    ) -> Vec<CommandOutcome> {
        (self.header.index, self.header.term) = (index, term);
        if self.header.terms.last().is_none_or(|(last, _)| *last < term) {
            self.header.terms.push((term, index));
            let surplus = self.header.terms.len().saturating_sub(TERMS_MAX);
            self.header.terms.drain(..surplus);
        }

        let (_, configuration) = self.header.configurations.last().expect("a founded shard has a configuration");
        if let Some(Ok(next)) = change.map(|change| configuration.after(change)) {
            self.header.configurations = vec![(index, next)];
        }

        let outcomes = (0..)
            .zip(commands)
            .map(|(position, command)| self.command(CommandPosition { index, position }, command))
            .collect();
        self.peak_bytes = self.peak_bytes.max(self.bytes - self.leftover_bytes);
        self.sessions.count_changes(&mut self.sum);
        if self.horizons.last().is_none_or(|(_, horizon)| *horizon != self.header.deletions.horizon) {
            self.horizons.push((index, self.header.deletions.horizon));
        }
        outcomes
    }

    fn command(&mut self, at: CommandPosition, command: &Command) -> CommandOutcome {
        match command {
            Command::Mark => CommandOutcome::Marked,
            Command::RaiseLevel(level) => {
                let had_rows = self.has_deletion_rows();
                self.header.level = self.header.level.max(*level);
                if !had_rows {
                    self.reset_horizon();
                }
                CommandOutcome::LevelRaised
            }
            Command::TrimDeletions { horizon, is_off } => self.trim_rows(*horizon, *is_off),
            Command::BeginGeneration(generation) => {
                let header = &mut self.header;
                header.level = header.level.max(Level::GENERATIONS);
                header.generations.retain(|(_, begins_after)| *begins_after < header.revision);
                header.generations.push((*generation, header.revision));
                header.generations.drain(..header.generations.len().saturating_sub(GENERATIONS_MAX));
                header.last_session.0 = header.last_session.0 / SESSION_NUMBERS * SESSION_NUMBERS + generation.0;
                CommandOutcome::LevelRaised
            }
            Command::TrimSessions(bytes) => {
                self.sessions.trim(*bytes as usize);
                CommandOutcome::Trimmed
            }
            Command::Recover { level, last, bump } => {
                let arc = self.header.arc.map(|arc| Arc { last: *last, ..arc });
                if arc != self.header.arc || !self.header.offshoots.is_empty() {
                    self.header.arc = arc;
                    self.header.offshoots = Vec::new();
                    self.header.strays_since = at.index;
                    self.leftover_bytes = 0;
                }
                self.header.level = self.header.level.max(*level);
                let revision = self.header.revision.0;
                self.header.revision.0 = bump.map_or(revision + RECOVERY_BUMP, |bump| bump.from(revision));
                self.header.last_session.0 += if bump.is_none() { RECOVERY_BUMP } else { 0 };
                self.reset_horizon();
                CommandOutcome::Recovered
            }
            Command::Note(note) => {
                self.header.notes.take(note.notes);
                self.header.revision = self.header.revision.max(note.floor);
                CommandOutcome::Noted(Box::new(Noted { arc: self.header.arc, notes: self.header.notes }))
            }
            Command::Restore(..) => unreachable!("no run writes the entries of a backup"),

            Command::Split(split) => self.split(split),
            Command::Settle(shard) => {
                let before = self.header.offshoots.len();
                self.header.offshoots.retain(|split_child| split_child.split.child != *shard);
                if self.header.offshoots.len() < before {
                    self.header.strays_since = at.index;
                }
                CommandOutcome::Divided
            }
            Command::Drop(child) => self.drop_child(child.shard),
            Command::Discard(keys) => {
                keys.iter().for_each(|key| self.discard(key));
                CommandOutcome::Divided
            }
            Command::Swept(since) => {
                if self.header.strays_since <= *since {
                    self.header.strays_since = LogIndex(0);
                }
                CommandOutcome::Divided
            }

            Command::Cluster(_) | Command::DescribeNode(_) => CommandOutcome::WrongShardKind,
            Command::Write(_) | Command::Transact(_) => self.run_once(at, command),
            Command::Step(step) => self.step(at, step),
            Command::Time(time) => {
                self.push_undo(Undo::Time(self.header.time));
                self.header.time = self.header.time.max(*time);
                CommandOutcome::ClockSet
            }
            Command::Expire(due) => CommandOutcome::Expired(self.expire_all(due)),
            Command::OpenSession(user) => {
                let last = &mut self.header.last_session;
                loop {
                    last.0 += 1;
                    if last.0.is_multiple_of(SESSION_NUMBERS) {
                        last.0 -= SESSION_NUMBERS;
                    } else if !self.sessions.has(*last) {
                        break;
                    }
                }
                self.sessions.open(self.header.last_session, at, *user);
                CommandOutcome::SessionOpened(self.header.last_session)
            }
        }
    }

    fn split(&mut self, split: &Split) -> CommandOutcome {
        let arc = self.header.arc.expect("only the meta shard has none");
        if split.cut <= arc.first || split.cut > arc.last {
            return CommandOutcome::Divided;
        }

        let StateHeader { index, term, revision, level, time, .. } = self.header;
        let mut generations = self.header.generations.clone();
        generations.retain(|(_, begins_after)| *begins_after != revision);
        if !self.has_deletion_rows() {
            generations = Vec::from_iter(generations.pop().map(|(newest, _)| (newest, Revision(0))));
        }
        let split_child = SplitChild {
            restore: Default::default(),
            split: split.clone(),
            last: arc.last,
            index,
            term,
            revision,
            level,
            time,
            generations: generations.clone(),
            deletions: self.header.deletions.clone(),
        };

        for (session, record) in self.sessions.records() {
            let key = [&b"t"[..], &split.child.0.to_be_bytes(), &session.0.to_be_bytes()].concat();
            self.sum.add(&key, &record);
            self.child_sessions.insert(key, record);
        }

        let last_session = SessionId(split.child.0 * SESSION_NUMBERS);
        let header =
            StateHeader { last_session, generations, deletions: self.header.deletions.clone(), ..split_child.header() };
        let mut deletion_rows = self.deletion_rows.clone();
        deletion_rows.retain(|key, _| split_child.arc().contains(ring::position(key.as_bytes())));
        let mut new = Self {
            sessions: self.sessions.split_off(),
            deletion_rows,
            ..Self::bootstrapped(header, SessionBounds::default())
        };
        for (key, entry) in &self.entries {
            if ring::position(key.as_bytes()) >= split.cut && ring::position(key.as_bytes()) <= arc.last {
                new.set_entry(key, Some(entry.clone()));
            }
        }
        for (deadline, key) in
            self.rows.iter().filter(|(_, key)| split_child.arc().contains(ring::position(key.as_bytes())))
        {
            new.set_deadline_row(*deadline, key, true);
        }
        for lock in self.locks.values().filter(|lock| split_child.arc().contains(lock.id().position)) {
            new.set_lock(lock.id(), Some(lock.clone()));
        }
        for (primary, lock) in self.commit_list.iter().filter(|(primary, _)| split_child.arc().contains(*primary)) {
            new.set_listed(*primary, *lock, true);
        }
        new.sessions.count_changes(&mut new.sum);
        new.peak_bytes = new.bytes;

        self.leftover_bytes += new.bytes;
        self.sizes_at_splits.push(std::mem::take(&mut self.peak_bytes));
        self.split_off.push((split.child, index, new));
        self.header.offshoots.push(split_child);
        self.push_undo(Undo::Arc(arc));
        self.header.arc = Some(Arc { first: arc.first, last: Position(split.cut.0 - 1) });
        self.header.epoch = split.epoch;
        CommandOutcome::Divided
    }

    /// Deletes the records that a split moved to the child `shard`, and stores their total checksum and size in the
    /// shard's state header.
    ///
    /// The model computes these totals from the records instead of taking them from the log entry. If the entry's
    /// totals are wrong, the replicas' digests therefore differ from the model's.
    fn drop_child(&mut self, shard: ShardId) -> CommandOutcome {
        let Some(at) = self.header.offshoots.iter().position(|child| child.split.child == shard) else {
            return CommandOutcome::Divided;
        };
        let arc = self.header.offshoots.remove(at).arc();
        let sum = self.sum.value();
        let data_bytes = self.bytes;

        let has_left = |key: &Key| arc.contains(ring::position(key.as_bytes()));
        let entries = self.entries.iter().filter(|(key, _)| has_left(key));
        let rows = self.rows.iter().filter(|(_, key)| has_left(key));
        let locks = self.locks.values().filter(|lock| has_left(&lock.key)).map(KeyLock::record);
        let listed = self.commit_list.iter().filter(|(primary, _)| arc.contains(*primary));
        let child_records = self.child_sessions.iter().filter(|(key, _)| key[1..9] == shard.0.to_be_bytes());
        let gone: Vec<_> = entries
            .map(|(key, stored)| (entry_key(key).to_vec(), stored.encode().len()))
            .chain(rows.map(|(deadline, key)| (deadline_key(*deadline, key).to_vec(), 0)))
            .chain(locks.map(|(key, value)| (key.to_vec(), value.len())))
            .chain(listed.map(|(primary, lock)| (commit_list_key(*primary, *lock).to_vec(), 0)))
            .chain(child_records.map(|(key, value)| (key.clone(), value.len())))
            .collect();

        gone.iter().for_each(|(key, _)| self.discard(key));
        self.header.dropped.push(DroppedChild {
            shard,
            arc,
            sum: sum.wrapping_sub(self.sum.value()),
            records: gone.len() as u64,
            bytes: gone.iter().map(|(key, value_bytes)| (key.len() + value_bytes) as u64).sum(),
            data_bytes: data_bytes - self.bytes,
        });
        CommandOutcome::Divided
    }

    /// Removes the record with the key `record` if it is left over from a split and now belongs to a child shard.
    fn discard(&mut self, record: &[u8]) {
        let arc = self.header.arc.expect("only the meta shard has none");
        let split_children = &self.header.offshoots;
        let is_kept = |at| arc.contains(at) || split_children.iter().any(|split_child| split_child.arc().contains(at));
        let leftover = |name: &[u8]| Key::new(name.to_vec()).ok().filter(|_| !is_kept(ring::position(name)));

        match record.split_first() {
            Some((b'k', name)) => {
                if let Some(key) = leftover(name) {
                    let before = self.bytes;
                    self.set_entry(&key, None);
                    self.leftover_bytes = self.leftover_bytes.saturating_sub(before - self.bytes);
                }
            }
            Some((b'd', _)) => {
                if let Some((deadline, key)) =
                    deadline_of_key(record).and_then(|(deadline, name)| Some((deadline, leftover(name)?)))
                {
                    self.set_deadline_row(deadline, &key, false);
                }
            }
            Some((b'l' | b'r', _)) => {
                let lock = self.locks.values().find(|lock| lock.record().0 == record).map(KeyLock::id);
                if let Some(id) = lock.filter(|id| !is_kept(id.position)) {
                    self.set_lock(id, None);
                }
            }
            Some((b'p', _)) => {
                if let Some((primary, lock)) = parse_commit_list_key(record).filter(|(primary, _)| !is_kept(*primary)) {
                    self.set_listed(primary, lock, false);
                }
            }
            Some((b't', rest)) => {
                let is_kept =
                    split_children.iter().any(|split_child| rest.starts_with(&split_child.split.child.0.to_be_bytes()));
                if !is_kept && let Some(session) = self.child_sessions.remove(record) {
                    self.sum.subtract(record, &session);
                }
            }
            _ => {}
        }
    }

    /// Sets or removes a key's entry, and updates the checksum, the size and the undo log.
    fn set_entry(&mut self, key: &Key, entry: Option<StoredEntry>) {
        let record_key = entry_key(key);
        if let Some(record) = entry.as_ref().map(StoredEntry::encode) {
            self.sum.add(&record_key, &record);
            self.bytes += (record_key.len() + record.len()) as u64;
        }
        let old = match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(key),
        };
        if let Some(record) = old.as_ref().map(StoredEntry::encode) {
            self.sum.subtract(&record_key, &record);
            self.bytes -= (record_key.len() + record.len()) as u64;
        }
        self.push_undo(Undo::Entry(key.clone(), old));
    }

    /// Adds a key to the deadline index if `is_held` is set, and removes it otherwise. The index orders keys by expiry
    /// deadline.
    fn set_deadline_row(&mut self, deadline: LogTime, key: &Key, is_held: bool) {
        let row = (deadline, key.clone());
        let record = [&b"d"[..], &deadline.0.to_be_bytes(), key.as_bytes()].concat();
        if is_held && self.rows.insert(row.clone()) {
            self.sum.add(&record, &[]);
        } else if !is_held && self.rows.remove(&row) {
            self.sum.subtract(&record, &[]);
        }
    }
}
