//! Measures this node's *partners*, the nodes with which it shares a shard, and tells each whether it is slow.
//!
//! Partners judge a node, because a process that is throttled misses its own stalls. Every few ticks each node sends
//! each partner a ping with its verdict. The partner's turn answers with the time of its last sync. So a round trip
//! includes the partner's link and its wait for a CPU.
//!
//! A verdict compares one partner with the others, and demands a wide margin. A fixed limit would fit no two kinds of
//! hardware, and a narrow margin would blame a different node every minute. [`SlowNodeState`] acts on the verdicts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    peers::Peers,
    setting_sync::SettingSync,
    slowness::{SlowNodeState, SlowVotes},
};
use crate::{
    model::{
        cluster_settings::{Setting, zone_hash},
        level::Level,
        types::{MapVersion, NodeId, Time},
    },
    node::environment::view::NodeView,
    turn::{
        Context,
        message::{PeerMessage, Ping, Pong, SlowReason},
        settings::Settings,
    },
};

/// Ticks between two pings.
const PING_TICKS: u64 = 3;
/// A verdict takes the medians of so many answers: those of four and a half seconds.
const SAMPLES: usize = 30;
/// A slow partner takes more than so many times as long as the others.
const SLOW_FACTOR: u64 = 3;
/// A sync that has ended longer ago says nothing about the disk.
const SYNC_FRESH_MICROS: u64 = 1_000_000;

/// The measurements of the partners, and their verdicts on this node.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    ticks: u64,
    partners: BTreeMap<NodeId, Partner>,
    /// The map from which the partners were taken.
    map_version: Option<MapVersion>,
    /// The end of this node's last sync on the steady clock, and its length.
    last_sync: (Time, u64),
    slowness: SlowNodeState,
}

#[derive(Debug, Default)]
struct Partner {
    /// The oldest first.
    samples: VecDeque<Sample>,
    /// Only the first answer after each ping counts. A node that wakes from a pause answers many pings at once.
    awaits_answer: bool,
    /// Its last ping, and the tick at which that came.
    last_ping: Option<(Ping, u64)>,
    /// It is in another site, so its verdicts on this node's delay don't count.
    is_distant: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    round_trip_micros: u64,
    /// 0 if the partner had nothing to sync.
    sync_micros: u64,
}

impl Partner {
    fn round_trip_micros(&self) -> Option<u64> {
        self.median(|sample| Some(sample.round_trip_micros))
    }

    /// The newest round trips, sorted by their length. They show a change before the partner's median does.
    fn recent_round_trips(&self) -> Vec<u64> {
        let recent = self.samples.iter().rev().take(SAMPLES / 3);
        let mut micros: Vec<u64> = recent.map(|sample| sample.round_trip_micros).collect();
        micros.sort_unstable();
        micros
    }

    fn is_healthy(&self) -> bool {
        self.last_ping.is_some_and(|(ping, _)| ping.is_healthy())
    }

    fn reports_slow(&self, reason: SlowReason) -> bool {
        self.last_ping.is_some_and(|(ping, _)| ping.slow_reason == Some(reason))
    }

    /// An idle disk is not a fast one, so it has no median.
    fn sync_micros(&self) -> Option<u64> {
        self.median(|sample| Some(sample.sync_micros).filter(|micros| *micros > 0))
    }

    /// The median of a figure, if all samples are there, and most of them have it.
    fn median(&self, figure: impl Fn(&Sample) -> Option<u64>) -> Option<u64> {
        let mut values: Vec<u64> = self.samples.iter().filter_map(figure).collect();
        values.sort_unstable();
        (self.samples.len() == SAMPLES && 2 * values.len() > SAMPLES).then(|| values[values.len() / 2])
    }
}

impl Pings {
    /// The reason for which this node is slow, if it is.
    pub(crate) fn slow_reason(&self) -> Option<SlowReason> {
        self.slowness.reason()
    }

