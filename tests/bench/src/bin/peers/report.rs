//! The figures: medians in a table for people, everything as JSON, and the data of the page.

use std::collections::BTreeMap;

use kv_bench::{
    kind::Kind,
    plots::{self, About, Row},
    results::{FIGURES, Series, quantile},
    workload::{self, Workload},
};
use kv_client::load::Window;
use serde_json::{Value, json};

use crate::measure::Usage;

/// One run of one system.
#[derive(Debug)]
pub(crate) struct Cell {
    pub(crate) window: Window,
    pub(crate) used: Usage,
}

impl Cell {
    fn latency_micros(&self, quantile: f64) -> u64 {
        let record = &self.window.record;
        record.puts.latency.value_at_quantile(quantile).max(record.gets.latency.value_at_quantile(quantile))
    }

    /// Its value for one of the [`FIGURES`].
    pub(crate) fn figure(&self, name: &str) -> Option<f64> {
        FIGURES.iter().position(|(known, _)| *known == name).map(|at| self.figures()[at])
    }

    /// Its values, in the order of [`FIGURES`].
    fn figures(&self) -> Figures {
        let operations = self.window.operations().max(1) as f64;
        let cpu_micros = self.used.cpu.as_secs_f64() * 1e6 / operations;
        [
            self.window.per_second(),
            self.latency_micros(0.5) as f64 / 1e3,
            self.latency_micros(0.99) as f64 / 1e3,
            cpu_micros,
            1e6 / cpu_micros.max(1e-9),
            self.used.voluntary_switches as f64 / operations,
            self.window.record.failures() as f64,
        ]
    }
}

type Figures = [f64; FIGURES.len()];

/// All runs.
#[derive(Debug)]
pub(crate) struct Report {
    systems: Vec<String>,
    cells: BTreeMap<&'static str, BTreeMap<Kind, Vec<Cell>>>,
    /// The speed of the disk alone.
    pub(crate) disk: Option<String>,
}

impl Report {
    /// A report on these systems.
    pub(crate) fn new(systems: Vec<String>) -> Self {
        Self { systems, cells: BTreeMap::new(), disk: None }
    }

    /// Adds a finished run.
    pub(crate) fn add(&mut self, workload: &Workload, kind: Kind, cell: Cell) {
        self.cells.entry(workload.name).or_default().entry(kind).or_default().push(cell);
    }

    /// A workload's medians, and the ratio of kv to each other system.
    pub(crate) fn table(&self, workload: &Workload) -> String {
        let mut text = format!("{}: {}\n{:24}", workload.name, workload.describe(), "");
        for (name, ..) in FIGURES {
            text += &format!("{name:>12}");
        }
        text += "   kv against it: THROUGHPUT   PER CPU   P99\n";
        let systems = self.cells.get(workload.name);
        let ours =
            systems.and_then(|systems| systems.iter().find(|(kind, _)| matches!(kind, Kind::Kv | Kind::KvAsync)));
        for (kind, cells) in systems.into_iter().flatten() {
            text += &format!("{:24}", kind.name());
            for ((_, digits), median) in FIGURES.into_iter().zip(medians(cells)) {
                text += &format!("{median:12.digits$}");
            }
            if let Some((_, ours)) = ours.filter(|(us, _)| *us != kind) {
                let ratio = |index: usize| medians(ours)[index] / medians(cells)[index].max(1e-9);
                text += &format!("{:>29.2}{:10.2}{:6.2}", ratio(0), ratio(4), ratio(2));
            }
            text += "\n";
        }
        text
    }

    /// Each figure of each run.
    pub(crate) fn series(&self) -> Vec<Series> {
        let mut all = Vec::new();
        for (workload, systems) in &self.cells {
            for (kind, cells) in systems {
                for (index, (name, _)) in FIGURES.iter().enumerate() {
                    all.push(Series::new(workload, *kind, name, values(cells, index)));
                }
            }
        }
        all
    }

    /// Plots as files of their own.
    pub(crate) fn plots(&self) -> Vec<(&'static str, String)> {
        plots::files(&self.all_rows())
    }

