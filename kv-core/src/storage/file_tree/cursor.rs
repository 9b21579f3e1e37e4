//! A cursor over the records of one checkpoint file within a key range, in either direction.
//!
//! If the index's memory budget allows, a large record gets a section of its own, and the index holds its full key. The
//! cursor only reads such a section if the record is actually returned.

use std::ops::Range;

use bytes::Bytes;

use super::{
    file::{IndexedFile, OpenFile, ReadExtent},
    section::{Record, Section, undecodable},
};
use crate::storage::span::{Span, StoreError};

/// Number of bytes that a cursor must read before it starts read-ahead, so that short scans don't read unneeded data.
/// After that, the size of each read-ahead request is based on the amount that the cursor has read so far.
const READ_AHEAD_BYTES_MIN: usize = 8 * 1024;
/// Maximum size of a single read-ahead request, in bytes.
const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;

pub(super) struct Cursor<'a, F, E> {
    read_extent: ReadExtent<'a, F, E>,
    file: &'a IndexedFile<F>,
    span: &'a Span<'a>,
    /// The indexes of the file sections (units of a single read) that the cursor has not visited yet.
    ahead: Range<usize>,
    /// The number of the current section, if it holds a single record and has not been read yet.
    unread: Option<usize>,
    section: Section,
    /// The remaining records of the current section, in reverse scan order: the current record is last.
    remaining: Vec<Record>,
    /// Number of record bytes that the cursor has read so far, after decompression.
    pub(super) read_bytes: usize,
    /// Number of bytes that the cursor has read from the file since it last skipped a section, before decompression.
    stored_bytes: usize,
    /// The value of `stored_bytes` at which the cursor issues its next read-ahead request.
    next_read_ahead_at: usize,
}

impl<'a, F: OpenFile, E: From<StoreError>> Cursor<'a, F, E> {
    /// Creates a cursor positioned at the span's first record in scan order.
    pub(super) fn new(
        file: &'a IndexedFile<F>,
        span: &'a Span<'a>,
        read_extent: ReadExtent<'a, F, E>,
    ) -> Result<Self, E> {
        let is_unchanged = span.changed_after.is_some_and(|revision| !file.index.has_changed_after(revision));
        let ahead = if is_unchanged { 0..0 } else { file.index.sections_within(span.from, span.to) };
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

    /// Returns the key of the current record, or `None` if the cursor is exhausted.
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self.unread {
            Some(number) => Some(self.file.index.first_key(self.file.index.handle(number))),
            None => self.remaining.last().map(|record| self.section.key(record)),
        }
    }

    /// Returns the current record's key and value, with `None` for a tombstone. Must only be called while
    /// [`key`](Self::key) returns `Some`.
    pub(super) fn record(&mut self) -> Result<(Bytes, Option<Bytes>), E> {
        if let Some(number) = self.unread.take() {
            self.read(number)?;
        }
        let missing_key_error = || StoreError(format!("{} lacks a key of its index", self.file.file.path()));
        let record = self.remaining.last().ok_or_else(missing_key_error)?;
        if self.span.shares_buffers {
            return Ok(self.section.share(record));
        }
        Ok((Bytes::copy_from_slice(self.section.key(record)), self.section.value(record)))
    }

    /// Moves the cursor to the next record in scan order.
    pub(super) fn advance(&mut self) -> Result<(), E> {
        self.unread = None;
        self.remaining.pop();
        while self.key().is_none() {
            let Some(number) = (if self.span.reverse { self.ahead.next_back() } else { self.ahead.next() }) else {
                break;
            };

            // Skipping costs about as much as reading one byte. It ends the sequential run that read-ahead is for.
            if self.span.changed_after.is_some_and(|after| !self.file.index.has_section_changed_after(number, after)) {
                point!(SectionSkipped);
                self.read_bytes += 1;
                self.stored_bytes = 0;
                self.next_read_ahead_at = READ_AHEAD_BYTES_MIN;
                continue;
            }

            // The index holds the key of a single-record section, so defer the read. It is avoided entirely if a newer
            // file shadows the record, or if the scan ends first.
            let handle = self.file.index.handle(number);
            if handle.is_single {
                self.unread = self.is_within(self.file.index.first_key(handle)).then_some(number);
            } else {
                self.read(number)?;
            }
        }
        Ok(())
    }

    fn read(&mut self, number: usize) -> Result<(), E> {
        let mut extent = self.file.extent(number);

        // The read-ahead window grows with the number of bytes read, so a short scan wastes little IO.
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
            self.remaining.push(record.map_err(undecodable)?);
        }

        // The records are sorted, so two binary searches find those within the span.
        let count_below = |bound: &[u8]| self.remaining.partition_point(|record| self.section.key(record) < bound);
        let within = count_below(self.span.from)..count_below(self.span.to);
        self.remaining.truncate(within.end);
        self.remaining.drain(..within.start.min(within.end));

        // Records are popped from the end, so the next record in scan order must come last.
        if !self.span.reverse {
            self.remaining.reverse();
        }
        Ok(())
    }

    fn is_within(&self, key: &[u8]) -> bool {
        self.span.from <= key && key < self.span.to
    }
}
