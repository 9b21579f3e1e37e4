//! The records that list the stored offsets for which a head has no room.

use super::{
    extra::put_number,
    offsets::{NUMBER_MAX, Offsets, number},
    records::Decoded,
    small_records::Record,
};
use crate::model::{
    codec::{CodecError, Reader, put_list},
    types::Entry,
};

/// The number of consecutive offsets that one page covers.
const PAGE_OFFSETS: u64 = 8_192;
/// Most pages of a partition, since each command reads their index. Further offsets stay in the head.
pub(crate) const PAGES_MAX: usize = 8_192;

/// The pages of a partition, and the progress of work that takes several commands. Most partitions have no index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// The number of each page and the count of its offsets, ascending by number. No page is empty.
    pub pages: Vec<(u64, u64)>,
    /// The running sweep goes on at this offset.
    pub swept: u64,
    /// While a search for parked messages runs: none is left from this offset on.
    pub searched: Option<u64>,
}

impl Index {
    /// The number of offsets in all pages.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.pages.iter().map(|(_, count)| count).sum()
    }

    /// The number of offsets in the pages that follow the page of this offset.
    #[must_use]
    pub fn count_after(&self, offset: u64) -> u64 {
        self.pages_from(Page::number_of(offset) + 1).iter().map(|(_, count)| count).sum()
    }

    /// The number of the page that covers an offset, if that page exists.
    #[must_use]
    pub fn page_of(&self, offset: u64) -> Option<u64> {
        let number = Page::number_of(offset);
        self.find(number).is_ok().then_some(number)
    }

    /// The pages from this number on.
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

    /// Reads the record of a topic. If there is none, or it is of another topic, the index is empty.
    ///
    /// # Errors
    /// If the entry is no such record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        own_or_empty(topic_id, entry)
    }
}

impl Record for Index {
    const FORMAT: [u8; 4] = *b"\xffTN1";

    fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.swept);
        put_number(out, self.searched.map_or(0, |offset| offset + 1));
        put_list(out, &self.pages, |out, (number, count)| {
            put_number(out, *number);
            put_number(out, *count);
        });
    }

    fn take(reader: &mut Reader) -> Decoded<Self> {
        let swept = number(reader)?;
        let searched = number(reader)?.checked_sub(1);
        let pages = reader.list(PAGES_MAX, |reader| Ok((number(reader)?, number(reader)?)))?;

        let is_sound = pages.is_sorted_by(|one, other| one.0 < other.0)
            && pages.last().is_none_or(|(number, _)| *number <= Page::number_of(NUMBER_MAX))
            && pages.iter().all(|(_, count)| (1..=PAGE_OFFSETS).contains(count));
        if is_sound { Ok(Self { pages, swept, searched }) } else { Err(CodecError("an index within bounds")) }
    }
}

/// Stored offsets that the head does not name. All have the same [page number](Self::number_of).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page(pub Offsets);

impl Page {
    /// The number of the page that covers an offset.
    #[must_use]
    pub fn number_of(offset: u64) -> u64 {
        offset / PAGE_OFFSETS
    }

    /// Reads the record of a topic. If there is none, or it is of another topic, the page is empty.
    ///
    /// # Errors
    /// If the entry is no such record.
    pub fn of_topic(topic_id: u64, entry: Option<Entry>) -> Decoded<Self> {
        own_or_empty(topic_id, entry)
    }
}

impl Record for Page {
    const FORMAT: [u8; 4] = *b"\xffTS1";

    fn put(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn take(reader: &mut Reader) -> Decoded<Self> {
        // A page takes about a byte for each offset that it covers, at worst. A command may read hundreds of pages.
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
