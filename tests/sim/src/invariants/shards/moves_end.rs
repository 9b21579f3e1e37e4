//! Moves end (ours): once faults have ended, each plan for the replicas of a shard is carried out within a bounded time.
//!
//! The time counts from the end of the faults, or from the moment at which the plan was made. A plan that replaces another
//! is a new one.

use std::collections::BTreeMap;

use kv_core::{
    shard_map::ShardMap,
    types::{MapVersion, ShardId},
};

/// The name of the property.
pub const NAME: &str = "moves end";

/// The plans under way, each with the time at which it was seen first.
#[derive(Debug)]
pub struct MovesEnd {
    micros_max: u64,
    plans: BTreeMap<ShardId, (MapVersion, u64)>,
}

impl MovesEnd {
    /// The check with the longest time that a plan may take.
    #[must_use]
    pub fn within(micros_max: u64) -> Self {
        Self { micros_max, plans: BTreeMap::new() }
    }

    /// Looks at the newest map, after the faults have ended. Returns whether no plan is left.
    ///
    /// # Errors
    /// If a plan has taken too long.
    pub fn check(&mut self, now_micros: u64, map: &ShardMap) -> Result<bool, String> {
        self.plans.retain(|shard, (number, _)| map.members.plans.get(shard).is_some_and(|plan| plan.number == *number));
        for (shard, plan) in &map.members.plans {
            let (_, since) = *self.plans.entry(*shard).or_insert((plan.number, now_micros));
            if now_micros - since > self.micros_max {
                let seconds = (now_micros - since) / 1_000_000;
                return Err(format!("shard {shard} does not come to its plan in {seconds} s: {plan:?}"));
            }
        }
        Ok(self.plans.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::shard_map::Plan;

    use super::*;

    fn planned(number: u64) -> ShardMap {
        let plan = Plan { number: MapVersion(number), replicas: Vec::new(), others: Vec::new() };
        let mut map = ShardMap::default();
        map.members.plans.insert(ShardId(1), plan);
        map
    }

    #[test]
    fn plans_that_are_carried_out_or_replaced_in_time_are_good() {
        let mut moves = MovesEnd::within(10);
        assert_eq!(moves.check(100, &planned(5)), Ok(false));
        assert_eq!(moves.check(110, &planned(5)), Ok(false));
        assert_eq!(moves.check(120, &planned(6)), Ok(false));
        assert_eq!(moves.check(129, &ShardMap::default()), Ok(true));
        assert_eq!(moves.check(140, &planned(6)), Ok(false));
    }

    #[test]
    fn a_plan_that_takes_longer_is_bad() {
        let mut moves = MovesEnd::within(10);
        assert_eq!(moves.check(100, &planned(5)), Ok(false));
        moves.check(111, &planned(5)).unwrap_err();
    }
}
