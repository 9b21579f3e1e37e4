//! Watch tokens, which applications store in order to resume a watch.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kv_core::watch;

use super::error::{Error, Result};

/// A position in a watch's event stream. A watch on the same keys that starts [after](crate::Watch::after) this token
/// receives exactly the events that follow it, from any process and through any node.
///
/// The string form is unpadded base64url. A token takes about 16 bytes for each shard that the watched keys span.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct WatchToken(Bytes);

impl WatchToken {
    /// Returns the token's binary form, as used by the `Watch` gRPC call.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Parses a token from its binary form.
    ///
    /// # Errors
    /// Returns `Invalid` if the bytes are not a token, or were truncated or modified.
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

    /// Parses a watch token, ignoring surrounding whitespace such as a trailing newline.
    fn from_str(text: &str) -> Result<Self> {
        // Invalid base64 is rejected with the same error as bytes that don't decode to a token.
        Self::from_bytes(URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default())
    }
}
