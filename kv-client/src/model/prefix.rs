//! The prefix of a [prefixed client](crate::Client::prefixed). It converts between the application's *relative* keys
//! and the *full* keys that the store has.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{
    range::{KeyRange, successor},
    ring,
    types::{KEY_BYTES_MAX, Key},
};

use super::error::{Error, ErrorKind, Result, shown};

/// The bytes that a client prepends to every key. The default has none, and changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Prefix(Option<Arc<[u8]>>);

impl Prefix {
    /// Returns this prefix followed by `more`.
    pub(crate) fn join(&self, more: &[u8]) -> Result<Self> {
        let joined = self.add(more);
        let count = |brace| more.iter().filter(|byte| **byte == brace).count();

        // An unclosed or empty tag would disable the tags of the keys, or combine with them into a different tag.
        let problem = if more.is_empty() {
            "is empty, so it would select every key; give a prefix such as tenant/7/".to_owned()
        } else if count(b'{') != count(b'}') || (count(b'{') > 0 && ring::hash_tag(more) == more) {
            "has unbalanced or empty braces; give it a complete hash tag, or none".to_owned()
        } else if joined.len() >= KEY_BYTES_MAX {
            format!("is too long; a prefix and a key together can have at most {KEY_BYTES_MAX} bytes")
        } else {
            return Ok(Self(Some(joined[..].into())));
        };
        Err(Error::not_applied(ErrorKind::Invalid, format!("the prefix {} {problem}", shown(more))))
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Prepends the prefix to a relative key or bound, without checking the result's size.
    pub(crate) fn add(&self, relative: &[u8]) -> Bytes {
        [self.as_bytes(), relative].concat().into()
    }

    /// Converts a relative key to a full one. Fails if the result is too long.
    pub(crate) fn full_key(&self, relative: &Key) -> Result<Key> {
        Ok(Key::new(self.add(relative.as_bytes()))?)
    }

    /// Returns the smallest full key within the prefix. That is not the prefix itself, whose relative key would be
    /// empty.
    pub(crate) fn first_key(&self) -> Bytes {
        self.0.as_deref().map_or_default(successor)
    }

    /// Converts a relative range to a full one, which lies within the prefix. Fails if a bound is too long.
    pub(crate) fn full_range(&self, relative: KeyRange) -> Result<KeyRange> {
        let Some(prefix) = &self.0 else { return Ok(relative) };
        let from = self.add(&relative.from).max(self.first_key());
        let to = relative.to.map(|to| self.add(&to).max(from.clone())).or_else(|| KeyRange::prefix(prefix).to);
        let range = KeyRange { from, to };
        range.check()?;
        Ok(range)
    }

    /// Converts a full key to a relative one. A key outside the prefix, such as another client's lock, stays as it is.
    pub(crate) fn strip(&self, full: Bytes) -> Bytes {
        match &self.0 {
            Some(prefix) if full.starts_with(prefix) => full.slice(prefix.len()..),
            _ => full,
        }
    }

    /// Makes the [key](Error::key) of an error relative.
    pub(crate) fn strip_error(&self, error: Error) -> Error {
        error.map_key(|key| self.strip(Bytes::copy_from_slice(key)))
    }
}
