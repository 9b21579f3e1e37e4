//! Generates the values for benchmark puts.

use std::sync::LazyLock;

use bytes::Bytes;

/// Size of the pool of random bytes that values are sliced from. It is far larger than the unit of compression in any
/// of the stores.
const POOL_BYTES: usize = 64 << 20;

static POOL: LazyLock<Bytes> = LazyLock::new(|| {
    let mut bytes = vec![0; POOL_BYTES];
    fastrand::fill(&mut bytes);
    bytes.into()
});

/// Returns a random value of the given size. The value is a slice of a shared pool, so the load generator does not copy
/// any bytes.
pub(crate) fn new_value(bytes: usize) -> Bytes {
    let start = fastrand::usize(..POOL_BYTES - bytes);
    POOL.slice(start..start + bytes)
}
