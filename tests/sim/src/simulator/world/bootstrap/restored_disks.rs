//! Replaces disks with older copies of themselves, and simulates the start counters with which nodes detect that. As in
//! the server, nodes count the starts of their data directories and exchange the counts.
//!
//! A disk is copied at an arbitrary time, including its caches. The copy later replaces the disk, once all other nodes
//! have seen the node with a higher count than the copy's next start will have. From then on the node must not take
//! part in the cluster: no other node may accept its messages, and it exits with a message that explains why. No other
//! node may ever exit for that reason. The copy's actions are not reported to the checkers, and show only in the
//! clients' history. Some copies have lost their start count and start on a full disk, as if an older build had created
//! them.
//!
//! A node that loses power or connectivity may appear alive for up to three seconds. During that time its next start is
//! rejected, but only temporarily.
//!
//! *Never produced here*: two concurrent processes for one node; copies that some or all nodes cannot distinguish from
//! the current directory. The latter are a known limitation, explained in `faults/disks/corruption.rs`: a copy made
//! after the node last incremented its start count, or one whose later starts were seen only by nodes that are down.

use kv_core::{
    disk::DiskErrorKind,
    identity::{Introduction, Refusal, STARTS_PATH, Starts},
    types::NodeId,
};

use super::BootstrapEvent;
use crate::simulator::world::{
    Event, World,
    cluster::member::{Member, UndetectedExit},
    faults::injector::Fix,
};

/// Interval at which a running node increments its start count, in microseconds. Peers use that count to detect a
/// rolled-back data directory. The production interval is longer than a whole simulated run.
const COUNT_MICROS: u64 = 7_000_000;

/// Maximum time for which a rolled-back disk stays full, in microseconds.
const FULL_MICROS_MAX: u64 = 20_000_000;

/// Maximum time for which an exited process may still appear alive to its peers, in microseconds.
const SEEMS_UP_MICROS: u64 = 3_000_000;

/// A scheduled event for testing how nodes detect a rolled-back data directory, which they do by counting their
/// startups and exchanging the counts.
#[derive(Debug)]
pub(crate) enum StartsEvent {
    /// A running node increments its start count, so that peers can recognize earlier copies of its data directory as
    /// stale.
    Count { node: usize, start: u64 },
    /// A random node's disk is copied, or is replaced by an earlier copy.
    Copy,
}

impl World {
    /// Checks whether a node's disk was replaced by an older copy, in which case the node must not take part in the
    /// cluster.
    pub(crate) fn is_rolled_back(&self, node: usize) -> bool {
        self.machines[node].member.as_ref().is_some_and(|member| member.is_rolled_back)
    }

    pub(crate) fn schedule_copy(&mut self) {
        let often = self.plan.founding.put_back;
        let event = Event::Bootstrap(BootstrapEvent::Starts(StartsEvent::Copy));
        self.queue.push_at_random_time(self.now, &mut self.copies_rng, often, event);
    }

    pub(crate) fn schedule_count(&mut self, node: usize) {
        let start = self.machines[node].start;
        if self.machines[node].member.is_some() {
            let event = BootstrapEvent::Starts(StartsEvent::Count { node, start });
            self.queue.push(self.now + COUNT_MICROS, Event::Bootstrap(event));
        }
    }

    pub(crate) fn starts_event(&mut self, event: StartsEvent) {
        match event {
            StartsEvent::Count { node, start } if self.is_current(node, start) => {
                let mut starts = self.member(node).starts.clone();
                starts.count_up();
                if self.store_starts(node, &starts) {
                    self.member(node).starts = starts;
                }
                if self.is_current(node, start) {
                    self.schedule_count(node);
                }
            }
            StartsEvent::Count { .. } => {}
            StartsEvent::Copy => {
                if !self.quiet {
                    let node = self.copies_rng.usize(..self.plan.nodes as usize);
                    self.copy_or_roll_back_disk(node);
                    self.schedule_copy();
                }
            }
        }
    }

    /// Records that a node's process exited, and randomly chooses how long it still appears alive to its peers.
    pub(crate) fn record_undetected_exit(&mut self, node: usize, power: bool) {
        let now = self.now;
        if let Some(member) = &mut self.machines[node].member
            && member.starts.own().start.number > 0
        {
            let is_seen = !power && member.starts_rng.u8(..4) > 0;
            let until = if is_seen { now } else { now + member.starts_rng.u64(..=SEEMS_UP_MICROS) };
            member.undetected_exit = Some(UndetectedExit { run: member.starts.own().start.run, until });
        }
    }

    /// Checks whether the startup counter in a handshake from node `other` is outdated, because `node` has since seen a
    /// higher value from the same process. A running process increments its counter periodically.
    pub(crate) fn has_counted_since(&mut self, node: usize, other: usize, introduction: &Introduction) -> bool {
        let known = self.member(node).starts.known(NodeId(other as u64 + 1));
        known.is_some_and(|known| known.run == introduction.start.run && known.number > introduction.start.number)
    }

