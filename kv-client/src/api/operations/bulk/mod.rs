//! Operations that process a whole key range, on many shards concurrently.

pub(crate) mod count;
pub(crate) mod delete_prefix;
pub(crate) mod map_reduce;

use std::fmt;

/// The application's progress callback, which receives the number of keys processed so far.
struct OnProgress<'a>(Box<dyn FnMut(u64) + Send + 'a>);

impl Default for OnProgress<'_> {
    fn default() -> Self {
        Self(Box::new(|_| {}))
    }
}

impl fmt::Debug for OnProgress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnProgress")
    }
}
