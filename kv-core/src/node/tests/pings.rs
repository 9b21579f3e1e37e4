//! Tests a peer that sends false data in its pings and ping responses.
//!
//! The fuzzer's nodes stay at the first cluster level, where they don't measure their peers. In these tests, the false
//! data reaches the medians and the slow node detection.

use super::*;
use crate::turn::message::{Ping, Pong, SlowReason};

const LIAR: NodeId = NodeId(3);
/// Number of ticks for which a node must send false ping data to replace all the samples from which its peers compute
/// median latencies.
const LYING_TICKS: u64 = 120;

/// Runs one tick in which the `LIAR` node's pings are replaced with `ping`, and its ping responses with `pong`.
fn tick_with_lies(cluster: &mut Cluster, ping: Ping, pong: Pong) {
    cluster.run_ticks(1);

    while !cluster.hooks.delayed.is_empty() {
        for (to, mut input) in std::mem::take(&mut cluster.hooks.delayed) {
            match &mut input {
                Input::Peer { from: LIAR, message: PeerMessage::Ping(told) } => *told = ping,
                Input::Peer { from: LIAR, message: PeerMessage::Pong(told) } => *told = pong,
                _ => {}
            }
            cluster.push_input(to, input);
        }
        cluster.settle();
    }
}

#[test]
fn extreme_times_and_slow_votes_of_one_partner_make_no_other_node_slow() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    cluster.raise_level();
    cluster.delay(|_, message| matches!(message, PeerMessage::Ping(_) | PeerMessage::Pong(_)));

    for (sent, sync_micros, reason, is_ineligible) in [
        (Time(u64::MAX), u64::MAX, SlowReason::Disk, false),
        (Time(u64::MAX), 1, SlowReason::Delay, false),
        (Time(0), u64::MAX, SlowReason::Delay, true),
        (Time(0), 0, SlowReason::Disk, true),
    ] {
        let ping = Ping {
            sent,
            slow_reason: Some(reason),
            is_ineligible,
            timer_bytes: sync_micros,
            has_healthy_partners: true,
            takes_entries: true,
        };
        let pong = Pong { sent, sync_micros };
        for _ in 0..LYING_TICKS {
            tick_with_lies(&mut cluster, ping, pong);
        }

        for honest in [NodeId(1), NodeId(2)] {
            let status = cluster.nodes[&honest].status();
            assert_eq!(status.slow, None, "node {honest} after {ping:?} and {pong:?}");

            // The false values were accepted: a response with a future timestamp took no time, and one with timestamp
            // zero took seconds.
            let (_, micros) = status.round_trips.into_iter().find(|(partner, _)| *partner == LIAR).unwrap();
            assert_eq!(micros > 1_000_000, sent == Time(0), "{micros} microseconds after {pong:?}");
        }
    }
}

#[test]
fn a_partner_that_reports_a_hung_disk_adds_no_fault_tolerance() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    cluster.raise_level();
    cluster.delay(|_, message| matches!(message, PeerMessage::Pong(_)));
    let ping = Ping {
        sent: Time(0),
        slow_reason: None,
        is_ineligible: false,
        timer_bytes: u64::MAX,
        has_healthy_partners: true,
        takes_entries: true,
    };

    for (sync_micros, node_failures) in [(1_000, 1), (5_000_000, 0), (1_000, 1)] {
        for _ in 0..6 {
            tick_with_lies(&mut cluster, ping, Pong { sent: Time(0), sync_micros });
        }
        assert_eq!(cluster.nodes[&NodeId(1)].tolerance().node_failures, node_failures, "{sync_micros} us");
    }
}
