//! A position in one file, which moves through a span in its direction.
//!
//! Where memory allows it, a long record is alone in its section, so the index knows its key. Such a section is only
//! read if its record is returned.

use std::ops::Range;

use bytes::Bytes;

use super::{
    file::{IndexedFile, OpenFile, ReadExtent},
    section::{Record, Section, undecodable},
};
use crate::storage::span::{Span, StoreError};

/// A cursor announces as many bytes as it has read, once these are so many. So a short scan reads nothing in vain.
const READ_AHEAD_BYTES_MIN: usize = 8 * 1024;
/// Most bytes that it announces at once.
const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;

pub(super) struct Cursor<'a, F, E> {
    read_extent: ReadExtent<'a, F, E>,
    file: &'a IndexedFile<F>,
    span: &'a Span<'a>,
    /// The sections that it has not come to yet.
    ahead: Range<usize>,
    /// The current section, if that has one record and is not read yet.
    unread: Option<usize>,
    section: Section,
    /// The records of `section` that are left. The current one is the last.
    remaining: Vec<Record>,
    /// The bytes of records that it has read.
    pub(super) read_bytes: usize,
    /// The bytes that these take in the file.
    stored_bytes: usize,
    /// The value of `stored_bytes` at which it announces further reads.
    next_read_ahead_at: usize,
}

impl<'a, F: OpenFile, E: From<StoreError>> Cursor<'a, F, E> {
    /// A cursor at the first record of the span.
    pub(super) fn new(
        file: &'a IndexedFile<F>,
        span: &'a Span<'a>,
        read_extent: ReadExtent<'a, F, E>,
    ) -> Result<Self, E> {
        let ahead = file.index.sections_within(span.from, span.to);
        let mut cursor = Self {
            file,
            span,
            ahead,
            unread: None,
            section: Section::default(),
            remaining: Vec::new(),
            read_bytes: 0,
            stored_bytes: 0,
            next_read_ahead_at: READ_AHEAD_BYTES_MIN,
            read_extent,
        };
        cursor.advance()?;
        Ok(cursor)
    }

    /// The current key; `None` at the end.
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self.unread {
            Some(number) => Some(self.file.index.first_key(self.file.index.place(number))),
            None => self.remaining.last().map(|record| self.section.key(record)),
        }
    }

    /// The current key with its value or tombstone. Only where there is a [key](Self::key).
    pub(super) fn record(&mut self) -> Result<(Bytes, Option<Bytes>), E> {
        if let Some(number) = self.unread.take() {
            self.read(number)?;
        }
        let lacks = || StoreError(format!("{} lacks a key of its index", self.file.file.path()));
        let record = self.remaining.last().ok_or_else(lacks)?;
        if self.span.shares_buffers {
            return Ok(self.section.share(record));
        }
        Ok((Bytes::copy_from_slice(self.section.key(record)), self.section.value(record)))
    }

    /// Goes to the next record.
    pub(super) fn advance(&mut self) -> Result<(), E> {
        self.unread = None;
        self.remaining.pop();
        while self.key().is_none() {
            let Some(number) = (if self.span.reverse { self.ahead.next_back() } else { self.ahead.next() }) else {
                break;
            };

            // The index has the key of a section with one record, so the read can wait. It is saved if a newer file
            // hides the record, or the scan ends before it.
            let place = self.file.index.place(number);
            if place.is_single {
                self.unread = self.is_within(self.file.index.first_key(place)).then_some(number);
            } else {
                self.read(number)?;
            }
        }
        Ok(())
    }

    fn read(&mut self, number: usize) -> Result<(), E> {
        let mut extent = self.file.extent(number);

        // The read-ahead grows with the bytes that the scan has read, so a short scan fetches little in vain.
        if self.stored_bytes >= self.next_read_ahead_at && !self.ahead.is_empty() {
            let count = self.stored_bytes.min(READ_AHEAD_BYTES_MAX);
            self.next_read_ahead_at = self.stored_bytes + count;
            let begin = extent.offset;
            let end = extent.offset + extent.bytes as u64;
            let count = count as u64;
            extent.read_ahead = if self.span.reverse { begin.saturating_sub(count)..end } else { begin..end + count };
        }

        self.section = self.file.check(number, (self.read_extent)(&self.file.file, &extent)?)?;
        self.read_bytes += extent.record_bytes;
        self.stored_bytes += extent.bytes;

        for record in self.section.records() {
            let record = record.map_err(undecodable)?;
            if self.is_within(self.section.key(&record)) {
                self.remaining.push(record);
            }
        }

        // Records are popped from the end, so the next one in the scan's direction must be the last.
        if !self.span.reverse {
            self.remaining.reverse();
        }
        Ok(())
    }

    fn is_within(&self, key: &[u8]) -> bool {
        self.span.from <= key && key < self.span.to
    }
}
