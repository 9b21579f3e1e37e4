//! No key goes early (ours): between the call that gives a key its time to live and the key's expiry, at least that time
//! passes on the fastest clock of the run. A clock that jumps forward may add one step of a node's steady clock.

use std::collections::BTreeMap;

use kv_core::{
    node::STEADY_STEP_MICROS_MAX,
    types::{Key, Ttl},
};

/// The name of the property.
pub const NAME: &str = "no key goes early";

/// The times to live of all keys.
#[derive(Debug, Default)]
pub struct ExpiryChecker {
    /// For each key: the simulated time of the last call that gave it one.
    ttls: BTreeMap<Key, (u64, Ttl)>,
    /// The simulated times at which a clock has jumped forward.
    jumps: Vec<u64>,
}

impl ExpiryChecker {
    /// A command that was called at this time has given a key a time to live.
    pub fn record_ttl(&mut self, key: Key, ttl: Ttl, called_micros: u64) {
        self.ttls.insert(key, (called_micros, ttl));
    }

    /// A clock jumps forward.
    pub fn record_clock_jump(&mut self, micros: u64) {
        self.jumps.push(micros);
    }

    /// The most microseconds that a shard's clock can count between two simulated times.
    #[must_use]
    pub fn elapsed_micros_max(&self, since: u64, micros: u64, rate_ppm: u64) -> u64 {
        let jumps = self.jumps.iter().filter(|jump| **jump >= since).count() as u64;
        ((micros - since) * rate_ppm).div_ceil(1_000_000) + jumps * STEADY_STEP_MICROS_MAX
    }

    /// A key has expired. No clock runs faster than `rate_ppm` millionths of true time.
    ///
    /// # Errors
    /// If that is too early.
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
