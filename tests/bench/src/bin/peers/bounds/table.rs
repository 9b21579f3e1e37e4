//! The Markdown table of benchmark results and performance bounds. Each bound is checked against the median of the
//! rounds.

use std::fmt;

use kv_bench::{
    kind::Kind,
    results::{Series, number, quantile},
};

/// A performance target that kv's result must meet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Bound {
    /// The result is informational and has no target.
    None,
    /// kv's result must not exceed this value.
    AtMost(f64),
    /// kv's result must be at least this multiple of etcd's.
    TimesEtcd(f64),
}

/// A table of benchmark results, with one row per metric in insertion order.
#[derive(Debug, Default)]
pub(super) struct Table {
    rows: Vec<Row>,
    /// Latency time series, which are saved for plotting but not printed.
    pub(super) timelines: Vec<Series>,
}

/// One metric in the results table, with the values that kv and etcd achieved in each round.
#[derive(Debug)]
pub(super) struct Row {
    name: String,
    /// Number of decimal places to print.
    digits: usize,
    bound: Bound,
    kv: Vec<f64>,
    etcd: Vec<f64>,
}

impl Table {
    /// Returns the row with the given name, inserting it if it does not exist yet.
    pub(super) fn row(&mut self, name: &str, digits: usize, bound: Bound) -> &mut Row {
        let at = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row { name: name.to_owned(), digits, bound, kv: Vec::new(), etcd: Vec::new() });
            self.rows.len() - 1
        });
        &mut self.rows[at]
    }

    /// Returns all measured values, including the timelines, in the form used by the results file.
    pub(super) fn series(&self) -> Vec<Series> {
        let sides = self.rows.iter().flat_map(|row| [(row, Kind::Kv, &row.kv), (row, Kind::Etcd, &row.etcd)]);
        let measured = sides.filter(|(.., values)| !values.is_empty());
        let figures =
            measured.map(|(row, kind, values)| Series::new(Series::OPERATIONS, kind, &row.name, values.clone()));
        figures.chain(self.timelines.iter().cloned()).collect()
    }
}

impl Row {
    /// Records the value that the system `kind` achieved in one round.
    pub(super) fn add(&mut self, kind: Kind, value: f64) {
        if kind == Kind::Etcd { &mut self.etcd } else { &mut self.kv }.push(value);
    }

    /// Formats `values` as their median, followed by their range if there are several.
    fn cell(&self, values: &[f64]) -> String {
        let at = |share| quantile(values, share).map_or_default(|value| number(value, self.digits));
        if values.len() > 1 { format!("{} ({} to {})", at(0.5), at(0.0), at(1.0)) } else { at(0.5) }
    }

    /// Returns two table cells: the row's performance target, and whether kv met it.
    fn verdict(&self) -> (String, String) {
        let kv = quantile(&self.kv, 0.5);
        let etcd = quantile(&self.etcd, 0.5);
        let word = |is_met| if is_met { "met" } else { "**missed**" };
        let (bound, verdict) = match self.bound {
            Bound::None => return Default::default(),
            Bound::AtMost(most) => (
                format!("at most {}", number(most, usize::from(most.fract() != 0.0))),
                kv.map(|kv| word(kv <= most).to_owned()),
            ),
            Bound::TimesEtcd(least) => {
                let times = kv.zip(etcd).map(|(kv, etcd)| kv / etcd);
                (
                    format!("{least} times etcd's"),
                    times.map(|times| format!("{}: {times:.1} times", word(times >= least))),
                )
            }
        };
        (bound, verdict.unwrap_or_else(|| "not measured".to_owned()))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| figure | kv | etcd | bound for kv | |\n|---|---|---|---|---|")?;
        for row in &self.rows {
            let (bound, verdict) = row.verdict();
            writeln!(f, "| {} | {} | {} | {bound} | {verdict} |", row.name, row.cell(&row.kv), row.cell(&row.etcd))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(bound: Bound, kv: &[f64], etcd: &[f64]) -> String {
        let mut table = Table::default();
        for (kind, values) in [(Kind::Kv, kv), (Kind::Etcd, etcd)] {
            values.iter().for_each(|value| table.row("x", 0, bound).add(kind, *value));
        }
        table.to_string().lines().last().unwrap().to_owned()
    }

    #[test]
    fn the_median_is_judged() {
        assert_eq!(line(Bound::AtMost(5.0), &[9.0, 1.0, 5.0], &[7.0]), "| x | 5 (1 to 9) | 7 | at most 5 | met |");
        assert!(line(Bound::AtMost(5.0), &[9.0, 1.0, 6.0], &[]).ends_with("| **missed** |"));
        assert!(line(Bound::TimesEtcd(3.0), &[30.0], &[10.0]).ends_with("| met: 3.0 times |"));
        assert!(line(Bound::TimesEtcd(3.0), &[29.0], &[10.0]).ends_with("| **missed**: 2.9 times |"));
        assert!(line(Bound::TimesEtcd(3.0), &[29.0], &[]).ends_with("| not measured |"));
    }
}
