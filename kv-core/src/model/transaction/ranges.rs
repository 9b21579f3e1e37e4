//! Range requirements, which make a transaction conditional on the contents of a key range.
//!
//! A requirement holds if the range has exactly the entries that a scan saw, so it also detects phantoms. A range lies
//! within one hash tag, and therefore in one shard, which no split can change. See
//! [`two_phase`](crate::model::command::two_phase) for how it is locked and checked.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::model::{
    codec::{CodecError, Decoded, Reader, put_bytes, put_u128, put_varint},
    error::Error,
    range::{KeyRange, successor},
    shard_map::Arc,
    topic::TOPICS,
    types::{Key, Revision},
};

/// Maximum number of range requirements in a transaction.
pub const TRANSACTION_RANGES_MAX: usize = 16;
/// Maximum total number of entries in a transaction's ranges. Writers wait while a leader reads these entries again.
pub const RANGE_ENTRIES_MAX: usize = 1_000;

/// A summary of the entries in a range, independent of their order. The default value describes an empty range.
///
/// It covers only the entries' revisions. Within a hash tag no two writes have the same revision, so a revision
/// identifies both the key and the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeDigest {
    count: usize,
    hash: u128,
}

impl RangeDigest {
    /// Adds the entry that has `revision`.
    pub fn add(&mut self, revision: Revision) {
        self.count += 1;
        self.hash = self.hash.wrapping_add(xxh3_128(&revision.0.to_le_bytes()));
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }
}

impl FromIterator<Revision> for RangeDigest {
    fn from_iter<I: IntoIterator<Item = Revision>>(revisions: I) -> Self {
        let mut digest = Self::default();
        revisions.into_iter().for_each(|revision| digest.add(revision));
        digest
    }
}

impl fmt::Display for RangeDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:032x}", self.count, self.hash)
    }
}

impl FromStr for RangeDigest {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = |(count, hash): (&str, &str)| {
            Some(Self { count: count.parse().ok()?, hash: u128::from_str_radix(hash, 16).ok()? })
        };
        text.split_once('-').and_then(parse).filter(|digest| digest.to_string() == text).ok_or_else(|| {
            Error::invalid("the range's digest is malformed; copy it from a scan, or leave it out to require no keys")
        })
    }
}

/// A transaction's precondition that a key range within one hash tag has exactly the entries of a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRequirement {
    /// The inclusive lower bound. It stands for the range wherever a transaction's keys are routed, counted or locked.
    pub from: Key,
    /// The exclusive upper bound.
    pub to: Bytes,
    /// The entries that the range must have.
    pub digest: RangeDigest,
}

impl RangeRequirement {
    /// Creates a requirement on `range`.
    ///
    /// # Errors
    /// Returns `Invalid` if a transaction can't use the range, or if `digest` has too many entries.
    pub fn new(range: KeyRange, digest: RangeDigest) -> Result<Self, Error> {
        range.check()?;
        let Some(to) = range.to.clone().filter(|_| range.arc() != Arc::RING) else {
            return Err(Error::invalid(
                "a range in a transaction must lie within one hash tag; give its keys a prefix such as \"dir/{7}/\", \
                 or read them from a snapshot",
            ));
        };
        if range.from.starts_with(TOPICS.as_bytes()) {
            return Err(Error::invalid("a transaction can't scan keys under topics/; read them from a snapshot"));
        }
        if digest.count > RANGE_ENTRIES_MAX {
            return Err(too_many_entries());
        }
        Ok(Self { to: to.max(range.from.clone()), from: Key::new(range.from)?, digest })
    }

    /// Returns the part of `range` that a scan has covered if it stops after the key `last`.
    #[must_use]
    pub fn scanned(range: KeyRange, last: &[u8], reverse: bool) -> KeyRange {
        range.and(match reverse {
            false => KeyRange { from: Bytes::new(), to: Some(successor(last)) },
            true => KeyRange { from: Bytes::copy_from_slice(last), to: None },
        })
    }

    /// Returns the required range.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        KeyRange { from: self.from.as_bytes().clone(), to: Some(self.to.clone()) }
    }

    /// Returns whether `key` lies in the range.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        *key >= self.from && *key.as_bytes() < self.to
    }

    /// Checks the limits on all `ranges` of one transaction.
    ///
    /// # Errors
    /// Returns `Invalid` if there are too many ranges, or too many entries in them.
    pub fn check_limits(ranges: &[Self]) -> Result<(), Error> {
        if ranges.len() > TRANSACTION_RANGES_MAX {
            return Err(Error::invalid(format!(
                "the transaction has more than {TRANSACTION_RANGES_MAX} ranges; scan fewer and wider ones, or split it"
            )));
        }
        let entries: usize = ranges.iter().map(|range| range.digest.count).sum();
        if entries > RANGE_ENTRIES_MAX { Err(too_many_entries()) } else { Ok(()) }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.from.as_bytes());
        put_bytes(out, &self.to);
        put_varint(out, self.digest.count as u64);
        put_u128(out, self.digest.hash);
    }

    pub(super) fn decode(reader: &mut Reader) -> Decoded<Self> {
        let range = KeyRange { from: reader.bytes()?, to: Some(reader.bytes()?) };
        let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
        let decoded = Self::new(range.clone(), RangeDigest { count, hash: reader.u128()? }).ok();
        decoded.filter(|decoded| decoded.range() == range).ok_or(CodecError("a range within one hash tag"))
    }
}

fn too_many_entries() -> Error {
    Error::invalid(format!(
        "the transaction's ranges have more than {RANGE_ENTRIES_MAX} entries; set a limit, narrow them, or keep a counter"
    ))
}
