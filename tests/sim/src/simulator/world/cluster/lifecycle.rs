//! Starting and stopping simulated processes. A process stops when it loses power, is killed, or exits because it can
//! no longer trust its disk.

use kv_core::{
    io::{Input, Output},
    log::record::Recovered,
};

use super::{
    machine::{StartError, StartOutcome},
    tape::TapeEvent,
};
use crate::{
    disk::is_injected_fault,
    simulator::{
        plan::mix,
        world::{Event, World},
    },
};

impl World {
    /// Stops a process that can no longer trust its disk, and schedules a restart as for any other exit.
    pub(crate) fn fail_stop(&mut self, node: usize, reason: &str) {
        self.counts.fail_stops += 1;
        self.check_stop_reason(node, reason);
        self.trace.log(self.now, || format!("n{} stops: {reason}", node + 1));
        self.trace.mark(self.now, Some(node), || format!("stops: {reason}"));
        // If the disk call failed because of a power loss, all unsynced data is lost.
        let power = self.machines[node].disk.is_off();
        self.stop(node, power, "failed");
        self.schedule_start(node, 200_000);
    }

    /// Fails the run if a node stopped itself without a valid reason. The reason must be a disk fault that was injected
    /// since the process started, or a corrupt file. Each corrupt file can only justify one stop.
    fn check_stop_reason(&mut self, node: usize, reason: &str) {
        let names = |(at, path): &(usize, String)| *at == node && reason.contains(path.as_str());
        let damaged = self.damaged_paths.iter().find(|damaged| names(damaged)).cloned();
        let is_damaged = damaged.is_some_and(|damaged| self.damaged_paths.remove(&damaged));
        if !self.machines[node].disk.is_off() && !is_valid_stop_reason(reason) && !is_damaged {
            self.fail("a node ends only for a reason", format!("node {} stopped: {reason}", node + 1));
        }
    }

    /// Stops a node's process. If `power` is true, the machine also loses power and its disk loses unsynced data.
    pub(crate) fn stop(&mut self, node: usize, power: bool, why: &str) {
        self.trace.log(self.now, || format!("n{} {why}", node + 1));
        self.trace.mark(self.now, Some(node), || why.to_owned());
        let was_up = self.machines[node].process.is_some();
        self.record_pending_batch(node);
        self.record_undetected_exit(node, power);
        self.machines[node].stop(power);
        self.readers.costs.process_ended(node, self.now);
        self.roll_back_tree(node, power);
        self.machines[node].paused_until = 0;
        self.machines[node].pause_in_turn = None;
        self.machines[node].pause_after_sync = None;
        self.trace.record([self.now, node as u64, u64::from(power), u64::from(was_up)]);
        if was_up {
            self.break_connections(node);
            self.end_connections(node, power);
        }
    }

    /// Notifies the clients with requests in flight to `node` that their connections broke, unless the network link to
    /// the client is cut.
    pub(crate) fn break_connections(&mut self, node: usize) {
        let after = self.plan.links.delay_micros_min;
        for client in 0..self.clients.len() {
            if self.network.is_open(node, self.machines.len() + client) {
                for request in self.clients[client].requests_at(node) {
                    self.queue.push(self.now + after, Event::Broken { client, request, sent: true });
                }
            }
        }
    }

    /// Schedules a node's process to start after `after` microseconds. The start is cancelled if the node is stopped
    /// again before then.
    pub(crate) fn schedule_start(&mut self, node: usize, after: u64) {
        self.machines[node].start += 1;
        let start = self.machines[node].start;
        self.queue.push(self.now + after + self.plan.costs.start_micros, Event::Start { node, start });
    }

