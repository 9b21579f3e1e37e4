//! Converts the consistency of reads, and the requests of scans that have one.

use kv_core::{
    error::Error,
    io::Consistency,
    scan::{PageRequest, Scan},
    types::Key,
};
use kv_proto::{
    convert::{self, bound_from_wire, range_from_wire},
    v1,
};

/// Decodes the consistency of a read.
pub(super) fn consistency_from_wire(consistency: i32, age_ms_max: u64) -> Result<Consistency, Error> {
    Ok(match v1::Consistency::try_from(consistency) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Consistency::Linearizable,
        // No replica can prove an age of 0. The leader can prove that its state was current after the request arrived.
        Ok(v1::Consistency::Bounded) if age_ms_max == 0 => Consistency::Linearizable,
        Ok(v1::Consistency::Bounded) => Consistency::Bounded { age_micros_max: age_ms_max.saturating_mul(1_000) },
        Ok(v1::Consistency::Stale) => Consistency::Stale,
        Err(_) => return Err(Error::invalid(format!("consistency {consistency} is not known"))),
    })
}

/// Decodes a scan over all shards. Its limit needs no decoding.
pub(crate) fn scan_from_wire(scan: v1::ScanRequest) -> Result<(Scan, Consistency), Error> {
    let range = range_from_wire(scan.range)?;
    let after = bound_from_wire(scan.after)?;
    let range = if after.is_empty() { range } else { range.behind(Key::new(after)?.as_bytes(), scan.reverse) };
    let consistency = consistency_from_wire(scan.consistency, scan.age_ms_max)?;
    Ok((Scan { range, reverse: scan.reverse, keys_only: scan.keys_only }, consistency))
}

/// Encodes the request for a page of one shard.
pub(crate) fn page_request_to_wire(request: &PageRequest, consistency: Consistency) -> v1::PageRequest {
    let (consistency, age_ms_max) = match consistency {
        Consistency::Linearizable => (v1::Consistency::Linearizable, 0),
        Consistency::Bounded { age_micros_max } => (v1::Consistency::Bounded, age_micros_max / 1_000),
        Consistency::Stale => (v1::Consistency::Stale, 0),
    };
    v1::PageRequest { consistency: consistency.into(), age_ms_max, ..convert::page_request_to_wire(request) }
}
