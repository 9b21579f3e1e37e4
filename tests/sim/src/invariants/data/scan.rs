//! Scans (ours): a key that was there all the time comes exactly once, in byte order. Each entry was current at some moment of
//! the scan. There is no one moment for all entries, and a stale scan promises only entries that once were current.

use kv_core::{
    range::{KeyRange, successor},
    scan::{Found, Scan},
};
use kv_judge::history::Moment;

use crate::invariants::facts::versions::{Versions, count_before};

/// The name of the property.
pub const NAME: &str = "scan";

/// A scan that has just ended, or failed.
#[derive(Clone, Debug)]
pub struct ObservedScan {
    /// Its arguments.
    pub scan: Scan,
    /// Most entries.
    pub limit: Option<u64>,
    /// The moment of its call; `None` if its entries may be of any age.
    pub began: Option<Moment>,
    /// The entries that it gave.
    pub found: Vec<Found>,
    /// Whether it said that no more follow.
    pub is_complete: bool,
}

/// Checks a scan against all changes so far.
///
/// # Errors
/// If an entry is wrong, out of order or missing.
pub fn check(scanned: &ObservedScan, versions: &Versions) -> Result<(), String> {
    let ObservedScan { scan, limit, began, found, is_complete } = scanned;
    let keys = || found.iter().map(|found| &found.key).collect::<Vec<_>>();
    if !keys().is_sorted_by(|key, next| if scan.reverse { key > next } else { key < next }) {
        return Err(format!("{scan:?} is out of order: {:?}", keys()));
    }

    if limit.is_some_and(|limit| found.len() as u64 > limit) {
        return Err(format!("{scan:?} gave {} entries, with a limit of {limit:?}", found.len()));
    }

    // A scan is no snapshot: each entry may be any version that was current since the scan began.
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

    // Only a key that existed during the whole scan must appear, and only in the range that the scan has passed.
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

    fn judged(began: u64, entries: &[(&'static str, u64)], limit: Option<u64>) -> Result<(), String> {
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
    fn entries_of_different_moments_are_right() {
        assert_eq!(judged(25, &[("a", 1), ("b", 4)], None), Ok(()));
        assert_eq!(judged(25, &[("b", 2)], None), Ok(()), "a was deleted meanwhile");
        assert_eq!(judged(25, &[("a", 3)], Some(1)), Ok(()));
    }

    #[test]
    fn wrong_scans_are_refused() {
        judged(25, &[("a", 1)], None).expect_err("b is missing");
        judged(25, &[("b", 2), ("a", 1)], None).expect_err("out of order");
        judged(25, &[("b", 2), ("b", 4)], None).expect_err("twice");
        judged(45, &[("b", 2)], None).expect_err("overwritten before the scan began");
        judged(55, &[("a", 3), ("b", 4)], None).expect_err("deleted before the scan began");
        judged(25, &[("b", 3)], None).expect_err("never there");
        judged(25, &[("a", 1), ("b", 2)], Some(1)).expect_err("more than asked for");
    }
}
