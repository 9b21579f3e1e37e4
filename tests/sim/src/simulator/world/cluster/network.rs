//! The simulated network between nodes, and between clients and nodes. It decides whether and when each envelope (a
//! batch of messages sent together) is delivered.
//!
//! Fault model: an envelope can be delayed, lost, duplicated or delivered very late. If `ordered` is off, envelopes on
//! the same connection can be reordered. Links are cut one direction at a time (a two-way cut is two cuts), and cuts
//! can overlap. Envelopes that are in flight when a link is cut still arrive. A link may hold back its envelopes for a
//! while, as a congested link does. A real transport never sends a Raft message twice, so the duplicates test more than
//! it requires. The sender is notified of a loss only with a probability set by the plan, since a dead connection can
//! go unnoticed. [`crate::simulator::world::faults::bursts::links`] adds harsher conditions.
//!
//! *Never produced here*: a partially delivered envelope (its messages are delivered or lost together, although
//! [`crate::simulator::world::faults::deposed_leaders`] and size limits drop individual messages); a link that is
//! slower for larger envelopes, or that rejects envelopes when it is full; a message that is altered in transit.

use std::rc::Rc;

use fastrand::Rng;
use kv_core::{
    identity::{Hello, Introduction},
    message::PeerMessage,
};

use super::disturbances::{DisturbanceEffect, Disturbances};
use crate::simulator::{
    plan::{Links, Plan},
    world::random,
};

/// The index of a network endpoint. Nodes come first (node 1 is endpoint 0), followed by the clients.
pub type Endpoint = usize;

/// The simulated network's decision on whether and when an envelope of messages is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The message batch is delivered. Holds its arrival time and, if it is duplicated, the duplicate's arrival time.
    Arrives(u64, Option<u64>),
    /// The message batch is lost. Holds the time at which the sender is notified of the loss, or `None` if the sender
    /// is never notified.
    Lost(Option<u64>),
}

/// The simulated network, with the state of every link between nodes and clients.
#[derive(Debug)]
pub struct Network {
    links: Links,
    rng: Rng,
    ends: usize,
    /// For each directed link, the number of active faults that have cut it. A link delivers messages only if this
    /// count is 0.
    cuts: Vec<u16>,
    /// For each link, the earliest time at which newly sent envelopes can arrive.
    held_until: Vec<u64>,
    /// For each endpoint, the extra delay of all envelopes to and from it, in microseconds.
    delays: Vec<u64>,
    /// The position of each node on a line, where distance is one-way latency in microseconds. Empty if all nodes are
    /// at the same site.
    positions: Vec<u64>,
    /// Maximum message size that each link carries, in bytes.
    message_bytes_max: Vec<usize>,
    /// Arrival time of the last envelope on each link and lane, used to preserve ordering.
    last_arrival: Vec<[u64; LANES]>,
    /// The message disturbances that fault bursts are currently causing.
    pub(crate) disturbances: Disturbances,
    disturbances_rng: Rng,
    /// Counts of the envelopes that the network sent, lost, duplicated and delivered late.
    pub counts: NetworkCounts,
}

/// Counts of the envelopes (message batches) sent over the simulated network, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkCounts {
    /// Total number of envelopes sent.
    pub sent: u64,
    /// Number of envelopes that were lost.
    pub lost: u64,
    /// Number of envelopes that were delivered twice.
    pub duplicated: u64,
    /// Number of extra delays applied to envelopes: random late deliveries, held links and injected disturbances.
    pub late: u64,
}

/// Number of parallel connections (lanes) between two endpoints.
const LANES: usize = 3;

