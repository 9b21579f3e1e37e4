//! Constant-time lookup in a sorted list of evenly distributed numbers.
//!
//! The high bits of a number select a bucket, which is then binary searched. Arcs and ids are evenly distributed, so a
//! bucket holds one or two numbers. In the worst case, all numbers share one bucket.

/// A sorted list of numbers, bucketed by their high bits for constant-time lookups.
#[derive(Clone, Debug, Default)]
pub(super) struct BucketIndex {
    numbers: Vec<u64>,
    /// For each bucket, the index in `numbers` at which the bucket starts.
    starts: Vec<u32>,
    shift: u32,
}

impl BucketIndex {
    pub(super) fn new(numbers: Vec<u64>) -> Self {
        debug_assert!(numbers.is_sorted(), "the search within a bucket needs ascending numbers");

        // There are at most two buckets per number, and they only span the bits that the highest number uses.
        let highest = numbers.last().copied().unwrap_or(0);
        let bucket_bits = numbers.len().max(1).ilog2() + 1;
        let shift = (u64::BITS - highest.leading_zeros()).saturating_sub(bucket_bits);

        // The counts are offset by one bucket, so that their prefix sums are the bucket starts.
        let mut starts = vec![0; (highest >> shift) as usize + 2];
        for number in &numbers {
            starts[(number >> shift) as usize + 1] += 1;
        }
        for bucket in 1..starts.len() {
            starts[bucket] += starts[bucket - 1];
        }
        Self { numbers, starts, shift }
    }

    /// Returns the index in the sorted list of the largest number that is less than or equal to `number`, if any.
    pub(super) fn at_most(&self, number: u64) -> Option<usize> {
        let number = number.min(*self.numbers.last()?);
        let bucket = (number >> self.shift) as usize;
        let (from, to) = (self.starts[bucket] as usize, self.starts[bucket + 1] as usize);
        // If the bucket has no such number, this yields the last number of an earlier bucket.
        (from + self.numbers[from..to].partition_point(|known| *known <= number)).checked_sub(1)
    }

    /// Returns the index of `number`, or `None` if it is not in the list.
    pub(super) fn find(&self, number: u64) -> Option<usize> {
        self.at_most(number).filter(|index| self.numbers[*index] == number)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_finds_the_same_as_a_linear_search(drawn: Vec<u64>, shift in 0_u32..64) {
            let mut numbers: Vec<u64> = drawn.iter().map(|number| number >> shift).collect();
            numbers.sort_unstable();
            numbers.dedup();
            let directory = BucketIndex::new(numbers.clone());
            let near = numbers.iter().flat_map(|number| [number.wrapping_sub(1), *number, number.wrapping_add(1)]);
            for number in near.chain([0, u64::MAX]) {
                prop_assert_eq!(directory.at_most(number), numbers.iter().rposition(|known| *known <= number));
                prop_assert_eq!(directory.find(number), numbers.iter().position(|known| *known == number));
            }
        }
    }

    #[test]
    fn buckets_stay_small_with_any_number_of_shards() {
        for count in [1, 12, 4_096, 100_000] {
            let arcs = crate::model::ring::arcs(count).iter().map(|arc| arc.first.0).collect();
            for directory in [BucketIndex::new(arcs), BucketIndex::new((0..=u64::from(count)).collect())] {
                assert!(directory.starts.array_windows().all(|[a, b]| b - a <= 2), "{count} shards");
            }
        }
    }
}
