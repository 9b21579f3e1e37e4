//! Checks the properties of every cluster bootstrap: only one bootstrap record is in force, it names the disks that
//! adopt it, and a node that exits on its own gives a true reason.

use kv_core::{bootstrap::BootstrapRecord, types::NodeId};

use crate::simulator::world::{
    World,
    cluster::{machine::Machine, member::Member},
};

/// How long nodes may still exit because of a peer's wrong settings after those settings were corrected, in
/// microseconds. Messages sent before the correction may still be in flight.
const GRACE_PERIOD_MICROS: u64 = 30_000_000;

impl World {
    /// Checks that no two disks hold different bootstrap records.
    pub(crate) fn check_one_record(&mut self) {
        let mut records: Vec<BootstrapRecord> = Vec::new();
        for machine in &self.machines {
            if let Some(record) = machine.on_disk().and_then(|file| file.record)
                && !records.contains(&record)
            {
                records.push(record);
            }
        }
        if records.len() > 1 {
            let ids: Vec<_> = records.iter().map(BootstrapRecord::cluster_id).collect();
            self.fail("at most one bootstrap record is in force", format!("there are {ids:?}"));
        }
    }

    /// Checks the cluster bootstrap record that a node adopts. The record must list the id of the node's current data
    /// directory, and must match any record that was adopted earlier. Records that only the lowest-numbered member
    /// adopted are exempt from this comparison.
    pub(crate) fn check_record(&mut self, node: usize, record: &BootstrapRecord) {
        let own = self.machines[node].member.as_ref().map(Member::incarnation);
        let named = record.member(NodeId(node as u64 + 1)).map(|member| member.incarnation);
        if named != own {
            let what = format!("node {} with {own:?} adopts a record that names {named:?}", node + 1);
            self.fail("a wiped disk takes no part", what);
        }
        if let Some(adopted) = self.adopted.filter(|adopted| *adopted != record.cluster_id()) {
            let what = format!("node {} adopts {} after {adopted} was adopted", node + 1, record.cluster_id());
            self.fail("at most one bootstrap record is in force", what);
        }
        if node > 0 {
            self.adopted = Some(record.cluster_id());
        }
    }

    /// Extends the grace period in which nodes may exit because of a peer's wrong settings that were since corrected.
    /// Called when a node is paused until `until`, because it only then receives the messages sent before the
    /// correction.
    pub(crate) fn extend_grace_period(&mut self, until: u64) {
        if let Some(at) = self.settings_corrected_at.as_mut().filter(|at| self.now < **at + GRACE_PERIOD_MICROS) {
            *at = until.max(*at);
        }
    }

    /// Checks that the reason that a node gave for exiting is true, and fails the run otherwise.
    pub(crate) fn check_exit_reason(&mut self, node: usize, exit_reason: &str) {
        let id = NodeId(node as u64 + 1);
        let current = self.machines[node].member.as_ref().map(Member::incarnation);
        let named_otherwise = |machine: &Machine| {
            let named = machine.on_disk().and_then(|file| Some(file.record?.member(id)?.incarnation));
            named.is_some() && named != current
        };
        let wiped = is_about_a_wiped_disk(exit_reason) && self.machines.iter().any(named_otherwise);
        if is_about_an_older_copy(exit_reason) {
            if !self.is_rolled_back(node) {
                self.fail("a node ends only for a reason", format!("node {} ended: {exit_reason}", node + 1));
            }
            return;
        }
        // Messages sent before the correction may still be in flight.
        let was_recently_corrected = self.settings_corrected_at.is_some_and(|at| self.now < at + GRACE_PERIOD_MICROS);
        let is_misconfigured =
            |machine: &Machine| machine.member.as_ref().is_some_and(|member| member.wrong_settings.is_some());
        if !wiped && !was_recently_corrected && !self.machines.iter().any(is_misconfigured) {
            self.fail("a node ends only for a reason", format!("node {} ended: {exit_reason}", node + 1));
        }
    }
}

/// Checks whether an exit reason says that the node's disk was wiped or replaced.
pub(crate) fn is_about_a_wiped_disk(exit_reason: &str) -> bool {
    exit_reason.contains("the disk was wiped or replaced")
}

/// Checks whether an exit reason says that the node's disk is an older copy, or that another process is running as the
/// same node.
pub(crate) fn is_about_an_older_copy(exit_reason: &str) -> bool {
    exit_reason.contains("is an older copy") || exit_reason.contains("another process runs as node")
}
