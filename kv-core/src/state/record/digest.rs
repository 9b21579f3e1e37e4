//! The digest of a shard's entire state. Two replicas have the same digest if and only if they have the same state at
//! the same log index, barring a hash collision with a probability of 1 in 2^128.
//!
//! The digest is the sum, modulo 2^128, of the hashes of all live records and the hash of the header. A sum can be
//! updated incrementally: changing a record costs two hashes (subtract the old one, add the new one), regardless of the
//! size of the state. The digest detects bugs and corruption but not tampering, since xxh3 is not a cryptographic hash.
//!
//! Each checkpoint derives its digest from the previous checkpoint's digest and the records that changed. Comparing
//! digests at a checkpoint mark therefore only verifies what was written since the previous checkpoint. Corruption of
//! older records is detected by the scrub, and when a state is loaded.
//!
//! [Deletion rows](super::deletions) are left out, because each replica drops them at its own pace.
//!
//! Only the newest Raft configuration in the header is included, because the start of that list depends on how far each
//! replica has truncated its own Raft log.
//!
//! *Caveat*: a leader with corrupt memory can do permanent damage before the next comparison. A transaction can spread
//! the corruption to other shards or commit only partially, and a shard split can give all replicas an incorrect
//! digest.

use twox_hash::XxHash3_128;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::{
    model::{
        codec::{put_bytes, put_varint},
        shard_map::DroppedChild,
        types::Digest,
    },
    state::record::{StateHeader, codec::encode_header_for_digest, is_deletion_row},
};

/// Hash seed for the state header, which keeps the header's hash distinct from record hashes.
const HEADER_SEED: u64 = 0x6b76_6865_6164_6572;

/// Values of at least this many bytes are hashed in place with a streaming hasher. For smaller values, copying them
/// into a buffer is cheaper than setting up the hasher.
const LARGE_VALUE_BYTES: usize = 4 * 1024;

/// The running sum of the hashes of a shard's records. Adding the hash of the state header yields the state digest.
#[derive(Clone, Debug, Default)]
pub struct RecordSum {
    sum: u128,
    buffer: Vec<u8>,
}

impl RecordSum {
    /// Recovers the sum of the record hashes from a checkpoint footer, by subtracting the header's hash from the
    /// digest.
    #[must_use]
    pub fn of_footer(digest: Digest, header: &StateHeader) -> Self {
        Self { sum: digest.0.wrapping_sub(header_hash(header)), buffer: Vec::new() }
    }

    /// Subtracts the hashes of all records that splits have moved from this shard to the given child shards.
    pub(crate) fn subtract_dropped(&mut self, children: &[DroppedChild]) {
        self.sum = children.iter().fold(self.sum, |sum, child| sum.wrapping_sub(child.sum));
    }

    /// Returns the sum of the record hashes, modulo 2^128.
    #[must_use]
    pub fn value(&self) -> u128 {
        self.sum
    }

    /// Adds a record's hash to the sum.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.sum = self.sum.wrapping_add(self.record_hash(key, value));
    }

    /// Subtracts a record's hash from the sum.
    pub fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.sum = self.sum.wrapping_sub(self.record_hash(key, value));
    }

    /// Replaces the [record hash](Self::record_hash) `old` with `new` in the sum. Pass 0 for a record that does not
    /// exist.
    pub(crate) fn replace(&mut self, old: u128, new: u128) {
        self.sum = self.sum.wrapping_sub(old).wrapping_add(new);
    }

    /// Returns the digest of the state that consists of the summed records and `header`.
    #[must_use]
    pub fn digest(&self, header: &StateHeader) -> Digest {
        Digest(self.sum.wrapping_add(header_hash(header)))
    }

    /// Computes the hash that a record contributes to the shard's state digest.
    pub(crate) fn record_hash(&mut self, key: &[u8], value: &[u8]) -> u128 {
        if is_deletion_row(key) {
            return 0;
        }

        self.buffer.clear();
        put_bytes(&mut self.buffer, key);
        if value.len() < LARGE_VALUE_BYTES {
            put_bytes(&mut self.buffer, value);
            return XxHash3_128::oneshot(&self.buffer);
        }

        put_varint(&mut self.buffer, value.len() as u64);
        let mut hasher = XxHash3_128::new();
        hasher.write(&self.buffer);
        hasher.write(value);
        hasher.finish_128()
    }
}

fn header_hash(header: &StateHeader) -> u128 {
    xxh3_128_with_seed(&encode_header_for_digest(header), HEADER_SEED)
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_128;

    use super::*;
    use crate::model::{configuration::Configuration, types::LogIndex};

    #[test]
    fn the_digest_depends_on_every_record_but_not_on_order_or_history() {
        let header = StateHeader::default();
        let mut one = RecordSum::default();
        one.add(b"ka", b"1");
        one.add(b"kb", b"2");
        let mut two = RecordSum::default();
        two.add(b"kb", b"2");
        two.add(b"kc", b"3");
        two.add(b"ka", b"1");
        assert_ne!(one.digest(&header), two.digest(&header));
        two.subtract(b"kc", b"3");
        assert_eq!(one.digest(&header), two.digest(&header));
        let mut shifted = RecordSum::default();
        shifted.add(b"k", b"a1");
        shifted.add(b"kb", b"2");
        assert_ne!(one.digest(&header), shifted.digest(&header));
    }

    #[test]
    fn only_the_newest_configuration_counts() {
        let sum = RecordSum::default();
        let newest = (LogIndex(5), Configuration { auto_leave: true, ..Configuration::default() });
        let long = StateHeader {
            configurations: vec![(LogIndex(1), Configuration::default()), newest.clone()],
            ..StateHeader::default()
        };
        let short = StateHeader { configurations: vec![newest], ..StateHeader::default() };
        assert_eq!(sum.digest(&long), sum.digest(&short));
        assert_ne!(sum.digest(&long), sum.digest(&StateHeader::default()));
    }

    #[test]
    fn the_sum_is_recovered_from_the_footer() {
        let header = StateHeader { index: LogIndex(9), ..StateHeader::default() };
        let mut sum = RecordSum::default();
        sum.add(b"ka", b"1");
        let mut again = RecordSum::of_footer(sum.digest(&header), &header);
        again.subtract(b"ka", b"1");
        assert_eq!(again.digest(&header), RecordSum::default().digest(&header));
    }

    #[test]
    fn a_large_value_has_the_hash_of_its_encoded_record() {
        for length in [LARGE_VALUE_BYTES - 1, LARGE_VALUE_BYTES, 65_537] {
            let value: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut record = Vec::new();
            put_bytes(&mut record, b"key");
            put_bytes(&mut record, &value);

            assert_eq!(RecordSum::default().record_hash(b"key", &value), xxh3_128(&record), "{length} bytes");
        }
    }
}
