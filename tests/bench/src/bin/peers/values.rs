//! The values of puts.

use std::sync::LazyLock;

use bytes::Bytes;

/// Values are cut from so many random bytes. That is far more than any of the stores compresses at once.
const POOL_BYTES: usize = 64 << 20;

static POOL: LazyLock<Bytes> = LazyLock::new(|| {
    let mut bytes = vec![0; POOL_BYTES];
    fastrand::fill(&mut bytes);
    bytes.into()
});

/// Random bytes, which cost the generator no copy.
pub(crate) fn new_value(bytes: usize) -> Bytes {
    let start = fastrand::usize(..POOL_BYTES - bytes);
    POOL.slice(start..start + bytes)
}
