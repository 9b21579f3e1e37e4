//! The network between nodes, and between clients and nodes. It decides the fate of each envelope.
//!
//! Fault model: an envelope is delayed, lost, delivered twice, or very late. If `ordered` is off, envelopes of one
//! connection overtake each other. Links are cut in one direction at a time (a two-way cut is two cuts), and cuts
//! overlap. Envelopes that are under way when a link is cut still arrive. A link may hold its envelopes back for a
//! while, as a congested one does. A real transport never sends a Raft message twice, so the duplicates here test more
//! than it needs. The sender hears of a loss with the plan's probability, since a dead connection may stay unnoticed.
//! [`crate::simulator::world::faults::bursts::links`] adds harder conditions.
//!
//! *Never produced here*: an envelope of which only a part arrives (all its messages share its fate;
//! [`crate::simulator::world::faults::deposed_leaders`] and a limit of length remove single messages); a link that is slower
//! for larger envelopes, or that refuses more than it can hold; a message that is altered on its way.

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

/// An end of a link: first the nodes (node 1 is end 0), then the clients.
pub type Endpoint = usize;

/// The fate of an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// It arrives at the first time, and once more at the second if there is one.
    Arrives(u64, Option<u64>),
    /// It is lost. The time is that at which the sender hears of it, if it does.
    Lost(Option<u64>),
}

/// All links between nodes and clients.
#[derive(Debug)]
pub struct Network {
    links: Links,
    rng: Rng,
    ends: usize,
    /// The number of cuts on the link from one end to another.
    cuts: Vec<u16>,
    /// Envelopes that are sent now on a link arrive after this time only.
    held_until: Vec<u64>,
    /// The additional delay of all envelopes from and to each end.
    delays: Vec<u64>,
    /// The positions of the nodes on a line, in microseconds of travel; empty if they are all in one site.
    positions: Vec<u64>,
    /// The longest message that each link carries.
    message_bytes_max: Vec<usize>,
    /// The time at which the last envelope of each link and lane arrives.
    last_arrival: Vec<[u64; LANES]>,
    /// The effects of bursts on messages.
    pub(crate) disturbances: Disturbances,
    disturbances_rng: Rng,
    /// Counts of envelopes and of their fates.
    pub counts: NetworkCounts,
}

/// Counts of envelopes and of their fates.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkCounts {
    /// Envelopes sent.
    pub sent: u64,
    /// Envelopes lost.
    pub lost: u64,
    /// Envelopes delivered twice.
    pub duplicated: u64,
    /// Envelopes delivered very late.
    pub late: u64,
}

/// Connections between two ends.
const LANES: usize = 3;

impl Network {
    /// A network of the plan, all links whole.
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

    /// Decides the fate of an envelope that is sent now.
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

    /// Whether a client's request or answer is delivered once more, and how much later.
    pub fn draw_duplicate_delay(&mut self) -> Option<u64> {
        self.disturbances.draw_duplicate_delay(&mut self.disturbances_rng)
    }

    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: Endpoint, to: Endpoint) {
        self.cuts[from * self.ends + to] += 1;
    }

    /// Cuts each of these links once.
    pub fn cut_all(&mut self, links: &[(Endpoint, Endpoint)]) {
        links.iter().for_each(|(from, to)| self.cut(*from, *to));
    }

    /// Cuts these links, and lets no sender hear of a loss from now on.
    pub fn cut_silently(&mut self, links: &[(Endpoint, Endpoint)]) {
        self.links.reported_percent = 0;
        self.cut_all(links);
    }

    /// Delays all later envelopes from and to an end by so much.
    pub fn delay(&mut self, end: Endpoint, micros: u64) {
        self.delays[end] = micros;
    }

    /// Gives each node a position on a line. An envelope between two nodes takes their distance longer, in microseconds.
    pub fn place_nodes(&mut self, positions: Vec<u64>) {
        self.positions = positions;
    }

    /// Lets these links lose all messages above a length.
    pub fn limit_length(&mut self, links: &[(Endpoint, Endpoint)], bytes_max: usize) {
        for (from, to) in links {
            self.message_bytes_max[from * self.ends + to] = bytes_max;
        }
    }

    /// Removes the messages that are too long for a link.
    pub fn drop_long(&self, from: Endpoint, to: Endpoint, messages: &mut Vec<PeerMessage>) {
        let bytes_max = self.message_bytes_max[from * self.ends + to];
        if bytes_max < usize::MAX {
            messages.retain(|message| message.estimated_bytes() <= bytes_max);
        }
    }

    /// Holds back all that is sent on a link until `until`; 0 ends that for later envelopes.
    pub fn hold(&mut self, from: Endpoint, to: Endpoint, until: u64) {
        self.held_until[from * self.ends + to] = until;
    }

    /// Removes one cut from a link; does nothing if all links were healed meanwhile.
    pub fn fix(&mut self, from: Endpoint, to: Endpoint) {
        let cuts = &mut self.cuts[from * self.ends + to];
        *cuts = cuts.saturating_sub(1);
    }

    /// Removes one cut from each of these links.
    pub fn fix_all(&mut self, links: &[(Endpoint, Endpoint)]) {
        links.iter().for_each(|(from, to)| self.fix(*from, *to));
    }

    /// Whether messages pass from one end to the other.
    #[must_use]
    pub fn is_open(&self, from: Endpoint, to: Endpoint) -> bool {
        self.cuts[from * self.ends + to] == 0
    }

    /// Fixes all links and ends losses, duplicates and delays.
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

    /// Draws a delay from an exponential distribution, limited to ten times its mean.
    fn jitter(&mut self) -> u64 {
        let mean = self.links.jitter_micros as f64;
        random::exponential(&mut self.rng, mean).min(10.0 * mean) as u64
    }
}

/// A connection as its receiver knows it: the two processes and the greeting.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) to_start: u64,
    pub(crate) from_start: u64,
    pub(crate) hello: Hello,
    /// The sender's introduction, with the start of its directory.
    pub(crate) introduction: Rc<Introduction>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::plan::Options;

    #[test]
    fn a_cut_is_one_way_and_cuts_overlap() {
        let mut network = Network::new(&Plan::draw(1, Options { light: true, ..Options::default() }));
        network.cut(0, 1);
        network.cut(0, 1);
        assert!(matches!(network.send(0, 0, 1, 0), Delivery::Lost(Some(_))));
        assert!(matches!(network.send(0, 1, 0, 0), Delivery::Arrives(_, None)));
        network.fix(0, 1);
        assert!(!network.is_open(0, 1));
        network.fix(0, 1);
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
