//! Renders the tables for the transaction benchmark. Rows without results are omitted.

use super::markdown::{MISSING, head, line, median_with_range, rounded};
use crate::{
    contention::{
        ATTEMPTS, Callers, FAILED_PERCENT, GUARDED_CALLERS, GUARDED_LOADS, HOT_CALLERS, HOT_LOADS, LONGEST_PUT,
        LONGEST_TRANSACTION, Load, ONE_CALLER, TIMEOUTS,
    },
    kind::Kind,
    results::{CPU, PER_SECOND, Results, number, quantile},
};

/// Renders a table that compares kv with etcd in the given workloads, at each level of concurrency in `levels`.
pub(super) fn compared(results: &Results, loads: &[Load], levels: &[Callers]) -> String {
    let mut text = head(&[
        "load",
        "callers",
        "system",
        "commits per second",
        "failed calls, %",
        "attempts per commit",
        "server CPU per commit, µs",
    ]);
    for load in loads {
        let mut label = load.label;
        for &callers in levels {
            let name = load.result_name(callers);
            let mut callers = callers.to_string();
            for kind in [Kind::Kv, Kind::Etcd] {
                let Some(rates) = results.runs(&name, kind, PER_SECOND) else { continue };
                let median = |figure| results.median(&name, kind, figure).map_or(MISSING.to_owned(), rounded);
                text += &line(&[
                    std::mem::take(&mut label),
                    &std::mem::take(&mut callers),
                    kind.name(),
                    &median_with_range(rates),
                    &median_with_range(results.runs(&name, kind, FAILED_PERCENT).unwrap_or_default()),
                    &median(ATTEMPTS),
                    &median(CPU),
                ]);
            }
        }
    }
    text
}

/// Renders the table that compares many callers on kv's hot keys with a single caller.
pub(super) fn hot_keys(results: &Results) -> String {
    let mut text = head(&[
        "load",
        "callers",
        "commits per second",
        "relative to one caller",
        "CPU per commit, relative",
        "failed calls, %",
        "attempts per commit",
    ]);
    for load in HOT_LOADS {
        let mut label = load.label;
        let single = load.result_name(ONE_CALLER);
        for callers in HOT_CALLERS {
            let name = load.result_name(callers);
            let Some(rates) = results.runs(&name, Kind::Kv, PER_SECOND) else { continue };
            let runs = |name: &str, figure| results.runs(name, Kind::Kv, figure).unwrap_or_default();
            let relative = |figure| median_ratio(runs(&name, figure), runs(&single, figure));
            text += &line(&[
                std::mem::take(&mut label),
                &callers.to_string(),
                &median_with_range(rates),
                &relative(PER_SECOND),
                &relative(CPU),
                &median_with_range(runs(&name, FAILED_PERCENT)),
                &results.median(&name, Kind::Kv, ATTEMPTS).map_or(MISSING.to_owned(), rounded),
            ]);
        }
    }
    text
}

/// Renders the table that compares callers who share a key or a fence with callers who each have their own.
pub(super) fn shared_keys(results: &Results) -> String {
    let mut text = head(&[
        "load",
        "system",
        "commits per second",
        "relative to own keys",
        "timeouts",
        "longest write of the key, ms",
    ]);
    for load in GUARDED_LOADS {
        let mut label = load.label;
        for kind in [Kind::Kv, Kind::Etcd] {
            let runs =
                |load: Load, figure| results.runs(&load.result_name(GUARDED_CALLERS), kind, figure).unwrap_or_default();
            let rates = runs(load, PER_SECOND);
            if rates.is_empty() {
                continue;
            }
            let unshared_rates = load.unshared().map_or_default(|unshared| runs(unshared, PER_SECOND));
            let writes = [runs(load, LONGEST_PUT), runs(load, LONGEST_TRANSACTION)].concat();
            text += &line(&[
                std::mem::take(&mut label),
                kind.name(),
                &median_with_range(rates),
                &median_ratio(rates, unshared_rates),
                &number(runs(load, TIMEOUTS).iter().sum(), 0),
                &quantile(&writes, 1.0).map_or(MISSING.to_owned(), rounded),
            ]);
        }
    }
    text
}

/// Divides each round's value by the baseline of the same round, and formats the median ratio. Pairing the rounds
/// cancels out slow drift in the machine's speed.
fn median_ratio(runs: &[f64], baselines: &[f64]) -> String {
    let ratios: Vec<_> = runs.iter().zip(baselines).map(|(run, baseline)| run / baseline).collect();
    quantile(&ratios, 0.5).map_or(MISSING.to_owned(), |ratio| number(ratio, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_keys_are_compared_with_one_caller_in_the_same_round() {
        let text = r#"{"machine":"","disk":""}
            {"workload":"update 1/1","system":"kv","figure":"PER SECOND","runs":[100,200,400]}
            {"workload":"update 1000/16","system":"kv","figure":"PER SECOND","runs":[90,100,320]}
            {"workload":"update 1000/16","system":"kv","figure":"failed %","runs":[0,0,2]}"#;
        let table = hot_keys(&Results::parse(text).unwrap());

        let row = "| `update` of one key | 1,000 in 16 clients | 100 (90 to 320) | 0.80 | – | 0 (0 to 2.0) | – |";
        assert_eq!(Vec::from_iter(table.lines().skip(2)), [row]);
    }

    #[test]
    fn a_shared_key_is_compared_with_own_keys_and_shows_the_timeouts_and_longest_write_of_all_rounds() {
        let text = r#"{"machine":"","disk":""}
            {"workload":"read-own 64/1","system":"kv","figure":"PER SECOND","runs":[100,200,400]}
            {"workload":"read-rewritten 64/1","system":"kv","figure":"PER SECOND","runs":[90,100,320]}
            {"workload":"read-rewritten 64/1","system":"kv","figure":"timeouts","runs":[0,0,2]}
            {"workload":"read-rewritten 64/1","system":"kv","figure":"writer's longest put ms","runs":[5,6,7]}
            {"workload":"read-rewritten 64/1","system":"kv","figure":"writer's longest transaction ms","runs":[9,70]}"#;
        let table = shared_keys(&Results::parse(text).unwrap());

        let row = "| all read one key, which has a writer | kv | 100 (90 to 320) | 0.80 | 2 | 70 |";
        assert_eq!(table.lines().last(), Some(row));
    }
}
