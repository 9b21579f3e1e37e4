//! Simulates cluster bootstrap. The core's bootstrap protocol is driven in the same way as in the server, but on the
//! simulated disks and network.
//!
//! In such a run, each machine starts with an empty disk. At startup it reads the identity file, opens or creates the
//! WAL, and gets its next steps from the core's `Bootstrapper`. The bootstrapper's messages travel over the simulated
//! network, and its file is written and synced on the simulated disk. The node starts once the bootstrapper reports
//! that the cluster is bootstrapped. `handshakes.rs` has the peer handshakes, `faults.rs` has the faults, `init.rs`
//! has the operators, and `restored_disks.rs` replaces disks with older copies of themselves.
//!
//! `checks.rs` checks three properties: only one bootstrap record is ever in force; a node is told that its disk was
//! wiped or its settings differ only if that is true; and every node eventually either takes part or refuses to.
//!
//! *Never produced here*: two concurrent processes with the same node id, members that join later, or a forged
//! bootstrap record. Disks are always wiped completely: a WAL or checkpoints without an identity file have their own
//! tests.

mod checks;
mod faults;
pub(crate) mod handshakes;
pub(crate) mod init;
mod restored_disks;
pub mod steps;

use kv_core::{
    bootstrap::{
        BootstrapMessage, BootstrapOutput, BootstrapParams, BootstrapRecord, Bootstrapper, IDENTITY_PATH,
        IdentityError, IdentityFile,
    },
    checkpoint::newest_footers,
    disk::FileDisk,
    identity::{Refusal, Starts},
    io::Output,
};

use self::{
    checks::{is_about_a_wiped_disk, is_about_an_older_copy},
    restored_disks::StartsEvent,
};
use super::{
    Event, World,
    cluster::{
        machine::{Directory, Machine, StartError, StartOutcome},
        member::Interruption,
        network::Connection,
    },
};
use crate::{
    disk::{SimDisk, SimFileDisk},
    simulator::plan::Plan,
};

/// Delay before the simulated supervisor restarts a node that exited on its own, in microseconds.
const SUPERVISOR_RESTART_MICROS: u64 = 500_000;

/// A scheduled event in a run that simulates cluster bootstrap.
#[derive(Debug)]
pub(crate) enum BootstrapEvent {
    /// A timer tick for a node that is still bootstrapping.
    Tick { node: usize, start: u64 },
    /// A bootstrap message arrives at node `to`.
    Message { from: usize, to: usize, connection: Connection, message: BootstrapMessage },
    /// A node is notified that node `by` rejected its handshake.
    Refused { node: usize, start: u64, by: usize, refusal: Refusal },
    /// A bootstrap fault, such as a lost disk or wrong settings, is injected.
    Fault,
    /// A misconfigured node is restarted with the correct settings.
    CorrectSettings { node: usize },
    /// An event for testing the detection of rolled-back data directories, for which nodes exchange their startup
    /// counters.
    Starts(StartsEvent),
}