    /// A page of plots.
    pub(crate) fn html(&self, command: &str) -> String {
        let rows = self.all_rows();
        let disk = self.disk.as_deref().unwrap_or("not measured");
        plots::html(&rows, &About { systems: &self.systems, disk, cores: cores(), command })
    }

    fn all_rows(&self) -> Vec<Row> {
        workload::ALL.iter().flat_map(|workload| self.rows(workload)).collect()
    }

    fn rows(&self, workload: &'static Workload) -> impl Iterator<Item = Row> {
        self.cells.get(workload.name).into_iter().flatten().map(move |(kind, cells)| Row {
            workload,
            kind: *kind,
            figures: medians(cells),
            latencies: latencies(cells),
        })
    }

    /// All figures.
    pub(crate) fn json(&self, command: &str) -> String {
        let workloads = self.cells.iter().map(|(name, systems)| {
            let systems = systems.iter().map(|(kind, cells)| {
                let runs: Vec<_> = cells.iter().map(run_json).collect();
                json!({ "system": kind.name(), "median": figures_json(medians(cells)), "runs": runs })
            });
            json!({ "workload": name, "systems": systems.collect::<Vec<_>>() })
        });
        json!({
            "command": command,
            "systems": self.systems,
            "disk": self.disk,
            "cores": cores(),
            "workloads": workloads.collect::<Vec<_>>(),
        })
        .to_string()
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(0, usize::from)
}

/// Ascending latencies in milliseconds of all runs together, each with the number of operations that took about as
/// long.
fn latencies(cells: &[Cell]) -> Vec<(f64, u64)> {
    let mut counts = BTreeMap::<u64, u64>::new();
    for side in cells.iter().flat_map(|cell| [&cell.window.record.puts, &cell.window.record.gets]) {
        for step in side.latency.iter_recorded() {
            *counts.entry(step.value_iterated_to()).or_default() += step.count_at_value();
        }
    }
    counts.into_iter().map(|(micros, count)| (micros as f64 / 1e3, count)).collect()
}

fn run_json(cell: &Cell) -> Value {
    let mut run = figures_json(cell.figures());
    run["resident_bytes"] = json!(cell.used.resident_bytes);
    run["errors"] = json!(cell.window.record.errors);
    run
}

/// The median of each figure; of an even number of runs, the lower of the two in the middle.
fn medians(cells: &[Cell]) -> Figures {
    std::array::from_fn(|index| quantile(&values(cells, index), 0.5).unwrap_or(0.0))
}

/// The value of a figure in each run.
fn values(cells: &[Cell], index: usize) -> Vec<f64> {
    cells.iter().map(|cell| cell.figures()[index]).collect()
}

fn figures_json(figures: Figures) -> Value {
    FIGURES.iter().map(|(name, _)| *name).zip(figures).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_client::load::{Kind as Operation, Record};
    use std::time::Duration;

    fn cell(operations: u64) -> Cell {
        let mut record = Record::default();
        for _ in 0..operations {
            record.add(Operation::Put, Duration::from_millis(2), Ok(true));
        }
        let used = Usage { cpu: Duration::from_millis(10), voluntary_switches: operations, resident_bytes: 1 };
        Cell { window: Window { elapsed: Duration::from_secs(1), record, waiting: 0 }, used }
    }

    #[test]
    fn medians_are_compared() {
        let workload = &workload::ALL[0];
        let mut report = Report::new(Vec::new());
        for operations in [900, 1_000, 5_000] {
            report.add(workload, Kind::Kv, cell(operations));
        }
        report.add(workload, Kind::Etcd, cell(100));

        let table = report.table(workload);
        let etcd = table.lines().find(|line| line.starts_with("etcd")).unwrap();
        assert!(etcd.contains("10.00"), "{table}");
        assert!(table.contains("100000"), "{table}");
        assert!(report.html("peers").contains("10.00"), "medians are on the page too");

        let spread = latencies(&[cell(3), cell(2)]);
        assert_eq!(spread.len(), 1, "{spread:?}");
        assert_eq!(spread[0].1, 5, "{spread:?}");
        assert!((1.99..2.01).contains(&spread[0].0), "{spread:?}");
        assert_eq!(medians(&[cell(3), cell(1), cell(2), cell(4)])[0], 2.0);
    }
}
