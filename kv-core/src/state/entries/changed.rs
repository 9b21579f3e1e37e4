//! Reads pages of the keys that changed after a revision, for a watch that catches up.
//!
//! A page merges the entries and the [deletion rows](crate::state::record::deletions) whose place is above that revision.
//! The key index skips the file sections that have no such record, so the cost follows the number of changes.
//!
//! A skipped section may hold the tombstone of an entry that an older file still has. That entry then reappears, but the
//! key's deletion row has a higher place and wins. For the same reason, these scans must not record tombstone gaps.

use bytes::Bytes;

use super::pages::PAGE_COST_MAX;
use crate::{
    model::{
        codec::CodecError,
        range::{KeyRange, successor},
        ring,
        shard_map::Arc,
        types::{Key, Revision, Value},
    },
    routing::watch::{Event, EventKind},
    state::{
        memtable::tables::{Memtables, Tree},
        record::{
            SPACE_DELETIONS, SPACE_ENTRIES,
            codec::{decode_record, place_of},
            deletions::DeletionRow,
        },
    },
    storage::disk::{Span, StoreError},
};

/// Maximum number of records that one scan of a key space reads. A page ends once it has half as many events.
const SCAN_RECORDS_MAX: usize = 512;
/// Soft limit on the bytes that one scan of a key space reads. A page ends once its events have half as many.
const SCAN_BYTES_MAX: usize = 64 * 1024;

/// Selects the changes that a catch-up delivers.
#[derive(Clone, Copy, Debug)]
pub struct ChangedKeys<'a> {
    /// The keys that the catch-up has not visited yet.
    pub range: &'a KeyRange,
    /// The hash ring positions to include, which the shard must own.
    pub arc: Arc,
    /// The place after which a change counts. The state must be able to catch up from it.
    pub since: Revision,
    /// Whether to leave the values out.
    pub keys_only: bool,
}

/// One page of a catch-up.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangedPage {
    /// The latest change of each key, in key order.
    pub events: Vec<Event>,
    /// The key at which the next page starts, or `None` if this page covers the rest of the range.
    pub next: Option<Bytes>,
    /// The work done, in bytes.
    pub cost: usize,
}

impl ChangedKeys<'_> {
    /// Reads the first page. The memtables must be sorted.
    pub(crate) fn page(&self, memtables: &Memtables, tree: &Tree<'_>) -> Result<ChangedPage, StoreError> {
        let mut page = ChangedPage::default();
        let mut rest = self.range.clone();
        loop {
            let entries = self.scan(SPACE_ENTRIES, &rest, memtables, tree)?;
            let scanned = rest.clone().and(KeyRange { from: Bytes::new(), to: entries.next.clone() });
            let deletes = self.scan(SPACE_DELETIONS, &scanned, memtables, tree)?;

            // Only the keys that both scans have passed are complete.
            page.next = deletes.next.or(entries.next);
            page.cost += entries.cost + deletes.cost;
            let is_passed = |event: &Event| page.next.as_ref().is_none_or(|next| event.key.as_bytes() < next);
            page.events.extend(entries.events.into_iter().filter(is_passed).chain(deletes.events));

            let is_full = page.events.len() >= SCAN_RECORDS_MAX / 2
                || page.events.iter().map(Event::bytes).sum::<usize>() >= SCAN_BYTES_MAX / 2;
            match &page.next {
                Some(next) if !is_full && page.cost < PAGE_COST_MAX => rest.from = next.clone(),
                _ => break,
            }
        }

        // A key may have both an entry and a deletion row. The later one is its latest change.
        page.events.sort_by(|a, b| a.key.cmp(&b.key).then(b.place.cmp(&a.place)));
        page.events.dedup_by(|earlier, latest| earlier.key == latest.key);
        Ok(page)
    }

    /// Reads the first changes of `range` that one key space records.
    fn scan(
        &self,
        space: u8,
        range: &KeyRange,
        memtables: &Memtables,
        tree: &Tree<'_>,
    ) -> Result<ChangedPage, StoreError> {
        if range.is_empty() {
            return Ok(ChangedPage::default());
        }
        let record_key = |key: &[u8]| [&[space], key].concat();
        let span = Span {
            from: &record_key(&range.from),
            to: &range.to.as_deref().map_or(vec![space + 1], record_key),
            reverse: false,
            count_max: SCAN_RECORDS_MAX,
            bytes_max: SCAN_BYTES_MAX,
            shares_buffers: true,
            changed_after: Some(self.since),
        };

        let mut events = Vec::new();
        let (last, cost) = memtables.visit(tree, &span, |visited| {
            // The tree may still contain records that now belong to a child shard.
            if let (key, Some(record)) = visited.get()
                && place_of(key, record) > self.since
                && self.arc.contains(ring::position(&key[1..]))
            {
                events.push(self.decode(key, record));
            }
        })?;

        let events = events.into_iter().collect::<Result<_, _>>().map_err(|error| StoreError(error.to_string()))?;
        Ok(ChangedPage { events, next: last.map(|last| successor(&last[1..])), cost })
    }

    /// Decodes a record as an event. It copies the bytes, so that the event doesn't keep a whole section in memory.
    fn decode(&self, record_key: &[u8], record: &[u8]) -> Result<Event, CodecError> {
        let key = Key::new(Bytes::copy_from_slice(&record_key[1..])).map_err(|_| CodecError("a key within bounds"))?;
        let record = Bytes::copy_from_slice(record);
        if record_key[0] == SPACE_DELETIONS {
            let DeletionRow { place, revision, is_expiry } = DeletionRow::decode(record)?;
            let kind = if is_expiry { EventKind::Expired } else { EventKind::Delete };
            return Ok(Event { kind, key, revision, place, value: Value::default() });
        }

        let stored = decode_record(record)?;
        let value = if self.keys_only { Value::default() } else { stored.entry.value };
        Ok(Event { kind: EventKind::Put, key, revision: stored.entry.revision, place: stored.place, value })
    }
}
