//! Wire conversions for key ranges and scan pages.

use bytes::Bytes;
use kv_core::{
    error::Error,
    range::KeyRange,
    scan::{Found, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, Page, PageRequest, Scan},
    shard_map::Arc,
    totals::{Grouping, Totals},
    types::{Entry, Key, Revision, Value},
};

use super::{
    error::unexpected_answer,
    map::{arc_from_wire, arc_to_wire},
};
use crate::v1;

/// Encodes a key range. The range must not be empty: it could then have an empty upper bound, which means "unbounded"
/// on the wire.
pub fn range_to_wire(range: &KeyRange) -> v1::KeyRange {
    v1::KeyRange { prefix: Bytes::new(), from: range.from.clone(), to: range.to.clone().unwrap_or_default() }
}

/// Decodes a key range. A missing range covers all keys.
pub fn range_from_wire(range: Option<v1::KeyRange>) -> Result<KeyRange, Error> {
    let v1::KeyRange { prefix, from, to } = range.unwrap_or_default();
    let to = Some(bound_from_wire(to)?).filter(|to| !to.is_empty());
    KeyRange::prefix(&bound_from_wire(prefix)?).narrow(KeyRange { from: bound_from_wire(from)?, to })
}

/// Validates the length of a key range bound and returns a copy of the bound. Bounds can be long-lived, and copying
/// avoids keeping the whole message buffer in memory.
pub fn bound_from_wire(bound: Bytes) -> Result<Bytes, Error> {
    let range = KeyRange { from: bound, to: None };
    range.check().map(|()| Bytes::copy_from_slice(&range.from))
}

/// Decodes a required range of hash ring positions. Fails if the range is missing or its bounds are out of order.
pub(super) fn positions_from_wire(arc: Option<v1::Arc>) -> Result<Arc, Error> {
    let arc = arc.map(arc_from_wire).filter(|arc| arc.first <= arc.last);
    arc.ok_or_else(|| Error::invalid("the arc is missing, or its last position is below its first"))
}

/// Encodes a request for one page of a shard scan. The caller must set the read consistency.
pub fn page_request_to_wire(request: &PageRequest) -> v1::PageRequest {
    let narrow = |number| u32::try_from(number).unwrap_or(u32::MAX);
    v1::PageRequest {
        range: Some(range_to_wire(&request.scan.range)),
        arc: Some(arc_to_wire(request.arc)),
        reverse: request.scan.reverse,
        keys_only: request.scan.keys_only,
        count_max: narrow(request.count_max),
        bytes_max: narrow(request.bytes_max),
        entry_bytes_max: narrow(request.entry_bytes_max.unwrap_or(0)),
        totals: request
            .totals
            .clone()
            .map(|Grouping { prefix_bytes, separator }| v1::Grouping { prefix_bytes: narrow(prefix_bytes), separator }),
        ..Default::default()
    }
}

/// Decodes and validates a request for one page of a shard scan. The read consistency is not decoded here.
pub fn page_request_from_wire(page: v1::PageRequest) -> Result<PageRequest, Error> {
    let count_max = page.count_max as usize;
    let bytes_max = page.bytes_max as usize;
    if !(1..=PAGE_ENTRIES_MAX).contains(&count_max) || !(1..=PAGE_BYTES_MAX).contains(&bytes_max) {
        return Err(Error::invalid(format!(
            "a page needs a count_max of 1 to {PAGE_ENTRIES_MAX}, and a bytes_max of 1 to {PAGE_BYTES_MAX}"
        )));
    }
    let scan = Scan { range: range_from_wire(page.range)?, reverse: page.reverse, keys_only: page.keys_only };
    let entry_bytes_max = Some(page.entry_bytes_max as usize).filter(|bytes| *bytes > 0);
    let totals = page.totals.map(|by| Grouping::new(by.prefix_bytes as usize, &by.separator)).transpose()?;
    if totals.is_some() && scan.reverse {
        return Err(Error::invalid("totals have no order; leave reverse out"));
    }
    Ok(PageRequest { scan, arc: positions_from_wire(page.arc)?, count_max, bytes_max, entry_bytes_max, totals })
}

/// Encodes one page of a shard scan.
pub fn page_to_wire(page: Page) -> v1::PageResponse {
    v1::PageResponse {
        arc: Some(arc_to_wire(page.arc)),
        entries: found_to_wire(page.entries),
        next: page.next,
        left_out_bytes: page.left_out.unwrap_or(0) as u32,
        groups: page.groups.into_iter().map(group_to_wire).collect(),
    }
}

fn group_to_wire((prefix, totals): (Bytes, Totals)) -> v1::PrefixTotals {
    let Totals { keys, key_bytes, value_bytes, counters, sum, min, max, .. } = totals;
    v1::PrefixTotals { prefix, keys, key_bytes, value_bytes, counters, sum: sum.to_string(), min, max }
}

fn group_from_wire(group: v1::PrefixTotals) -> Result<(Bytes, Totals), Error> {
    let mut totals = Totals::default();
    totals.keys = group.keys;
    totals.key_bytes = group.key_bytes;
    totals.value_bytes = group.value_bytes;
    totals.counters = group.counters;
    totals.min = group.min;
    totals.max = group.max;
    totals.sum = group.sum.parse().map_err(|_| unexpected_answer())?;
    Ok((bound_from_wire(group.prefix)?, totals))
}

/// Encodes the key-value entries of a scan page.
pub fn found_to_wire(entries: Vec<Found>) -> Vec<v1::KeyEntry> {
    let one = |Found { key, entry, ttl_millis }| v1::KeyEntry {
        key: key.as_bytes().clone(),
        revision: entry.revision.0,
        value: entry.value.as_bytes().clone(),
        ttl_ms: ttl_millis,
    };
    entries.into_iter().map(one).collect()
}

/// Decodes a scan page. Fails if the page is malformed or is not a valid response to the request `asked`.
pub fn page_from_wire(page: v1::PageResponse, asked: &PageRequest) -> Result<Page, Error> {
    let one = |found: v1::KeyEntry| {
        let entry = Entry { revision: Revision(found.revision), value: Value::new(found.value)? };
        Ok(Found { key: Key::new(found.key)?, entry, ttl_millis: found.ttl_ms })
    };
    let decode = || {
        let entries = page.entries.into_iter().map(one).collect::<Result<_, Error>>()?;
        let left_out = Some(page.left_out_bytes as usize).filter(|bytes| *bytes > 0);
        Ok(Page {
            arc: positions_from_wire(page.arc)?,
            entries,
            next: page.next.map(bound_from_wire).transpose()?,
            left_out,
            groups: page.groups.into_iter().map(group_from_wire).collect::<Result<_, Error>>()?,
        })
    };

    let fits = |page: &Page| {
        let keys = || page.entries.iter().map(|found| found.key.as_bytes());
        asked.arc.begins_with(page.arc)
            && (page.groups.is_empty() || (asked.totals.is_some() && page.entries.is_empty()))
            && page.entries.len() <= asked.count_max
            && keys().all(|key| asked.scan.range.contains(key))
            && keys().is_sorted_by(|key, next| if asked.scan.reverse { key > next } else { key < next })
    };

    decode()
        .map_err(|_: Error| unexpected_answer())
        .and_then(|page| if fits(&page) { Ok(page) } else { Err(unexpected_answer()) })
}
