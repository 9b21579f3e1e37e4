//! Reads pages of a shard's entries in key order, and pages of aggregate totals.

use bytes::Bytes;

use crate::{
    model::{
        range::successor,
        ring,
        shard_map::Arc,
        types::{Key, LogTime, Value},
    },
    routing::{
        scan::{Found, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, Page, PageRequest},
        totals::{Grouping, Tally},
    },
    state::{
        memtable::{
            gaps::Gap,
            tables::{Memtables, Tree, VisitedRecord},
        },
        record::{
            SPACE_ENTRIES,
            codec::{decode_record, peek_record},
        },
    },
    storage::disk::{Span, StoreError},
};

/// Maximum work for one scan page, in bytes. The page ends at this limit even if it is empty. Tombstones and keys
/// outside the requested hash range count towards the limit.
pub(super) const PAGE_COST_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of records that a shard counts for one page of a count request.
const COUNTED_RECORDS_MAX: usize = 4_096;

/// Reads the first page of entries in the requested range that lie in `arc`. Also returns the work done, in bytes. The
/// memtables must be sorted.
pub(crate) fn page(
    memtables: &Memtables,
    tree: &Tree<'_>,
    request: &PageRequest,
    arc: Arc,
    now: LogTime,
) -> Result<(Page, usize), StoreError> {
    let range = &request.scan.range;
    let reverse = request.scan.reverse;
    let record_key = |key: &[u8]| Bytes::from([&[SPACE_ENTRIES], key].concat());
    let mut from = record_key(&range.from);
    let mut to = range.to.as_deref().map_or(Bytes::from_static(&[SPACE_ENTRIES + 1]), record_key);
    let count_max = request.count_max.clamp(1, PAGE_ENTRIES_MAX);
    let bytes_max = request.bytes_max.clamp(1, PAGE_BYTES_MAX);

    if let Some(grouping) = request.totals.as_ref().filter(|_| from < to) {
        let count_max = COUNTED_RECORDS_MAX;
        let span = Span {
            from: &from,
            to: &to,
            reverse: false,
            count_max,
            bytes_max,
            shares_buffers: true,
            changed_after: None,
        };
        return totals(memtables, tree, &span, grouping, arc);
    }

    // Tombstones and records outside the arc use up a walk without filling the page, so a page may need several walks.
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut cost = 0;
    let mut count = count_max;
    while from < to {
        let span = Span {
            from: &from,
            to: &to,
            reverse,
            count_max: count,
            bytes_max,
            shares_buffers: false,
            changed_after: None,
        };
        let mut records = Vec::new();
        let (mut last, walk_cost) = visit_entries(memtables, tree, &span, |record| records.extend(record.into_live()))?;
        cost += walk_cost;

        let mut is_full = false;
        for (key, record) in records {
            // The tree may still contain stale records that now belong to a child shard.
            if !arc.contains(ring::position(&key[1..])) {
                continue;
            }
            let found = decode_found(key.slice(1..), record, request.scan.keys_only, now)?;

            // End the page before an entry that is too large, so that `next` points to that entry.
            if request.entry_bytes_max.is_some_and(|bytes_max| found.bytes() > bytes_max) {
                // Copy the key, because it may share a buffer with the large record and keep it alive.
                let next = if reverse { successor(&key[1..]) } else { Bytes::copy_from_slice(&key[1..]) };
                let page = Page { arc, entries, next: Some(next), left_out: Some(found.bytes()), groups: Vec::new() };
                return Ok((page, cost));
            }

            bytes += found.bytes();
            entries.push(found);
            is_full = entries.len() >= count_max || bytes >= bytes_max;
            if is_full {
                // The walk may have read more records, but the next page must continue from this one.
                last = Some(key);
                break;
            }
        }

        // A range includes `from` and excludes `to`, so only a forward scan needs the successor to skip the last key.
        let Some(last) = last else { break };
        let next = if reverse { last } else { successor(&last) };
        if is_full || cost >= PAGE_COST_MAX {
            point!(PageCut);

            debug_assert!(entries.len() <= count_max, "a page has no more entries than were asked for");
            return Ok((Page { arc, entries, next: Some(next.slice(1..)), left_out: None, groups: Vec::new() }, cost));
        }
        *(if reverse { &mut to } else { &mut from }) = next;
        // Many of the records read were skipped. Read more at a time to get past them sooner.
        count = (count * 2).min(PAGE_ENTRIES_MAX);
    }
    Ok((Page { arc, entries, next: None, left_out: None, groups: Vec::new() }, cost))
}

