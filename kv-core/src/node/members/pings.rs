//! Measures the latency of this node's *partners*, the nodes with which it shares a shard, and notifies each of whether
//! it is slow.
//!
//! Slowness is detected by a node's partners, because a throttled process can't observe its own stalls. Every few
//! ticks, each node sends each partner a ping that says whether it considers the partner slow. The partner's event loop
//! responds with the duration of its last WAL sync. The round-trip time therefore includes both the partner's network
//! link and its wait for a CPU.
//!
//! A partner is only considered slow if it is slower than the other partners by a wide margin. No fixed threshold would
//! suit all hardware, and a narrow margin would blame a different node every minute. [`SlowNodeState`] acts on the
//! partners' votes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    peers::Peers,
    setting_sync::SettingSync,
    slowness::{SlowNodeState, SlowVotes},
};
use crate::{
    model::{
        cluster_settings::{Setting, zone_hash},
        types::{MapVersion, NodeId, Time},
    },
    node::environment::view::NodeView,
    turn::{
        Context,
        message::{PeerMessage, Ping, Pong, SlowReason},
        settings::Settings,
    },
};

/// The interval in ticks between pings to each node that shares a shard with this one.
const PING_TICKS: u64 = 3;
/// Number of ping responses over which a peer's median latencies are computed. This covers 4.5 seconds by default.
const SAMPLES: usize = 30;
/// A peer only counts as slow if its latency exceeds that of the other pinged peers by more than this factor.
const SLOW_FACTOR: u64 = 3;
/// Maximum age of a WAL sync whose duration still reflects the disk's current speed, in microseconds.
const SYNC_FRESH_MICROS: u64 = 1_000_000;

/// Latency measurements of this node's partners (the nodes with which it shares a shard), and their votes on whether
/// this node is slow.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    ticks: u64,
    partners: BTreeMap<NodeId, Partner>,
    /// The version of the shard map from which the set of partners was computed.
    map_version: Option<MapVersion>,
    /// The steady clock time at which this node's last WAL sync finished, and the sync's duration in microseconds.
    last_sync: (Time, u64),
    slowness: SlowNodeState,
}

#[derive(Debug, Default)]
struct Partner {
    /// The peer's most recent latency samples, oldest first.
    samples: VecDeque<Sample>,
    /// Whether the latest ping is still unanswered. Only the first response after each ping is sampled, because a node
    /// that resumes from a pause answers many pings in a burst.
    awaits_answer: bool,
    /// The last ping received from the peer, and the tick at which it arrived.
    last_ping: Option<(Ping, u64)>,
    /// Whether the peer is in a distant site. If so, its reports that this node responds slowly are ignored.
    is_distant: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    round_trip_micros: u64,
    /// The duration of the peer's last WAL sync in microseconds, or 0 if the peer had nothing to sync.
    sync_micros: u64,
}

impl Partner {
    fn round_trip_micros(&self) -> Option<u64> {
        self.median(|sample| Some(sample.round_trip_micros))
    }

    /// Returns the most recent third of the peer's round-trip time samples, in ascending order. These reveal a change
    /// in latency sooner than the median of all samples does.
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

    /// Returns the peer's median WAL sync duration in microseconds, or `None` if its disk was mostly idle. An idle disk
    /// isn't necessarily a fast one.
    fn sync_micros(&self) -> Option<u64> {
        self.median(|sample| Some(sample.sync_micros).filter(|micros| *micros > 0))
    }

    /// Returns the median of the values that `value_of` extracts from the samples. Returns `None` unless the sample
    /// window is full and more than half of the samples have a value.
    fn median(&self, value_of: impl Fn(&Sample) -> Option<u64>) -> Option<u64> {
        let mut values: Vec<u64> = self.samples.iter().filter_map(value_of).collect();
        values.sort_unstable();
        (self.samples.len() == SAMPLES && 2 * values.len() > SAMPLES).then(|| values[values.len() / 2])
    }
}

impl Pings {
    /// Returns the reason why this node is considered slow, or `None` if it isn't.
    pub(crate) fn slow_reason(&self) -> Option<SlowReason> {
        self.slowness.reason()
    }

