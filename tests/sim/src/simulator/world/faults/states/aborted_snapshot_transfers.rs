//! Snapshot transfers that are aborted permanently. The receiving node is partitioned, with a nearly full disk, for
//! long enough that it abandons the transfer and deletes the files that it received.
//!
//! A receiver keeps the files from an interrupted transfer for the next transfer, which starts as soon as there is a
//! leader. It deletes them only after a timeout that is longer than any other fault lasts.
//!
//! *Never produced*: this fault if it would last beyond the end of the run's fault phase.

use crate::simulator::world::{Event, World, faults::injector::Fix};

/// Interval between checks for a snapshot transfer to interrupt, in microseconds.
const POLL_MICROS: u64 = 100_000;
/// Number of ticks for which the receiver of a Raft snapshot is partitioned. This is the timeout after which the
/// receiver abandons the transfer, plus a margin for slow clocks.
const SILENCE_TICKS: u64 = 480;

impl World {
    /// Schedules the next check for a snapshot transfer to interrupt, if the plan calls for more interruptions.
    pub(crate) fn schedule_stream_cut(&mut self) {
        if self.counts.streams_cut < self.plan.streams_cut {
            self.queue.push(self.now + POLL_MICROS, Event::StreamCut);
        }
    }

    pub(crate) fn cut_a_stream(&mut self) {
        let silence_micros = SILENCE_TICKS * self.plan.settings.tick_micros;
        if self.quiet || self.now + silence_micros > self.plan.faults_micros {
            return;
        }
        let Some(node) = self.find_stream_receiver() else { return self.schedule_stream_cut() };
        let links = self.peer_links_of(node);
        self.network.cut_all(&links);
        self.machines[node].bound_free_bytes(Some(self.plan.settings.disk_reserve_bytes / 2));
        self.counts.streams_cut += 1;
        self.trace.mark(self.now, Some(node), || "its stream is cut, and its disk nearly full".to_owned());
        self.schedule_fix(silence_micros, Fix::Links(links));
        self.schedule_fix(silence_micros, Fix::DiskFull(node));
        self.schedule_stream_cut();
    }

    /// Finds a responsive node that is receiving a Raft snapshot from a leader.
    fn find_stream_receiver(&self) -> Option<usize> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let mut followers =
            processes.flat_map(|process| process.node.status().shards).flat_map(|status| status.followers);
        let receiver = followers.find(|follower| follower.active && follower.snapshot)?;
        Some(receiver.node.0 as usize - 1)
    }
}
