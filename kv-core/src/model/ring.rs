//! The hash ring: the positions of keys and nodes, and the division of the ring into arcs.
//!
//! The functions in this module must never change, because a key that moved to another position would be looked up in
//! the wrong shard. They are versioned by [`RING_VERSION`], which is part of the bootstrap record, and the tests pin
//! their results. [`placement`](crate::membership::placement) decides which nodes hold each arc.

use memchr::memchr;
use xxhash_rust::xxh3::xxh3_64;

use crate::model::{
    shard_map::Arc,
    types::{NodeId, Position},
};

/// The version of the hash ring functions. A node with a different version can't take part in the cluster.
pub const RING_VERSION: u32 = 1;

/// Number of hash ring positions (virtual nodes) that a node gets per unit of weight.
///
/// More positions spread the load more evenly, with a deviation of about 1 / sqrt(positions). The placement algorithm
/// also caps each node's load, which limits the remaining imbalance.
pub const PLACES_PER_WEIGHT: u32 = 256;

/// Returns a key's position on the hash ring. If the key has a hash tag, only the tag is hashed, so keys with the same
/// tag are in the same shard.
#[must_use]
pub fn position(key: &[u8]) -> Position {
    Position(xxh3_64(hash_tag(key)))
}

/// Returns the part of a key that is hashed: the bytes between the first `{` and the first `}` after it, or the whole
/// key if there are no such bytes. This is the same rule as in Redis Cluster.
#[must_use]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = memchr(b'{', key) else { return key };
    let inner = &key[open + 1..];
    match memchr(b'}', inner) {
        Some(length) if length > 0 => &inner[..length],
        _ => key,
    }
}

/// Returns a node's positions on the hash ring. Each is the hash of the node id and a counter, both little-endian.
/// Increasing the weight only adds positions.
pub fn node_positions(node: NodeId, weight: u32) -> impl Iterator<Item = Position> {
    let count = u64::from(weight) * u64::from(PLACES_PER_WEIGHT);
    (0..count).map(move |number| {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&node.0.to_le_bytes());
        bytes[8..].copy_from_slice(&number.to_le_bytes());
        Position(xxh3_64(&bytes))
    })
}

/// Divides the hash ring into `count` arcs, in ascending order. Their widths differ by at most one position.
#[must_use]
pub fn arcs(count: u32) -> Vec<Arc> {
    let first = |number: u32| (u128::from(number) << 64).div_ceil(u128::from(count.max(1)));
    (0..count)
        .map(|number| Arc {
            first: Position(u64::try_from(first(number)).expect("number < count, so this is below 2^64")),
            last: Position(u64::try_from(first(number + 1) - 1).expect("number + 1 <= count, so this is below 2^64")),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Pins the hash ring positions. Changing any of them would route keys in existing clusters to shards that don't
    /// hold them.
    #[test]
    fn golden_positions() {
        let keys: [&[u8]; 5] = [b"", b"a", b"hello", b"user:1000", &[0xff; 4096]];
        // The first two are published XXH3 test vectors.
        let golden = [
            0x2d06_8005_38d3_94c2,
            0xe6c6_32b6_1e96_4e1f,
            0x9555_e855_5c62_dcfd,
            0xfb68_41b2_068c_0c9f,
            0x074c_fac2_7385_1dd6,
        ];
        assert_eq!(keys.map(position), golden.map(Position), "{:x?}", keys.map(|key| position(key).0));

        let places: Vec<_> =
            node_positions(NodeId(1), 1).take(2).chain(node_positions(NodeId(7), 2).skip(511)).collect();
        let golden = [0x26f2_a114_8cf5_2011, 0x6ca7_f978_e158_28a6, 0x5d5e_3a03_d8ab_e50d];
        assert_eq!(places, golden.map(Position), "{:x?}", places.iter().map(|place| place.0).collect::<Vec<_>>());
    }

    #[test]
    fn hash_tags_follow_redis_cluster() {
        // The examples from the Redis Cluster specification.
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        // Edge cases.
        assert_eq!(hash_tag(b"{"), b"{");
        assert_eq!(hash_tag(b"}{"), b"}{");
        assert_eq!(hash_tag(b"a}b{c}"), b"c");
        assert_eq!(hash_tag(b"{a"), b"{a");
        assert_eq!(position(b"{user1000}.following"), position(b"user1000"));
    }

    #[test]
    fn a_larger_weight_only_adds_places() {
        let light: Vec<_> = node_positions(NodeId(3), 1).collect();
        let heavy: Vec<_> = node_positions(NodeId(3), 3).collect();
        assert_eq!(light.len(), 256);
        assert_eq!(heavy.len(), 768);
        assert_eq!(heavy[..256], light[..]);
        assert_eq!(node_positions(NodeId(3), 0).count(), 0);
    }

    #[test]
    fn golden_arcs() {
        assert_eq!(arcs(0), []);
        assert_eq!(arcs(1), [Arc { first: Position(0), last: Position(u64::MAX) }]);
        let thirds = arcs(3);
        assert_eq!(thirds[1].first, Position(0x5555_5555_5555_5556));
        assert_eq!(thirds[1].last, Position(0xaaaa_aaaa_aaaa_aaaa));
    }

    proptest! {
        #[test]
        fn arcs_cover_the_ring_without_overlap(count in 1_u32..5_000) {
            let arcs = arcs(count);
            prop_assert_eq!(arcs[0].first, Position(0));
            prop_assert_eq!(arcs[arcs.len() - 1].last, Position(u64::MAX));
            let even = u64::MAX / u64::from(count);
            for pair in arcs.windows(2) {
                prop_assert_eq!(pair[0].last.0.checked_add(1), Some(pair[1].first.0));
            }
            for arc in arcs {
                prop_assert!((arc.last.0 - arc.first.0).abs_diff(even) <= 1);
            }
        }
    }
}
