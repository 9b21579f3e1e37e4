//! Converts read consistency levels, and the scan requests that carry one, to and from the wire format.

use kv_core::{
    error::Error,
    io::Consistency,
    scan::{PageRequest, Scan},
    snapshot::SnapshotId,
    types::Key,
};
use kv_proto::{
    convert::{self, bound_from_wire, range_from_wire},
    v1,
};

/// Determines which version of the data a scan reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanConsistency {
    /// No snapshot is used. Each page is read at its own point in time, with the given consistency.
    Plain(Consistency),
    /// The scan opens its own snapshot and reads from that.
    NewSnapshot,
    /// The scan reads from an existing snapshot.
    Snapshot(SnapshotId),
}

/// Decodes the consistency level of a read request.
pub(super) fn consistency_from_wire(consistency: i32, age_ms_max: u64) -> Result<Consistency, Error> {
    Ok(match v1::Consistency::try_from(consistency) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Consistency::Linearizable,
        // No replica can guarantee a staleness of 0, but the leader can confirm that its state was current after the
        // request arrived.
        Ok(v1::Consistency::Bounded) if age_ms_max == 0 => Consistency::Linearizable,
        Ok(v1::Consistency::Bounded) => Consistency::Bounded { age_micros_max: age_ms_max.saturating_mul(1_000) },
        Ok(v1::Consistency::Stale) => Consistency::Stale,
        Ok(v1::Consistency::Snapshot) => {
            return Err(Error::invalid(
                "only a scan or a listing takes the consistency snapshot; gRPC's call Snapshot reads a key of a snapshot",
            ));
        }
        Err(_) => return Err(Error::invalid(format!("consistency {consistency} is unknown"))),
    })
}

/// Decodes a request for a scan across all shards. The request's `limit` needs no decoding and is not part of the
/// result.
pub(crate) fn scan_from_wire(scan: v1::ScanRequest) -> Result<(Scan, ScanConsistency), Error> {
    let range = range_from_wire(scan.range)?;
    let after = bound_from_wire(scan.after)?;
    let range = if after.is_empty() { range } else { range.behind(Key::new(after)?.as_bytes(), scan.reverse) };

    let is_of_a_snapshot = scan.consistency == i32::from(v1::Consistency::Snapshot);
    let consistency = match (is_of_a_snapshot, scan.snapshot.as_str()) {
        (false, "") => ScanConsistency::Plain(consistency_from_wire(scan.consistency, scan.age_ms_max)?),
        (false, _) => return Err(Error::invalid("a snapshot id requires the consistency snapshot; set both")),
        (true, _) if scan.age_ms_max != 0 => {
            return Err(Error::invalid("a snapshot takes no age_ms_max; leave it out"));
        }
        (true, "") => ScanConsistency::NewSnapshot,
        (true, id) => ScanConsistency::Snapshot(id.parse()?),
    };
    Ok((Scan { range, reverse: scan.reverse, keys_only: scan.keys_only }, consistency))
}

/// Encodes a request for one page of a scan on a single shard.
pub(crate) fn page_request_to_wire(request: &PageRequest, consistency: Consistency) -> v1::PageRequest {
    let (consistency, age_ms_max) = match consistency {
        Consistency::Linearizable => (v1::Consistency::Linearizable, 0),
        Consistency::Bounded { age_micros_max } => (v1::Consistency::Bounded, age_micros_max / 1_000),
        Consistency::Stale => (v1::Consistency::Stale, 0),
    };
    v1::PageRequest { consistency: consistency.into(), age_ms_max, ..convert::page_request_to_wire(request) }
}
