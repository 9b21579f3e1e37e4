//! The only constructors of [`Key`], [`Value`] and [`Ttl`]. Each validates its bounds, so that no other code has to.

use std::num::NonZeroU64;

use bytes::Bytes;

use super::{
    codec::{CodecError, Reader},
    error::Error,
    types::{KEY_BYTES_MAX, Key, Ttl, VALUE_BYTES_MAX, Value},
};

impl Key {
    /// Creates a key from the given bytes.
    ///
    /// # Errors
    /// Returns `Invalid` if the key is empty or larger than [`KEY_BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        if bytes.is_empty() {
            return Err(Error::invalid("the key is empty; a key must have 1 byte to 4 KiB"));
        }
        if bytes.len() > KEY_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the key has {} bytes; a key must have 1 byte to {KEY_BYTES_MAX}",
                bytes.len()
            )));
        }
        Ok(Self(bytes))
    }
}

impl Value {
    /// Creates a value from the given bytes.
    ///
    /// # Errors
    /// Returns `Invalid` if the value is larger than [`VALUE_BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        if bytes.len() > VALUE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the value has {} bytes; a value can have at most {VALUE_BYTES_MAX}",
                bytes.len()
            )));
        }
        Ok(Self(bytes))
    }
}

impl Ttl {
    /// Creates a TTL from a number of milliseconds.
    ///
    /// # Errors
    /// Returns `Invalid` if `millis` is 0 or above [`Self::MILLIS_MAX`].
    pub fn from_millis(millis: u64) -> Result<Self, Error> {
        let within = NonZeroU64::new(millis).filter(|millis| millis.get() <= Self::MILLIS_MAX);
        within.map(Self).ok_or_else(|| Error::invalid("a time to live is between 1 millisecond and 100 years"))
    }

    /// Creates a TTL from a number of milliseconds, clamping it to the valid range.
    #[must_use]
    pub fn clamped(millis: u64) -> Self {
        Self(NonZeroU64::new(millis.min(Self::MILLIS_MAX)).unwrap_or(NonZeroU64::MIN))
    }

    /// Decodes an optional TTL from a varint of milliseconds, where 0 means no TTL.
    pub(crate) fn decode(reader: &mut Reader) -> Result<Option<Self>, CodecError> {
        match reader.varint()? {
            0 => Ok(None),
            millis => Self::from_millis(millis).map(Some).map_err(|_| CodecError("a time to live within bounds")),
        }
    }
}
