//! SVG geometry for the web UI's hash ring diagram and line charts.

use std::{f64::consts::TAU, ops::RangeInclusive};

use kv_core::types::{NodeId, ShardId};

/// Maximum number of shards that the web UI's hash ring diagram draws individually. With more shards, the diagram omits
/// the leaders, and colours each degree of the circle by the least healthy shard in that degree.
const ARCS_MAX: usize = 96;
const DEGREES: usize = 360;
/// Maximum number of data points in a line chart.
pub(super) const POINTS_MAX: usize = 60;

/// The health of a shard, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Healthy,
    Changing,
    Degraded,
    Unserved,
}

impl State {
    pub(super) const ALL: [Self; 4] = [Self::Healthy, Self::Changing, Self::Degraded, Self::Unserved];

    /// Returns the CSS class that sets this state's colour.
    pub(super) fn class(self) -> &'static str {
        ["ok", "busy", "warning", "critical"][self as usize]
    }

    pub(super) fn name(self) -> &'static str {
        ["healthy", "changing", "degraded", "no leader"][self as usize]
    }
}

/// A segment of the hash ring diagram. The ring has radius 100 and is centred on the origin.
#[derive(Debug, PartialEq)]
pub(super) struct RingSegment {
    /// The segment's start and end angles, as fractions of a full circle, clockwise from the top.
    turns: (f64, f64),
    pub(super) state: State,
    /// The shard that this segment of the hash ring diagram represents, and the shard's leader. `None` if there are too
    /// many shards to draw individually.
    pub(super) shard: Option<(ShardId, Option<NodeId>)>,
}

impl RingSegment {
    pub(super) fn new(arc: &RangeInclusive<u64>, state: State, shard: ShardId, leader: Option<NodeId>) -> Self {
        let turns = |position: u64| position as f64 / u64::MAX as f64;
        Self { turns: (turns(*arc.start()), turns(*arc.end())), state, shard: Some((shard, leader)) }
    }

    /// Returns the SVG path (the `d` attribute) of the segment's centre line. It consists of two halves, because a
    /// single SVG arc can't form a full circle.
    pub(super) fn path(&self, radius: f64) -> String {
        let (first, last) = self.turns;
        let gap = if self.shard.is_some() { ((last - first) / 8.0).min(0.0015) } else { 0.0 };
        let [from, middle, to] = [first + gap, first.midpoint(last), last - gap].map(|turns| point(turns, radius));
        format!("M{from}A{radius} {radius} 0 0 1 {middle}A{radius} {radius} 0 0 1 {to}")
    }

    /// Returns the coordinates of the segment's label, or `None` if the segment is too small for one.
    pub(super) fn label(&self, radius: f64) -> Option<String> {
        (self.turns.1 - self.turns.0 > 0.025).then(|| point(self.turns.0.midpoint(self.turns.1), radius))
    }
}

fn point(turns: f64, radius: f64) -> String {
    format!("{:.2} {:.2}", radius * (turns * TAU).sin(), -radius * (turns * TAU).cos())
}

/// Returns the ring segments to draw: one per shard, or merged by state if there are too many shards.
pub(super) fn ring(shards: Vec<RingSegment>) -> Vec<RingSegment> {
    if shards.len() <= ARCS_MAX {
        return shards;
    }
    let mut states = [State::Healthy; DEGREES];
    for shard in shards {
        let degree = |turns: f64| ((turns * DEGREES as f64) as usize).min(DEGREES - 1);
        (degree(shard.turns.0)..=degree(shard.turns.1)).for_each(|at| states[at] = states[at].max(shard.state));
    }
    let mut end = 0.0;
    let runs = states.chunk_by(|one, next| one == next).map(|run| {
        let first = end;
        end += run.len() as f64 / DEGREES as f64;
        RingSegment { turns: (first, end), state: run[0], shard: None }
    });
    runs.collect()
}

/// Returns the SVG `points` of a line chart in a 60 by 20 box, with zero at the bottom. The first value is drawn at the
/// right edge.
pub(super) fn curve(values: impl Iterator<Item = f64> + Clone) -> String {
    let most = values.clone().fold(f64::MIN_POSITIVE, f64::max);
    let points = values.zip((1..=POINTS_MAX).rev()).map(|(value, x)| format!("{x},{:.1} ", 19.0 - 18.0 * value / most));
    points.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bad_shard_of_thousands_shows() {
        let shards = (0..4_096).map(|shard: u64| {
            let state = if shard == 1_025 { State::Unserved } else { State::Healthy };
            RingSegment::new(&(shard << 52..=(shard << 52) + ((1 << 52) - 1)), state, ShardId(shard), None)
        });
        let pieces = ring(shards.collect());
        assert_eq!(
            Vec::from_iter(pieces.iter().map(|piece| piece.state)),
            [State::Healthy, State::Unserved, State::Healthy]
        );
        assert_eq!(pieces[1].turns, (0.25, 0.25 + 1.0 / 360.0));
    }
}
