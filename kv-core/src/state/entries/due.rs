//! The leader's search for keys that are due to expire.
//!
//! Some due keys have to wait for a lock or for disk space. They must not fill up every expiry command, and there may
//! be too many to rescan on every tick. The search therefore only takes ordinary, unlocked keys directly. It passes
//! over all other deadline rows once, and records their extent in a *backlog* for their kind. Each backlog gets its own
//! share of an expiry command.
//!
//! Invariant: a partition's delayed messages expire in the order of their deadline rows.

use super::deadlines::Deadlines;
use crate::{
    model::{
        level::Level,
        range::successor,
        ring,
        types::{Key, LogTime, VALUE_BYTES_MAX},
    },
    state::{
        memtable::tables::{Memtables, Tree},
        record::{
            RecordKey, SPACE_DEADLINES, StateHeader,
            codec::{deadline_key, deadline_of_key},
        },
        transactions::locks::Locks,
    },
    storage::disk::{Span, StoreError},
    topics::ExpiredKey,
};

/// Maximum number of keys that expire in one log entry. It is also the base limit on the keys that one scan of the TTL
/// index collects, which `EXTRA_KEYS_MAX` extends when writes set new TTLs.
pub(crate) const EXPIRY_KEYS_MAX: usize = 256;
/// Maximum number of extra keys that one scan of the TTL index may collect, on top of `EXPIRY_KEYS_MAX`. The scan gets
/// one extra key for each TTL that was set since the previous search. This lets expiry keep up with writes even when
/// commits are slow.
const EXTRA_KEYS_MAX: usize = 2_048;
/// Maximum total size in bytes of the expired keys that one scan of the TTL index collects.
const KEY_BYTES_MAX: usize = 512 * 1024;
/// Maximum number of bytes of the TTL index that one search for expired keys scans. Rescanning keys whose expiry was
/// deferred doesn't count: each backlog of such keys has its own limit, `BACKLOG_SEARCH_BYTES_MAX`.
const SEARCH_BYTES_MAX: usize = 4 * 1024 * 1024;
const BACKLOG_SEARCH_BYTES_MAX: usize = 1024 * 1024;

type Row = (LogTime, Key);

/// The result of a search for keys that are due to expire.
#[derive(Debug, Default)]
pub(crate) struct DueKeys {
    /// The keys to expire next, each with its deadline, sorted by deadline.
    pub(crate) rows: Vec<Row>,
    /// The keys that are due but can't expire because of a transaction lock.
    pub(crate) locked: Vec<Row>,
    /// Number of bytes that will be written when the delayed topic messages in `rows` become due and are appended to
    /// their partitions.
    pub(crate) appended_bytes: u64,
    /// Whether the search hit a batch limit, so that more keys may be due.
    pub(crate) is_full: bool,
}

/// The kinds of expiring keys, distinguished by what can delay their expiry. Each kind has its own backlog of keys
/// whose expiry was deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BacklogKind {
    /// An ordinary key, whose expiry can only be delayed by a lock on the key itself. This covers all keys except those
    /// whose expiry affects a topic partition: its messages, its timers and its `clock` key.
    Ordinary,
    /// A topic key whose expiry can be delayed by a lock on any key in its partition. It is a message that exceeded its
    /// maximum age, a retry timer, or the `clock` key whose TTL keeps the shard's clock running.
    OfTopic,
    /// The timer of a delayed topic message. Its expiry waits for locks in its partition, and also for free space,
    /// because the message is then appended to the partition.
    DelayedMessage,
}

impl BacklogKind {
    pub(super) const ALL: [Self; 3] = [Self::Ordinary, Self::OfTopic, Self::DelayedMessage];

    /// Returns the kind of expiry backlog that `key` belongs in, and whether a lock currently prevents the key from
    /// expiring.
    fn of(key: &Key, locks: &Locks, level: Level) -> (Self, bool) {
        // The kind must not depend on the feature level, or an upgrade would hide a row from its backlog.
        let Some((partition, _)) = ExpiredKey::classify(key, Level::NEWEST) else {
            return (Self::Ordinary, locks.of(key).is_some());
        };
        let kind = if ExpiredKey::appended_bytes(key) > 0 { Self::DelayedMessage } else { Self::OfTopic };
        (kind, locks.must_defer_expiry(key, Some(&partition), level))
    }
}

/// A range of the TTL index that must be scanned again, because earlier searches deferred expired keys in it. Each
/// `BacklogKind` has its own range.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    pub(super) first_row: RecordKey,
    last_deadline: LogTime,
}

