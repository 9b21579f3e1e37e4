//! The hash with which the model searches identify visited states.

use std::hash::{Hash, Hasher};

use xxhash_rust::xxh3::xxh3_64;

pub(super) fn hash_of<const BYTES_MAX: usize>(state: &impl Hash) -> u64 {
    let mut bytes = StateBytes { bytes: [0; BYTES_MAX], length: 0 };
    state.hash(&mut bytes);
    bytes.finish()
}

/// A hasher that buffers a state's fields and hashes them in a single call. Hashing each field separately would cost
/// more than executing a model step.
struct StateBytes<const BYTES_MAX: usize> {
    bytes: [u8; BYTES_MAX],
    length: usize,
}

impl<const BYTES_MAX: usize> Hasher for StateBytes<BYTES_MAX> {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u8(byte));
    }

    fn write_u8(&mut self, byte: u8) {
        self.bytes[self.length] = byte;
        self.length += 1;
    }

    /// Writes the value as a single byte. Only array lengths and enum discriminants are hashed as `usize`, and they all
    /// fit.
    fn write_usize(&mut self, small: usize) {
        self.write_u8(small as u8);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.bytes[..self.length])
    }
}
