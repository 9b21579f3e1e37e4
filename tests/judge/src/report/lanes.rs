//! Renders two timeline charts with horizontal lanes: injected faults, and shard leaders.

use std::collections::BTreeMap;

use super::{
    axis::{Axis, END, LEFT, WIDTH},
    svg::{line, rect, text},
};
use crate::{
    checkers::formatting::span,
    history::run::{Run, RunEventData},
};

const TOP: f64 = 44.0;
const BOTTOM: f64 = 32.0;
const FAULT_LANE: f64 = 26.0;
const SHARD_LANE: f64 = 17.0;
/// Maximum number of shards shown in the chart of shard leaders. Each shard gets a row, and more rows would be
/// indistinguishable.
const SHARDS_SHOWN_MAX: usize = 64;
/// Number of distinct colours for nodes in the chart of shard leaders. Nodes with this index or higher share the last
/// colour.
const COLOURS: u64 = 7;

/// A fault's bar in the fault chart: its start time, end time and tooltip.
type FaultSpan = (u64, u64, String);

/// Renders the fault chart, with one lane per kind of fault and one for notes. Returns an empty string if the run has
/// neither.
pub(super) fn faults(run: &Run, axis: &Axis) -> String {
    let mut lanes: BTreeMap<&str, Vec<FaultSpan>> = BTreeMap::new();
    let mut notes = Vec::new();
    for event in &run.events {
        match &event.what {
            RunEventData::Fault { name, nodes, detail } => {
                let nodes: Vec<_> = nodes.iter().map(|node| node_name(run, *node)).collect();
                let nodes = nodes.join(" ");
                let until = event
                    .until_micros
                    .map_or_default(|until| format!(" for {}", span(until - event.from_micros.min(until))));
                let tooltip = format!("{name} {nodes} at {}{until} {detail}", span(event.from_micros));
                lanes.entry(name).or_default().push((
                    event.from_micros,
                    axis.end_micros(run, event),
                    tooltip.trim().to_owned(),
                ));
            }
            RunEventData::Note(text) => notes.push((event.from_micros, text.as_str())),
            RunEventData::Leader { .. } | RunEventData::FinalReads { .. } => {}
        }
    }
    if lanes.is_empty() && notes.is_empty() {
        return String::new();
    }

    let count = lanes.len() + usize::from(!notes.is_empty());
    let bottom = TOP + FAULT_LANE * count as f64;
    let mut svg = open("Injected faults", bottom + BOTTOM);
    svg += &axis.ticks(TOP, bottom);

    let mut y = TOP;
    for (name, faults) in &lanes {
        svg += &lane(name, y, FAULT_LANE);
        for (from, until, tooltip) in faults {
            let x = axis.x(*from);
            let width = (axis.x(*until) - x).max(3.0);
            svg += &rect("fault", x, y + 5.0, width, FAULT_LANE - 10.0, tooltip);
        }
        y += FAULT_LANE;
    }

    if !notes.is_empty() {
        svg += &lane("notes", y, FAULT_LANE);
        for (from, words) in notes {
            svg += &rect("note", axis.x(from) - 1.5, y + 7.0, 3.0, FAULT_LANE - 14.0, words);
        }
    }

    svg + "</svg>\n"
}

/// A leader's bar in the leader chart: its start time, Raft term and node.
type LeaderSpan = (u64, u64, u64);

/// Renders the leader chart, with one lane per shard, coloured by the leader's node. Returns an empty string if the run
/// recorded no leaders.
pub(super) fn leaders(run: &Run, axis: &Axis) -> String {
    let mut shards: BTreeMap<u64, Vec<LeaderSpan>> = BTreeMap::new();
    for event in &run.events {
        if let RunEventData::Leader { shard, node, term } = event.what {
            shards.entry(shard).or_default().push((event.from_micros, term, node));
        }
    }
    if shards.is_empty() {
        return String::new();
    }

    let hidden = shards.len().saturating_sub(SHARDS_SHOWN_MAX);
    let bottom = TOP + SHARD_LANE * (shards.len() - hidden) as f64;
    let changes: usize = shards.values().map(|leader_spans| leader_spans.len() - 1).sum();
    let hidden = if hidden > 0 { format!(", {hidden} shards not shown") } else { String::new() };
    let mut svg = open(&format!("Leaders: {changes} changes{hidden}"), bottom + BOTTOM);
    svg += &legend(run, shards.values().flatten().map(|(_, _, node)| *node));
    svg += &axis.ticks(TOP, bottom);
    svg += &axis.bands(run, TOP, bottom);

    let mut y = TOP;
    for (shard, leader_spans) in shards.iter_mut().take(SHARDS_SHOWN_MAX) {
        leader_spans.sort_unstable();
        svg += &lane(&if *shard == 0 { "meta".to_owned() } else { format!("shard {shard}") }, y, SHARD_LANE);
        for (i, (from, term, node)) in leader_spans.iter().enumerate() {
            let until = leader_spans.get(i + 1).map_or(axis.until_micros, |(next, ..)| *next);
            let (x, to) = (axis.x(*from), axis.x(until));
            let tooltip = format!("{} leads shard {shard} in term {term} from {}", node_name(run, *node), span(*from));
            // Leave a one-pixel gap, so that a new term is visible even if the same node stays leader.
            svg += &rect(&class(*node), x, y + 2.5, (to - x - 1.0).max(1.0), SHARD_LANE - 5.0, &tooltip);
        }
        y += SHARD_LANE;
    }

    svg + "</svg>\n"
}

fn legend(run: &Run, nodes: impl Iterator<Item = u64>) -> String {
    let nodes: std::collections::BTreeSet<_> = nodes.collect();
    let mut svg = String::new();
    let mut x = END;
    for node in nodes.into_iter().take(12).rev() {
        let name = node_name(run, node);
        svg += &text(x, 26.0, "end", "tick", &name);
        x -= 7.3 * name.chars().count() as f64 + 15.0;
        svg += &rect(&class(node), x, 17.0, 10.0, 10.0, "");
        x -= 14.0;
    }
    svg
}

fn node_name(run: &Run, node: u64) -> String {
    let place = usize::try_from(node).ok().and_then(|node| node.checked_sub(1));
    place.and_then(|place| run.about.nodes.get(place)).cloned().unwrap_or_else(|| format!("node {node}"))
}

fn class(node: u64) -> String {
    format!("n{}", node.clamp(1, COLOURS))
}

fn lane(name: &str, y: f64, height: f64) -> String {
    text(LEFT - 10.0, y + height / 2.0 + 4.0, "end", "name", name) + &line("row", LEFT, y + height, END, y + height)
}

fn open(title: &str, height: f64) -> String {
    format!(r#"<svg viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">"#)
        + &text(16.0, 26.0, "start", "title", title)
}