/// The inputs of one search for expired keys. The search may be aborted at any point by a cache miss in the key index.
/// No keys are lost in that case, because the next search finds them again.
pub(crate) struct ExpirySearch<'a> {
    pub(crate) header: &'a StateHeader,
    pub(crate) memtables: &'a mut Memtables,
    pub(crate) tree: &'a Tree<'a>,
    pub(crate) locks: &'a Locks,
    pub(crate) now: LogTime,
    /// Limit on the total size in bytes of the delayed topic messages in one expiry batch. No more messages are added
    /// once the limit is reached.
    pub(crate) appended_bytes_max: u64,
}

/// The expired keys that one scan of the TTL index contributes to an expiry batch. A scan covers either the new rows or
/// one backlog of deferred keys.
struct ExpiryShare {
    rows: Vec<Row>,
    count_max: usize,
    key_bytes: usize,
    /// Number of bytes that this scan of the TTL index may still read.
    budget: usize,
}

impl ExpiryShare {
    fn new(count_max: usize, budget: usize) -> Self {
        Self { rows: Vec::new(), count_max, key_bytes: 0, budget }
    }

    fn push(&mut self, deadline: LogTime, key: Key) {
        self.key_bytes += key.as_bytes().len();
        self.rows.push((deadline, key));
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.count_max || self.key_bytes >= KEY_BYTES_MAX
    }

    fn add_to(mut self, due: &mut DueKeys) {
        due.is_full |= self.rows.len() >= EXPIRY_KEYS_MAX || self.is_full();
        due.rows.append(&mut self.rows);
    }
}

/// One page of the TTL index, limited to keys that this shard owns. The page may be nearly empty, because tombstones
/// count towards its size limit.
struct Page {
    rows: Vec<Row>,
    next: Option<RecordKey>,
}

impl Deadlines {
    /// Returns the first batch of keys that are due to expire. The work is bounded, so the result may be empty even
    /// though some keys are due. The next call continues from where this one stopped.
    pub(crate) fn due(&mut self, search: &mut ExpirySearch<'_>) -> Result<DueKeys, StoreError> {
        let count_max = EXPIRY_KEYS_MAX + self.added_rows.min(EXTRA_KEYS_MAX);
        let mut due = DueKeys::default();
        self.walk_new_rows(search, count_max)?.add_to(&mut due);

        for kind in BacklogKind::ALL {
            let backlog = &mut self.backlogs[kind as usize];
            if backlog.is_some() {
                search.walk_backlog(backlog, kind, count_max, &mut due)?.add_to(&mut due);

                // Both scans may have found the same ordinary key.
                due.rows.sort();
                due.rows.dedup();
            }
        }

        self.added_rows = 0;
        assert!(
            due.rows.iter().all(|(deadline, _)| *deadline <= search.now),
            "no key is proposed for expiry before its deadline"
        );
        Ok(due)
    }

    /// Scans the TTL index for newly expired keys. Collects those that can expire right away. Keys that are locked or
    /// belong to a topic are instead added to a backlog, which is scanned separately.
    fn walk_new_rows(&mut self, search: &mut ExpirySearch<'_>, count_max: usize) -> Result<ExpiryShare, StoreError> {
        // The first row may have been deleted long before its deadline. Check that it still exists before the leader
        // records the time because of it.
        let now = search.now;
        let must_check_first_row = self.is_time_record_due(search.header, now);

        let mut share = ExpiryShare::new(count_max, SEARCH_BYTES_MAX);
        let mut next = self.first_row.clone();
        while let Some(from) = &next
            && (must_check_first_row || deadline_of_key(from).is_none_or(|(deadline, _)| deadline <= now))
            && let Some(page) = search.page(from, &mut share)?
        {
            for (deadline, key) in page.rows {
                let (kind, is_locked) = BacklogKind::of(&key, search.locks, search.header.level);
                if deadline <= now && (kind != BacklogKind::Ordinary || is_locked) {
                    self.extend_backlog(kind, deadline, &key);
                    continue;
                }

                // Start the next search at this row, even if it is due. The row remains until its expiry is applied,
                // and the proposal may be lost.
                if share.rows.is_empty() {
                    self.first_row = Some(deadline_key(deadline, &key));
                }
                if deadline > now || share.is_full() {
                    return Ok(share);
                }
                share.push(deadline, key);
            }

            next = page.next;
            if share.rows.is_empty() {
                self.first_row.clone_from(&next);
            }
        }
        Ok(share)
    }

