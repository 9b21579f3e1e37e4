//! Helpers shared by all benchmark tables: describing the setup, rounding numbers, and formatting Markdown.

use std::collections::BTreeSet;

use crate::results::{ERRORS, PER_SECOND, Results, Setup, number, quantile};

/// Placeholder for a value that was not measured.
pub(super) const MISSING: &str = "–";

/// Renders a Markdown list of the machines and server versions that produced the results, the number of rounds, and
/// the number of failed puts and gets.
pub(super) fn setup(results: &Results) -> String {
    let item = |label: &str, of: fn(&Setup) -> Option<String>| {
        let distinct: BTreeSet<_> = results.setups.iter().filter_map(of).collect();
        if distinct.is_empty() {
            String::new()
        } else {
            format!("- {label}: {}.\n", Vec::from_iter(distinct).join("; "))
        }
    };
    let errors = results.series.iter().filter(|series| series.figure == ERRORS).flat_map(|series| &series.runs);
    let rates = results.series.iter().filter(|series| series.figure == PER_SECOND);
    let rounds: BTreeSet<_> = rates.map(|series| series.runs.len()).collect();
    let rounds: Vec<_> = rounds.iter().map(usize::to_string).collect();

    [
        item("Machine", |setup| Some(setup.machine.clone())),
        item("Disk alone", |setup| Some(setup.disk.replace(" us", " µs"))),
        item("kv", |setup| setup.kv.clone()),
        item("Baseline", |setup| setup.baseline.clone()),
        item("etcd", |setup| version(setup.etcd.as_deref()?)),
        item("NATS", |setup| version(setup.nats.as_deref()?)),
        item("Valkey", |setup| version(setup.redis.as_deref()?)),
        format!("- Rounds per load: {}.\n", rounds.join(" or ")),
        format!("- Failed puts and gets: {}.\n", errors.map(|count| *count as u64).sum::<u64>()),
    ]
    .concat()
}

/// Returns the names of kv, etcd, NATS and Valkey, each followed by the versions that were benchmarked.
pub(super) fn versioned_names(results: &Results) -> [String; 4] {
    let name = |name: &str, of: fn(&Setup) -> Option<&str>| {
        let versions: BTreeSet<_> = results.setups.iter().filter_map(of).filter_map(version).collect();
        format!("{name} {}", Vec::from_iter(versions).join(", ")).trim_end().to_owned()
    };
    [
        name("kv", |setup| setup.kv.as_deref()),
        name("etcd", |setup| setup.etcd.as_deref()),
        name("NATS", |setup| setup.nats.as_deref()),
        name("Valkey", |setup| setup.redis.as_deref()),
    ]
}

/// Extracts the version number from a server's `--version` output.
fn version(line: &str) -> Option<String> {
    let mut words = line.split(' ').map(|word| word.trim_start_matches(['v', '=']));
    words.find(|word| word.starts_with(|first: char| first.is_ascii_digit())).map(str::to_owned)
}

/// Formats the two values of the metric `figure` as "kv / peer" if the competing system (`peer`) beats kv. Returns
/// `None` if kv wins, or if both values are equal after rounding.
pub(super) fn loss(figure: &str, kv: f64, peer: f64) -> Option<String> {
    let is_more_better = figure == PER_SECOND;
    let is_lost = (peer > kv) == is_more_better && rounded(peer) != rounded(kv);
    is_lost.then(|| format!("{} / {}", rounded(kv), rounded(peer)))
}

/// Formats the values from several rounds as their median, followed by their range unless the minimum and maximum round
/// to the same number.
pub fn median_with_range(runs: &[f64]) -> String {
    let [lowest, middle, highest] =
        [0.0, 0.5, 1.0].map(|share| quantile(runs, share).map_or(MISSING.to_owned(), rounded));
    if lowest == highest { middle } else { format!("{middle} ({lowest} to {highest})") }
}

/// Formats a value with two significant digits if it is below 100, and three otherwise. Further digits would be lost in
/// the variance between runs.
pub(crate) fn rounded(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let magnitude = value.abs().max(0.01).log10().floor() as i32;
    let step = 10_f64.powi(magnitude - if magnitude < 2 { 1 } else { 2 });
    number((value / step).round() * step, usize::try_from(1 - magnitude).unwrap_or(0))
}

pub(super) fn head(headings: &[&str]) -> String {
    line(headings) + &"|---".repeat(headings.len()) + "|\n"
}

pub(super) fn line(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::CPU;

    #[test]
    fn figures_are_rounded() {
        let values = [0.0734, 0.504, 4.66, 42.4, 508.4, 51_353.0];
        assert_eq!(values.map(rounded), ["0.073", "0.50", "4.7", "42", "508", "51,400"]);
    }

    #[test]
    fn versions_are_extracted() {
        let lines = ["etcd Version: 3.5.30", "nats-server: v2.15.1", "Valkey server v=9.1.0 sha=30d80890:0"];
        assert_eq!(lines.map(|line| version(line).unwrap()), ["3.5.30", "2.15.1", "9.1.0"]);
    }

    #[test]
    fn a_lower_rate_and_a_higher_cost_are_losses() {
        assert_eq!(loss(PER_SECOND, 10.0, 20.0).as_deref(), Some("10 / 20"));
        assert_eq!(loss(PER_SECOND, 20.0, 10.0), None);
        assert_eq!((loss(CPU, 20.0, 10.0).as_deref(), loss(CPU, 10.0, 20.0)), (Some("20 / 10"), None));
        assert_eq!(loss(CPU, 10.1, 10.0), None);
    }
}
