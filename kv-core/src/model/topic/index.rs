//! Overflow pages and their index. Pages list the stored offsets that don't fit in a partition's head.

use super::{
    extra::put_number,
    offsets::{NUMBER_MAX, Offsets, number},
    small_records::Record,
};
use crate::model::{
    codec::{CodecError, Decoded, Reader, put_list},
    types::Entry,
};

/// Number of consecutive message offsets that one overflow page covers. A partition uses overflow pages for the offsets
/// that don't fit in its head record.
const PAGE_OFFSETS: u64 = 8_192;
/// Maximum number of overflow pages of message offsets per partition. The limit exists because every topic command
/// reads the index of all pages. Offsets that would need more pages stay in the partition's head record.
pub(crate) const PAGES_MAX: usize = 8_192;

/// The index of a topic partition's overflow pages. These pages list the offsets of stored messages that don't fit in
/// the partition's head record.
///
/// The index also tracks the progress of cleanups that take several commands. Most partitions have no index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// One `(page number, offset count)` pair per page, sorted by page number. Pages are never empty.
    pub pages: Vec<(u64, u64)>,
    /// The offset at which the next command resumes the sweep that deletes fully consumed messages.
    pub swept: u64,
    /// The lowest offset reached by the backward scan for parked messages, or `None` if no scan is running. A parked
    /// message is one that was removed from the partition's offset list while it waits for a retry. None remain at or
    /// above this offset.
    pub searched: Option<u64>,
}

impl Index {
    /// Returns the total number of offsets in all pages.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.pages.iter().map(|(_, count)| count).sum()
    }

    /// Returns the number of offsets in the pages after the one that covers `offset`.
    #[must_use]
    pub fn count_after(&self, offset: u64) -> u64 {
        self.pages_from(Page::number_of(offset) + 1).iter().map(|(_, count)| count).sum()
    }

    /// Returns the number of the page that covers `offset`, or `None` if that page does not exist.
    #[must_use]
    pub fn page_of(&self, offset: u64) -> Option<u64> {
        let number = Page::number_of(offset);
        self.find(number).is_ok().then_some(number)
    }

    /// Returns the index entries of the pages numbered `number` or higher.
    pub(crate) fn pages_from(&self, number: u64) -> &[(u64, u64)] {
        &self.pages[self.find(number).unwrap_or_else(|at| at)..]
    }

    pub(crate) fn set_count(&mut self, number: u64, count: u64) {
        match (self.find(number), count) {
            (Ok(at), 0) => _ = self.pages.remove(at),
            (Ok(at), _) => self.pages[at].1 = count,
            (Err(_), 0) => {}
            (Err(at), _) => self.pages.insert(at, (number, count)),
        }
    }

    fn find(&self, number: u64) -> Result<usize, usize> {
        self.pages.binary_search_by_key(&number, |(number, _)| *number)
    }

    /// Decodes the page index of the topic `topic_id`. Returns an empty index if `entry` is `None` or belongs to
    /// another topic.
    ///
    /// # Errors
    /// Fails if the entry is not a valid index record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        own_or_empty(topic_id, entry)
    }
}

impl Record for Index {
    const FORMAT: [u8; 4] = *b"\xffTN1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        put_number(out, self.swept);
        put_number(out, self.searched.map_or(0, |offset| offset + 1));
        put_list(out, &self.pages, |out, (number, count)| {
            put_number(out, *number);
            put_number(out, *count);
        });
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        let swept = number(reader)?;
        let searched = number(reader)?.checked_sub(1);
        let pages = reader.list(PAGES_MAX, |reader| Ok((number(reader)?, number(reader)?)))?;

        let is_sound = pages.is_sorted_by(|one, other| one.0 < other.0)
            && pages.last().is_none_or(|(number, _)| *number <= Page::number_of(NUMBER_MAX))
            && pages.iter().all(|(_, count)| (1..=PAGE_OFFSETS).contains(count));
        if is_sound { Ok(Self { pages, swept, searched }) } else { Err(CodecError("an index within bounds")) }
    }
}

/// An overflow page, which lists message offsets that don't fit in the partition's head record. All offsets in a page
/// have the same [page number](Self::number_of).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page(pub Offsets);

impl Page {
    /// Returns the number of the page that covers `offset`.
    #[must_use]
    pub fn number_of(offset: u64) -> u64 {
        offset / PAGE_OFFSETS
    }

    /// Decodes an offset page of the topic `topic_id`. Returns an empty page if `entry` is `None` or belongs to another
    /// topic.
    ///
    /// # Errors
    /// Fails if the entry is not a valid page record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        own_or_empty(topic_id, entry)
    }
}

impl Record for Page {
    const FORMAT: [u8; 4] = *b"\xffTS1";

    fn encode_fields(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode_fields(reader: &mut Reader) -> Decoded<Self> {
        // Reject oversized pages early, because a command may read hundreds of pages. A valid page takes at worst about
        // one byte per offset that it covers.
        if reader.remaining() as u64 > 2 * PAGE_OFFSETS {
            return Err(CodecError("a page within bounds"));
        }

        let offsets = Offsets::decode(reader, NUMBER_MAX)?;
        if offsets.first().map(Self::number_of) != offsets.last().map(Self::number_of) {
            return Err(CodecError("the offsets of one page"));
        }
        Ok(Self(offsets))
    }
}

fn own_or_empty<R: Record + Default>(topic_id: u64, entry: Option<Entry>) -> Decoded<R> {
    match entry.map(R::of_entry).transpose()? {
        Some((id, record)) if id == topic_id => Ok(record),
        _ => Ok(R::default()),
    }
}