impl Network {
    /// Creates the network for `plan`, with all links open.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let ends = (plan.machines() + plan.workload.clients) as usize;
        Self {
            links: plan.links,
            rng: plan.stream("network"),
            ends,
            cuts: vec![0; ends * ends],
            held_until: vec![0; ends * ends],
            delays: vec![0; ends],
            positions: Vec::new(),
            message_bytes_max: vec![usize::MAX; ends * ends],
            last_arrival: vec![[0; LANES]; ends * ends],
            disturbances: Disturbances::default(),
            disturbances_rng: plan.stream("weather"),
            counts: NetworkCounts::default(),
        }
    }

    /// Decides whether and when an envelope sent at `now` is delivered.
    pub fn send(&mut self, now: u64, from: Endpoint, to: Endpoint, lane: usize) -> Delivery {
        self.counts.sent += 1;
        let link = from * self.ends + to;
        let turn = self.disturbances.draw_effect(&mut self.disturbances_rng);
        let lost = self.cuts[link] > 0
            || self.chance(self.links.drop_ppm)
            || matches!(turn, DisturbanceEffect::Lost | DisturbanceEffect::Corrupted);
        if lost {
            self.counts.lost += 1;
            let reported = self.rng.u32(..100) < self.links.reported_percent || turn == DisturbanceEffect::Corrupted;
            return Delivery::Lost(reported.then(|| now + 2 * self.links.delay_micros_min + self.jitter()));
        }

        let mut at = now + self.links.delay_micros_min + self.jitter() + self.delays[from].max(self.delays[to]);
        if let (Some(sender), Some(receiver)) = (self.positions.get(from), self.positions.get(to)) {
            at += sender.abs_diff(*receiver);
        }
        if self.chance(self.links.late_ppm) {
            self.counts.late += 1;
            at += self.rng.u64(..=self.links.late_micros_max);
        }
        if self.held_until[link] > at {
            self.counts.late += 1;
            at = self.held_until[link] + self.jitter();
        }
        if let DisturbanceEffect::Delayed(micros) = turn {
            self.counts.late += 1;
            at += micros;
        } else if self.links.ordered {
            let last = &mut self.last_arrival[link][lane];
            at = at.max(*last);
            *last = at;
        }

        let mut again = None;
        if self.chance(self.links.duplicate_ppm) {
            self.counts.duplicated += 1;
            again = Some(at + self.jitter());
        }
        if let Some(later) = self.disturbances.draw_duplicate_delay(&mut self.disturbances_rng) {
            self.counts.duplicated += 1;
            again = Some(at + later);
        }
        Delivery::Arrives(at, again)
    }

    /// Randomly decides whether to duplicate a client's request or response. If so, returns the duplicate's extra delay
    /// in microseconds.
    pub fn draw_duplicate_delay(&mut self) -> Option<u64> {
        self.disturbances.draw_duplicate_delay(&mut self.disturbances_rng)
    }

    /// Cuts the link from `from` to `to`, in that direction only.
    pub fn cut(&mut self, from: Endpoint, to: Endpoint) {
        self.cuts[from * self.ends + to] += 1;
    }

    /// Cuts each of the given directed links. Cuts are counted, so a link stays down until each cut is undone.
    pub fn cut_all(&mut self, links: &[(Endpoint, Endpoint)]) {
        links.iter().for_each(|(from, to)| self.cut(*from, *to));
    }

    /// Cuts the given network links. From now on, senders are not notified of lost messages on any link.
    pub fn cut_silently(&mut self, links: &[(Endpoint, Endpoint)]) {
        self.links.reported_percent = 0;
        self.cut_all(links);
    }

    /// Delays all later envelopes to and from `end` by an extra `micros` microseconds.
    pub fn delay(&mut self, end: Endpoint, micros: u64) {
        self.delays[end] = micros;
    }

    /// Places each node at a position on a line. The distance between two nodes is added to the latency of their
    /// envelopes, in microseconds.
    pub fn place_nodes(&mut self, positions: Vec<u64>) {
        self.positions = positions;
    }

    /// Makes the given links drop all messages larger than `bytes_max`.
    pub fn limit_length(&mut self, links: &[(Endpoint, Endpoint)], bytes_max: usize) {
        for (from, to) in links {
            self.message_bytes_max[from * self.ends + to] = bytes_max;
        }
    }

    /// Removes the messages that exceed the size limit of the link from `from` to `to`.
    pub fn drop_oversized(&self, from: Endpoint, to: Endpoint, messages: &mut Vec<PeerMessage>) {
        let bytes_max = self.message_bytes_max[from * self.ends + to];
        if bytes_max < usize::MAX {
            messages.retain(|message| message.estimated_bytes() <= bytes_max);
        }
    }

    /// Holds back everything sent on a link until the time `until`. Passing 0 lifts the hold for later envelopes.
    pub fn hold(&mut self, from: Endpoint, to: Endpoint, until: u64) {
        self.held_until[from * self.ends + to] = until;
    }

    /// Undoes one cut of the link from `from` to `to`. The link stays down if other faults have also cut it. Does
    /// nothing if the network was healed in the meantime.
    pub fn uncut(&mut self, from: Endpoint, to: Endpoint) {
        let cuts = &mut self.cuts[from * self.ends + to];
        *cuts = cuts.saturating_sub(1);
    }

    /// Undoes one cut of each of the given directed links. A link stays down if other faults have also cut it.
    pub fn uncut_all(&mut self, links: &[(Endpoint, Endpoint)]) {
        links.iter().for_each(|(from, to)| self.uncut(*from, *to));
    }

    /// Checks whether the link from `from` to `to` is open, meaning that no active fault has cut it.
    #[must_use]
    pub fn is_open(&self, from: Endpoint, to: Endpoint) -> bool {
        self.cuts[from * self.ends + to] == 0
    }

    /// Restores all links and stops all injected losses, duplicates and delays.
    pub fn heal(&mut self) {
        self.cuts.fill(0);
        self.held_until.fill(0);
        self.delays.fill(0);
        self.positions.clear();
        self.message_bytes_max.fill(usize::MAX);
        self.links.drop_ppm = 0;
        self.links.duplicate_ppm = 0;
        self.links.late_ppm = 0;
        self.disturbances = Disturbances::default();
    }

    fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.rng.u32(..1_000_000) < ppm
    }

    /// Returns a random delay from an exponential distribution, capped at ten times its mean.
    fn jitter(&mut self) -> u64 {
        let mean = self.links.jitter_micros as f64;
        random::exponential(&mut self.rng, mean).min(10.0 * mean) as u64
    }
}

