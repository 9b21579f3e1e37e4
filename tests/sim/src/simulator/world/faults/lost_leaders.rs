//! Leaders that are lost together with the writes that they have just acknowledged. The leader is cut off from the
//! other nodes for a moment while clients still reach it. Then it loses its power, is killed, or is deposed.
//!
//! An asynchronous write is at risk only between its answer and its commit, for a few milliseconds, which random faults
//! seldom hit. These faults always do. Requests that clients had sent before are under way meanwhile and reach the next
//! leader.
//!
//! *Never produced*: the loss of several leaders at the same moment (other faults do that), and a cut that ends before
//! the leader is lost.

use fastrand::Rng;
use kv_core::types::ShardId;

use super::injector::Fix;
use crate::simulator::{
    plan::Plan,
    world::{Event, World},
};

/// An event of such a loss.
#[derive(Debug)]
pub(crate) enum LeaderLossEvent {
    /// The leader of some shard is cut off.
    Isolate,
    /// The node is lost.
    Fail {
        /// The node that leads the shard.
        node: usize,
    },
}

/// Draws the losses.
#[derive(Debug)]
pub(crate) struct LeaderLossInjector {
    rng: Rng,
    /// The average number of losses in a simulated minute; 0 for none.
    per_minute: f64,
    cut_micros_max: u64,
    /// The number of losses drawn so far.
    drawn: u64,
}

impl LeaderLossInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        let losses = &plan.losses;
        Self { rng: plan.stream("losses"), per_minute: losses.often, cut_micros_max: losses.cut_micros_max, drawn: 0 }
    }
}

impl World {
    /// Schedules the next loss, if the plan has any.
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
        let hears = self.losses.rng.bool();
        let mut links = self.peer_links_of(node);
        links.retain(|(from, _)| *from == node || !hears);
        self.network.cut_all(&links);
        self.trace.log(self.now, || format!("LOSS of node {}, the leader of shard {shard}", node + 1));
        let number = self.losses.drawn;
        self.trace.mark(self.now, Some(node), || format!("loss {number}: cut off, the leader of s{shard}"));
        // The cut lasts at least three election timeouts, so that a leader that is only cut off is deposed.
        let lasts = cut_micros + 3 * self.plan.election_micros();
        self.schedule_fix(lasts, Fix::Links(links));
        self.queue.push(self.now + cut_micros, Event::LeaderLoss(LeaderLossEvent::Fail { node }));
    }

    fn fail_leader(&mut self, node: usize) {
        let kind = self.losses.rng.u8(..4);
        // The node returns either before the others have missed it, or when another may lead.
        let most = if self.losses.rng.bool() { 20_000 } else { 4 * self.plan.election_micros() };
        let after = self.losses.rng.u64(1_000..=most);
        if kind == 0 {
            // The process continues alone until it is deposed.
            return;
        }
        self.stop(node, kind > 1, "lost as a leader");
        self.schedule_start(node, after);
    }
}
