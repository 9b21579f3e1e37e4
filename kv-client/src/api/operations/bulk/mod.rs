//! Operations that work through a whole range, in many shards at once.

pub(crate) mod count;
pub(crate) mod delete_prefix;
pub(crate) mod map_reduce;

use std::fmt;

/// The application's callback for the number of keys that are done.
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