/// Computes one page of a count request. Aggregates the first entries in `span` by `grouping`, without copying them,
/// and skips keys outside the hash range `arc`. Also returns the work done, in bytes.
fn totals(
    memtables: &Memtables,
    tree: &Tree<'_>,
    span: &Span<'_>,
    grouping: &Grouping,
    arc: Arc,
) -> Result<(Page, usize), StoreError> {
    let mut tally = Tally::new(grouping);
    let mut is_corrupt = false;
    let (last, cost) = visit_entries(memtables, tree, span, |visited| {
        if let ([_space, key @ ..], Some(record)) = visited.get()
            && arc.contains(ring::position(key))
        {
            match peek_record(record) {
                Some((_, value)) => tally.count(key, value),
                None => is_corrupt = true,
            }
        }
    })?;
    if is_corrupt {
        return Err(StoreError("the record of an entry is cut short".to_owned()));
    }
    let next = last.map(|last| successor(&last[1..]));
    Ok((Page { arc, entries: Vec::new(), next, left_out: None, groups: tally.finish() }, cost))
}

/// Visits records like [`Memtables::visit`], but skips a known [gap](crate::state::memtable::gaps) of tombstones at the
/// start of the span. Any tombstones found before the first live record are recorded as a new gap.
fn visit_entries(
    memtables: &Memtables,
    tree: &Tree<'_>,
    span: &Span<'_>,
    mut visitor: impl FnMut(VisitedRecord<'_>),
) -> Result<(Option<Bytes>, usize), StoreError> {
    let mut gaps = memtables.gaps.borrow_mut();
    let mut span = *span;
    if span.reverse {
        span.to = gaps.below(span.to).map_or(span.to, |gap| &gap.from);
    } else {
        span.from = gaps.at(span.from).map_or(span.from, |gap| &gap.to);
    }
    if span.from >= span.to {
        return Ok((None, 0));
    }

    // A gap must not contain a live record, so only count the tombstones before the first one.
    let mut tombstones = 0;
    let mut has_met_live = false;
    let mut first_live = None;
    let (last, cost) = memtables.visit(tree, &span, |visited| {
        if !has_met_live {
            let (key, value) = visited.get();
            has_met_live = value.is_some();
            tombstones += usize::from(!has_met_live);
            first_live = (has_met_live && tombstones > 0).then(|| Bytes::copy_from_slice(key));
        }
        visitor(visited);
    })?;

    if tombstones > 0 {
        let gap = passed_gap(&span, first_live, last.as_ref(), tombstones);
        gaps.add(gap);
    }
    Ok((last, cost))
}

/// Returns the tombstone-only key range that a scan of `span` passed before it reached its first live record. If the
/// scan found no live record, the range ends at the last key visited.
fn passed_gap(span: &Span<'_>, first_live: Option<Bytes>, last: Option<&Bytes>, tombstones: usize) -> Gap {
    let mut from = Bytes::copy_from_slice(span.from);
    let mut to = Bytes::copy_from_slice(span.to);
    match (first_live, last) {
        (Some(live), _) if span.reverse => from = successor(&live),
        (Some(live), _) => to = live,
        (None, Some(last)) if span.reverse => from = last.clone(),
        (None, Some(last)) => to = successor(last),
        (None, None) => {}
    }
    Gap { from, to, tombstones }
}

fn decode_found(key: Bytes, record: Bytes, keys_only: bool, now: LogTime) -> Result<Found, StoreError> {
    let key = Key::new(key).map_err(|error| StoreError(error.to_string()))?;
    let mut stored = decode_record(record).map_err(|error| StoreError(error.to_string()))?;
    if keys_only {
        stored.entry.value = Value::default();
    }
    Ok(Found { key, ttl_millis: stored.ttl_millis(now), entry: stored.entry })
}
