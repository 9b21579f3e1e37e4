//! Simulates mixed-version clusters. Some nodes start on the level of the last release, and are upgraded to the
//! newest build one at a time, in any order.
//!
//! Some nodes are downgraded again, which works until the cluster's feature level is raised. A node that is downgraded
//! after that finds that its data directory was written by a newer build, or that every peer rejects it. It changes
//! nothing, and works again once it runs the newer build.
//!
//! *Never produced*: a node that joined later and is started on the older build, which has no way to identify its
//! cluster; an older build that differs in anything but its feature level (the release tests use the real binaries).

use kv_core::level::Level;

use super::{MemberEvent, World};
use crate::simulator::world::random;

/// Maximum time for which a node is down while its build is changed, in microseconds.
const DOWN_MICROS_MAX: u64 = 2_000_000;

impl World {
    /// Schedules the next upgrade or downgrade of a node, if the plan enables them.
    pub(super) fn schedule_build(&mut self) {
        let per_minute = self.plan.members.upgrades;
        if per_minute > 0.0 {
            let after = random::exponential(&mut self.membership.builds_rng, 60_000_000.0 / per_minute);
            self.push_member_event(after as u64 + 1, MemberEvent::Build);
        }
    }

    /// Upgrades or downgrades a random initial member, and schedules the next build change.
    pub(super) fn change_build(&mut self) {
        if self.quiet {
            return;
        }
        let rng = &mut self.membership.builds_rng;
        // Clients and checkers assume that `older == 0` means a run without older builds, even if a hint or the
        // shrinker set that value.
        let downgrades = rng.u32(..100) < self.plan.members.back_percent && self.plan.members.older > 0;
        let node = rng.usize(..self.plan.nodes as usize);
        let down_micros = rng.u64(..=DOWN_MICROS_MAX);
        let build = if downgrades { self.plan.bootstrap_level() } else { Level::NEWEST };
        if self.machines[node].build != build {
            *(if downgrades { &mut self.counts.downgraded } else { &mut self.counts.upgraded }) += 1;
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

    /// Upgrades all nodes to the newest build at the end of the fault phase.
    pub(crate) fn upgrade_all(&mut self) {
        for node in 0..self.machines.len() {
            if self.machines[node].build != Level::NEWEST {
                self.begin_build(node, Level::NEWEST, 0);
            }
        }
    }

    /// Restarts a node on the newest build, as an operator would after an older build refused to open its data
    /// directory.
    pub(crate) fn start_newer(&mut self, node: usize) {
        self.counts.builds_refused += 1;
        self.machines[node].build = Level::NEWEST;
        let after = self.membership.builds_rng.u64(..=DOWN_MICROS_MAX);
        self.schedule_start(node, after);
    }
}