/// The receiver's view of a simulated peer connection. Holds the sender's handshake. Also identifies the process at
/// each end, by the number of its start on its machine.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) to_start: u64,
    pub(crate) from_start: u64,
    pub(crate) hello: Hello,
    /// The startup history that the sender included in its handshake, which lets the receiver detect a stale copy of
    /// the sender's data directory.
    pub(crate) introduction: Rc<Introduction>,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::simulator::plan::Options;

    #[test]
    fn a_cut_is_one_way_and_cuts_overlap() {
        let mut network = Network::new(&Plan::draw(1, Options { light: true, ..Options::default() }));
        network.cut(0, 1);
        network.cut(0, 1);
        assert_matches!(network.send(0, 0, 1, 0), Delivery::Lost(Some(_)));
        assert_matches!(network.send(0, 1, 0, 0), Delivery::Arrives(_, None));
        network.uncut(0, 1);
        assert!(!network.is_open(0, 1));
        network.uncut(0, 1);
        assert!(network.is_open(0, 1));
    }

    #[test]
    fn a_connection_keeps_its_order_where_the_plan_says_so() {
        let mut network = Network::new(&Plan::draw(1, Options { light: true, ..Options::default() }));
        let mut last = 0;
        for now in 0..1_000 {
            let Delivery::Arrives(at, None) = network.send(now, 0, 1, 0) else { panic!("lost without a fault") };
            assert!(at >= last);
            last = at;
        }
    }
}
