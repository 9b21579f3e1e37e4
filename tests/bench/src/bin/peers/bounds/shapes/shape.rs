//! Draws the shapes of transactions, and places their keys in different shards.

use std::{fmt, ops::RangeInclusive};

use fastrand::Rng;
use kv_core::ring;

/// One step of a transaction. No step reads anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Adds `by` to a counter, with a bound that no run reaches if `is_bounded` is set.
    Counter { by: i64, is_bounded: bool },
    /// Overwrites a key that all callers share.
    Overwrite,
    /// Writes a new key.
    NewKey,
    /// Publishes a message to a topic that all callers share.
    Publish,
}

/// The steps of a transaction, each with a hash tag that is in a shard of its own.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub(super) steps: Vec<(Step, String)>,
    /// Whether each call has the steps in another order.
    pub(super) is_shuffled: bool,
}

impl Shape {
    /// Draws a shape with one to three counters if `has_counters` is set, and otherwise with one to three shared keys.
    /// `arcs` are the arcs of the cluster's shards, and `id` makes the shape's keys unique.
    pub(super) fn draw(rng: &mut Rng, has_counters: bool, arcs: &[RangeInclusive<u64>], id: u32) -> Self {
        let mut steps = vec![Step::NewKey; rng.usize(0..=2)];
        for _ in 0..rng.usize(1..=3) {
            let counter = Step::Counter { by: if rng.bool() { 1 } else { -1 }, is_bounded: rng.bool() };
            steps.push(if has_counters { counter } else { Step::Overwrite });
        }
        if has_counters && rng.bool() {
            steps.push(Step::Publish);
        }
        if steps.len() == 1 {
            steps.push(Step::NewKey);
        }
        rng.shuffle(&mut steps);

        let mut arcs = arcs.to_vec();
        rng.shuffle(&mut arcs);
        let place = |(step, arc): (Step, RangeInclusive<u64>)| {
            // The tag of a topic's first partition is the topic's name and `/0`.
            let suffix = if step == Step::Publish { "/0" } else { "" };
            let is_in_arc = |name: &String| arc.contains(&ring::position(format!("{name}{suffix}").as_bytes()).0);
            let name = (0..u64::MAX).map(|number| format!("shape{id}-{number}")).find(is_in_arc);
            (step, name.expect("some name hashes into every arc"))
        };
        Self { steps: steps.into_iter().zip(arcs).map(place).collect(), is_shuffled: rng.bool() }
    }

    pub(super) fn has_counters(&self) -> bool {
        self.steps.iter().any(|(step, _)| matches!(step, Step::Counter { .. }))
    }

    /// Returns the name of the topic that the shape publishes to, if any.
    pub(super) fn topic(&self) -> Option<&str> {
        self.steps.iter().find(|(step, _)| *step == Step::Publish).map(|(_, name)| name.as_str())
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |(step, _): &(Step, String)| match step {
            Step::Counter { is_bounded: true, .. } => "bounded counter",
            Step::Counter { is_bounded: false, .. } => "counter",
            Step::Overwrite => "shared key",
            Step::NewKey => "new key",
            Step::Publish => "message",
        };
        let names: Vec<_> = self.steps.iter().map(name).collect();
        write!(f, "{}{}", names.join(", "), if self.is_shuffled { "; in any order" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_step_of_a_drawn_shape_has_its_own_shard() {
        let arcs: Vec<_> = (0..8_u64).map(|shard| shard << 61..=(shard << 61) + (u64::MAX >> 3)).collect();
        for seed in 0..100 {
            let shape = Shape::draw(&mut Rng::with_seed(seed), seed % 2 == 0, &arcs, 1);
            let tag =
                |(step, name): &(Step, String)| format!("{name}{}", if *step == Step::Publish { "/0" } else { "" });
            let shards: BTreeSet<_> =
                shape.steps.iter().map(|step| ring::position(tag(step).as_bytes()).0 >> 61).collect();
            assert_eq!(shards.len(), shape.steps.len(), "{shape}");
            assert!(shards.len() >= 2, "{shape}");
        }
    }
}
