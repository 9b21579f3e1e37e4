//! The place of a watch, as applications store it.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kv_core::watch;

use super::error::{Error, Result};

/// The place of a watch. A watch of the same keys that begins [after](crate::Watch::after) it gets exactly the events that
/// followed, in any process and at any node.
///
/// Its text is base64url without padding. It has about 16 bytes for each shard that the keys lie in.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct WatchToken(Bytes);

impl WatchToken {
    /// Its bytes, as the gRPC call `Watch` has them.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The token with these bytes.
    ///
    /// # Errors
    /// `Invalid` if they are no token, or are cut short or changed.
    pub fn from_bytes(bytes: impl AsRef<[u8]>) -> Result<Self> {
        let token = Self(Bytes::copy_from_slice(bytes.as_ref()));
        token.decode().map(|_| token)
    }

    pub(crate) fn of(place: &watch::WatchToken) -> Self {
        Self(place.encode())
    }

    pub(crate) fn decode(&self) -> Result<watch::WatchToken> {
        Ok(watch::WatchToken::decode(&self.0)?)
    }
}

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(&self.0))
    }
}

impl fmt::Debug for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WatchToken({self})")
    }
}

impl FromStr for WatchToken {
    type Err = Error;

    /// White space around the token is ignored, such as the end of a file's line.
    fn from_str(text: &str) -> Result<Self> {
        // Text that is no base64 gets the same refusal as bytes that are no token.
        Self::from_bytes(URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default())
    }
}
