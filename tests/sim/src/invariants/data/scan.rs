//! Scan guarantees (specific to kv): a key that exists throughout a scan is returned exactly once, in byte order. Each
//! returned entry was current at some point during the scan, but the entries need not come from a single point in time.
//! A stale scan only guarantees that each entry was current at some time.

use kv_core::{
    range::{KeyRange, successor},
    scan::{Found, Scan},
};
use kv_judge::history::Moment;

use crate::invariants::facts::versions::{Versions, count_before};

/// The name under which violations of the scan guarantees are reported.
pub const NAME: &str = "scan";

/// A completed or failed scan, as observed by a client.
#[derive(Clone, Debug)]
pub struct ObservedScan {
    /// The scan's parameters, such as its key range and direction.
    pub scan: Scan,
    /// Maximum number of entries that the client requested, if limited.
    pub limit: Option<u64>,
    /// When the scan was invoked, or `None` if it may return arbitrarily stale entries.
    pub began: Option<Moment>,
    /// The entries that the scan returned.
    pub found: Vec<Found>,
    /// Whether the scan reported that there are no more entries.
    pub is_complete: bool,
}

/// Checks a scan's results against the version history of all keys.
///
/// # Errors
/// Fails if an entry is wrong, out of order or missing.
pub fn check(scanned: &ObservedScan, versions: &Versions) -> Result<(), String> {
    let ObservedScan { scan, limit, began, found, is_complete } = scanned;
    let keys = || found.iter().map(|found| &found.key).collect::<Vec<_>>();
    if !keys().is_sorted_by(|key, next| if scan.reverse { key > next } else { key < next }) {
        return Err(format!("{scan:?} is out of order: {:?}", keys()));
    }

    if limit.is_some_and(|limit| found.len() as u64 > limit) {
        return Err(format!("{scan:?} gave {} entries, with a limit of {limit:?}", found.len()));
    }

    // A scan is not a snapshot: each entry can be any version that was current at some point since the scan started.
    for Found { key, entry, .. } in found {
        let all = versions.of(key);
        let current = &all[began.map_or(0, |began| count_before(all, began).saturating_sub(1))..];
        let was_current = current.iter().filter(|version| version.exists()).any(|version| {
            version.change.revision == entry.revision && (scan.keys_only || version.change.value == entry.value)
        });
        if !was_current || !scan.range.contains(key.as_bytes()) {
            return Err(format!("{scan:?} gave {key:?} with {entry:?}; its versions at that time are {current:?}"));
        }
    }

    // A key only has to appear if it existed throughout the scan and lies in the range that the scan covered.
    let has_reached_the_end = *is_complete && *limit != Some(found.len() as u64);
    let passed = match found.last().map(|last| last.key.as_bytes()) {
        _ if has_reached_the_end => KeyRange::default(),
        Some(last) if scan.reverse => KeyRange { from: last.clone(), to: None },
        Some(last) => KeyRange { to: Some(successor(last)), ..KeyRange::default() },
        None => return Ok(()),
    };
    let Some(began) = *began else { return Ok(()) };
    for (key, all) in versions.within(&passed.and(scan.range.clone())) {
        let was_there = count_before(all, began)
            .checked_sub(1)
            .is_some_and(|first| all[first..].iter().all(|version| version.exists()));
        if was_there && !found.iter().any(|found| found.key == *key) {
            return Err(format!("{scan:?} lacks {key:?}, which was there all the time; it gave {:?}", keys()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_core::{types::Entry, watch::EventKind};

    use super::*;
    use crate::invariants::facts::versions::testing::{at, event, two_keys};

    fn check_scan(began: u64, entries: &[(&'static str, u64)], limit: Option<u64>) -> Result<(), String> {
        let found = entries.iter().map(|(key, revision)| event(EventKind::Put, key, *revision));
        let found = found.map(|put| Found {
            key: put.key,
            entry: Entry { revision: put.revision, value: put.value },
            ttl_millis: None,
        });
        let began = Some(at(began));
        check(
            &ObservedScan { scan: Scan::default(), limit, began, found: found.collect(), is_complete: true },
            &two_keys(),
        )
    }

    #[test]
    fn entries_from_different_moments_are_accepted() {
        assert_eq!(check_scan(25, &[("a", 1), ("b", 4)], None), Ok(()));
        assert_eq!(check_scan(25, &[("b", 2)], None), Ok(()), "a was deleted meanwhile");
        assert_eq!(check_scan(25, &[("a", 3)], Some(1)), Ok(()));
    }

    #[test]
    fn wrong_scans_are_refused() {
        check_scan(25, &[("a", 1)], None).expect_err("b is missing");
        check_scan(25, &[("b", 2), ("a", 1)], None).expect_err("out of order");
        check_scan(25, &[("b", 2), ("b", 4)], None).expect_err("twice");
        check_scan(45, &[("b", 2)], None).expect_err("overwritten before the scan began");
        check_scan(55, &[("a", 3), ("b", 4)], None).expect_err("deleted before the scan began");
        check_scan(25, &[("b", 3)], None).expect_err("never there");
        check_scan(25, &[("a", 1), ("b", 2)], Some(1)).expect_err("more than asked for");
    }
}
