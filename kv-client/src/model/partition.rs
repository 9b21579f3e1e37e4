//! Partitions of a parallel scan, which applications can store and send to workers.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use kv_core::parallel;

use super::error::{Error, Result};

/// One of the [partitions](crate::Client::partitions) of a key range. Any client can
/// [scan](crate::Client::scan_partition) it.
///
/// A partition never expires, and still covers the same keys after shards are split or moved. `to_string` encodes it as
/// base64url, and `parse` decodes it. The string contains the bounds of the range, but grants no permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition(pub(crate) parallel::Partition);

impl Partition {
    /// Returns the remainder of the partition: the keys greater than `key`. A worker can store it to resume the scan
    /// later.
    #[must_use]
    pub fn after(&self, key: impl AsRef<[u8]>) -> Self {
        Self(parallel::Partition { range: self.0.range.clone().behind(key.as_ref(), false), arc: self.0.arc })
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.0.encode()))
    }
}

impl FromStr for Partition {
    type Err = Error;

    /// Parses a partition, ignoring surrounding whitespace such as a trailing newline.
    fn from_str(text: &str) -> Result<Self> {
        // Invalid base64 is rejected with the same error as bytes that don't decode to a partition.
        Ok(Self(parallel::Partition::decode(&URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default())?))
    }
}
