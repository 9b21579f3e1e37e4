//! Command-line options of `kv bench`.

use std::{str::FromStr, time::Duration};

use kv_client::{
    Consistency,
    load::{Choice, Keys, Pace, Plan},
};

use crate::options::{Common, consistency, consistency_text, typed};

/// Options of `kv bench`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Mix of puts and gets: put, get, or percentages as in put=20,get=80
    #[arg(long, default_value = "put=50,get=50")]
    pub(crate) mix: Mix,
    /// Number of operations in flight; with --rate, the maximum number
    #[arg(long, default_value_t = 64, value_parser = kv_common::text::number_within::<u32>(1..=65_536))]
    pub(crate) out: u32,
    /// Operations per second, scheduled at even intervals; latency is measured from each scheduled start. Without this
    /// option, each caller sends its next operation as soon as the previous one completes
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000, value_parser = kv_common::text::positive)]
    pub(crate) keys: u64,
    /// Size of each key, in bytes or with a unit as in 1KiB
    #[arg(long, default_value_t = 16, value_name = "SIZE", value_parser = typed::size_within(1..=4_096))]
    pub(crate) key_bytes: u32,
    /// Prefix for the benchmark's keys
    #[arg(long, default_value = "bench/")]
    pub(crate) prefix: String,
    /// Key distribution: uniform, zipf, zipf=SKEW (0.99 by default), or new, where each put writes a previously unused
    /// key
    #[arg(long, default_value = "uniform", value_parser = choice)]
    pub(crate) distribution: Choice,
    /// Size of each value, in bytes or with a unit as in 64KiB
    #[arg(long, default_value_t = 100, value_name = "SIZE", value_parser = typed::size_within(0..=1_048_576))]
    pub(crate) value_bytes: u32,
    /// Number of connections to each node; the load is spread across them
    #[arg(long, default_value_t = 1, value_parser = kv_common::text::number_within::<u32>(1..=1_024))]
    pub(crate) connections: u32,
    /// How long to run before measuring; ignored with --count
    #[arg(long, default_value = "1s", value_parser = typed::duration)]
    pub(crate) warm_up: Duration,
    /// How long to measure
    #[arg(long, default_value = "10s", value_parser = typed::duration, conflicts_with = "count")]
    pub(crate) duration: Duration,
    /// Number of measurements to take under the same load; the one with the median throughput is shown in full
    #[arg(long, default_value_t = 1, conflicts_with = "count", value_parser = kv_common::text::number_within::<u32>(1..=1_000))]
    pub(crate) repeat: u32,
    /// Number of operations to run, instead of a duration
    #[arg(long, value_parser = kv_common::text::number::<u64>)]
    pub(crate) count: Option<u64>,
    /// Write all keys once before measuring
    #[arg(long)]
    pub(crate) fill: bool,
    /// Delete the benchmark's keys afterwards, including any that existed before the run
    #[arg(long)]
    pub(crate) remove: bool,
    /// Read consistency of gets: linearizable, stale, or bounded=AGE
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    pub(crate) consistency: Consistency,
    /// Acknowledge puts before they reach disk; they may be lost if the shard's leader changes
    #[arg(long = "async")]
    pub(crate) is_async: bool,
    /// Random seed for keys and values; the same seed generates the same workload
    #[arg(long, default_value_t = 1, value_parser = kv_common::text::number::<u64>)]
    pub(crate) seed: u64,
}

impl Options {
    /// Builds the description of the benchmark's workload from these options.
    pub(super) fn plan(&self) -> Plan {
        Plan {
            put_percent: self.mix.put_percent,
            pace: self.rate.map_or(Pace::Closed, |per_second| Pace::Open { per_second }),
            out: self.out,
            keys: Keys {
                prefix: self.prefix.clone(),
                bytes: self.key_bytes as usize,
                count: self.keys,
                choice: self.distribution,
            },
            value_bytes: self.value_bytes as usize,
            count: self.count,
            seed: self.seed,
        }
    }

    /// Returns a command line that reproduces this benchmark, with all defaults spelled out.
    pub(super) fn command(&self, common: &Common) -> String {
        let put = self.mix.put_percent;
        let time = |time: Duration| humantime::format_duration(time).to_string().replace(' ', "");
        let length = match self.count {
            Some(count) => format!("--count {count}"),
            None => {
                format!("--warm-up {} --duration {} --repeat {}", time(self.warm_up), time(self.duration), self.repeat)
            }
        };
        let distribution = match self.distribution {
            Choice::Uniform => "uniform".to_owned(),
            Choice::Zipf(skew) => format!("zipf={skew}"),
            Choice::New => "new".to_owned(),
        };

        // Quote endpoints that have a query string, since a shell would interpret its `?` and `&`.
        let quote = if common.endpoints.contains('?') { "'" } else { "" };
        let cluster = match &common.context {
            Some(name) => format!("--context '{name}'"),
            None => format!("--endpoints {quote}{}{quote}", common.endpoints),
        };

        format!(
            "kv {cluster} --timeout {} bench --mix put={put},get={}{} --out {} --connections {} --keys {} --key-bytes {} \
             --prefix {} --distribution {distribution} --value-bytes {} {length} --consistency {} --seed {}{}{}{}",
            time(common.timeout),
            100 - put,
            self.rate.map_or_default(|rate| format!(" --rate {rate}")),
            self.out,
            self.connections,
            self.keys,
            self.key_bytes,
            self.prefix,
            self.value_bytes,
            consistency_text(self.consistency),
            self.seed,
            if self.fill { " --fill" } else { "" },
            if self.remove { " --remove" } else { "" },
            if self.is_async { " --async" } else { "" },
        )
    }
}

