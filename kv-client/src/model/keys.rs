//! Key ranges for scans and watches.

use std::ops::{Bound, Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use bytes::Bytes;
use kv_core::{
    range::{KeyRange, successor},
    types::Key,
};

use super::error::Result;

/// A range of keys in byte order. The bounds don't have to be existing keys. A call fails with `Invalid` if its range
/// starts after its end.
///
/// ```
/// use kv_client::Keys;
///
/// let december = Keys::prefix("order/").from("order/2026-12").to("order/2027");
/// assert_eq!(december, Keys::range("order/2026-12".."order/2027"));
/// assert!(december.contains("order/2026-12-24"));
/// assert!(!december.contains("order/2027"));
/// ```
#[derive(Clone, Debug, Default, Eq)]
#[must_use]
#[non_exhaustive]
pub struct Keys {
    prefix: KeyRange,
    /// The bounds are separate from the prefix, because bounds outside of the prefix are valid but swapped ones are not.
    bounds: KeyRange,
}

impl PartialEq for Keys {
    fn eq(&self, other: &Self) -> bool {
        self.prefix.clone().and(self.bounds.clone()) == other.prefix.clone().and(other.bounds.clone())
    }
}

impl Keys {
    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: KeyRange::prefix(prefix.as_ref()), ..Self::all() }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self::between(Bound::Included(&key), Bound::Included(&key))
    }

    /// Converts a Rust range, such as `"a".."c"`, `"a"..="c"` or `"a"..`, into a key range.
    pub fn range(range: impl Into<Self>) -> Self {
        range.into()
    }

    /// Narrows the range to keys greater than or equal to `first`. To convert a Rust range, use [`Keys::range`].
    pub fn from(self, first: impl AsRef<[u8]>) -> Self {
        Self { bounds: self.bounds.and(Self::range(first..).bounds), ..self }
    }

    /// Narrows the range to keys less than `end`.
    pub fn to(self, end: impl AsRef<[u8]>) -> Self {
        Self { bounds: self.bounds.and(Self::range(..end).bounds), ..self }
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        self.prefix.contains(key.as_ref()) && self.bounds.contains(key.as_ref())
    }

    /// Validates the bounds and returns the underlying `KeyRange`.
    pub(crate) fn checked(self) -> Result<KeyRange> {
        let range = self.prefix.narrow(self.bounds)?;
        if range.is_single() {
            Key::new(range.from.clone())?;
        }
        range.check()?;
        Ok(range)
    }

    fn between<K: AsRef<[u8]>>(start: Bound<K>, end: Bound<K>) -> Self {
        let from = match start {
            Bound::Included(key) => Bytes::copy_from_slice(key.as_ref()),
            Bound::Excluded(key) => successor(key.as_ref()),
            Bound::Unbounded => Bytes::new(),
        };
        let to = match end {
            Bound::Included(key) => Some(successor(key.as_ref())),
            Bound::Excluded(key) => Some(Bytes::copy_from_slice(key.as_ref())),
            Bound::Unbounded => None,
        };
        Self { bounds: KeyRange { from, to }, ..Self::all() }
    }
}

impl<K: AsRef<[u8]>> From<(Bound<K>, Bound<K>)> for Keys {
    fn from((start, end): (Bound<K>, Bound<K>)) -> Self {
        Self::between(start, end)
    }
}

impl<K: AsRef<[u8]>> From<Range<K>> for Keys {
    fn from(range: Range<K>) -> Self {
        Self::between(Bound::Included(range.start), Bound::Excluded(range.end))
    }
}

impl<K: AsRef<[u8]>> From<RangeInclusive<K>> for Keys {
    fn from(range: RangeInclusive<K>) -> Self {
        Self::between(Bound::Included(range.start()), Bound::Included(range.end()))
    }
}

impl<K: AsRef<[u8]>> From<RangeFrom<K>> for Keys {
    fn from(range: RangeFrom<K>) -> Self {
        Self::between(Bound::Included(range.start), Bound::Unbounded)
    }
}

impl<K: AsRef<[u8]>> From<RangeTo<K>> for Keys {
    fn from(range: RangeTo<K>) -> Self {
        Self::between(Bound::Unbounded, Bound::Excluded(range.end))
    }
}

impl<K: AsRef<[u8]>> From<RangeToInclusive<K>> for Keys {
    fn from(range: RangeToInclusive<K>) -> Self {
        Self::between(Bound::Unbounded, Bound::Included(range.end))
    }
}

impl From<RangeFull> for Keys {
    fn from(_: RangeFull) -> Self {
        Self::all()
    }
}

/// A type that [`Client::watch`](crate::Client::watch) accepts as its argument: [`Keys`], a range, or a single key,
/// given as a string or a [`KeyPath`](crate::KeyPath).
///
/// Strings deliberately don't convert into [`Keys`], because `scan("user/")` would then compile but find nothing.
#[diagnostic::on_unimplemented(note = "name the keys with `Keys::key(..)`, `Keys::prefix(..)` or a range")]
pub trait KeyOrKeys {
    /// Converts the argument into the key range that it selects.
    fn keys_of(argument: Self) -> Keys;
}

#[diagnostic::do_not_recommend]
impl<T: Into<Keys>> KeyOrKeys for T {
    fn keys_of(keys: Self) -> Keys {
        keys.into()
    }
}

impl KeyOrKeys for &str {
    fn keys_of(key: Self) -> Keys {
        Keys::key(key)
    }
}

impl KeyOrKeys for &String {
    fn keys_of(key: Self) -> Keys {
        Keys::key(key)
    }
}

impl KeyOrKeys for String {
    fn keys_of(key: Self) -> Keys {
        Keys::key(key)
    }
}
