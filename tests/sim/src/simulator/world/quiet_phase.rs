//! The quiet phase at the end of a run: faults stop, and within a bounded time the cluster must be healthy and hold all
//! that it promised.
//!
//! The checks come in this order. Every shard has one leader that has committed an entry of its term. Every key that
//! was ever in use is read linearizably, then written and read back; these operations are part of the history, so that
//! earlier promises are judged by them too. Every replica that may run has applied all that its shard has committed,
//! and holds the state of the model, by a digest computed from scratch. Then the checkers judge the history.

use kv_core::{
    node::Role,
    types::{LogIndex, ShardId, Term},
};
use kv_judge::history::History;

use super::{World, cluster::machine::Machine};
use crate::simulator::report::Report;

/// How often the state of the cluster is examined, in simulated microseconds.
const POLL_MICROS: u64 = 100_000;

/// How long clients continue their work after the faults, in microseconds, so that the backlog is processed under load.
const WORK_AFTER_FAULTS_MICROS: u64 = 2_000_000;

/// The approximate size of a session with the outcomes of a few writes, for [`World::final_writer_count`].
const SESSION_BYTES_ESTIMATE: usize = 300;

impl World {
    /// Ends all faults, and starts all nodes that may start.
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

    /// Waits for each condition of health in turn. A condition that is not met in time fails the run.
    pub fn settle(&mut self) {
        let mut limit = self.now + self.plan.quiet_micros_max;
        self.run_until(self.now + WORK_AFTER_FAULTS_MICROS);
        self.closing = true;

        self.wait_for(limit, "in quiet, every shard gets one leader", Self::leaderless);
        self.wait_until_repaired(limit);
        self.wait_for(limit, "in quiet, every shard gets one leader", Self::leaderless);

        // These reads come before any new write: afterwards a loss in all replicas alike would go unnoticed.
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

    /// Ends the faults, waits for health, and judges the whole run.
    #[must_use]
    pub fn end(mut self) -> (Report, History) {
        self.begin_quiet_phase();
        self.settle();
        self.finish()
    }

    /// Judges the history, and returns the report.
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

    /// How many clients write at the end: as many as a shard certainly remembers sessions of. More clients would evict
    /// each other's sessions and begin again and again, and no promise says that one of them succeeds.
    fn final_writer_count(&self) -> usize {
        let bounds = self.plan.settings.session_bounds;
        let remembered = bounds.sessions_max.min(bounds.bytes_max / SESSION_BYTES_ESTIMATE);
        remembered.clamp(1, self.clients.len())
    }

    /// Reads every key that was ever in use, linearizably.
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

    /// Waits until every altered state was replaced, before the last operations: the answers of replicas that are known
    /// to be wrong are lost on the way. Opening a session now and then makes a mark due, and changes no key.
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

    /// Describes a shard that does not have exactly one leader which has applied an entry of its term.
    fn leaderless(&self) -> Option<String> {
        for shard in self.shards() {
            let mut leaders: Vec<(Term, usize, bool)> = Vec::new();
            for (node, machine) in self.machines.iter().enumerate() {
                let Some(status) = machine.shard_status(shard) else { continue };
                // A leader that is cut off may keep its role for a while, without knowing that it serves no client.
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

    /// Describes a replica that has not applied all that another has committed, or that does not serve.
    fn lagging(&self) -> Option<String> {
        for shard in self.shards() {
            let statuses = || self.machines.iter().filter_map(move |machine| machine.shard_status(shard));
            let newest = statuses().map(|status| status.last_index).max().unwrap_or_default();
            if statuses().any(|status| !status.live || status.applied < newest) {
                return Some(format!("shard {shard} at {newest}; {}", self.describe_replicas(shard)));
            }
        }

        // A founder with an empty disk asks only other founders. If none runs, nobody tells it that it was wiped.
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
                // Such a machine asks to join again, and is rightly refused if it was removed meanwhile.
                && !machine.lost_join_response()
                && !(*node < initial_members.len() && waits_in_vain(machine))
        };

        let (down, _) = self.machines.iter().enumerate().find(is_down)?;
        let waits_for = self.machines[down].member.as_ref().and_then(|member| member.waits_for.clone());
        Some(format!("node {} is not up{}", down + 1, waits_for.map_or_else(String::new, |whom| format!(": {whom}"))))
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

    /// Each node's view of a shard, for the message of a failure.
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
