//! Nodes that stay away in the quiet phase, without power or cut off from all others, until the rest has served
//! everything that clients were promised. Then they come back and have to catch up.
//!
//! The atlas decides which nodes may stay away: every shard keeps a majority of whole replicas among the others.
//!
//! *Never produced*: nodes that are away before their cluster is founded, since the founding needs all of them.

use crate::simulator::world::World;

impl World {
    /// Chooses the nodes that stay away, as the quiet phase begins.
    pub(crate) fn choose_absent_nodes(&mut self) {
        if self.plan.operated.away == 0 || !self.all_are_bootstrapped() {
            return;
        }

        let mut rng = self.plan.stream("away");
        let mut nodes: Vec<usize> = (0..self.machines.len()).collect();
        rng.shuffle(&mut nodes);
        for node in nodes {
            let here = &self.machines[node];
            let is_eligible = here.refused.is_none() && !self.injector.may_be_corrupt(node) && self.is_member(node);
            if (self.away.len() as u64) < self.plan.operated.away && is_eligible && self.atlas().admits_log(node) {
                self.away.insert(node);
                self.counts.away += 1;
                self.trace.mark(self.now, Some(node), || "stays away".to_owned());
            }
        }

        for node in self.away.clone() {
            if self.plan.operated.away_cut_off {
                let links = self.links_of(node);
                self.network.cut_all(&links);
            } else {
                self.stop(node, true, "crashed, and stays away");
                // Cancels a start that is already scheduled.
                self.machines[node].start += 1;
            }
        }
    }

    /// Whether a node stays away.
    pub(crate) fn is_away(&self, node: usize) -> bool {
        self.away.contains(&node)
    }

    /// Brings all absent nodes back.
    pub(crate) fn restore_absent_nodes(&mut self) {
        for node in std::mem::take(&mut self.away) {
            self.trace.mark(self.now, Some(node), || "comes back".to_owned());
            if self.plan.operated.away_cut_off {
                let links = self.links_of(node);
                self.network.fix_all(&links);
            }
            if !self.machines[node].runs() && self.machines[node].refused.is_none() {
                self.schedule_start(node, 0);
            }
        }
    }
}
