//! CPU time per operation: a row for each workload, a dot for each system.

use kv_judge::report::svg::{Scale, across, dot, line, short, text};

use super::{Plot, Row, class, short_name};

const WIDTH: f64 = 1_056.0;
const LEFT: f64 = 190.0;
const RIGHT: f64 = 32.0;
const TOP: f64 = 44.0;
const BOTTOM: f64 = 48.0;
const ROW: f64 = 46.0;
/// The width of a number.
const NUMBER: f64 = 30.0;
/// The radius of a dot.
const DOT: f64 = 4.5;

/// The plot; empty without measurements.
pub(super) fn plot(rows: &[Row]) -> Option<Plot> {
    let is_shown = |name: &str| rows.iter().any(|row| row.workload.name == name);
    let workloads: Vec<_> = crate::workload::ALL.iter().filter(|workload| is_shown(workload.name)).collect();
    if workloads.is_empty() {
        return None;
    }

    let height = TOP + ROW * workloads.len() as f64 + BOTTOM;
    let (right, bottom) = (WIDTH - RIGHT, height - BOTTOM);
    let x = Scale::of(rows.iter().map(Row::cpu_micros), LEFT, right);
    let mut svg = text(16.0, 26.0, "start", "title", "Microseconds of the servers' CPU");
    svg += &across(&x, TOP, bottom);
    svg += &text(right, height - 12.0, "end", "tick", "µs of CPU per operation");

    for (index, workload) in workloads.into_iter().enumerate() {
        let y = TOP + ROW * (index as f64 + 0.5);
        svg += &text(LEFT - 16.0, y + 4.0, "end", "name", &short_name(workload));
        svg += &line("row", (LEFT, y), (right, y));
        let mut dots: Vec<_> = rows.iter().filter(|row| row.workload.name == workload.name).collect();
        dots.sort_by(|one, other| one.cpu_micros().total_cmp(&other.cpu_micros()));
        svg += &marks(&dots, &x, y);
    }
    Some(Plot { width: WIDTH, height, shapes: svg })
}

/// The dots of a workload, which come from left to right, and their numbers.
fn marks(dots: &[&Row], x: &Scale, y: f64) -> String {
    // The height of the numbers above and below the line, each with the place of the last one.
    let mut lanes = [(y - 8.0, f64::NEG_INFINITY), (y + 22.0, f64::NEG_INFINITY)];
    let mut svg = String::new();
    let mut last = (f64::NEG_INFINITY, y);
    for row in dots {
        let at = x.at(row.cpu_micros());
        let micros = short(row.cpu_micros());
        // A dot that would hide the one before it is drawn lower.
        last = (at, if at - last.0 < DOT { last.1 + DOT } else { y });
        svg += &dot(class(row.kind), at, last.1, &format!("{}: {micros} µs", row.kind.name()));
        // Without room, the number is only in the dot's tooltip.
        if let Some((height, place)) = lanes.iter_mut().find(|(_, place)| at - place > NUMBER) {
            *place = at;
            svg += &text(at, *height, "middle", "tick", &micros);
        }
    }
    svg
}
