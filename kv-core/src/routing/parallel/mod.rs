//! Range reads that need no ordering across shards: partitions for parallel scans, and counts.
//!
//! Invariant: both refer to positions on the hash ring, never to shards. A key's position never changes, so a split or
//! move can't remove a key from its partition or add it to a second one.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    scan::{PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, Page, PageRequest, Scan},
    totals::{GROUP_BYTES, Grouping, Tally, Totals},
};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_option},
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::{Arc, ShardMap},
};

/// The format version, which is the first byte of an encoded scan partition.
const FORMAT: u8 = 1;
/// Maximum memory in bytes for the groups of a count, beyond which the count fails. Each group is charged the length of
/// its prefix plus [`GROUP_BYTES`].
const GROUPS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// One partition of a parallel scan: the keys in `range` that hash into `arc`, a contiguous section of the hash ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The range of keys to scan.
    pub range: KeyRange,
    /// The hash ring positions that the partition covers.
    pub arc: Arc,
}

impl Partition {
    /// Returns one partition for each shard in `map` that may hold keys in `range`. Together they cover the whole
    /// range, even if the map is stale.
    #[must_use]
    pub fn all(range: &KeyRange, map: &ShardMap) -> Vec<Self> {
        let arcs = if range.is_empty() { Vec::new() } else { range.arcs(map) };
        arcs.into_iter().map(|arc| Self { range: range.clone(), arc }).collect()
    }

    /// Encodes the partition as bytes. The encoding includes a checksum, because a corrupted bound would silently omit
    /// keys.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.arc.encode(&mut out);
        put_bytes(&mut out, &self.range.from);
        put_option(&mut out, self.range.to.as_deref(), put_bytes);
        out.extend(checksum(&out));
        out
    }

    /// Decodes a partition produced by [`Self::encode`].
    ///
    /// # Errors
    /// Returns `Invalid` if the bytes are not a valid partition.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let body = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum);
        let body = body.and_then(|(body, _)| body.strip_prefix(&[FORMAT]));
        let read = body.and_then(|body| Self::read(Reader::new(Bytes::copy_from_slice(body))).ok());
        read.filter(|partition| partition.arc.first <= partition.arc.last).ok_or_else(|| {
            Error::invalid("this is not a scan partition, or it was truncated or changed; copy it whole")
        })
    }

    fn read(mut reader: Reader) -> Result<Self, CodecError> {
        let arc = Arc::decode(&mut reader)?;
        let range = KeyRange { from: reader.bytes()?, to: reader.option(Reader::bytes)? };
        reader.finish().map(|()| Self { range, arc })
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

/// A state machine that counts keys across all shards, without doing any IO. The caller sends each
/// [request](Self::next_request), with any concurrency, and passes the response to [`Self::handle_page`]. The count is
/// complete when no requests are left to send or in flight.
#[derive(Debug)]
pub struct Count {
    grouping: Grouping,
    unsent: VecDeque<Partition>,
    groups: BTreeMap<Bytes, Totals>,
    groups_bytes: usize,
    keys: u64,
}

impl Count {
    /// Starts counting the keys in `range`. The shard map `map` is only used to divide the hash ring among the initial
    /// requests, so it may be stale.
    #[must_use]
    pub fn new(range: &KeyRange, grouping: Grouping, map: &ShardMap) -> Self {
        Self { grouping, unsent: Partition::all(range, map).into(), groups: BTreeMap::new(), groups_bytes: 0, keys: 0 }
    }

    /// Returns the next request to send, or `None` if there is none right now.
    pub fn next_request(&mut self) -> Option<PageRequest> {
        let Partition { range, arc } = self.unsent.pop_front()?;
        // The client's in-memory store ignores `totals` and returns entries, so the request must include their values.
        Some(PageRequest {
            scan: Scan { range, reverse: false, keys_only: false },
            arc,
            count_max: PAGE_ENTRIES_MAX,
            bytes_max: PAGE_BYTES_MAX / 2,
            entry_bytes_max: None,
            totals: Some(self.grouping.clone()),
        })
    }

    /// Processes `page`, the response to `request`. The page normally contains per-group totals, but the client's
    /// in-memory store returns the entries themselves.
    ///
    /// # Errors
    /// Returns `Internal` if the page is not a valid response to the request, and `Invalid` if there are too many
    /// groups.
    pub fn handle_page(&mut self, request: PageRequest, page: Page) -> Result<(), Error> {
        let range = request.scan.range;

        // A page that makes no progress would make the count repeat the same request forever.
        if !request.arc.begins_with(page.arc) || page.next.as_ref().is_some_and(|next| *next <= range.from) {
            return Err(Error::not_applied(ErrorKind::Internal, "a shard's page does not match the count"));
        }

        let Page { arc: covered, entries, groups, next, .. } = page;
        let rest = next.map(|from| KeyRange { from, to: range.to.clone() }).filter(|rest| !rest.is_empty());
        self.unsent.extend(rest.map(|range| Partition { range, arc: covered }));
        // After a split, the page only covers part of the arc. Request the rest from the key where this page started.
        self.unsent.extend(request.arc.behind(covered).map(|arc| Partition { range, arc }));

        let mut tally = Tally::new(&self.grouping);
        entries.iter().for_each(|found| tally.count(found.key.as_bytes(), found.entry.value.as_bytes()));
        for (prefix, totals) in groups.into_iter().chain(tally.finish()) {
            self.keys = self.keys.saturating_add(totals.keys);
            let group = self.groups.entry(prefix).or_insert_with_key(|prefix| {
                self.groups_bytes += prefix.len() + GROUP_BYTES;
                Totals::default()
            });
            group.merge(&totals);
        }

        if self.groups_bytes > GROUPS_BYTES_MAX {
            let found = self.groups.len();
            let mib = GROUPS_BYTES_MAX >> 20;
            return Err(Error::invalid(format!(
                "the count found {found} prefixes, which take over {mib} MiB; count below a longer prefix"
            )));
        }
        Ok(())
    }

    /// Returns the number of keys counted so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the totals of each non-empty group, keyed by prefix.
    #[must_use]
    pub fn finish(self) -> BTreeMap<Bytes, Totals> {
        self.groups
    }
}
