//! Chooses which unsynced disk changes survive a power failure: every subset if there are few changes, and a selection
//! otherwise.
//!
//! If the number of subsets is within the requested limit, all are used. Otherwise the selection consists of the empty
//! set, the full set, each change alone, all but each change, every prefix and suffix, and then random subsets of
//! varying density. If even the systematic subsets exceed the limit, they are sampled. This can't find a bug that needs
//! a specific set of many sectors, unless that set is contiguous or contains almost all or almost none of them.

use fastrand::Rng;

/// A subset of the unsynced disk changes, identified by their indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subset {
    /// The unsynced disk changes whose indexes correspond to the set bits of this mask.
    Bits(u64),
    /// The unsynced disk changes before the given index.
    First(usize),
    /// The unsynced disk changes from the given index onwards.
    From(usize),
    /// Only the unsynced disk change at the given index.
    Only(usize),
    /// All unsynced disk changes except the one at the given index.
    Without(usize),
    /// A pseudorandom subset, given by a seed and the percentage probability that each index is included.
    Drawn(u64, u8),
}

impl Subset {
    pub(super) fn has(&self, number: usize) -> bool {
        match self {
            Self::Bits(bits) => bits >> number & 1 == 1,
            Self::First(count) => number < *count,
            Self::From(first) => number >= *first,
            Self::Only(only) => number == *only,
            Self::Without(missing) => number != *missing,
            Self::Drawn(seed, percent) => {
                Rng::with_seed(seed ^ (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)).u8(0..100) < *percent
            }
        }
    }
}

/// Returns up to `most` subsets of `count` disk changes, and whether they include every possible subset.
pub(super) fn subsets(count: usize, most: usize, rng: &mut Rng) -> (Vec<Subset>, bool) {
    if count < 32 && 1_usize << count <= most {
        return ((0..1_u64 << count).map(Subset::Bits).collect(), true);
    }
    let mut chosen = vec![Subset::First(0), Subset::From(0)];
    let mut others: Vec<Subset> = (0..count).flat_map(|at| [Subset::Only(at), Subset::Without(at)]).collect();
    others.extend((1..count).flat_map(|at| [Subset::First(at), Subset::From(at)]));
    rng.shuffle(&mut others);
    chosen.append(&mut others);
    chosen.truncate(most.max(1));
    while chosen.len() < most {
        chosen.push(Subset::Drawn(rng.u64(..), rng.u8(5..96)));
    }
    (chosen, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_changes_get_every_subset_and_many_get_a_selection() {
        let mut rng = Rng::with_seed(1);
        let (all, complete) = subsets(4, 16, &mut rng);
        assert!(complete);
        assert_eq!(all.len(), 16);
        let (some, complete) = subsets(10, 100, &mut rng);
        assert!(!complete);
        assert_eq!(some.len(), 100);
        let shape = |subset: &Subset| (0..10).map(|at| u32::from(subset.has(at)) << at).sum::<u32>();
        let shapes: std::collections::BTreeSet<u32> = some.iter().map(shape).collect();
        assert!(shapes.len() > 60, "{}", shapes.len());
        assert!(shapes.contains(&0), "{}", shapes.len());
        assert!(shapes.contains(&0b11_1111_1111), "{}", shapes.len());
        assert!((0..10).all(|at| shapes.contains(&(1 << at)) && shapes.contains(&(0b11_1111_1111 ^ 1 << at))));
    }
}
