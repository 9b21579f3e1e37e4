//! Nodes that stay absent during the quiet phase, either powered off or partitioned from all others, until the
//! remaining nodes have served everything that was promised to clients. The absent nodes then return and must catch up.
//!
//! The fault atlas decides which nodes may be absent: every shard must keep a quorum of intact replicas on the other
//! nodes.
//!
//! *Never produced*: nodes that are absent before their cluster is bootstrapped, since bootstrap needs all of them.

use crate::simulator::world::World;

impl World {
    /// Chooses the nodes that stay unavailable after fault injection stops, and powers them off or partitions them.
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
                // Cancel any start that is already scheduled.
                self.machines[node].start += 1;
            }
        }
    }

    /// Checks whether a node is being kept powered off or partitioned although fault injection has stopped.
    pub(crate) fn is_away(&self, node: usize) -> bool {
        self.away.contains(&node)
    }

    /// Reconnects or restarts all nodes that were kept unavailable after fault injection stopped.
    pub(crate) fn restore_absent_nodes(&mut self) {
        for node in std::mem::take(&mut self.away) {
            self.trace.mark(self.now, Some(node), || "comes back".to_owned());
            if self.plan.operated.away_cut_off {
                let links = self.links_of(node);
                self.network.uncut_all(&links);
            }
            if !self.machines[node].runs() && self.machines[node].refused.is_none() {
                self.schedule_start(node, 0);
            }
        }
    }
}
