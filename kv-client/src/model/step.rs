//! One operation of a transaction, in the form that every front end produces.
//!
//! The Rust builders, the Python package, the statements of `kv txn` and the playground, and the JSON of HTTP and
//! WebSockets only translate their syntax into a call of one of these constructors, which check every rule.

use std::time::Duration;

use bytes::Bytes;
use kv_core::{
    command::{Increment, Lifetime, Mutation, RangeDigest},
    counter::Bounds,
    range::KeyRange,
    types::{Key, Value},
};

use super::{
    error::Result,
    keys::Keys,
    operation::{key_of, ttl_of},
    types::Revision,
};

/// A valid requirement, read or write in a transaction. Its constructors fail with `Invalid`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Requires the key to be at this revision. Revision 0 requires the key to be absent.
    Require(Key, Revision),
    /// Requires a range to have the entries of a digest. Its hash tag may be in the client's prefix, so that is only
    /// checked when the transaction runs.
    RequireRange(KeyRange, RangeDigest),
    /// Reads the key.
    Get(Key),
    /// Puts or deletes a key.
    Write(Mutation),
    /// Adds to a counter.
    Increment(Increment),
}

impl Step {
    /// Requires `key` to be at `revision`.
    pub fn require(key: &[u8], revision: Revision) -> Result<Self> {
        Ok(Self::Require(key_of(key)?, revision))
    }

    /// Requires `keys` to have the entries of `digest`, which a scan returned. Without one, requires them to be absent.
    pub fn require_range(keys: Keys, digest: Option<&str>) -> Result<Self> {
        let digest = digest.map(str::parse).transpose()?.unwrap_or_default();
        Ok(Self::RequireRange(keys.checked()?, digest))
    }

    /// Reads `key`.
    pub fn get(key: &[u8]) -> Result<Self> {
        key_of(key).map(Self::Get)
    }

    /// Writes `key`, and either sets its time to live, keeps the existing one, or makes the key permanent.
    pub fn put(key: &[u8], value: impl Into<Bytes>, ttl: Option<Duration>, keep_ttl: bool) -> Result<Self> {
        let key = key_of(key)?;
        Ok(Self::Write(Mutation { key, put: Some((Value::new(value.into())?, lifetime(ttl, keep_ttl)?)) }))
    }

    /// Deletes `key`.
    pub fn delete(key: &[u8]) -> Result<Self> {
        Ok(Self::Write(Mutation { key: key_of(key)?, put: None }))
    }

    /// Adds `by` to the counter `key`, unless the result would violate one of the inclusive bounds. `ttl` only applies if
    /// the increment creates the counter.
    pub fn increment(
        key: &[u8],
        by: i64,
        at_least: Option<i64>,
        at_most: Option<i64>,
        ttl: Option<Duration>,
    ) -> Result<Self> {
        let (key, bounds) = (key_of(key)?, Bounds::new(at_least, at_most)?);
        Ok(Self::Increment(Increment { key, by, bounds, ttl: ttl.map(ttl_of).transpose()? }))
    }

    /// Returns the key that the step operates on, or the lower bound of its range.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Require(key, _)
            | Self::Get(key)
            | Self::Write(Mutation { key, .. })
            | Self::Increment(Increment { key, .. }) => key.as_bytes(),
            Self::RequireRange(range, _) => &range.from,
        }
    }

    /// Returns the size of the step's key and value, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write(Mutation { put: Some((value, _)), .. }) => self.key().len() + value.as_bytes().len(),
            _ => self.key().len(),
        }
    }
}

/// Validates a put's two options for its time to live.
pub(crate) fn lifetime(ttl: Option<Duration>, keep_ttl: bool) -> Result<Lifetime> {
    Ok(Lifetime::new(ttl.map(ttl_of).transpose()?, keep_ttl)?)
}
