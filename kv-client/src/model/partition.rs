//! A part of a scan, as applications store it and send it to workers.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use kv_core::parallel;

use super::error::{Error, Result};

/// One of the [partitions](crate::Client::partitions) of a range. Any client can [scan](crate::Client::scan_partition) it.
///
/// It never expires, and has the same keys after splits and moves. `to_string` gives base64url, and `parse` reads that.
/// The text holds the bounds of the range, and grants no right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition(pub(crate) parallel::Partition);

impl Partition {
    /// The rest of the partition: its keys above this one. A worker stores it to go on later.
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

    /// White space around the text is ignored, such as the end of a file's line.
    fn from_str(text: &str) -> Result<Self> {
        // Text that is no base64 gets the same refusal as bytes that are no partition.
        Ok(Self(parallel::Partition::decode(&URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default())?))
    }
}