    /// The median round trip to each partner that has answered for a few seconds, in microseconds.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, u64)> {
        self.medians(Partner::round_trip_micros)
    }

    /// The last ping of each partner that has lately sent one.
    pub(crate) fn recent(&self) -> Vec<(NodeId, Ping)> {
        self.partners.iter().filter_map(|(node, partner)| Some((*node, partner.last_ping?.0))).collect()
    }

    /// Whether a partner's last answer told of a sync that takes an election timeout.
    pub(crate) fn has_stalled_log(&self, peer: NodeId, settings: &Settings) -> bool {
        let last = self.partners.get(&peer).and_then(|partner| partner.samples.back());
        last.is_some_and(|sample| sample.sync_micros >= settings.election_ticks.saturating_mul(settings.tick_micros))
    }

    /// Notes the share of a core that the node's loop used in the last second.
    pub(crate) fn record_cpu_usage(&mut self, thousandths: u32) {
        self.slowness.record_cpu_usage(thousandths);
    }

    /// Notes a sync of the log that has just ended.
    pub(crate) fn record_sync(&mut self, micros: u64, steady: Time) {
        self.last_sync = (steady, micros);
    }

    /// Forgets a partner that is gone or silent. It may come back as another process.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.partners.entry(peer).and_modify(|partner| *partner = Partner::default());
    }

    /// Takes a partner's verdict, and answers it.
    pub(crate) fn handle_ping(&mut self, from: NodeId, ping: Ping, cx: &mut Context<'_>) {
        if let Some(partner) = self.partners.get_mut(&from) {
            partner.last_ping = Some((ping, self.ticks));
        }

        // A stalled disk ends no sync, and would look idle. So the sync that is running counts too.
        let (ended, micros) = self.last_sync;
        let last_micros = if cx.steady.micros_since(ended) <= SYNC_FRESH_MICROS { micros } else { 0 };
        let running_micros = cx.outbox.batcher.whole_ticks_in_flight().saturating_mul(cx.settings.tick_micros);
        cx.send(from, PeerMessage::Pong(Pong { sent: ping.sent, sync_micros: last_micros.max(running_micros) }));
    }

    /// Takes a partner's answer.
    pub(crate) fn handle_pong(&mut self, from: NodeId, pong: Pong, steady: Time) {
        let Some(partner) = self.partners.get_mut(&from).filter(|partner| partner.awaits_answer) else { return };
        partner.awaits_answer = false;

        if partner.samples.len() == SAMPLES {
            partner.samples.pop_front();
        }
        let round_trip_micros = steady.micros_since(pong.sent);
        partner.samples.push_back(Sample { round_trip_micros, sync_micros: pong.sync_micros });
    }

    /// Every few ticks: decides whether this node is slow, and pings its partners. Returns whether it did.
    pub(crate) fn tick(&mut self, peers: &Peers, settings: &SettingSync, cx: &mut Context<'_>) -> bool {
        let view = NodeView::of(cx);
        self.ticks += 1;
        if !self.ticks.is_multiple_of(PING_TICKS) || view.level() < Level::SLOW_NODES {
            return false;
        }

        self.follow_map(view);

        // A verdict expires, or a partner that has stopped pinging would keep this node slow for ever.
        for partner in self.partners.values_mut() {
            partner.last_ping.take_if(|(_, came)| self.ticks - *came > view.settings.election_ticks);
        }

        let margin_micros = settings.value(Setting::SlowMs).saturating_mul(1_000);
        if margin_micros == 0 {
            self.slowness.reset();
        } else {
            if self.partners.values().any(|partner| partner.reports_slow(SlowReason::Delay)) {
                self.find_distant_partners(margin_micros);
            }
            self.slowness.update(self.count_slow_votes(settings, view), cx.steady);
            self.probe_disk(margin_micros, cx);
        }

        self.send_pings(margin_micros, peers, cx);
        true
    }

    fn follow_map(&mut self, view: NodeView<'_>) {
        let map = view.map.map();
        if self.map_version.replace(map.version) == Some(map.version) {
            return;
        }

        let shared = map.shards.iter().filter(|row| row.replica_on(view.node).is_some());
        let nodes = shared.flat_map(|row| &row.replicas).map(|place| place.node);
        let partners: BTreeSet<NodeId> = nodes.filter(|node| *node != view.node).collect();

        self.partners.retain(|node, _| partners.contains(node));
        for node in partners {
            self.partners.entry(node).or_default();
        }
    }

    /// Counts the partners' verdicts on this node.
    fn count_slow_votes(&self, settings: &SettingSync, view: NodeView<'_>) -> SlowVotes {
        let told = self.partners.values().filter_map(|partner| partner.last_ping).map(|(ping, _)| ping);
        let near = self.partners.values().filter(|partner| !partner.is_distant);
        let delay = near.filter(|partner| partner.reports_slow(SlowReason::Delay)).count();

        // The operator wants the leaders near the clients, however far that is from the other zones.
        let leader_zone = settings.of_cluster().get(Setting::LeaderZone);
        let is_in_leader_zone = leader_zone.is_some_and(|zone| zone == zone_hash(view.map.map().zone_of(view.node)));

        SlowVotes {
            partners: self.partners.len(),
            disk: self.partners.values().filter(|partner| partner.reports_slow(SlowReason::Disk)).count(),
            delay: if is_in_leader_zone { 0 } else { delay },
            has_ineligible_partner: told.clone().any(|ping| ping.is_ineligible),
        }
    }

    /// Finds the partners that call this node's answers late only because they are far away.
    ///
    /// A slow link or CPU delays all of a node's round trips. If one is much shorter than that to the partner, the delay
    /// lies between two sites, and the partner is no better off.
    fn find_distant_partners(&mut self, margin_micros: u64) {
        let has_all_samples = self.partners.values().all(|partner| partner.samples.len() == SAMPLES);
        let recent = self.partners.values().map(Partner::recent_round_trips);
        let nearest = recent.filter_map(|micros| micros.get(micros.len() / 2).copied()).min().unwrap_or(u64::MAX);

        for partner in self.partners.values_mut() {
            // Distance delays every round trip, whereas a lack of CPU time spares some.
            let shortest = partner.recent_round_trips().first().copied().unwrap_or(0);
            // A site stays distant while the near partner restarts.
            let stays_distant = partner.is_distant && !has_all_samples;
            partner.is_distant = stays_distant || is_much_longer(shortest, nearest, margin_micros);
        }
    }

    /// Syncs an empty block now and then while this node's disk or a partner's counts as slow. In an idle cluster there
    /// would be no syncs to compare, and the disk would seem to have recovered.
    fn probe_disk(&self, margin_micros: u64, cx: &mut Context<'_>) {
        let (ended, _) = self.last_sync;
        if cx.steady.micros_since(ended) < SYNC_FRESH_MICROS / 2 || !cx.outbox.batcher.is_idle() {
            return;
        }

        let has_slow_partner = self.partners.values().any(|partner| {
            partner.last_ping.is_some_and(|(ping, _)| ping.is_ineligible) && partner.sync_micros() > Some(margin_micros)
        });
        if (has_slow_partner || self.slow_reason() == Some(SlowReason::Disk)) && !cx.pressure.is_degraded() {
            cx.outbox.batcher.push(Vec::new());
        }
    }

    fn send_pings(&mut self, margin_micros: u64, peers: &Peers, cx: &mut Context<'_>) {
        let syncs = self.medians(Partner::sync_micros);
        let round_trips = self.medians(Partner::round_trip_micros);
        let is_ineligible = cx.pressure.is_degraded() || self.slowness.reason().is_some();
        let takes_entries = !cx.pressure.must_transfer_immediately() && !cx.pressure.is_log_full();

        // Each partner may lead a shard of this node, and so may the node itself.
        let share_bytes = cx.pressure.disk.bytes_for_timers() / (self.partners.len() as u64 + 1);
        let timer_bytes = (cx.settings.level >= Level::FAIR_EXPIRY).then_some(share_bytes);
        let unhealthy = self.partners.values().filter(|partner| !partner.is_healthy()).count();

        for (node, partner) in self.partners.iter_mut().filter(|(node, _)| peers.is_connected(**node)) {
            let slow_reason = match margin_micros {
                0 => None,
                _ if is_outlier(*node, &syncs, margin_micros) => Some(SlowReason::Disk),
                _ if is_outlier(*node, &round_trips, margin_micros) => Some(SlowReason::Delay),
                _ => None,
            };
            let has_healthy_partners = unhealthy == usize::from(!partner.is_healthy());

            partner.awaits_answer = true;
            cx.send(
                *node,
                PeerMessage::Ping(Ping {
                    sent: cx.steady,
                    slow_reason,
                    is_ineligible,
                    timer_bytes,
                    has_healthy_partners,
                    takes_entries,
                }),
            );
        }
    }

    fn medians(&self, median: impl Fn(&Partner) -> Option<u64>) -> Vec<(NodeId, u64)> {
        self.partners.iter().filter_map(|(node, partner)| Some((*node, median(partner)?))).collect()
    }
}

