//! Simulates the two threads that use a node's disk: one writes and syncs the WAL, and the other writes checkpoints.
//! Each takes its own simulated time.

use kv_core::{checkpoint::job::CheckpointEvent, io::Input, log::record::Record};

use super::tape::TapeEvent;
use crate::simulator::world::{Event, World};

impl World {
    pub(crate) fn schedule_log(&mut self, node: usize) {
        let costs = self.plan.costs;
        let machine = &mut self.machines[node];
        let sync = machine.rng.u64(costs.sync_micros_min..=costs.sync_micros_max) * machine.slow_factor;
        let writing = machine.process.as_ref().and_then(|process| process.writing.as_ref());
        let installs = writing.is_some_and(|batch| batch.records.iter().any(is_install));
        let slow = if installs && !self.quiet { self.installs_rng.u64(..=costs.install_micros_max) } else { 0 };
        self.queue.push(self.now + sync + slow, Event::LogWritten { node, start: machine.start });
    }

    pub(crate) fn log_written(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) || self.defer_if_paused(node, Event::LogWritten { node, start }) {
            return;
        }
        if self.machines[node].stalled_until > self.now {
            return self.queue.push(self.machines[node].stalled_until, Event::LogWritten { node, start });
        }

        self.record_pending_batch(node);
        let writing_since = self.machines[node].process.as_ref().expect("the process is current").writing_since;
        match self.machines[node].write_log() {
            Ok((batch, mut report)) => {
                report.sync_micros = self.now - writing_since;
                self.record_on_tape(node, || TapeEvent::Synced);
                self.observe_synced(node, &batch);
                self.trace.record([self.now, report.number.0, report.bytes]);
                self.counts.syncs += 1;
                self.pause_after_sync(node);
                self.enqueue_input(node, Input::Synced(report));
            }
            Err(reason) => self.fail_stop(node, &reason),
        }
    }

    pub(crate) fn schedule_step(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let start = machine.start;
        let cost = self.plan.costs.step_micros * machine.slow_factor.min(10);
        let Some(process) = &mut machine.process else { return };
        if !process.step_scheduled {
            process.step_scheduled = true;
            self.queue.push(self.now + cost, Event::Step { node, start });
        }
    }

    pub(crate) fn step(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) || self.defer_if_paused(node, Event::Step { node, start }) {
            return;
        }
        if self.machines[node].stalled_until > self.now {
            return self.queue.push(self.machines[node].stalled_until, Event::Step { node, start });
        }

        let process = self.machines[node].process.as_mut().expect("the process is current");
        process.step_scheduled = false;
        let (events, idle) = process.step();
        let tree = self.tape.is_some().then(|| self.machines[node].store.fork());
        if let Some(tree) = tree {
            self.record_on_tape(node, || TapeEvent::Tree(tree));
        }

        for event in events {
            if let CheckpointEvent::Durable { replica, footer, .. } = &event {
                self.record_on_tape(node, || TapeEvent::Durable(*replica, footer.header.index));
            }
            if let CheckpointEvent::DiskFailed { reason } = event {
                return self.fail_stop(node, &reason);
            }
            self.observe_checkpoint(node, &event);
            self.refetches.observe(node, &event);
            self.enqueue_input(node, Input::Checkpoint(Box::new(event)));
        }

        self.record_verifications(node);
        if !idle {
            self.fill_disk_during_compaction(node);
            self.schedule_step(node);
        }
        self.refetch(node);
    }

    /// Adds an event to the disk recording (the tape), if this node's disk is being recorded.
    pub(crate) fn record_on_tape(&mut self, node: usize, note: impl FnOnce() -> TapeEvent) {
        if let Some(tape) = &mut self.tape {
            tape.record(node, note);
        }
    }

    /// Adds the batch that the WAL is about to write to the disk recording, if this node's disk is being recorded.
    pub(crate) fn record_pending_batch(&mut self, node: usize) {
        if let Some(tape) = &mut self.tape
            && let Some(batch) = self.machines[node].process.as_ref().and_then(|process| process.writing.as_ref())
        {
            tape.record(node, || TapeEvent::Begun(batch.clone()));
        }
    }
}

fn is_install(record: &Record) -> bool {
    matches!(record, Record::Install { .. })
}
