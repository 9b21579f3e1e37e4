//! Key selection for the load generator. Keys are chosen by a seeded random number generator, so the same plan always
//! uses the same keys.

use std::{
    fmt::Write,
    iter,
    sync::atomic::{AtomicU64, Ordering},
};

use kv_core::types::KEY_BYTES_MAX;

/// The distribution from which keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Choice {
    /// All keys are equally likely.
    Uniform,
    /// A Zipfian distribution with the given skew: the key of rank r is about r^-skew times as likely as the first key.
    /// The skew must be strictly between 0 and 1. YCSB uses 0.99.
    Zipf(f64),
    /// Each put writes a new key, numbered sequentially from 0. Gets choose uniformly among the keys used so far.
    New,
}

/// The key space of a workload. Each key is a prefix followed by a number, zero-padded to a fixed length.
#[derive(Clone, Debug, PartialEq)]
pub struct Keys {
    /// The prefix shared by all keys.
    pub prefix: String,
    /// Length of each key in bytes.
    pub bytes: usize,
    /// Number of distinct keys. Not used to choose keys with [`Choice::New`], whose key space is unbounded.
    pub count: u64,
    /// The distribution from which keys are chosen.
    pub choice: Choice,
}

impl Keys {
    /// Returns the key with the given number.
    #[must_use]
    pub fn key(&self, number: u64) -> String {
        let mut key = String::with_capacity(self.bytes);
        self.write_key(number, &mut key);
        key
    }

    /// Formats the key with the given number into `key`, replacing its contents so that the caller can reuse one
    /// buffer.
    pub(super) fn write_key(&self, number: u64, key: &mut String) {
        // Pad manually, because the formatter would make a dynamic call for each zero.
        let digits = number.max(1).ilog10() as usize + 1;
        key.clone_from(&self.prefix);
        key.extend(iter::repeat_n('0', self.bytes.saturating_sub(self.prefix.len() + digits)));
        write!(key, "{number}").expect("a string takes any text");
    }

    /// Validates the key configuration.
    ///
    /// # Errors
    /// Returns a human-readable message if the key length exceeds the limit or is too short for the prefix and number,
    /// if there are no keys, or if the skew is out of range.
    pub fn check(&self) -> Result<(), String> {
        if self.bytes > KEY_BYTES_MAX {
            return Err(format!("keys of {} bytes: at most {KEY_BYTES_MAX} are possible", self.bytes));
        }
        if self.count == 0 {
            return Err("no keys to choose from".to_owned());
        }
        let longest = self.key(self.count - 1).len();
        if longest > self.bytes {
            return Err(format!(
                "{} keys that begin with {:?} need {longest} bytes, and {} are given",
                self.count, self.prefix, self.bytes
            ));
        }
        match self.choice {
            Choice::Zipf(skew) if !(skew > 0.0 && skew < 1.0) => Err("the skew must be above 0 and below 1".to_owned()),
            _ => Ok(()),
        }
    }
}

/// Chooses key numbers according to the configured distribution.
#[derive(Debug)]
pub(super) enum Chooser {
    Uniform { count: u64 },
    Zipf(Zipf),
    New { used: AtomicU64 },
}

impl Chooser {
    pub(super) fn new(keys: &Keys) -> Self {
        match keys.choice {
            Choice::Uniform => Self::Uniform { count: keys.count },
            Choice::Zipf(skew) => Self::Zipf(Zipf::new(keys.count, skew)),
            Choice::New => Self::New { used: AtomicU64::new(0) },
        }
    }

    /// Returns an exclusive upper bound on the key numbers chosen so far.
    pub(super) fn used(&self) -> u64 {
        match self {
            Self::Uniform { count } => *count,
            Self::Zipf(zipf) => zipf.count as u64,
            Self::New { used } => used.load(Ordering::Relaxed),
        }
    }

    pub(super) fn choose(&self, random: &mut fastrand::Rng, is_put: bool) -> u64 {
        match self {
            Self::Uniform { count } => random.u64(..count),
            Self::Zipf(zipf) => zipf.rank(random.f64()),
            Self::New { used } if is_put => used.fetch_add(1, Ordering::Relaxed),
            Self::New { used } => random.u64(..used.load(Ordering::Relaxed).max(1)),
        }
    }
}

