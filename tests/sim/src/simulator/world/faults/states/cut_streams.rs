//! Streams of checkpoint files that break off for good. The receiving node is cut off, with a nearly full disk, for so
//! long that it gives the stream up and deletes the files that have arrived.
//!
//! A receiver keeps the files of an interrupted stream for the next one, which begins as soon as there is a leader. It
//! deletes them only after a silence that no other fault is long enough for.
//!
//! *Never produced*: such a silence in a run whose faults end before it would.

use crate::simulator::world::{Event, World, faults::injector::Fix};

/// How often the run looks for a stream, in microseconds.
const POLL_MICROS: u64 = 100_000;
/// The silence in ticks: the time after which a receiver gives a stream up, and some more for slow clocks.
const SILENCE_TICKS: u64 = 480;

impl World {
    /// Schedules the next look for a stream, if the plan has another one to cut.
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

    /// Finds a node that responds and that receives a snapshot from a leader.
    fn find_stream_receiver(&self) -> Option<usize> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let mut followers =
            processes.flat_map(|process| process.node.status().shards).flat_map(|status| status.followers);
        let takes = followers.find(|follower| follower.active && follower.snapshot)?;
        Some(takes.node.0 as usize - 1)
    }
}
