//! A leader's search for the keys that are due.
//!
//! Some due keys have to wait: for a lock, or for room on the disk. They must not fill every expiry, and there may be
//! too many to walk over at each tick. So the search takes only ordinary, unlocked keys directly. It passes all other
//! rows once, and notes where they lie in a *backlog* of their kind. Each backlog has its own share of an expiry.
//!
//! Invariant: the delayed messages of a partition go in the order of their rows.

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

/// Most keys that expire in one entry. A share has as many if no writes have set deadlines since the last expiry.
pub(crate) const EXPIRY_KEYS_MAX: usize = 256;
/// A share takes one more key for each deadline that writes have set since the last expiry, up to this number. So
/// expiry outruns the writes even where a commit takes long.
const EXTRA_KEYS_MAX: usize = 2_048;
/// A share also ends when its keys reach this size.
const KEY_BYTES_MAX: usize = 512 * 1024;
/// Bytes of work that one search may take for new rows, and for each backlog.
const SEARCH_BYTES_MAX: usize = 4 * 1024 * 1024;
const BACKLOG_SEARCH_BYTES_MAX: usize = 1024 * 1024;

type Row = (LogTime, Key);

/// The result of a search.
#[derive(Debug, Default)]
pub(crate) struct DueKeys {
    /// The keys of the next expiry with their deadlines, ascending.
    pub(crate) rows: Vec<Row>,
    /// Those that only a lock keeps out of it.
    pub(crate) locked: Vec<Row>,
    /// The bytes that its delayed messages will write.
    pub(crate) appended_bytes: u64,
    /// Whether a share is used up, so that more keys may be due.
    pub(crate) is_full: bool,
}

/// The kinds of keys. Each has a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BacklogKind {
    /// It waits for its own lock.
    Ordinary,
    /// An old message, a retry or a clock. It waits for the locks of its partition.
    OfTopic,
    /// It also waits for room, since it is written again under its offset.
    DelayedMessage,
}

impl BacklogKind {
    pub(super) const ALL: [Self; 3] = [Self::Ordinary, Self::OfTopic, Self::DelayedMessage];

    /// The kind of a key, and whether a lock keeps it from expiring.
    fn of(key: &Key, locks: &Locks, level: Level) -> (Self, bool) {
        // The kind must not depend on the level, or a raise would hide a row from its backlog.
        let Some((partition, _)) = ExpiredKey::classify(key, Level::NEWEST) else {
            return (Self::Ordinary, locks.of(key).is_some());
        };
        let kind = if ExpiredKey::appended_bytes(key) > 0 { Self::DelayedMessage } else { Self::OfTopic };
        (kind, locks.defer_expiry(key, Some(&partition), level))
    }
}

/// The bounds of the rows of one kind that searches have passed.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    pub(super) first_row: RecordKey,
    last_deadline: LogTime,
}

/// One search. A miss of the key index may end it at any page, and the next search then finds the same keys.
pub(crate) struct ExpirySearch<'a> {
    pub(crate) header: &'a StateHeader,
    pub(crate) memtables: &'a mut Memtables,
    pub(crate) tree: &'a Tree<'a>,
    pub(crate) locks: &'a Locks,
    pub(crate) now: LogTime,
    /// The expiry takes no further delayed message once these bytes are reached.
    pub(crate) appended_bytes_max: u64,
}

/// The keys that one walk contributes to an expiry.
struct ExpiryShare {
    rows: Vec<Row>,
    count_max: usize,
    key_bytes: usize,
    /// The work that the walk has left.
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

/// Some rows of the shard's own keys. There may be few, because deleted rows count for the bound of a page.
struct Page {
    rows: Vec<Row>,
    next: Option<RecordKey>,
}

impl Deadlines {
    /// The first keys that are due. The work is bounded, so it may find none although some are due; the next call goes
    /// on from there.
    pub(crate) fn due(&mut self, search: &mut ExpirySearch<'_>) -> Result<DueKeys, StoreError> {
        let count_max = EXPIRY_KEYS_MAX + self.added_rows.min(EXTRA_KEYS_MAX);
        let mut due = DueKeys::default();
        self.walk_new_rows(search, count_max)?.add_to(&mut due);

        for kind in BacklogKind::ALL {
            let backlog = &mut self.backlogs[kind as usize];
            if backlog.is_some() {
                search.walk_backlog(backlog, kind, count_max, &mut due)?.add_to(&mut due);

                // Both walks may have found an ordinary key.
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

    /// Takes the ordinary keys that are due and unlocked, and leaves the other due keys to the backlogs.
    fn walk_new_rows(&mut self, search: &mut ExpirySearch<'_>, count_max: usize) -> Result<ExpiryShare, StoreError> {
        // The first row may be gone long before its deadline. So before the leader notes the time for that row, the
        // search checks that it is still there.
        let now = search.now;
        let is_doubted = self.is_time_record_due(search.header, now);

        let mut share = ExpiryShare::new(count_max, SEARCH_BYTES_MAX);
        let mut next = self.first_row.clone();
        while let Some(from) = &next
            && (is_doubted || deadline_of_key(from).is_none_or(|(deadline, _)| deadline <= now))
            && let Some(page) = search.page(from, &mut share)?
        {
            for (deadline, key) in page.rows {
                let (kind, is_locked) = BacklogKind::of(&key, search.locks, search.header.level);
                if deadline <= now && (kind != BacklogKind::Ordinary || is_locked) {
                    self.extend_backlog(kind, deadline, &key);
                    continue;
                }

                // The next search begins at this row, even if it is due. The row stays until its expiry is applied, and
                // the proposal may be lost.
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

    /// Widens a backlog to this row.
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
    /// Takes the keys of a backlog that can go now, and narrows the backlog to the rows that are still there.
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

                // The time may have gone back since the row was passed, if another replica has led meanwhile.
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

    /// The rows from this one on; `None` if the share is full, or its walk has no work left.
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
        };
        let walked = self.memtables.walk(self.tree, &span)?;
        share.budget = share.budget.saturating_sub(walked.cost);

        // The rows of a split child stay here for a while, but only the child may expire their keys.
        let header = self.header;
        let is_own = |name: &[u8]| header.arc.is_some_and(|arc| arc.contains(ring::position(name)));
        let rows = walked.records.iter().filter_map(|(row, _)| {
            let (deadline, name) = deadline_of_key(row).filter(|(_, name)| is_own(name))?;
            Some((deadline, Key::new(row.slice_ref(name)).ok()?))
        });
        Ok(Some(Page { rows: rows.collect(), next: walked.last.map(|last| successor(&last)[..].into()) }))
    }
}

/// The bytes that the timer of a delayed message writes: the message with its key, and two tombstones. A forged key
/// may name any size.
fn written_bytes(key: &Key) -> u64 {
    ExpiredKey::appended_bytes(key).min(VALUE_BYTES_MAX as u64) + 3 * key.as_bytes().len() as u64
}