/// A Zipfian rank generator, using YCSB's variant of the algorithm in Gray et al., "Quickly Generating Billion-Record
/// Synthetic Databases" (SIGMOD 1994), section 3.2. It is exact for the first two ranks and approximate for the rest.
/// Adjacent ranks are not scattered over the key space, because the hash ring already does that.
#[derive(Debug)]
pub(super) struct Zipf {
    count: f64,
    /// The normalization constant: the sum of rank^-skew over all ranks.
    zeta: f64,
    second: f64,
    alpha: f64,
    eta: f64,
}

impl Zipf {
    fn new(count: u64, skew: f64) -> Self {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-skew)).sum::<f64>();
        let all = zeta(count);
        let two = zeta(2);
        Self {
            count: count as f64,
            zeta: all,
            second: 0.5_f64.powf(skew),
            alpha: 1.0 / (1.0 - skew),
            eta: (1.0 - (2.0 / count as f64).powf(1.0 - skew)) / (1.0 - two / all),
        }
    }

    /// Maps a uniform random number in [0, 1) to a zero-based rank.
    fn rank(&self, uniform: f64) -> u64 {
        let scaled = uniform * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + self.second {
            return 1.min(self.count as u64 - 1);
        }
        let rank = self.count * (self.eta * (uniform - 1.0) + 1.0).powf(self.alpha);
        (rank as u64).min(self.count as u64 - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(count: u64, choice: Choice) -> Keys {
        Keys { prefix: "bench/".to_owned(), bytes: 16, count, choice }
    }

    #[test]
    fn a_key_has_its_length() {
        assert_eq!(keys(10, Choice::Uniform).key(7), "bench/0000000007");
        for number in [0, 9, 10, 9_999_999_999, u64::MAX] {
            assert_eq!(keys(10, Choice::Uniform).key(number), format!("bench/{number:010}"));
        }
        assert!(keys(10_000_000_000, Choice::Uniform).check().is_ok());
        assert!(keys(10_000_000_001, Choice::Uniform).check().unwrap_err().contains("need 17 bytes"));
        for wrong in [keys(0, Choice::Uniform), keys(5, Choice::Zipf(1.0)), keys(5, Choice::Zipf(f64::NAN))] {
            assert!(wrong.check().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn zipf_is_as_skewed_as_it_says() {
        let zipf = Zipf::new(1_000, 0.99);
        let mut random = fastrand::Rng::with_seed(1);
        let mut counts = vec![0_u32; 1_000];
        for _ in 0..1_000_000 {
            counts[zipf.rank(random.f64()) as usize] += 1;
        }
        let share = |rank: usize| f64::from(counts[rank]) / 1e6;
        let exact = |rank: usize| ((rank + 1) as f64).powf(-0.99) / zipf.zeta;
        for rank in [0, 1] {
            assert!((share(rank) / exact(rank) - 1.0).abs() < 0.02, "rank {rank}: {} {}", share(rank), exact(rank));
        }
        let tail = |from: usize| (from..1_000).map(share).sum::<f64>() / (from..1_000).map(exact).sum::<f64>();
        assert!((tail(10) - 1.0).abs() < 0.05, "{} {}", tail(10), tail(500));
        assert!((tail(500) - 1.0).abs() < 0.05, "{} {}", tail(10), tail(500));
    }

    #[test]
    fn zipf_ranks_stay_in_range_for_tiny_key_counts() {
        for count in [1, 2, 3] {
            let zipf = Zipf::new(count, 0.5);
            assert!((0..=100).all(|step| zipf.rank(f64::from(step) / 100.0) < count), "{count}");
        }
    }

    #[test]
    fn the_new_distribution_gives_each_put_an_unused_key() {
        let chooser = Chooser::new(&keys(1, Choice::New));
        let mut random = fastrand::Rng::with_seed(1);
        assert_eq!(chooser.choose(&mut random, false), 0);
        assert_eq!([true, true, true].map(|put| chooser.choose(&mut random, put)), [0, 1, 2]);
        assert!((0..50).all(|_| chooser.choose(&mut random, false) < 3));
        assert_eq!(chooser.used(), 3);
    }
}
