//! Clusters of several builds: some nodes begin with release 0.1.0 or 0.1.1, and get the newest build one by one, in any order.
//!
//! Some of them go back to the older build. That works until the cluster's level is raised. A node that goes back later
//! finds that its directory was written by a newer build, or that no peer lets it in. It changes nothing, and works again
//! with the newer build.
//!
//! *Never produced*: a node that joined and is started with the older build, which has no way to know its cluster; an older
//! build that differs in more than its level (the tests of releases have the real one).

use kv_core::level::Level;

use super::{MemberEvent, World};
use crate::{invariants::shards::format_follows_level, simulator::world::random};

/// The longest time for which a node is down for its new build, in microseconds.
const DOWN_MICROS_MAX: u64 = 2_000_000;

impl World {
    /// Schedules the next change of a build, if the plan has any.
    pub(super) fn schedule_build(&mut self) {
        let often = self.plan.members.upgrades;
        if often > 0.0 {
            let after = random::exponential(&mut self.membership.builds_rng, 60_000_000.0 / often);
            self.push_member_event(after as u64 + 1, MemberEvent::Build);
        }
    }

    /// Upgrades a node, or lets one go back.
    pub(super) fn change_build(&mut self) {
        if self.quiet {
            return;
        }
        let rng = &mut self.membership.builds_rng;
        // Clients and judges take `older == 0` for a run without older builds, also if a hint or the shrinker has set it.
        let goes_back = rng.u32(..100) < self.plan.members.back_percent && self.plan.members.older > 0;
        let node = rng.usize(..self.plan.nodes as usize);
        let down_micros = rng.u64(..=DOWN_MICROS_MAX);
        let build = if goes_back { self.plan.members.older_build(node as u64 + 1) } else { self.plan.members.newest() };
        if self.machines[node].build != build {
            *(if goes_back { &mut self.counts.downgraded } else { &mut self.counts.upgraded }) += 1;
            self.begin_build(node, build, down_micros);
        }
        self.schedule_build();
    }

    fn begin_build(&mut self, node: usize, build: Level, after: u64) {
        self.stop(node, false, &format!("gets the build of level {build}"));
        self.machines[node].build = build;
        if self.machines[node].refused.is_none() {
            self.schedule_start(node, after);
        }
    }

    /// Upgrades all nodes, when the faults end.
    pub(crate) fn upgrade_all(&mut self) {
        for node in 0..self.machines.len() {
            if self.machines[node].build != self.plan.members.newest() {
                self.begin_build(node, self.plan.members.newest(), 0);
            }
        }
    }

    /// Judges that a node has no file which an older build might have to read, and could not.
    pub(crate) fn check_file_formats(&mut self, node: usize) {
        let machine = &self.machines[node];
        let known_level = self.membership.map.members.level;
        // A build that does not run may yet be refused by its directory.
        let build = if machine.process.is_some() { machine.build } else { Level::NEWEST };
        if known_level.min(build) >= Level::COMPRESSION || self.is_rolled_back(node) {
            return;
        }

        // A raise counts from its commit on, even if no node has put its map out yet.
        let level = known_level.max(self.observer.cluster_level());
        if let Err(what) = format_follows_level::check(&machine.disk.checkpoint_files(), level, build) {
            self.fail(format_follows_level::NAME, format!("on node {}, {what}", node + 1));
        }
    }

    /// A directory was written by a newer build than that which was started: the operator starts the newer one.
    pub(crate) fn start_newer(&mut self, node: usize) {
        self.counts.builds_refused += 1;
        self.machines[node].build = self.plan.members.newest();
        let after = self.membership.builds_rng.u64(..=DOWN_MICROS_MAX);
        self.schedule_start(node, after);
    }
}
