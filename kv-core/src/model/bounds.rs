//! The only ways to make a [`Key`], a [`Value`] or a [`Ttl`]. Each checks the bounds, so that no other code has to.

use std::num::NonZeroU64;

use bytes::Bytes;

use super::{
    codec::{CodecError, Reader},
    error::Error,
    types::{KEY_BYTES_MAX, Key, Ttl, VALUE_BYTES_MAX, Value},
};

impl Key {
    /// A key of these bytes.
    ///
    /// # Errors
    /// `Invalid` if it is empty or longer than [`KEY_BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        if bytes.is_empty() {
            return Err(Error::invalid("the key is empty; a key has 1 byte to 4 KiB"));
        }
        if bytes.len() > KEY_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the key has {} bytes; a key has 1 byte to {KEY_BYTES_MAX}",
                bytes.len()
            )));
        }
        Ok(Self(bytes))
    }
}

impl Value {
    /// A value of these bytes.
    ///
    /// # Errors
    /// `Invalid` if it is longer than [`VALUE_BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        if bytes.len() > VALUE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the value has {} bytes; a value has at most {VALUE_BYTES_MAX}",
                bytes.len()
            )));
        }
        Ok(Self(bytes))
    }
}

impl Ttl {
    /// A time to live of so many milliseconds.
    ///
    /// # Errors
    /// `Invalid` if it is 0 or above [`Self::MILLIS_MAX`].
    pub fn from_millis(millis: u64) -> Result<Self, Error> {
        let within = NonZeroU64::new(millis).filter(|millis| millis.get() <= Self::MILLIS_MAX);
        within.map(Self).ok_or_else(|| Error::invalid("a time to live is between 1 millisecond and 100 years"))
    }

    /// The time to live within the bounds that is nearest to these milliseconds.
    #[must_use]
    pub fn clamped(millis: u64) -> Self {
        Self(NonZeroU64::new(millis.min(Self::MILLIS_MAX)).unwrap_or(NonZeroU64::MIN))
    }

    /// Reads a varint of milliseconds; 0 stands for none.
    pub(crate) fn decode(reader: &mut Reader) -> Result<Option<Self>, CodecError> {
        match reader.varint()? {
            0 => Ok(None),
            millis => Self::from_millis(millis).map(Some).map_err(|_| CodecError("a time to live within bounds")),
        }
    }
}
