//! A position in one file, which moves through a span in its direction.
//!
//! Where memory allows it, a long record is alone in its section, so the index knows its key. Such a section is only
//! read if its record is returned.

use std::ops::Range;

use bytes::Bytes;

use super::{
    file::{IndexedFile, OpenFile},
    section::{Record, Section, undecodable},
};
use crate::storage::span::{Span, StoreError};

pub(super) struct Cursor<'a, F> {
    file: &'a IndexedFile<F>,
    span: &'a Span<'a>,
    /// The sections that it has not come to yet.
    ahead: Range<usize>,
    /// The current section, if that has one record and is not read yet.
    unread: Option<usize>,
    section: Section,
    /// The records of `section` that are left. The current one is the last.
    left: Vec<Record>,
    /// The bytes that it has read from the file.
    pub(super) read_bytes: usize,
}

impl<'a, F: OpenFile> Cursor<'a, F> {
    /// A cursor at the first record of the span.
    pub(super) fn new(file: &'a IndexedFile<F>, span: &'a Span<'a>) -> Result<Self, StoreError> {
        let ahead = file.index.sections_within(span.from, span.to);
        let mut cursor =
            Self { file, span, ahead, unread: None, section: Section::default(), left: Vec::new(), read_bytes: 0 };
        cursor.advance()?;
        Ok(cursor)
    }

    /// The current key; `None` at the end.
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self.unread {
            Some(number) => Some(self.file.index.first_key(self.file.index.place(number))),
            None => self.left.last().map(|record| self.section.key(record)),
        }
    }

    /// The current key with its value or tombstone. Only where there is a [key](Self::key).
    pub(super) fn record(&mut self) -> Result<(Bytes, Option<Bytes>), StoreError> {
        if let Some(number) = self.unread.take() {
            self.read(number)?;
        }
        let lacks = || StoreError(format!("{} lacks a key of its index", self.file.file.path()));
        let record = self.left.last().ok_or_else(lacks)?;
        Ok((Bytes::copy_from_slice(self.section.key(record)), self.section.value(record)))
    }

    /// Goes to the next record.
    pub(super) fn advance(&mut self) -> Result<(), StoreError> {
        self.unread = None;
        self.left.pop();
        while self.key().is_none() {
            let Some(number) = (if self.span.reverse { self.ahead.next_back() } else { self.ahead.next() }) else {
                break;
            };
            let place = self.file.index.place(number);
            if place.is_single {
                self.unread = self.is_within(self.file.index.first_key(place)).then_some(number);
            } else {
                self.read(number)?;
            }
        }
        Ok(())
    }

    fn read(&mut self, number: usize) -> Result<(), StoreError> {
        self.section = self.file.read(number)?;
        self.read_bytes += self.file.index.place(number).bytes as usize;
        for record in self.section.records() {
            let record = record.map_err(undecodable)?;
            if self.is_within(self.section.key(&record)) {
                self.left.push(record);
            }
        }
        if !self.span.reverse {
            self.left.reverse();
        }
        Ok(())
    }

    fn is_within(&self, key: &[u8]) -> bool {
        self.span.from <= key && key < self.span.to
    }
}
