//! The timeline of a run: a human-readable table with one row per event and one column per node.
//!
//! It only contains events that help explain a violation: faults, process starts and exits, leader changes, snapshot
//! installs and lost states. The trace has everything else.

use std::fmt::Write;

/// One event in a run's timeline, which concerns either a single node or the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time of the event, in simulated microseconds.
    pub at: u64,
    /// The zero-based index of the affected node, or `None` if the event affects the whole cluster.
    pub node: Option<usize>,
    /// A short description of the event.
    pub what: String,
}

/// Maximum number of timeline rows to show. Only the most recent rows are kept.
const ROWS_MAX: usize = 40;

/// Width of a node's column in the timeline table, in characters. Longer entries overflow to the right.
const COLUMN_CHARS: usize = 26;

/// Formats the last timeline entries up to time `until` as a table with one column per node.
#[must_use]
pub fn table(entries: &[Entry], nodes: usize, until: u64) -> String {
    let mut rows: Vec<&Entry> = entries.iter().filter(|entry| entry.at <= until).collect();
    let left_out = rows.len().saturating_sub(ROWS_MAX);
    rows.drain(..left_out);

    let mut out = format!("{:>12}", "seconds");
    for node in 1..=nodes {
        let _ = write!(out, "  {:<COLUMN_CHARS$}", format!("node {node}"));
    }
    out = out.trim_end().to_owned();

    if left_out > 0 {
        let _ = write!(out, "\n{:>12}  {left_out} earlier rows are in the trace", "...");
    }
    for row in rows {
        let _ = write!(out, "\n{:>12.6}  ", row.at as f64 / 1e6);
        match row.node {
            Some(node) => {
                let _ = write!(out, "{}{}", " ".repeat(node * (COLUMN_CHARS + 2)), row.what);
            }
            None => {
                let _ = write!(out, "-- {} --", row.what);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_events_get_a_column_and_cluster_events_do_not() {
        let entry = |at, node, what: &str| Entry { at, node, what: what.to_owned() };
        let entries = [entry(1, Some(0), "is up"), entry(2, None, "QUIET"), entry(9, Some(1), "too late")];
        let text = table(&entries, 2, 5);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[1], "    0.000001  is up");
        assert_eq!(lines[2], "    0.000002  -- QUIET --");
        assert_eq!(lines.len(), 3);
    }

    #[test]
    fn a_long_timeline_shows_only_its_end() {
        let entries: Vec<_> = (0..100).map(|at| Entry { at, node: Some(0), what: format!("event {at}") }).collect();
        let text = table(&entries, 1, 100);
        assert!(text.contains("60 earlier rows"));
        assert!(text.contains("event 99"));
        assert!(!text.contains("event 59\n"));
    }
}