    /// Makes `node` validate and record the startup history that node `other` sent in its handshake. Fails the run if
    /// `node` accepts a peer whose disk was rolled back.
    pub(crate) fn receive_introduction(
        &mut self,
        node: usize,
        other: usize,
        introduction: &Introduction,
    ) -> Result<(), Refusal> {
        let id = NodeId(other as u64 + 1);
        let now = self.now;
        let known = self.member(node).starts.known(id);
        let silent = self.member(other).undetected_exit;
        let answers =
            silent.is_some_and(|silent| now < silent.until && Some(silent.run) == known.map(|start| start.run));
        let mut starts = self.member(node).starts.clone();
        let is_new = starts.meet(id, introduction, answers)?;

        // A node whose own disk is an older copy has lost track of the starts it saw, but no node accepts its messages.
        let is_heard = !self.is_rolled_back(node);
        if is_heard && self.is_rolled_back(other) && introduction.start.run == self.member(other).starts.own().start.run
        {
            let what = format!("node {} listens to node {}, whose disk was put back", node + 1, other + 1);
            self.fail("an older copy takes no part", what);
        }

        if is_new {
            // If the disk is full, the node keeps the peer's start only in memory.
            self.member(node).starts = starts.clone();
            self.store_starts(node, &starts);
        }
        Ok(())
    }

    /// Checks whether node `from` accepts the startup history of node `to`, which it doesn't if the history reveals a
    /// rolled-back disk. Called when a message from `from` arrives at `to`.
    pub(crate) fn is_introduction_accepted(&mut self, from: usize, to: usize) -> bool {
        if self.machines[from].process.is_none() || self.machines[to].process.is_none() {
            return true;
        }
        let introduction = self.member(to).starts.own().clone();
        self.receive_introduction(from, to, &introduction).is_ok()
    }

    /// Writes a node's startup history to its data directory. Returns false if the disk is full, or if another disk
    /// error stopped the node.
    fn store_starts(&mut self, node: usize, starts: &Starts) -> bool {
        match starts.store(&mut self.machines[node].disk.files()) {
            Ok(()) => true,
            Err(error) if error.kind == DiskErrorKind::Full => false,
            Err(error) => {
                self.fail_stop(node, &error.to_string());
                false
            }
        }
    }

    /// Rolls a node's disk back to an older copy, provided that one was saved and all other nodes would detect the
    /// rollback. Otherwise, the current disk may be copied for a later rollback.
    fn copy_or_roll_back_disk(&mut self, node: usize) {
        let id = NodeId(node as u64 + 1);
        let is_bootstrapped = self.machines[node].on_disk().is_some_and(|file| file.record.is_some());
        if !is_bootstrapped
            || !self.all_are_bootstrapped()
            || self.is_rolled_back(node)
            || self.machines[node].refused.is_some()
        {
            return;
        }

        let remembered = |disk: &crate::disk::SimDisk| {
            let copy = disk.fork();
            copy.kill();
            Starts::load(&mut copy.files()).ok().flatten()
        };
        // Only initial members count starts in the simulator. Nodes that joined later would not detect the copy.
        let members = self.membership.map.nodes.iter().map(|known| known.node.0);
        let are_initial_members = members.eq(1..=self.plan.nodes);
        let others: Vec<usize> = (0..self.plan.nodes as usize).filter(|other| *other != node).collect();
        let copy = self.member(node).copy.clone();
        let next = copy.as_ref().and_then(|copy| Some(remembered(copy)?.own().start.number + 1));
        let is_detected = next.is_some_and(|next| {
            are_initial_members
                && !others.is_empty()
                && others.iter().all(|other| {
                    let known = remembered(&self.machines[*other].disk).and_then(|starts| starts.known(id));
                    known.is_some_and(|known| known.number >= next)
                })
        });

        let Some(copy) = copy.filter(|_| is_detected) else {
            let copy = self.machines[node].disk.fork();
            copy.kill();
            // Usually keep the existing copy, since the other nodes may still see a later start.
            if next.is_none() || self.copies_rng.u8(..3) == 0 {
                self.member(node).copy = Some(copy);
            }
            return;
        };

        if !self.atlas().admits_log(node) {
            return;
        }
        self.counts.disk_rollbacks += 1;
        self.stop(node, true, "has its disk put back");
        self.machines[node].disk = copy;
        self.membership.users.checker.disk_replaced(node);
        self.machines[node].store.lose();

        if self.copies_rng.u8(..4) == 0 {
            self.machines[node].disk.lose_file(STARTS_PATH);
            self.machines[node].bound_free_bytes(Some(0));
            let lasts = self.copies_rng.u64(..FULL_MICROS_MAX);
            self.schedule_fix(lasts, Fix::DiskFull(node));
        }

        let member = self.member(node);
        member.copy = None;
        member.is_rolled_back = true;
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }

    fn member(&mut self, node: usize) -> &mut Member {
        self.machines[node].member.as_mut().expect("only members count their starts")
    }
}
