//! Simulates losing a leader together with the writes that it just acknowledged. The leader is briefly partitioned from
//! the other nodes while clients can still reach it. Then it loses power, is killed or is deposed.
//!
//! An asynchronous write is at risk only for the few milliseconds between its response and its commit. Random faults
//! rarely hit that window, but these faults always do. Requests that clients sent earlier are still in flight, and
//! reach the next leader.
//!
//! *Never produced*: the loss of several leaders at the same time (other faults cover that), or a partition that heals
//! before the leader is lost.

use fastrand::Rng;
use kv_core::types::ShardId;

use super::injector::Fix;
use crate::simulator::{
    plan::Plan,
    world::{Event, World},
};

/// A scheduled step in the fault that isolates a leader and then takes it down.
#[derive(Debug)]
pub(crate) enum LeaderLossEvent {
    /// The leader of a random shard is partitioned from its peers.
    Isolate,
    /// The isolated leader loses power, is killed, or is left running until it is deposed.
    Fail {
        /// Index of the node that hosts the isolated leader.
        node: usize,
    },
}

/// Randomly generates faults that isolate a leader and then take it down.
#[derive(Debug)]
pub(crate) struct LeaderLossInjector {
    rng: Rng,
    /// Average number of leader losses per simulated minute, or 0 to disable them.
    per_minute: f64,
    cut_micros_max: u64,
    /// Number of leader losses generated so far.
    drawn: u64,
}

impl LeaderLossInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        let losses = &plan.losses;
        Self { rng: plan.stream("losses"), per_minute: losses.often, cut_micros_max: losses.cut_micros_max, drawn: 0 }
    }
}

impl World {
    /// Schedules the next leader loss, if the plan enables them.
    pub(crate) fn schedule_loss(&mut self) {
        let LeaderLossInjector { rng, per_minute, .. } = &mut self.losses;
        self.queue.push_at_random_time(self.now, rng, *per_minute, Event::LeaderLoss(LeaderLossEvent::Isolate));
    }

    pub(crate) fn loss_event(&mut self, loss: &LeaderLossEvent) {
        if self.quiet {
            return;
        }
        match loss {
            LeaderLossEvent::Isolate => {
                self.losses.drawn += 1;
                self.counts.losses_drawn = self.losses.drawn;
                let shard = ShardId(self.losses.rng.u64(1..=self.plan.shards));
                let cut_micros = self.losses.rng.u64(..=self.losses.cut_micros_max);
                if self.plan.losses.kept.keeps(self.losses.drawn) {
                    self.isolate_leader(shard, cut_micros);
                }
                self.schedule_loss();
            }
            LeaderLossEvent::Fail { node } => self.fail_leader(*node),
        }
    }

    fn isolate_leader(&mut self, shard: ShardId, cut_micros: u64) {
        let Some(node) = self.leader_of(shard) else { return };
        self.counts.losses += 1;
        let can_receive = self.losses.rng.bool();
        let mut links = self.peer_links_of(node);
        links.retain(|(from, _)| *from == node || !can_receive);
        self.network.cut_all(&links);
        self.trace.log(self.now, || format!("LOSS of node {}, the leader of shard {shard}", node + 1));
        let number = self.losses.drawn;
        self.trace.mark(self.now, Some(node), || format!("loss {number}: cut off, the leader of s{shard}"));
        // The partition lasts at least three election timeouts, so that a leader that keeps running is deposed.
        let lasts = cut_micros + 3 * self.plan.election_micros();
        self.schedule_fix(lasts, Fix::Links(links));
        self.queue.push(self.now + cut_micros, Event::LeaderLoss(LeaderLossEvent::Fail { node }));
    }

    fn fail_leader(&mut self, node: usize) {
        let kind = self.losses.rng.u8(..4);
        // The node restarts either before its peers notice, or when another node may already be the leader.
        let most = if self.losses.rng.bool() { 20_000 } else { 4 * self.plan.election_micros() };
        let after = self.losses.rng.u64(1_000..=most);
        if kind == 0 {
            // The process keeps running in isolation until it is deposed.
            return;
        }
        self.stop(node, kind > 1, "lost as a leader");
        self.schedule_start(node, after);
    }
}
