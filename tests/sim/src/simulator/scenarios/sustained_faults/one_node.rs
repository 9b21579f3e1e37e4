//! A scenario in which one node has faults that last longer than a shard is allowed to stall. The other nodes are
//! healthy, but the links between them may have high latency.

use fastrand::Rng;

use super::progress::{POLL_MICROS, ProgressChecker, STALL_MICROS_MAX};
use crate::{
    invariants::data::lateness::LATE_MICROS_MAX,
    simulator::{
        scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
        world::{World, faults::bursts::slowness::SlownessKind},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SustainedFault {
    /// The node's links drop large messages.
    LongLoss,
    /// The node's links drop all messages.
    Cut,
    /// The node's connections are reset repeatedly.
    Resets,
    CrashLoop,
    PowerCut,
    Frozen,
    HungDisk,
    FullDisk,
    Slow,
}

impl SustainedFault {
    const ALL: [Self; 9] = [
        Self::LongLoss,
        Self::Cut,
        Self::Resets,
        Self::CrashLoop,
        Self::PowerCut,
        Self::Frozen,
        Self::HungDisk,
        Self::FullDisk,
        Self::Slow,
    ];
}

/// The node into which the sustained faults are injected.
struct Victim {
    node: usize,
    rng: Rng,
}

/// Repeatedly injects sustained faults into one node, `concurrent_faults` at a time, while checking that the shards
/// make progress.
pub(super) fn inject_faults(stage: &mut ScenarioDriver, concurrent_faults: usize) -> StepResult {
    let world = &mut *stage.world;
    let mut rng = world.plan.stream("troubles");
    let mut victim = Victim { node: rng.usize(..world.plan.nodes as usize), rng: rng.fork() };
    let mut progress = ProgressChecker::new(STALL_MICROS_MAX + LATE_MICROS_MAX);

    while world.now < world.plan.faults_micros && world.failure.is_none() {
        if rng.bool() {
            world.draw_sites();
        }
        progress.watch(world, rng.u64(SECOND..3 * SECOND));
        victim.take_leaderships(world);
        progress.watch(world, rng.u64(..2 * SECOND));

        let end = world.now + rng.u64(15 * SECOND..25 * SECOND);
        let active_faults = rng.choose_multiple(SustainedFault::ALL, concurrent_faults);
        for fault in &active_faults {
            victim.begin(world, *fault, end);
        }

        // A forged timer may declare a size of a megabyte, which uses up the small write allowance of a node with a
        // full disk for over half a minute.
        progress.is_disk_full = active_faults.contains(&SustainedFault::FullDisk) && world.plan.data.forge_millis > 0;
        while world.now < end && world.failure.is_none() {
            for fault in &active_faults {
                victim.repeat(world, *fault);
            }
            progress.watch(world, POLL_MICROS);
        }

        victim.heal(world);
        progress.is_disk_full = false;
    }
    Ok(())
}

impl Victim {
    /// Transfers the leadership of most shards to the node that the faults target, as an operator would. Without this,
    /// the node would rarely be a leader after its first fault.
    fn take_leaderships(&mut self, world: &mut World) {
        for shard in world.shards() {
            if let Some(leader) = world.leader_of(shard)
                && self.rng.u32(..4) > 0
            {
                world.ask_for_transfer(leader, shard, world.machines[self.node].id());
            }
        }
    }

    /// Chooses links of the victim node at random: all of them, those in one direction, or an arbitrary subset.
    fn draw_links(&mut self, world: &mut World) -> Vec<(usize, usize)> {
        let mut links = world.peer_links_of(self.node);
        match self.rng.u32(..4) {
            0 => links.retain(|(from, _)| *from == self.node),
            1 => links.retain(|(_, to)| *to == self.node),
            2 => links.retain(|_| self.rng.bool()),
            _ => {}
        }
        world.trace.log(world.now, || format!("TROUBLE on the links {links:?}, from 0"));
        links
    }

    fn begin(&mut self, world: &mut World, fault: SustainedFault, end: u64) {
        let node = self.node;
        world.trace.log(world.now, || format!("TROUBLE {fault:?} of n{} until {end}", node + 1));

        match fault {
            SustainedFault::LongLoss => {
                let links = self.draw_links(world);
                world.network.limit_length(&links, 1_400);
            }
            SustainedFault::Cut => {
                let links = self.draw_links(world);
                world.network.cut_all(&links);
            }
            SustainedFault::PowerCut => {
                world.stop(node, true, "crashed");
                world.schedule_start(node, end - world.now);
            }
            SustainedFault::Frozen => world.machines[node].paused_until = end,
            SustainedFault::HungDisk => world.machines[node].stalled_until = end,
            SustainedFault::FullDisk => {
                let free_bytes = self.rng.u64(..world.plan.settings.disk_reserve_bytes);
                world.machines[node].bound_free_bytes(Some(free_bytes));
            }
            SustainedFault::Slow => {
                world.set_slow(node, SlownessKind::ALL[self.rng.usize(..SlownessKind::ALL.len())], true)
            }
            SustainedFault::Resets | SustainedFault::CrashLoop => {}
        }
    }

    /// Injects `fault` again if it is a recurring kind (connection resets or a crash loop). Called between progress
    /// checks.
    fn repeat(&mut self, world: &mut World, fault: SustainedFault) {
        match fault {
            SustainedFault::Resets => {
                for (from, to) in world.peer_links_of(self.node) {
                    match self.rng.u32(..4) {
                        0 => world.reset_connection(from, to),
                        1 => world.renew_connection(from, to),
                        _ => {}
                    }
                }
            }
            SustainedFault::CrashLoop if world.machines[self.node].runs() && self.rng.u32(..6) == 0 => {
                world.stop(self.node, false, "killed");
                world.schedule_start(self.node, self.rng.u64(..SECOND));
            }
            _ => {}
        }
    }

    fn heal(&self, world: &mut World) {
        world.network.heal();
        world.machines[self.node].bound_free_bytes(None);
        for how in SlownessKind::ALL {
            world.set_slow(self.node, how, false);
        }
    }
}
