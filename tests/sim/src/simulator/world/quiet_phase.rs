//! The quiet phase at the end of a run. Faults stop, and within a bounded time the cluster must become healthy and
//! still hold everything that it acknowledged.
//!
//! The checks run in this order:
//!
//! 1. Every shard has exactly one leader, which has committed an entry in its term.
//! 2. Every key that was ever used is read linearizably, and then written and read back. These operations are part of
//!    the history, so they also verify earlier acknowledgements.
//! 3. Every replica that is able to run has applied everything that its shard committed, and its state matches the
//!    model, according to a digest computed from scratch.
//! 4. The checkers verify the history.

use kv_core::{
    node::Role,
    types::{LogIndex, ShardId, Term},
};
use kv_judge::history::History;

use super::{World, cluster::machine::Machine};
use crate::simulator::report::Report;

/// Interval at which the simulator polls the cluster's state while waiting for it to recover at the end of a run, in
/// simulated microseconds.
const POLL_MICROS: u64 = 100_000;

/// How long clients keep running their workload after the faults stop, in microseconds. This makes the cluster process
/// its backlog under load.
const WORK_AFTER_FAULTS_MICROS: u64 = 2_000_000;

/// Approximate size in bytes of a session that holds the outcomes of a few writes. Used by
/// [`World::final_writer_count`].
const SESSION_BYTES_ESTIMATE: usize = 300;

impl World {
    /// Clears all faults and restarts every node that is able to start.
    pub fn begin_quiet_phase(&mut self) {
        self.quiet = true;
        self.network.heal();
        self.trace.log(self.now, || "QUIET".to_owned());
        self.trace.mark(self.now, None, || "faults end".to_owned());

        for node in 0..self.machines.len() {
            let machine = &mut self.machines[node];
            machine.paused_until = 0;
            machine.slow_factor = 1;
            machine.starved = None;
            machine.pause_in_turn = None;
            machine.pause_after_sync = None;
            machine.clock.reset_rate(self.now);
            machine.stalled_until = 0;
            machine.crash_after_operations = None;
            machine.heal_disk();
            self.correct_settings(node);

            if !self.is_member(node) {
                continue;
            }
            let machine = &self.machines[node];
            if !machine.runs() && machine.refused.is_none() {
                self.schedule_start(node, 0);
            }
        }

        self.upgrade_all();
        self.choose_absent_nodes();
    }

    /// Waits for the cluster to recover after fault injection has ended. Checks each health condition in order, and
    /// fails the run if one isn't met in time.
    pub fn settle(&mut self) {
        let mut limit = self.now + self.plan.quiet_micros_max;
        self.run_until(self.now + WORK_AFTER_FAULTS_MICROS);
        self.closing = true;

        self.wait_for(limit, "in quiet, every shard gets one leader", Self::leaderless);
        self.wait_until_repaired(limit);
        self.wait_for(limit, "in quiet, every shard gets one leader", Self::leaderless);

        // Read before writing anything new. Otherwise, data lost on all replicas alike would go unnoticed.
        self.read_all(limit);

        let writers = self.final_writer_count();
        for (number, key) in self.keys.in_use().to_vec().into_iter().enumerate() {
            self.final_put(number % writers, key, limit);
        }
        self.wait_for(limit, "in quiet, every operation ends", Self::still_open);
        self.observer.final_reads_from = self.observer.moment().event;
        self.read_all(limit);

        if !self.away.is_empty() && self.failure.is_none() {
            limit = self.now + self.plan.quiet_micros_max;
            self.restore_absent_nodes();
            self.wait_until_repaired(limit);
            self.wait_for(limit, "in quiet, every shard gets one leader", Self::leaderless);
        }

        self.await_stable_membership(self.now.max(limit) + self.plan.quiet_micros_max);
        let before = self.now;
        self.end_backups();
        self.end_snapshots();
        self.end_data();
        limit += self.now - before;

        self.wait_for(limit, "in quiet, every replica catches up", Self::lagging);
        if self.failure.is_none() {
            self.compare_states();
        }
    }

    /// Runs the quiet phase: stops the faults, waits for the cluster to become healthy, and checks the whole run.
    #[must_use]
    pub fn end(mut self) -> (Report, History) {
        self.begin_quiet_phase();
        self.settle();
        self.finish()
    }

    /// Checks the client history, and returns the run's report together with that history.
    #[must_use]
    pub fn finish(mut self) -> (Report, History) {
        if self.failure.is_none() {
            self.failure = self.observer.finish(&self.keys.shards_on(self.observer.map().as_ref())).err();
        }
        self.counts.recycled = self.machines.iter().map(Machine::segments_recycled).sum();
        let report = Report {
            counts: self.counts,
            simulated_micros: self.now,
            trace_hash: self.trace.hash(),
            failure: self.failure,
            points: kv_core::points::take(),
            timeline: self.trace.take_timeline(),
            plan: self.plan,
        };
        (report, self.observer.history)
    }

    /// Returns the number of clients that perform the writes at the end of a run. It is at most the number of sessions
    /// that a shard is sure to retain. More clients could keep evicting each other's sessions, and never finish.
    fn final_writer_count(&self) -> usize {
        let bounds = self.plan.settings.session_bounds;
        let remembered = bounds.sessions_max.min(bounds.bytes_max / SESSION_BYTES_ESTIMATE);
        remembered.clamp(1, self.clients.len())
    }

