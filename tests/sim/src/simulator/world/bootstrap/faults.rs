//! Faults that are specific to runs with a cluster bootstrap: lost disks and wrong settings.
//!
//! Early faults occur in the first few seconds, so that they hit the bootstrap. After that, disks are lost and nodes
//! are started with wrong settings at the rates given by the plan. The fault atlas counts a lost disk as permanently
//! corrupt, unless no bootstrap record can name that disk, in which case its node simply starts over.
//!
//! *Never produced here*: two nodes with the same wrong settings at the same time, since they would agree with each
//! other; a node started with itself as the only member, since it would permanently bootstrap its own cluster.

use kv_core::types::NodeId;

use super::BootstrapEvent;
use crate::simulator::world::{Event, World, cluster::machine::Machine, faults::injector::FaultKind, random};

impl World {
    /// Schedules the next bootstrap fault, if the run starts from empty disks and the plan enables such faults.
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

    /// Wipes a node's disk, provided that a quorum of each shard keeps its data. Early in bootstrap the wipe is always
    /// allowed, because no bootstrap record can list the node's data directory yet.
    fn lose_disk(&mut self, node: usize) {
        let id = NodeId(node as u64 + 1);
        let on_disk = self.machines[node].on_disk();
        let own = on_disk.as_ref().map(|file| file.incarnation);
        let is_named = self.machines.iter().any(|machine| {
            let named = machine.on_disk().and_then(|file| Some(file.record?.member(id)?.incarnation));
            named.is_some() && named == own
        });
        // If the disk was bound to the lowest member, messages from that time may still be in flight and get the disk
        // named in a record. The lowest member itself is named only by its own record.
        let may_be_named = node > 0 && on_disk.is_some_and(|file| file.lowest.is_some());

        // A member that is bound to the lowest member's old disk and has no record yet gets a new incarnation when it
        // is told to bind again. The other members' record then no longer names it.
        let is_left_out = |machine: &Machine| {
            machine.on_disk().is_some_and(|file| file.record.is_none() && file.lowest.is_some() && file.lowest == own)
        };
        let lowest_is_named = node == 0 && is_named;
        // The only initial member would restart with itself as the only member.
        if lowest_is_named && self.plan.nodes == 1 {
            return;
        }
        let left_out =
            (1..self.plan.nodes as usize).filter(|other| lowest_is_named && is_left_out(&self.machines[*other]));
        let left_out: Vec<usize> = left_out.collect();

        // The atlas records each loss that it allows. Use a copy, so that a rejection leaves none of the losses
        // recorded.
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

    /// Restarts a node with bootstrap settings that differ from the other nodes', and schedules their correction.
    pub(crate) fn start_misconfigured(&mut self, node: usize) {
        let is_misconfigured =
            |machine: &Machine| machine.member.as_ref().is_some_and(|member| member.wrong_settings.is_some());
        if self.machines.iter().any(is_misconfigured) {
            // Two nodes with the same wrong settings would agree with each other.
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

        // A node with itself as the only member would permanently bootstrap its own cluster.
        if settings.members.len() > 1 {
            member.wrong_settings = Some(settings);
            self.counts.misconfigured_starts += 1;
            self.stop(node, false, "is started with other settings");
            self.schedule_start(node, 1_000);
            let lasts = self.bootstrap_rng.u64(100_000..3_000_000);
            self.queue.push(self.now + lasts, Event::Bootstrap(BootstrapEvent::CorrectSettings { node }));
        }
    }

    /// Restarts a misconfigured node with the correct bootstrap settings. Does nothing if its settings are already
    /// correct.
    pub(crate) fn correct_settings(&mut self, node: usize) {
        let was_misconfigured =
            self.machines[node].member.as_mut().and_then(|member| member.wrong_settings.take()).is_some();
        if was_misconfigured {
            // A paused node receives the messages sent before the correction only when it resumes.
            self.settings_corrected_at = self.machines.iter().map(|machine| machine.paused_until.max(self.now)).max();
            self.stop(node, false, "is put right");
            self.schedule_start(node, 1_000);
        }
    }

    /// Checks whether bootstrap is complete, meaning that every initial member with an intact WAL has a bootstrap
    /// record on disk.
    pub(crate) fn all_are_bootstrapped(&self) -> bool {
        let waits = |(node, machine): (usize, &Machine)| {
            machine.member.is_some()
                && !self.injector.may_be_corrupt(node)
                && machine.on_disk().is_none_or(|file| file.record.is_none())
        };
        !self.machines.iter().enumerate().any(waits)
    }
}
