//! Wraps a driver so that every put writes a new value, and hot keys are scattered across the key space.

use bytes::Bytes;
use kv_client::load::{Keys, Target};

use crate::{drivers::Driver, values::new_value};

/// Multiplier for scattering keys. It is a prime larger than any key count, so multiplying by it modulo the count
/// permutes the keys.
const SCATTER: u64 = 2_654_435_761;

/// The client through which the load generator sends its puts and gets. The cluster must be preloaded with all of
/// `keys`, so a get that finds no value is an error.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) driver: Driver,
    pub(super) keys: Keys,
}

impl Target for Caller {
    async fn put(&self, key: &str, value: &Bytes) -> Result<(), String> {
        // The load generator always uses the same value for a key, so writing that value would not change the stored
        // data.
        self.driver.put(&scattered(&self.keys, key), &new_value(value.len())).await
    }

    async fn get(&self, key: &str) -> Result<bool, String> {
        let is_found = self.driver.get(&scattered(&self.keys, key)).await?;
        if is_found { Ok(true) } else { Err("a key is missing".to_owned()) }
    }
}

/// Maps a key chosen by the load generator to another key, using a fixed permutation. The generator's hot keys are
/// adjacent, so without this mapping they would share SSTable blocks. YCSB scatters its keys in the same way.
fn scattered(keys: &Keys, key: &str) -> String {
    let rank: u64 = key[keys.prefix.len()..].parse().expect("a key of the generator ends with its number");
    keys.key(rank * SCATTER % keys.count)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kv_client::load::Plan;

    use super::*;

    #[test]
    fn scattering_permutes_the_keys() {
        let keys = Plan::default().keys;
        let all: Vec<_> = (0..keys.count).map(|number| keys.key(number)).collect();
        let moved: Vec<_> = all.iter().map(|key| scattered(&keys, key)).collect();

        assert_ne!(moved, all);
        assert_eq!(BTreeSet::from_iter(moved), BTreeSet::from_iter(all));
    }
}
