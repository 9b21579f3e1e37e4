//! Converts ranges of keys, scans and their pages.

use bytes::Bytes;
use kv_core::{
    error::{Error, ErrorKind},
    io::{Consistency, Operation},
    range::KeyRange,
    scan::{Found, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, Page, PageRequest, Scan},
    shard_map::Arc,
    types::{Entry, Key, Revision, Value},
};
use kv_proto::v1;

use super::{
    cluster::{arc_from_wire, arc_to_wire},
    request::consistency_from_wire,
};

/// Decodes a range. One that is not set has all keys.
pub(super) fn range_from_wire(range: Option<v1::KeyRange>) -> Result<KeyRange, Error> {
    let v1::KeyRange { prefix, from, to } = range.unwrap_or_default();
    let to = Some(bound_from_wire(to)?).filter(|to| !to.is_empty());
    Ok(KeyRange { from: bound_from_wire(from)?, to }.and(KeyRange::prefix(&bound_from_wire(prefix)?)))
}

/// Encodes a range that is not empty.
pub(super) fn range_to_wire(range: &KeyRange) -> v1::KeyRange {
    v1::KeyRange { prefix: Bytes::new(), from: range.from.clone(), to: range.to.clone().unwrap_or_default() }
}

/// Checks the length of a bound, which may be kept for long. The copy releases the buffer of its message.
pub(super) fn bound_from_wire(bound: Bytes) -> Result<Bytes, Error> {
    let range = KeyRange { from: bound, to: None };
    range.check().map(|()| Bytes::copy_from_slice(&range.from))
}

/// Decodes an arc that must be there.
pub(super) fn positions_from_wire(arc: Option<v1::Arc>) -> Result<Arc, Error> {
    let arc = arc.map(arc_from_wire).filter(|arc| arc.first <= arc.last);
    arc.ok_or_else(|| Error::invalid("the arc is missing, or its last position is below its first"))
}

/// Decodes a scan over all shards. Its limit needs no decoding.
pub(crate) fn scan_from_wire(scan: v1::ScanRequest) -> Result<(Scan, Consistency), Error> {
    let (range, after) = (range_from_wire(scan.range)?, bound_from_wire(scan.after)?);
    let range = if after.is_empty() { range } else { range.behind(Key::new(after)?.as_bytes(), scan.reverse) };
    let consistency = consistency_from_wire(scan.consistency, scan.age_ms_max)?;
    Ok((Scan { range, reverse: scan.reverse, keys_only: scan.keys_only }, consistency))
}

/// Decodes the request for a page of one shard.
pub(super) fn page_request_from_wire(page: v1::PageRequest) -> Result<Operation, Error> {
    let (count_max, bytes_max) = (page.count_max as usize, page.bytes_max as usize);
    if !(1..=PAGE_ENTRIES_MAX).contains(&count_max) || !(1..=PAGE_BYTES_MAX).contains(&bytes_max) {
        return Err(Error::invalid(format!(
            "a page needs a count_max of 1 to {PAGE_ENTRIES_MAX}, and a bytes_max of 1 to {PAGE_BYTES_MAX}"
        )));
    }
    let scan = Scan { range: range_from_wire(page.range)?, reverse: page.reverse, keys_only: page.keys_only };
    let entry_bytes_max = Some(page.entry_bytes_max as usize).filter(|bytes| *bytes > 0);
    Ok(Operation::Page {
        request: Box::new(PageRequest {
            scan,
            arc: positions_from_wire(page.arc)?,
            count_max,
            bytes_max,
            entry_bytes_max,
        }),
        consistency: consistency_from_wire(page.consistency, page.age_ms_max)?,
    })
}

/// Encodes the request for a page of one shard.
pub(crate) fn page_request_to_wire(request: &PageRequest, consistency: Consistency) -> v1::PageRequest {
    let (consistency, age_ms_max) = match consistency {
        Consistency::Linearizable => (v1::Consistency::Linearizable, 0),
        Consistency::Bounded { age_micros_max } => (v1::Consistency::Bounded, age_micros_max / 1_000),
        Consistency::Stale => (v1::Consistency::Stale, 0),
    };
    v1::PageRequest {
        range: Some(range_to_wire(&request.scan.range)),
        arc: Some(arc_to_wire(request.arc)),
        reverse: request.scan.reverse,
        keys_only: request.scan.keys_only,
        count_max: request.count_max as u32,
        bytes_max: request.bytes_max as u32,
        entry_bytes_max: request.entry_bytes_max.unwrap_or(0) as u32,
        consistency: consistency.into(),
        age_ms_max,
    }
}

/// Encodes the page of one shard.
pub(super) fn page_to_wire(page: Page) -> v1::PageResponse {
    v1::PageResponse {
        arc: Some(arc_to_wire(page.arc)),
        entries: found_to_wire(page.entries),
        next: page.next,
        left_out_bytes: page.left_out.unwrap_or(0) as u32,
    }
}

/// Encodes the entries of a page.
pub(crate) fn found_to_wire(entries: Vec<Found>) -> Vec<v1::KeyEntry> {
    let one = |Found { key, entry, ttl_millis }| v1::KeyEntry {
        key: key.as_bytes().clone(),
        revision: entry.revision.0,
        value: entry.value.as_bytes().clone(),
        ttl_ms: ttl_millis,
    };
    entries.into_iter().map(one).collect()
}

/// Decodes the page with which another node has answered a request.
pub(crate) fn page_from_wire(page: v1::PageResponse, asked: &PageRequest) -> Result<Page, Error> {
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
        })
    };
    let fits = |page: &Page| {
        let keys = || page.entries.iter().map(|found| found.key.as_bytes());
        asked.arc.begins_with(page.arc)
            && page.entries.len() <= asked.count_max
            && keys().all(|key| asked.scan.range.contains(key))
            && keys().is_sorted_by(|key, next| if asked.scan.reverse { key > next } else { key < next })
    };
    decode().map_err(|_: Error| misfit()).and_then(|page| if fits(&page) { Ok(page) } else { Err(misfit()) })
}

/// The error for an answer to a read that no correct node gives.
pub(crate) fn misfit() -> Error {
    Error::not_applied(
        ErrorKind::Internal,
        "a node's answer does not fit the request; the nodes may run different versions",
    )
}
