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

    /// Sometimes returns a rush: concurrent transactions that add to one counter, mostly on the same terms, so that they
    /// form counter groups. Their primary shards differ, and one of them is the counter's own.
    pub(super) fn draw_rush(&mut self, percent: u32, ttl: Ttl) -> Vec<Transaction> {
        let rng = &mut self.rush_rng;
        if rng.u32(..100) >= percent {
            return Vec::new();
        }
        let counter = |tag: usize| Key::new(format!("{{t{}}}rush", tag % KEYS.0)).expect("it is short");
        let (tag, sign) = (rng.usize(..2), if rng.bool() { 1 } else { -1 });
        // The workload overwrites and deletes the first key of each tag, but not the other counters.
        let shared = if rng.u32(..4) == 0 { key(tag, 0) } else { counter(tag) };
        let current = self.versions.of(&shared).last().and_then(|last| counter::parse(last.change.value.as_bytes()));
        let limit = rng.bool().then_some(current.unwrap_or(0).saturating_add(sign * rng.i64(0..12)));
        let bounds = if sign > 0 { Bounds::new(None, limit) } else { Bounds::new(limit, None) };
        let usual =
            Increment { key: shared, by: 0, bounds: bounds.expect("it has one bound"), ttl: rng.bool().then_some(ttl) };

        let mut rush = Vec::new();
        for _ in 0..rng.usize(3..=8) {
            self.last += 1;
            let mut increment = Increment { by: sign * rng.i64(1..=3), ..usual.clone() };
            // Reading a key that is never written makes each transaction unique.
            let mut reads = vec![key(tag + 1, KEYS.1 + self.last as usize)];
            match rng.u32(..20) {
                0 => increment.by *= -1,
                1 => increment.by = 0,
                2 => increment.bounds = Bounds::NONE,
                3 => increment.ttl = increment.ttl.xor(Some(ttl)),
                4 => reads.push(increment.key.clone()),
                _ => {}
            }
            let other = Increment { key: counter(tag + rng.usize(1..KEYS.0)), by: 1, bounds: Bounds::NONE, ttl: None };
            let increments = if rng.u32(..4) == 0 { vec![increment, other] } else { vec![other, increment] };
            rush.push(Transaction { increments, reads, ..Transaction::default() });
        }
        rush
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