    /// Defers the expiry of `key`, by extending the backlog for `kind` to cover the key's row in the TTL index.
    fn extend_backlog(&mut self, kind: BacklogKind, deadline: LogTime, key: &Key) {
        let mut wider = Backlog { first_row: deadline_key(deadline, key), last_deadline: deadline };
        if let Some(old) = self.backlogs[kind as usize].take() {
            wider.first_row = wider.first_row.min(old.first_row);
            wider.last_deadline = deadline.max(old.last_deadline);
        }
        self.backlogs[kind as usize] = Some(wider);
    }
}

impl ExpirySearch<'_> {
    /// Scans a backlog of keys whose expiry was deferred, and collects those that can expire now. Also shrinks the
    /// backlog's range to the TTL index rows that still exist.
    fn walk_backlog(
        &mut self,
        backlog: &mut Option<Backlog>,
        kind: BacklogKind,
        count_max: usize,
        due: &mut DueKeys,
    ) -> Result<ExpiryShare, StoreError> {
        let mut share = ExpiryShare::new(count_max, BACKLOG_SEARCH_BYTES_MAX);
        let Some(Backlog { first_row, last_deadline }) = backlog.clone() else { return Ok(share) };
        let mut next = Some(first_row);
        let mut has_found_row = false;

        while let Some(from) = &next
            && let Some(page) = self.page(from, &mut share)?
        {
            next = page.next;
            for (deadline, key) in page.rows {
                if deadline > last_deadline {
                    next = None;
                    break;
                }
                let (found, is_locked) = BacklogKind::of(&key, self.locks, self.header.level);
                if found != kind {
                    continue;
                }

                if !has_found_row {
                    has_found_row = true;
                    *backlog = Some(Backlog { first_row: deadline_key(deadline, &key), last_deadline });
                }

                // The time may have gone backwards since the row was added to the backlog, if another replica was the
                // leader in between.
                let is_out_of_space =
                    kind == BacklogKind::DelayedMessage && due.appended_bytes >= self.appended_bytes_max;
                if is_out_of_space || deadline > self.now || share.is_full() {
                    due.is_full |= !share.rows.is_empty();
                    return Ok(share);
                }
                if is_locked {
                    due.locked.push((deadline, key));
                    continue;
                }

                if kind == BacklogKind::DelayedMessage {
                    due.appended_bytes += written_bytes(&key);
                }
                share.push(deadline, key);
            }

            if !has_found_row {
                *backlog = next.clone().map(|first_row| Backlog { first_row, last_deadline });
            }
        }
        Ok(share)
    }

    /// Reads a page of the TTL index starting at `from`. Returns `None` if the scan, tracked by `share`, has collected
    /// enough keys or exhausted its work budget.
    fn page(&mut self, from: &[u8], share: &mut ExpiryShare) -> Result<Option<Page>, StoreError> {
        if share.is_full() || !self.memtables.order(&mut share.budget) || share.budget == 0 {
            return Ok(None);
        }

        let span = Span {
            from,
            to: &[SPACE_DEADLINES + 1],
            reverse: false,
            count_max: share.count_max,
            bytes_max: usize::MAX,
            shares_buffers: false,
            changed_after: None,
        };
        let walked = self.memtables.walk(self.tree, &span)?;
        share.budget = share.budget.saturating_sub(walked.cost);

        // A child shard's rows remain here for a while after a split, but only the child may expire their keys.
        let header = self.header;
        let is_own = |name: &[u8]| header.arc.is_some_and(|arc| arc.contains(ring::position(name)));
        let rows = walked.records.iter().filter_map(|(row, _)| {
            let (deadline, name) = deadline_of_key(row).filter(|(_, name)| is_own(name))?;
            Some((deadline, Key::new(row.slice_ref(name)).ok()?))
        });
        Ok(Some(Page { rows: rows.collect(), next: walked.last.map(|last| successor(&last)[..].into()) }))
    }
}

/// Returns the number of bytes written when a delayed topic message becomes due: the message with its key, and two
/// tombstones. The message size comes from the timer's `key`, and is capped because a malicious user can write a key
/// that declares any size.
fn written_bytes(key: &Key) -> u64 {
    ExpiredKey::appended_bytes(key).min(VALUE_BYTES_MAX as u64) + 3 * key.as_bytes().len() as u64
}