    /// Performs a linearizable read of every key that was ever used, and waits for the results.
    fn read_all(&mut self, limit: u64) {
        for (number, key) in self.keys.all().into_iter().enumerate() {
            let client = number % self.clients.len();
            self.final_get(client, key, limit);
        }
        self.wait_for(limit, "in quiet, every operation ends", Self::still_open);
    }

    pub(crate) fn wait_for(
        &mut self,
        limit: u64,
        property: &'static str,
        unmet_condition: impl Fn(&Self) -> Option<String>,
    ) {
        while self.failure.is_none() {
            let Some(what) = unmet_condition(self) else { return };
            if self.now >= limit {
                return self.fail(
                    property,
                    format!("{} s after the last fault: {what}", self.plan.quiet_micros_max / 1_000_000),
                );
            }
            self.run_until((self.now + POLL_MICROS).min(limit));
        }
    }

    /// Waits until the cluster has repaired every replica that the simulator deliberately corrupted. Call this before
    /// the run's final operations, because the simulator drops responses from corrupted replicas.
    ///
    /// While waiting, it periodically opens a session. That makes the replicas take a checkpoint, without changing any
    /// key.
    fn wait_until_repaired(&mut self, limit: u64) {
        while self.failure.is_none() {
            let Some(what) = self.still_diverged() else { return };
            if self.now >= limit {
                return self.fail("in quiet, a state that was made to differ is found and replaced", what);
            }
            self.write_to_diverged_shards();
            self.run_until((self.now + POLL_MICROS).min(limit));
        }
    }

    /// Describes a shard that doesn't have exactly one leader with an applied entry from its current term. Returns
    /// `None` if all shards have such a leader.
    fn leaderless(&self) -> Option<String> {
        for shard in self.shards() {
            let mut leaders: Vec<(Term, usize, bool)> = Vec::new();
            for (node, machine) in self.machines.iter().enumerate() {
                let Some(status) = machine.shard_status(shard) else { continue };
                // A partitioned leader may keep its role for a while, unaware that it can't serve any client.
                if status.role == Role::Leader && !self.is_away(node) {
                    let verified =
                        status.live && status.applied >= status.last_index && status.last_term == status.term;
                    leaders.push((status.term, node, verified));
                }
            }
            if leaders.len() != 1 || !leaders[0].2 {
                return Some(format!(
                    "shard {shard} has the leaders (term, node from 0, serving) {leaders:?}; {}",
                    self.describe_replicas(shard)
                ));
            }
        }
        None
    }

    fn still_open(&self) -> Option<String> {
        let client = self.clients.iter().position(|client| !client.is_idle())?;
        Some(format!("client {client} still waits: {}", self.clients[client].first_open()))
    }

    /// Describes a shard with a replica that is lagging or not serving, or a node that should be running but isn't.
    /// Returns `None` if all replicas have caught up.
    fn lagging(&self) -> Option<String> {
        for shard in self.shards() {
            let statuses = || self.machines.iter().filter_map(move |machine| machine.shard_status(shard));
            let newest = statuses().map(|status| status.last_index).max().unwrap_or_default();
            if statuses().any(|status| !status.live || status.applied < newest) {
                return Some(format!("shard {shard} at {newest}; {}", self.describe_replicas(shard)));
            }
        }

        // An initial member with an empty disk contacts only the other initial members. If none of them is running, it
        // never learns that it was wiped.
        let (initial_members, joined) = self.machines.split_at(self.plan.nodes as usize);
        let runs = |machine: &Machine| machine.process.is_some();
        let waits_in_vain = |machine: &Machine| {
            let waits = machine.member.as_ref().is_some_and(|member| member.waits_for.is_some());
            waits && !initial_members.iter().any(runs) && joined.iter().any(runs)
        };
        let is_down = |(node, machine): &(usize, &Machine)| {
            machine.process.is_none()
                && machine.refused.is_none()
                && self.is_member(*node)
                // A machine that lost its join response retries the join, and is correctly rejected if it was removed
                // in the meantime.
                && !machine.lost_join_response()
                && !(*node < initial_members.len() && waits_in_vain(machine))
        };

        let (down, _) = self.machines.iter().enumerate().find(is_down)?;
        let waits_for = self.machines[down].member.as_ref().and_then(|member| member.waits_for.clone());
        Some(format!("node {} is not up{}", down + 1, waits_for.map_or_default(|whom| format!(": {whom}"))))
    }

    fn compare_states(&mut self) {
        for shard in self.shards() {
            for node in 0..self.machines.len() {
                let told = self.machines[node].state_digest(shard);
                if let Some((index, digest)) = told {
                    self.observe_digest(node, shard, index, digest);
                }
            }
        }
    }

    /// Formats each node's view of a shard, for use in a failure message.
    pub(crate) fn describe_replicas(&self, shard: ShardId) -> String {
        let mut out = String::new();
        for (node, machine) in self.machines.iter().enumerate() {
            match machine.shard_status(shard) {
                None if machine.refused.is_some() => out += &format!("n{} refuses to start; ", node + 1),
                None if machine.process.is_none() => out += &format!("n{} is down; ", node + 1),
                None => {}
                Some(status) => {
                    let LogIndex(applied) = status.applied;
                    out += &format!(
                        "n{} {:?} term {} commit {} applied {applied} log {}..{} live {} quarantined {}; ",
                        node + 1,
                        status.role,
                        status.term,
                        status.commit,
                        status.first_index,
                        status.last_index,
                        status.live,
                        status.quarantined
                    );
                }
            }
        }
        out
    }
}
