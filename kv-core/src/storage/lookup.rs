//! Lookups in the key index that must not wait for the disk.

use bytes::Bytes;

use super::span::{Span, StoreError};

/// The reason why a lookup that must not wait has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotRead {
    /// It needs bytes that only the disk has.
    Cold {
        /// The size of the record there if the index knows it, as it does of long records. Otherwise 0.
        record_bytes: usize,
    },
    /// The key index failed.
    Failed(StoreError),
}

impl From<StoreError> for NotRead {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// A lookup that another thread can repeat.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// Of the record with this key.
    Key(Bytes),
    /// Of the first records of a span.
    Span(OwnedSpan),
}

/// A [`Span`] that owns its keys.
#[derive(Clone, Debug)]
pub struct OwnedSpan {
    from: Bytes,
    to: Bytes,
    bounds: Span<'static>,
}

impl OwnedSpan {
    /// A copy of the span.
    #[must_use]
    pub fn new(span: &Span<'_>) -> Self {
        let (from, to) = (Bytes::copy_from_slice(span.from), Bytes::copy_from_slice(span.to));
        Self { from, to, bounds: Span { from: &[], to: &[], ..*span } }
    }

    /// The span.
    #[must_use]
    pub fn span(&self) -> Span<'_> {
        Span { from: &self.from, to: &self.to, ..self.bounds }
    }
}
