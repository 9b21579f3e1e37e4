//! Generates increments with bounds. The bounds are chosen next to the expected sum, so that some increments just fit
//! and others just fail. All choices come from a separate random stream.

use kv_core::{
    command::{Increment, Mutation, Transaction},
    counter::{self, Bounds},
    types::{Key, Ttl},
};

use super::{DataClients, KEYS, key};

impl DataClients {
    /// Chooses the bounds for adding `by` to the counter at `key`. Half of the increments get none.
    /// Some get a bound in the opposite direction, which must have no effect.
    pub(super) fn draw_bounds(&mut self, key: &Key, by: i64) -> Bounds {
        let rng = &mut self.bounds_rng;
        let current = self.versions.of(key).last().and_then(|version| counter::parse(version.change.value.as_bytes()));
        let bound = Some(current.unwrap_or(0).saturating_add(by).saturating_add(rng.i64(-1..=1)));
        let (at_least, at_most) = match rng.u32(..8) {
            0..4 => (None, None),
            4 => (bound, bound),
            5 if by > 0 => (bound, None),
            5 => (None, bound),
            _ if by > 0 => (None, bound),
            _ => (bound, None),
        };
        Bounds::new(at_least, at_most).expect("the bounds are equal if there are two")
    }

    /// Returns `ttl` for half of the increments in transactions.
    pub(super) fn draw_counter_ttl(&mut self, ttl: Ttl) -> Option<Ttl> {
        self.counter_ttl_rng.bool().then_some(ttl)
    }

    /// Sometimes returns a sale: a transaction that changes one or two counters within bounds, and puts an order. With
    /// a probability of `spread_percent`, its keys have different hash tags.
    pub(super) fn draw_sale(&mut self, spread_percent: u32, ttl: Ttl) -> Option<Transaction> {
        let rng = &mut self.bounds_rng;
        if rng.u32(..6) > 0 {
            return None;
        }
        let tag = rng.usize(..KEYS.0);
        let is_spread = rng.u32(..100) < spread_percent;
        let mut other_tag = || if is_spread { (tag + rng.usize(1..KEYS.0)) % KEYS.0 } else { tag };
        let (quota, order) = (key(other_tag(), 0), key(other_tag(), 1));
        let by = self.last as i64;
        let mut counters = vec![(key(tag, 0), -by)];
        counters.extend((is_spread && rng.bool()).then_some((quota, by)));

        let increment =
            |(key, by)| Increment { bounds: self.draw_bounds(&key, by), key, by, ttl: self.draw_counter_ttl(ttl) };
        Some(Transaction {
            increments: counters.into_iter().map(increment).collect(),
            mutations: vec![Mutation { key: order, put: Some((self.value(1), self.lifetime(ttl, 2))) }],
            ..Transaction::default()
        })
    }
}