    /// Returns the median round-trip time in microseconds to each pinged peer that has a full window of samples.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, u64)> {
        self.medians(Partner::round_trip_micros)
    }

    /// Returns the latest ping from each peer that shares a shard with this node and sent a ping recently.
    pub(crate) fn recent(&self) -> Vec<(NodeId, Ping)> {
        self.partners.iter().filter_map(|(node, partner)| Some((*node, partner.last_ping?.0))).collect()
    }

    /// Checks whether the WAL of `peer` is stalled, meaning that its last ping response reported a sync that took at
    /// least an election timeout.
    pub(crate) fn has_stalled_log(&self, peer: NodeId, settings: &Settings) -> bool {
        let last = self.partners.get(&peer).and_then(|partner| partner.samples.back());
        last.is_some_and(|sample| sample.sync_micros >= settings.election_ticks.saturating_mul(settings.tick_micros))
    }

    /// Records the event loop's CPU usage over the last second, in thousandths of a core.
    pub(crate) fn record_cpu_usage(&mut self, thousandths: u32) {
        self.slowness.record_cpu_usage(thousandths);
    }

    /// Records that a WAL sync just finished after `micros` microseconds.
    pub(crate) fn record_sync(&mut self, micros: u64, steady: Time) {
        self.last_sync = (steady, micros);
    }

    /// Discards the latency measurements of a peer that disconnected or became unresponsive, because the peer may come
    /// back as a different process.
    pub(crate) fn discard_measurements(&mut self, peer: NodeId) {
        self.partners.entry(peer).and_modify(|partner| *partner = Partner::default());
    }

    /// Records a peer's ping, which says whether the peer considers this node slow. Responds with this node's WAL sync
    /// duration.
    pub(crate) fn handle_ping(&mut self, from: NodeId, ping: Ping, cx: &mut Context<'_>) {
        if let Some(partner) = self.partners.get_mut(&from) {
            partner.last_ping = Some((ping, self.ticks));
        }

        // A stalled disk never completes a sync and would look idle, so the sync in progress counts too.
        let (ended, micros) = self.last_sync;
        let last_micros = if cx.steady.micros_since(ended) <= SYNC_FRESH_MICROS { micros } else { 0 };
        let running_micros = cx.outbox.batcher.whole_ticks_in_flight().saturating_mul(cx.settings.tick_micros);
        cx.send(from, PeerMessage::Pong(Pong { sent: ping.sent, sync_micros: last_micros.max(running_micros) }));
    }

    /// Records a latency sample from a peer's response to a ping.
    pub(crate) fn handle_pong(&mut self, from: NodeId, pong: Pong, steady: Time) {
        let Some(partner) = self.partners.get_mut(&from).filter(|partner| partner.awaits_answer) else { return };
        partner.awaits_answer = false;

        if partner.samples.len() == SAMPLES {
            partner.samples.pop_front();
        }
        let round_trip_micros = steady.micros_since(pong.sent);
        partner.samples.push_back(Sample { round_trip_micros, sync_micros: pong.sync_micros });
    }

    /// Every few ticks, re-evaluates whether this node is slow, and pings the nodes with which it shares a shard.
    /// Returns whether it did so on this tick.
    pub(crate) fn tick(&mut self, peers: &Peers, settings: &SettingSync, cx: &mut Context<'_>) -> bool {
        let view = NodeView::of(cx);
        self.ticks += 1;
        if !self.ticks.is_multiple_of(PING_TICKS) {
            return false;
        }

        self.follow_map(view);

        // Expire old votes. Otherwise a partner that stopped pinging would keep this node marked as slow forever.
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

    /// Tallies the peers that currently report this node as slow, by reason.
    fn count_slow_votes(&self, settings: &SettingSync, view: NodeView<'_>) -> SlowVotes {
        let last_pings = self.partners.values().filter_map(|partner| partner.last_ping).map(|(ping, _)| ping);
        let near = self.partners.values().filter(|partner| !partner.is_distant);
        let delay = near.filter(|partner| partner.reports_slow(SlowReason::Delay)).count();

        // Ignore delay votes in the leader zone. The operator wants the leaders near the clients, no matter how far
        // that is from the other zones.
        let leader_zone = settings.of_cluster().get(Setting::LeaderZone);
        let is_in_leader_zone = leader_zone.is_some_and(|zone| zone == zone_hash(view.map.map().zone_of(view.node)));

        SlowVotes {
            partners: self.partners.len(),
            disk: self.partners.values().filter(|partner| partner.reports_slow(SlowReason::Disk)).count(),
            delay: if is_in_leader_zone { 0 } else { delay },
            has_ineligible_partner: last_pings.clone().any(|ping| ping.is_ineligible),
        }
    }

    /// Marks the peers that are so far away that distance alone explains why this node looks slow to them.
    ///
    /// A slow link or CPU on this node would delay its round trips to all peers. So if one peer's round trip is much
    /// longer than the nearest peer's, the cause is the distance between two sites, and this node is not at fault.
    fn find_distant_partners(&mut self, margin_micros: u64) {
        let has_all_samples = self.partners.values().all(|partner| partner.samples.len() == SAMPLES);
        let recent = self.partners.values().map(Partner::recent_round_trips);
        let nearest = recent.filter_map(|micros| micros.get(micros.len() / 2).copied()).min().unwrap_or(u64::MAX);

        for partner in self.partners.values_mut() {
            // Use the shortest round trip, because distance delays every round trip, whereas CPU starvation only delays
            // some.
            let shortest = partner.recent_round_trips().first().copied().unwrap_or(0);
            // Keep a distant partner marked as such while the nearby partner is restarting.
            let stays_distant = partner.is_distant && !has_all_samples;
            partner.is_distant = stays_distant || is_much_longer(shortest, nearest, margin_micros);
        }
    }

    /// Periodically syncs an empty WAL block while the disk of this node or of a pinged peer is considered slow. An
    /// idle cluster would otherwise have no syncs to compare, and the slow disk would appear to have recovered.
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

        // Divide the disk space that is available for delayed messages evenly, because any partner may lead one of this
        // node's shards, as may the node itself.
        let timer_bytes = cx.pressure.disk.bytes_for_timers() / (self.partners.len() as u64 + 1);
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

/// Checks whether the latency of `node` in `times` is an outlier: more than `SLOW_FACTOR` times the lower median of the
/// other nodes' latencies, and more than `margin_micros` above that median.
fn is_outlier(node: NodeId, times: &[(NodeId, u64)], margin_micros: u64) -> bool {
    // Almost all calls return here, which avoids the sort in a large cluster.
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