    pub(crate) fn start(&mut self, node: usize, start: u64) {
        let machine = &self.machines[node];
        if machine.start != start || machine.runs() || machine.refused.is_some() || !self.is_member(node) {
            return;
        }
        if self.machines[node].lost_join_response() {
            return self.retry_join(node);
        }

        let mut outputs = std::mem::take(&mut self.outputs);
        match self.machines[node].open(&self.plan, self.now, &mut outputs) {
            Ok(StartOutcome::Node(recovered)) => {
                self.on_started(node, start, &recovered, &mut outputs);
                self.begin_with_users(node);
            }
            Ok(StartOutcome::Bootstrapping(first)) => self.begin_bootstrap(node, start, first),
            Err(StartError::Corrupt(reason)) => {
                self.counts.refused_starts += 1;
                self.trace.log(self.now, || format!("n{} refuses to start: {reason}", node + 1));
                self.trace.mark(self.now, Some(node), || "refuses to start".to_owned());
                if !self.injector.may_be_corrupt(node) {
                    self.fail("a whole log is never refused", format!("node {} refused to start: {reason}", node + 1));
                }
            }
            Err(StartError::SettingsMismatch(reason)) => {
                self.trace.log(self.now, || format!("n{} may not start so: {reason}", node + 1));
                // The settings must still be wrong: a node whose settings were corrected has no reason to refuse to
                // start.
                if self.machines[node].member.as_ref().is_none_or(|member| member.wrong_settings.is_none()) {
                    self.fail("a node ends only for a reason", format!("node {} did not start: {reason}", node + 1));
                }
            }
            Err(StartError::BuildTooOld) => {
                self.trace.mark(self.now, Some(node), || "its build is older than its directory".to_owned());
                self.start_newer(node);
            }
            Err(StartError::Disk(reason)) => {
                self.trace.log(self.now, || format!("n{} could not start: {reason}", node + 1));
                if !is_valid_stop_reason(&reason) {
                    self.fail("a node ends only for a reason", format!("node {} did not start: {reason}", node + 1));
                }
                self.schedule_start(node, 100_000);
            }
        }

        outputs.clear();
        self.outputs = outputs;
    }

    /// Reports a newly started node to the simulator's invariant checkers, and schedules the node's first events.
    pub(crate) fn on_started(&mut self, node: usize, start: u64, recovered: &Recovered, outputs: &mut Vec<Output>) {
        self.counts.starts += 1;
        self.observe_start(node, recovered);
        self.record_on_tape(node, || TapeEvent::Opened(recovered.clone()));
        self.observe_turn(node, outputs);
        self.perform(node, outputs);
        self.trace.log(self.now, || format!("n{} is up", node + 1));
        self.trace.mark(self.now, Some(node), || "is up".to_owned());
        self.trace.record([self.now, node as u64, start]);

        self.enqueue_input(node, Input::Describe(self.machines[node].description(&self.plan)));
        let start_seed = mix(self.plan.seed, &format!("start {start} of node {node}"));
        if self.plan.storage.reserves_compaction_headroom(start_seed) {
            self.enqueue_input(node, Input::ReserveCompactionHeadroom);
        }

        self.queue.push(self.now, Event::Tick { node, start });
        self.queue.push(self.now, Event::DiskFree { node, start });
        self.begin_connections(node);
        self.schedule_count(node);
    }
}

/// Checks whether an exit message names a legitimate reason to stop: an injected fault or a power loss.
fn is_valid_stop_reason(message: &str) -> bool {
    is_injected_fault(message) || message.contains("the power was lost")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::{
        plan::{Options, Plan},
        report::trace::Trace,
    };

    #[test]
    fn a_node_that_stops_without_a_valid_reason_fails_the_run() {
        for (message, fails) in [
            ("the log's disk failed: log/1: the sync failed", false),
            ("the log rejected a batch, which is a bug in kv: out of order", true),
        ] {
            let plan = Plan::draw(1, Options { light: true, ..Options::default() });
            let mut world = World::new(plan, Trace::new(None));
            world.run_until(2_000_000);
            world.fail_stop(0, message);
            assert_eq!(world.failure.is_some(), fails, "{message}");
        }
    }
}