/// The benchmark's mix of operations: the percentage of puts, with gets making up the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mix {
    pub(crate) put_percent: u8,
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut put = None;
        let mut get = None;
        for part in text.split(',') {
            let (kind, percent) = part.split_once('=').unwrap_or((part, "100"));
            let place = match kind.trim() {
                "put" => &mut put,
                "get" => &mut get,
                _ => return Err(format!("{kind:?} is not a kind of operation; write put or get")),
            };
            let percent: u8 = percent.trim().parse().map_err(|_| format!("{percent:?} is not a percentage"))?;
            if place.replace(percent).is_some() {
                return Err(format!("{kind} is given twice"));
            }
        }
        let put = put.unwrap_or(0);
        let get = get.unwrap_or(0);
        match put.checked_add(get) {
            Some(100) => Ok(Self { put_percent: put }),
            _ => Err("the percentages of put and get must add up to 100".to_owned()),
        }
    }
}

/// Default skew of the Zipf key distribution, the same as in YCSB.
const SKEW_DEFAULT: f64 = 0.99;

fn choice(text: &str) -> Result<Choice, String> {
    match text {
        "uniform" => Ok(Choice::Uniform),
        "new" => Ok(Choice::New),
        "zipf" => Ok(Choice::Zipf(SKEW_DEFAULT)),
        _ => match text.strip_prefix("zipf=").map(str::parse) {
            Some(Ok(skew)) if skew > 0.0 && skew < 1.0 => Ok(Choice::Zipf(skew)),
            Some(_) => Err("the skew must be a number above 0 and below 1".to_owned()),
            None => Err("write uniform, zipf, zipf=SKEW as in zipf=0.8, or new".to_owned()),
        },
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match kv_common::text::pasted::text(text).replace('_', "").parse() {
        Ok(rate) if rate > 0.0 && rate <= 1e7 => Ok(rate),
        _ => Err("write a number above 0, and at most 10 million".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Args, Command};
    use clap::Parser;

    fn parsed(arguments: &str) -> Result<(Args, Options), clap::Error> {
        let words = ["kv", "--endpoints", "a:1,b:2", "bench"].into_iter().chain(arguments.split_whitespace());
        let args = Args::try_parse_from(words)?;
        let Command::Bench(options) = &args.command else { panic!("a bench") };
        let options = (**options).clone();
        Ok((args, options))
    }

    #[test]
    fn the_printed_command_reproduces_the_options() {
        for given in [
            "--mix get --count 5 --async --fill --remove",
            "--rate 12.5 --distribution zipf --warm-up 0s --duration 90s --repeat 5 --connections 8",
            "--distribution new --key-bytes 20 --consistency bounded=1s",
        ] {
            let (args, options) = parsed(given).unwrap();
            let text = options.command(&args.common);
            let again = Args::parse_from(text.split(' '));
            assert_eq!(format!("{again:?}"), format!("{args:?}"));
        }
        let (args, options) = parsed("--count 5").unwrap();
        assert_eq!(
            options.command(&args.common),
            "kv --endpoints a:1,b:2 --timeout 5s bench --mix put=50,get=50 --out 64 --connections 1 --keys 10000 \
             --key-bytes 16 --prefix bench/ --distribution uniform --value-bytes 100 --count 5 --consistency linearizable --seed 1"
        );
    }

    #[test]
    fn sizes_take_a_unit() {
        let (_, options) = parsed("--key-bytes 1KiB --value-bytes 1MiB").unwrap();
        assert_eq!(options.key_bytes, 1 << 10);
        assert_eq!(options.value_bytes, 1 << 20);
    }

    #[test]
    fn a_mix_adds_up() {
        let put_percent = |text: &str| text.parse().map(|mix: Mix| mix.put_percent);
        assert_eq!((put_percent("put"), put_percent("get"), put_percent("get=80,put=20")), (Ok(100), Ok(0), Ok(20)));
        for wrong in ["", "put=50", "put=50,get=60", "put=a,get=50", "scan=100", "put,put", "put=200,get=100"] {
            assert!(put_percent(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn impossible_options_are_refused() {
        for wrong in [
            "--rate 0",
            "--rate -5",
            "--rate NaN",
            "--distribution zipf=1",
            "--distribution zipf=x",
            "--distribution hot",
            "--count 5 --duration 5s",
            "--count 5 --repeat 2",
            "--out 0",
            "--keys 0",
            "--key-bytes 0",
            "--key-bytes 5KiB",
            "--value-bytes 1025KiB",
            "--value-bytes 4GiB",
        ] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
