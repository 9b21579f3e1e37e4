//! Reads of a range that need no order between shards: partitions for parallel scans, and counts.
//!
//! Invariant: both name positions on the ring, never shards. A key's position does not change, so no split or move takes
//! a key out of its partition, or into a second one.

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
    codec::{CodecError, Reader, put_bytes, put_u8, put_u64},
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::{Arc, ShardMap},
    types::Position,
};

/// The first byte of an encoded partition.
const FORMAT: u8 = 1;
/// Most bytes of the groups of a count, with [`GROUP_BYTES`] for each beside its prefix. Beyond them the count fails.
const GROUPS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The keys of a range whose positions lie in an arc.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The keys.
    pub range: KeyRange,
    /// The positions.
    pub arc: Arc,
}

impl Partition {
    /// One partition for each shard of the map that may have keys of the range. They cover it whatever the map says.
    #[must_use]
    pub fn all(range: &KeyRange, map: &ShardMap) -> Vec<Self> {
        let arcs = if range.is_empty() { Vec::new() } else { range.arcs(map) };
        arcs.into_iter().map(|arc| Self { range: range.clone(), arc }).collect()
    }

    /// Its bytes, with a checksum: a changed bound would silently leave keys out.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        put_u64(&mut out, self.arc.first.0);
        put_u64(&mut out, self.arc.last.0);
        put_bytes(&mut out, &self.range.from);
        put_u8(&mut out, u8::from(self.range.to.is_some()));
        self.range.to.iter().for_each(|to| put_bytes(&mut out, to));
        out.extend(checksum(&out));
        out
    }

    /// Reads the result of [`Self::encode`].
    ///
    /// # Errors
    /// `Invalid` if the bytes are no partition.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let body = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum);
        let body = body.and_then(|(body, _)| body.strip_prefix(&[FORMAT]));
        let read = body.and_then(|body| Self::read(Reader::new(Bytes::copy_from_slice(body))).ok());
        read.filter(|partition| partition.arc.first <= partition.arc.last).ok_or_else(|| {
            Error::invalid("this is not a scan partition, or it was truncated or changed; copy it whole")
        })
    }

    fn read(mut reader: Reader) -> Result<Self, CodecError> {
        let arc = Arc { first: Position(reader.u64()?), last: Position(reader.u64()?) };
        let range = KeyRange { from: reader.bytes()?, to: reader.bool()?.then(|| reader.bytes()).transpose()? };
        reader.finish().map(|()| Self { range, arc })
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

/// A count over all shards, without IO. The caller sends each [request](Self::next_request), any number at once, and gives
/// its answer to [`Self::take`]. The count is done when no request is left or under way.
#[derive(Debug)]
pub struct Count {
    grouping: Grouping,
    unsent: VecDeque<Partition>,
    groups: BTreeMap<Bytes, Totals>,
    groups_bytes: usize,
    keys: u64,
}

impl Count {
    /// A count of a range. The map only says into which arcs the first requests are cut.
    #[must_use]
    pub fn new(range: &KeyRange, grouping: Grouping, map: &ShardMap) -> Self {
        Self { grouping, unsent: Partition::all(range, map).into(), groups: BTreeMap::new(), groups_bytes: 0, keys: 0 }
    }

    /// A request that was not given out yet.
    pub fn next_request(&mut self) -> Option<PageRequest> {
        let Partition { range, arc } = self.unsent.pop_front()?;
        // An older node ignores `totals` and sends entries. So the request also asks for their values.
        Some(PageRequest {
            scan: Scan { range, reverse: false, keys_only: false },
            arc,
            count_max: PAGE_ENTRIES_MAX,
            bytes_max: PAGE_BYTES_MAX / 2,
            entry_bytes_max: None,
            totals: Some(self.grouping.clone()),
        })
    }

    /// Takes the answer to a request, with totals or with entries.
    ///
    /// # Errors
    /// `Internal` if the page can't be the answer; `Invalid` if there are too many groups.
    pub fn take(&mut self, asked: PageRequest, page: Page) -> Result<(), Error> {
        let range = asked.scan.range;

        // A page that does not advance would make the count ask the same again for ever.
        if !asked.arc.begins_with(page.arc) || page.next.as_ref().is_some_and(|next| *next <= range.from) {
            return Err(Error::not_applied(ErrorKind::Internal, "a shard's page does not match the count"));
        }

        let Page { arc: covered, entries, groups, next, .. } = page;
        let rest = next.map(|from| KeyRange { from, to: range.to.clone() }).filter(|rest| !rest.is_empty());
        self.unsent.extend(rest.map(|range| Partition { range, arc: covered }));
        // After a split the page covers only a part of the arc. The other part goes on where this page began.
        self.unsent.extend(asked.arc.behind(covered).map(|arc| Partition { range, arc }));

        // An older node has sent entries instead of totals. They are added up here.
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

    /// The number of keys so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The totals of each group that has keys.
    #[must_use]
    pub fn finish(self) -> BTreeMap<Bytes, Totals> {
        self.groups
    }
}