impl Machine {
    /// Checks whether the machine's process is running but still waiting for the cluster to be bootstrapped.
    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.process.is_none() && self.member.as_ref().is_some_and(|member| member.bootstrapper.is_some())
    }

    /// Reads the identity file from the node's disk, including unsynced contents. Returns `None` if the file is missing
    /// or unreadable.
    pub(crate) fn on_disk(&self) -> Option<IdentityFile> {
        // Read from a copy, since faults injected into the real disk are meant for the node.
        let bytes = self.disk.content(&SimFileDisk::path(IDENTITY_PATH))?;
        let copy = SimDisk::new();
        copy.files().write(IDENTITY_PATH, 0, &bytes).ok()?;
        IdentityFile::load(&mut copy.files(), self.id()).ok().flatten()
    }

    /// Starts counting the disk operations of a bootstrapping node, and returns how many remain before the scheduled
    /// crash or other fault interrupts the node.
    pub(crate) fn begin_counting(&self) -> u64 {
        let countdown = self.member.as_ref().map(|member| member.countdown.unwrap_or(u64::MAX));
        if let (Some(countdown), None) = (countdown, self.disk.steps_left()) {
            self.disk.power_off_after(countdown);
        }
        self.disk.steps_left().unwrap_or(u64::MAX)
    }

    /// Stops counting a bootstrapping node's disk operations. A fault may be scheduled after a certain number of them,
    /// so this reduces the number that remain. `began_with` is the value that `begin_counting` returned.
    pub(crate) fn end_counting(&mut self, began_with: u64) {
        if let (Some(member), Some(left)) = (&mut self.member, self.disk.steps_left()) {
            member.steps += began_with - left;
            if let Some(countdown) = &mut member.countdown {
                *countdown -= began_with - left;
            }
        }
    }

    /// Handles a power loss in the middle of a disk call. If the power loss stands in for a fault that was scheduled
    /// during bootstrap, that fault's kind (`Interruption`) determines which data is lost.
    pub(crate) fn lose_power(&mut self) {
        let member = self.member.as_mut();
        match member.and_then(|member| member.countdown.take().map(|_| member.interruption)) {
            None | Some(Interruption::Power) => self.disk.crash(&mut self.rng),
            Some(Interruption::PowerAndAll) => self.disk.crash_keeping(|| false, |_, _| false),
            Some(Interruption::Kill) => self.disk.kill(),
            Some(Interruption::Disk) => self.wipe(),
        }
    }

    /// Replaces the machine's disk with an empty one, and discards its key index.
    pub(crate) fn wipe(&mut self) {
        let lost = self.on_disk().map(|file| file.incarnation);
        if let Some(member) = &mut self.member {
            member.wiped.extend(lost);
            member.is_rolled_back = false;
        }
        self.disk = SimDisk::new();
        self.store.lose();
        self.refused = None;
    }

    /// Checks whether the machine has a running process, including one that is still bootstrapping.
    pub(crate) fn runs(&self) -> bool {
        self.process.is_some() || self.is_bootstrapping()
    }

    pub(crate) fn try_open_member(
        &mut self,
        plan: &Plan,
        now: u64,
        outputs: &mut Vec<Output>,
    ) -> Result<StartOutcome, StartError> {
        let settings = plan.log_settings();
        let mut files = self.disk.files();
        let on_disk = IdentityFile::load(&mut files, self.id()).map_err(|error| match error {
            IdentityError::Disk(error) => StartError::Disk(error.to_string()),
            damage => StartError::Corrupt(damage.to_string()),
        })?;
        let (log, recovered) = self.open_log(settings, on_disk.is_some())?;
        let footers = newest_footers(&mut files).map_err(|error| StartError::Disk(format!("{error:?}")))?;

        let record = on_disk.as_ref().and_then(|file| file.record.clone());
        let is_used = on_disk.is_some();
        let id = self.id();
        let member = self.member.as_mut().expect("a member is opened");
        let start = BootstrapParams {
            node: id,
            settings: member.wrong_settings.as_ref().unwrap_or(&member.settings).clone(),
            zone: String::new(),
            weight: 1,
            level: self.build.min(plan.bootstrap_level()),
            on_disk,
            entropy: member.rng.u128(..),
        };
        let (bootstrapper, first) =
            Bootstrapper::new(start).map_err(|error| StartError::SettingsMismatch(error.message().to_owned()))?;
        member.bootstrapper = Some(bootstrapper);

        let run = member.starts_rng.u64(..);
        member.starts = Starts::start(&mut files, is_used, run).map_err(|error| match error {
            IdentityError::Disk(error) => StartError::Disk(error.to_string()),
            damage => StartError::Corrupt(damage.to_string()),
        })?;

        let directory = Directory { log, recovered, footers };
        match record {
            Some(record) => {
                self.adopt_bootstrap_record(record);
                self.begin(plan, now, directory, outputs).map(StartOutcome::Node)
            }
            None => {
                member.directory = Some(directory);
                Ok(StartOutcome::Bootstrapping(first))
            }
        }
    }

    /// Writes and syncs the node's identity file. A simulated power loss may interrupt the write.
    fn store(&mut self, file: &IdentityFile) -> Result<(), String> {
        let member = self.member.as_mut().expect("only a member has an identity");
        if member.cut_percent > 0 && member.rng.u32(..100) < member.cut_percent {
            self.disk.power_off_after(member.rng.u64(..6));
        }
        let began_with = self.begin_counting();
        let stored = file.store(&mut self.disk.files());
        if self.disk.is_off() {
            self.lose_power();
            return Err("the power was lost while it wrote its identity".to_owned());
        }
        self.end_counting(began_with);
        self.disk.kill();
        stored.map_err(|error| error.to_string())
    }
}

impl World {
    /// Starts bootstrap on a node: performs the bootstrapper's initial outputs and schedules its first tick.
    pub(crate) fn begin_bootstrap(&mut self, node: usize, start: u64, first: Vec<BootstrapOutput>) {
        self.perform_bootstrap_outputs(node, first);
        self.queue.push(self.now, Event::Bootstrap(BootstrapEvent::Tick { node, start }));
    }

    pub(crate) fn bootstrap_event(&mut self, event: BootstrapEvent) {
        match event {
            BootstrapEvent::Tick { node, start } => self.bootstrap_tick(node, start),
            BootstrapEvent::Message { from, to, connection, message } => {
                self.receive_bootstrap_message(from, to, connection, message);
            }
            BootstrapEvent::Refused { node, start, by, refusal } => self.bootstrap_refused(node, start, by, refusal),
            BootstrapEvent::Fault | BootstrapEvent::CorrectSettings { .. } if self.quiet => {}
            BootstrapEvent::Fault => self.inject_bootstrap_fault(),
            BootstrapEvent::CorrectSettings { node } => self.correct_settings(node),
            BootstrapEvent::Starts(event) => self.starts_event(event),
        }
    }

