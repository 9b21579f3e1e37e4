//! Values for the load generator: random bytes that differ between keys, so that the store can't compress them.
//!
//! A single random value for all keys wouldn't be enough, because stores compress adjacent entries together.

use bytes::Bytes;

/// Each generated value is a slice of a shared random buffer, and this is the number of bits in the slice's start
/// offset. With 2^18 possible offsets, the values of neighbouring keys rarely overlap, so a store can't compress them
/// together.
const OFFSET_BITS: u32 = 18;
/// 2^64 divided by the golden ratio. Multiplying by it spreads consecutive numbers evenly (Fibonacci hashing).
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Generates values as slices of one shared random buffer, so that a put needs neither a copy nor new random numbers.
#[derive(Clone, Debug)]
pub(super) struct Values {
    buffer: Bytes,
    value_bytes: usize,
}

impl Values {
    pub(super) fn new(seed: u64, value_bytes: usize) -> Self {
        let mut buffer = vec![0; value_bytes + (1 << OFFSET_BITS)];
        fastrand::Rng::with_seed(seed).fill(&mut buffer);
        Self { buffer: buffer.into(), value_bytes }
    }

    /// Returns the value for the key with the given number.
    pub(super) fn of_key(&self, number: u64) -> Bytes {
        let start = (number.wrapping_mul(SPREAD) >> (u64::BITS - OFFSET_BITS)) as usize;
        self.buffer.slice(start..start + self.value_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_values_of_neighbouring_keys_have_no_part_in_common() {
        let values = Values::new(1, 100);
        let all: Vec<_> = (0..100).map(|number| values.of_key(number)).collect();

        let parts: BTreeSet<_> = all.iter().flat_map(|value| value.windows(8)).collect();
        assert_eq!(parts.len(), 100 * 93);
    }

    #[test]
    fn a_value_has_its_size_and_follows_from_the_seed() {
        for bytes in [0, 1, 1 << 20] {
            assert_eq!(Values::new(1, bytes).of_key(u64::MAX).len(), bytes);
        }
        assert_eq!(Values::new(1, 16).of_key(7), Values::new(1, 16).of_key(7));
        assert_ne!(Values::new(1, 16).of_key(7), Values::new(2, 16).of_key(7));
    }
}
