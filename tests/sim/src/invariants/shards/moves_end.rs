//! Moves finish (specific to kv): once fault injection stops, each replica placement plan is carried out within a
//! bounded time.
//!
//! The time is measured from the end of the faults or from the creation of the plan, whichever is later. A plan that
//! replaces another counts as new.

use std::collections::BTreeMap;

use kv_core::{
    shard_map::ShardMap,
    types::{MapVersion, ShardId},
};

/// The property name that failure reports use when a replica move doesn't finish in time.
pub const NAME: &str = "moves end";

/// Checks that replica moves finish in bounded time, by tracking when each pending move first appeared in the shard
/// map.
#[derive(Debug)]
pub struct MovesEnd {
    micros_max: u64,
    plans: BTreeMap<ShardId, (MapVersion, u64)>,
}

impl MovesEnd {
    /// Creates a checker that allows each planned replica move at most `micros_max` microseconds to finish.
    #[must_use]
    pub fn within(micros_max: u64) -> Self {
        Self { micros_max, plans: BTreeMap::new() }
    }

    /// Checks the pending replica moves in the latest shard map, and returns whether all of them have finished. Call
    /// this only after fault injection has stopped.
    ///
    /// # Errors
    /// Fails if a move has been pending for too long.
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
    fn plans_that_finish_or_are_replaced_in_time_are_accepted() {
        let mut moves = MovesEnd::within(10);
        assert_eq!(moves.check(100, &planned(5)), Ok(false));
        assert_eq!(moves.check(110, &planned(5)), Ok(false));
        assert_eq!(moves.check(120, &planned(6)), Ok(false));
        assert_eq!(moves.check(129, &ShardMap::default()), Ok(true));
        assert_eq!(moves.check(140, &planned(6)), Ok(false));
    }

    #[test]
    fn a_plan_that_exceeds_the_time_limit_is_rejected() {
        let mut moves = MovesEnd::within(10);
        assert_eq!(moves.check(100, &planned(5)), Ok(false));
        moves.check(111, &planned(5)).unwrap_err();
    }
}