    fn bootstrap_tick(&mut self, node: usize, start: u64) {
        let machine = &self.machines[node];
        if machine.start != start || !machine.is_bootstrapping() {
            return;
        }
        if self.defer_if_paused(node, Event::Bootstrap(BootstrapEvent::Tick { node, start })) {
            return;
        }
        let after = self.machines[node].clock.to_simulated(self.plan.settings.tick_micros);
        self.queue.push(self.now + after, Event::Bootstrap(BootstrapEvent::Tick { node, start }));
        self.with_bootstrapper(node, Bootstrapper::tick);
    }

    pub(crate) fn with_bootstrapper(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut Bootstrapper) -> Vec<BootstrapOutput>,
    ) {
        let bootstrapper = self.machines[node].member.as_mut().and_then(|member| member.bootstrapper.as_mut());
        if let Some(bootstrapper) = bootstrapper {
            let outputs = call(bootstrapper);
            self.perform_bootstrap_outputs(node, outputs);
        }
        if self.machines[node].is_bootstrapping() {
            let outputs = self.call_init(node);
            self.perform_bootstrap_outputs(node, outputs);
        }
    }

    /// Performs the bootstrapper's outputs in order, as the server does.
    fn perform_bootstrap_outputs(&mut self, node: usize, mut outputs: Vec<BootstrapOutput>) {
        while !outputs.is_empty() {
            for output in std::mem::take(&mut outputs) {
                match output {
                    BootstrapOutput::Send { to, message } => self.send_bootstrap_message(node, to, message),
                    BootstrapOutput::Persist(file) => {
                        if let Err(reason) = self.machines[node].store(&file) {
                            return self.fail_stop(node, &reason);
                        }
                        self.trace.record([self.now, node as u64, file.incarnation.0 as u64]);
                        self.trace.log(self.now, || format!("n{} is {}", node + 1, describe_identity(&file)));
                        self.check_one_record();
                        file.record.iter().for_each(|record| self.check_created_by_init(record));
                        let bootstrapper =
                            self.machines[node].member.as_mut().and_then(|member| member.bootstrapper.as_mut());
                        outputs.extend(bootstrapper.map_or_default(Bootstrapper::persisted));
                    }
                    BootstrapOutput::Bootstrapped(record) => self.finish_bootstrap(node, record),
                    BootstrapOutput::Waiting(reason) => {
                        self.trace.log(self.now, || format!("n{} is {reason}", node + 1));
                        let member = self.machines[node].member.as_mut().expect("it has a founder");
                        member.waits_for = Some(reason);
                    }
                    BootstrapOutput::Stop(exit_reason) => return self.exit_with_reason(node, exit_reason),
                }
            }
        }
    }

    /// Starts the node once the bootstrap record is on its disk.
    fn finish_bootstrap(&mut self, node: usize, record: BootstrapRecord) {
        let start = self.machines[node].start;
        let Some(directory) = self.machines[node].member.as_mut().and_then(|member| member.directory.take()) else {
            return;
        };
        self.trace.log(self.now, || format!("n{} is founded in cluster {}", node + 1, record.cluster_id()));
        self.check_record(node, &record);
        self.machines[node].adopt_bootstrap_record(record);
        let mut outputs = Vec::new();
        match self.machines[node].begin(&self.plan, self.now, directory, &mut outputs) {
            Ok(recovered) => self.on_started(node, start, &recovered, &mut outputs),
            Err(_) => self.fail("who is founded can begin", format!("node {} could not", node + 1)),
        }
    }

    /// Stops a process that decided to exit, and checks the reason that it gives. The node stays down if its disk was
    /// wiped or replaced by an older copy, and is restarted otherwise.
    pub(crate) fn exit_with_reason(&mut self, node: usize, exit_reason: String) {
        self.check_exit_reason(node, &exit_reason);
        self.counts.self_terminations += 1;
        self.stop(node, false, &format!("ends: {exit_reason}"));
        let member = self.machines[node].member.as_mut().expect("only a member ends so");
        member.exit_reason = Some(exit_reason.clone());
        if is_about_a_wiped_disk(&exit_reason) || is_about_an_older_copy(&exit_reason) {
            self.machines[node].refused = Some(exit_reason);
        } else {
            self.schedule_start(node, SUPERVISOR_RESTART_MICROS);
        }
    }
}

fn describe_identity(file: &IdentityFile) -> String {
    let record = file.record.as_ref().map(|record| record.cluster_id().to_string());
    format!(
        "{:08x}, bound to {:08x?}, of cluster {record:?}",
        file.incarnation.0 as u32,
        file.lowest.map(|lowest| lowest.0 as u32)
    )
}
