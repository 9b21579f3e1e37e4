//! The faults of a founding, beyond those of every run: lost disks and wrong settings.
//!
//! Early faults come in the first seconds, when they hit the founding. Later, disks are lost and nodes are started with
//! wrong settings as often as the plan says. The atlas counts a lost disk as damaged for good, unless no record can
//! name it: then its node simply begins anew.
//!
//! *Never produced here*: two nodes with the same wrong settings at the same time, since together they would be right;
//! a node that is started as its own only member, since it would found a cluster of its own for good.

use kv_core::types::NodeId;

use super::BootstrapEvent;
use crate::simulator::world::{Event, World, cluster::machine::Machine, faults::injector::FaultKind, random};

impl World {
    /// Schedules the plan's next fault of the founding.
    pub(crate) fn schedule_bootstrap_fault(&mut self) {
        let bootstrap = self.plan.founding;
        if !bootstrap.from_empty {
            return;
        }
        let is_early = self.now < bootstrap.early_micros && bootstrap.early_faults > 0;
        let mean = match is_early {
            true => bootstrap.early_micros as f64 / f64::from(bootstrap.early_faults),
            false => 60_000_000.0 / (bootstrap.wipe + bootstrap.otherwise),
        };
        if mean.is_finite() {
            let from = if is_early { self.now } else { self.now.max(bootstrap.early_micros) };
            let after = random::exponential(&mut self.bootstrap_rng, mean);
            self.queue.push(from + 1 + after as u64, Event::Bootstrap(BootstrapEvent::Fault));
        }
    }

    pub(crate) fn inject_bootstrap_fault(&mut self) {
        let bootstrap = self.plan.founding;
        let node = self.bootstrap_rng.usize(..self.plan.nodes as usize);
        if self.now < bootstrap.early_micros {
            let kinds = [
                FaultKind::Crash,
                FaultKind::CrashInRecovery,
                FaultKind::Kill,
                FaultKind::Pause,
                FaultKind::Partition,
                FaultKind::Link,
            ];
            match self.bootstrap_rng.usize(..kinds.len() + 4) {
                number @ 0..6 => self.inject_at(kinds[number], node),
                number if number < kinds.len() + 2 => self.lose_disk(node),
                _ => self.start_misconfigured(node),
            }
        } else if self.bootstrap_rng.f64() * (bootstrap.wipe + bootstrap.otherwise) < bootstrap.wipe {
            self.lose_disk(node);
        } else {
            self.start_misconfigured(node);
        }
        self.schedule_bootstrap_fault();
    }

    /// Loses a whole disk, if a majority of each shard keeps theirs. A disk that no record can name may be lost at any
    /// time.
    fn lose_disk(&mut self, node: usize) {
        let id = NodeId(node as u64 + 1);
        let on_disk = self.machines[node].on_disk();
        let own = on_disk.as_ref().map(|file| file.incarnation);
        let is_named = self.machines.iter().any(|machine| {
            let named = machine.on_disk().and_then(|file| Some(file.record?.member(id)?.incarnation));
            named.is_some() && named == own
        });
        // If the disk was bound to the lowest member, messages from that time may still be under way and get it named.
        // The lowest member itself is named only by its own record.
        let may_be_named = node > 0 && on_disk.is_some_and(|file| file.lowest.is_some());

        // A member that is bound to the lowest member's old disk and has no record yet gets another incarnation when it
        // is asked to bind anew. The record of the others then no longer names it.
        let is_left_out = |machine: &Machine| {
            machine.on_disk().is_some_and(|file| file.record.is_none() && file.lowest.is_some() && file.lowest == own)
        };
        let lowest_is_named = node == 0 && is_named;
        // The only founder would start as its own only member.
        if lowest_is_named && self.plan.nodes == 1 {
            return;
        }
        let left_out =
            (1..self.plan.nodes as usize).filter(|other| lowest_is_named && is_left_out(&self.machines[*other]));
        let left_out: Vec<usize> = left_out.collect();

        // The atlas records each loss that it admits. A copy is asked, so that a refusal leaves none of them recorded.
        let mut atlas = self.atlas().clone();
        if left_out.into_iter().any(|other| !atlas.admits_log(other))
            || ((is_named || may_be_named) && !atlas.admits_log(node))
        {
            return;
        }

        self.injector.atlas = atlas;
        self.counts.wiped += 1;
        self.stop(node, true, "loses its disk");
        self.machines[node].wipe();
        self.membership.users.checker.disk_replaced(node);
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }

    /// Starts a node with settings that differ from the others', and schedules their correction.
    pub(crate) fn start_misconfigured(&mut self, node: usize) {
        let is_misconfigured =
            |machine: &Machine| machine.member.as_ref().is_some_and(|member| member.wrong_settings.is_some());
        if self.machines.iter().any(is_misconfigured) {
            // Two nodes with the same wrong settings would be right together.
            return;
        }

        let Some(member) = &mut self.machines[node].member else { return };
        let mut settings = member.settings().clone();
        if self.bootstrap_rng.bool() || settings.members.len() < 3 {
            settings.shards += 1;
        } else {
            let other = (1 + self.bootstrap_rng.usize(1..settings.members.len())).min(settings.members.len());
            let other = if other == node + 1 { other - 1 } else { other };
            settings.members.remove(&NodeId(other as u64));
        }

        // A node that is its own only member would found a cluster, and keep it.
        if settings.members.len() > 1 {
            member.wrong_settings = Some(settings);
            self.counts.misconfigured_starts += 1;
            self.stop(node, false, "is started with other settings");
            self.schedule_start(node, 1_000);
            let lasts = self.bootstrap_rng.u64(100_000..3_000_000);
            self.queue.push(self.now + lasts, Event::Bootstrap(BootstrapEvent::CorrectSettings { node }));
        }
    }

    /// Corrects the settings of a node and restarts it, if they are wrong.
    pub(crate) fn correct_settings(&mut self, node: usize) {
        let was_misconfigured =
            self.machines[node].member.as_mut().and_then(|member| member.wrong_settings.take()).is_some();
        if was_misconfigured {
            // A node that stands still gets the messages from before only afterwards.
            self.settings_corrected_at = self.machines.iter().map(|machine| machine.paused_until.max(self.now)).max();
            self.stop(node, false, "is put right");
            self.schedule_start(node, 1_000);
        }
    }

    /// Whether the founding is over: every node whose log is whole has a record.
    pub(crate) fn all_are_bootstrapped(&self) -> bool {
        let waits = |(node, machine): (usize, &Machine)| {
            machine.member.is_some()
                && !self.injector.may_be_corrupt(node)
                && machine.on_disk().is_none_or(|file| file.record.is_none())
        };
        !self.machines.iter().enumerate().any(waits)
    }
}