/// Whether a node's time exceeds the lower median of the other nodes' both threefold and by the margin.
fn is_outlier(node: NodeId, times: &[(NodeId, u64)], margin_micros: u64) -> bool {
    // Nearly all times end here, which spares a large cluster the sorting.
    let Some(&(_, own)) = times.iter().find(|(of, micros)| *of == node && *micros > margin_micros) else {
        return false;
    };

    let mut others: Vec<u64> = times.iter().filter(|(of, _)| *of != node).map(|(_, micros)| *micros).collect();
    others.sort_unstable();
    let Some(&usual) = others.get(others.len().saturating_sub(1) / 2) else { return false };
    is_much_longer(own, usual, margin_micros)
}

fn is_much_longer(own: u64, usual: u64, margin_micros: u64) -> bool {
    own > usual.saturating_mul(SLOW_FACTOR) && own > usual.saturating_add(margin_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outlier_needs_both_margins_and_another_partner() {
        for (times, expected) in [
            (&[100_000, 1_000][..], true),
            (&[100_000, 40_000], false),
            (&[10_500, 1_000], false),
            (&[100_000], false),
            (&[100_000, 90_000, 1_000], true),
            (&[100_000, 90_000, 80_000, 1_000], false),
            (&[u64::MAX, u64::MAX], false),
        ] {
            let of_nodes: Vec<_> = (1..).map(NodeId).zip(times.iter().copied()).collect();
            assert_eq!(is_outlier(NodeId(1), &of_nodes, 10_000), expected, "{times:?}");
        }
    }

    #[test]
    fn a_disk_that_is_mostly_idle_has_no_median() {
        let partner = |busy: usize| {
            let sample = |at| Sample { round_trip_micros: 300, sync_micros: if at < busy { 20_000 } else { 0 } };
            Partner { samples: (0..SAMPLES).map(sample).collect(), ..Partner::default() }
        };
        assert_eq!(partner(15).sync_micros(), None);
        assert_eq!(partner(16).sync_micros(), Some(20_000));
    }

    #[test]
    fn a_burst_of_answers_is_one_sample() {
        let mut pings = Pings::default();
        pings.partners.insert(NodeId(2), Partner { awaits_answer: true, ..Partner::default() });
        for sent in 0..40 {
            pings.handle_pong(NodeId(2), Pong { sent: Time(sent), sync_micros: 0 }, Time(5_000_000));
        }
        assert_eq!(pings.partners[&NodeId(2)].samples.len(), 1);
    }
}
