//! No key expires early (specific to kv): between the request that sets a key's TTL and the key's expiry, at least the
//! TTL elapses on the fastest clock in the run. Each forward clock jump may count as up to `STEADY_STEP_MICROS_MAX` of
//! elapsed time, which is the most that a node's steady clock advances between two event loop turns.

use std::collections::BTreeMap;

use kv_core::{
    node::STEADY_STEP_MICROS_MAX,
    types::{Key, Ttl},
};

/// The name under which early key expiries are reported.
pub const NAME: &str = "no key goes early";

/// Checks that no key expires before its TTL has elapsed.
#[derive(Debug, Default)]
pub struct ExpiryChecker {
    /// For each key, the simulated time of the last request that set its TTL, and that TTL.
    ttls: BTreeMap<Key, (u64, Ttl)>,
    /// The simulated times at which any node's clock jumped forward, in microseconds.
    jumps: Vec<u64>,
}

impl ExpiryChecker {
    /// Records that a command invoked at `called_micros` set a key's TTL.
    pub fn record_ttl(&mut self, key: Key, ttl: Ttl, called_micros: u64) {
        self.ttls.insert(key, (called_micros, ttl));
    }

    /// Records that a node's clock jumped forward at the given simulated time.
    pub fn record_clock_jump(&mut self, micros: u64) {
        self.jumps.push(micros);
    }

    /// Returns the maximum number of microseconds by which a shard's clock can advance between the simulated times
    /// `since` and `micros`, allowing for clock jumps. `rate_ppm` is the rate of the fastest clock, in millionths of
    /// true time.
    #[must_use]
    pub fn elapsed_micros_max(&self, since: u64, micros: u64, rate_ppm: u64) -> u64 {
        let jumps = self.jumps.iter().filter(|jump| **jump >= since).count() as u64;
        ((micros - since) * rate_ppm).div_ceil(1_000_000) + jumps * STEADY_STEP_MICROS_MAX
    }

    /// Checks the expiry of a key at simulated time `micros`. `rate_ppm` is the rate of the fastest clock, in
    /// millionths of true time.
    ///
    /// # Errors
    /// Fails if the key had no TTL or expired too early.
    pub fn expired(&self, key: &Key, micros: u64, rate_ppm: u64) -> Result<(), String> {
        let (called, ttl) = self.ttls.get(key).ok_or_else(|| format!("{key:?} has expired without a time to live"))?;
        let passed = self.elapsed_micros_max(*called, micros, rate_ppm);
        if passed < ttl.millis() * 1_000 {
            return Err(format!("{key:?} has expired after at most {passed} us of its {ttl:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fast_clock_or_a_jump_explains_an_early_expiry() {
        let key = Key::new("k").unwrap();
        let mut expiry = ExpiryChecker::default();
        expiry.expired(&key, 9, 1_000_000).expect_err("it has no time to live");
        expiry.record_ttl(key.clone(), Ttl::from_millis(2_000).unwrap(), 5_000_000);
        assert_eq!(expiry.expired(&key, 7_000_000, 1_000_000), Ok(()));
        assert_eq!(expiry.expired(&key, 6_000_000, 2_000_000), Ok(()));
        expiry.expired(&key, 6_999_999, 1_000_000).expect_err("early");
        expiry.record_clock_jump(5_500_000);
        assert_eq!(expiry.expired(&key, 6_000_000, 1_000_000), Ok(()));
    }
}
