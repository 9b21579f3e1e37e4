//! Types for non-blocking lookups in the key index.

use bytes::Bytes;

use super::span::{Span, StoreError};

/// The reason why a non-blocking lookup returned no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotRead {
    /// The lookup needs data that is not in memory, and would have to wait for a disk read.
    Cold {
        /// The size in bytes of the record that has to be read, or 0 if it is unknown. The key index knows the sizes of
        /// large records.
        record_bytes: usize,
    },
    /// The key index returned an error.
    Failed(StoreError),
}

impl From<StoreError> for NotRead {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// An owned description of a key index lookup, which another thread can perform to prefetch the data.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// A point lookup of the record with this key.
    Key(Bytes),
    /// A scan of the first records in a key range.
    Span(OwnedSpan),
}

/// A [`Span`] that owns its key bounds.
#[derive(Clone, Debug)]
pub struct OwnedSpan {
    from: Bytes,
    to: Bytes,
    bounds: Span<'static>,
}

impl OwnedSpan {
    /// Creates an owned copy of `span`.
    #[must_use]
    pub fn new(span: &Span<'_>) -> Self {
        let (from, to) = (Bytes::copy_from_slice(span.from), Bytes::copy_from_slice(span.to));
        Self { from, to, bounds: Span { from: &[], to: &[], ..*span } }
    }

    /// Borrows this value as a `Span`.
    #[must_use]
    pub fn span(&self) -> Span<'_> {
        Span { from: &self.from, to: &self.to, ..self.bounds }
    }
}
