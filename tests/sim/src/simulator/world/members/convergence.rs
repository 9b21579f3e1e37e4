//! Checks that membership converges in the quiet phase: the cluster's feature level is raised, new machines finish
//! joining, and replica moves complete and leave nothing behind.

use std::collections::BTreeSet;

use kv_core::{
    disk::{FileDisk, StateStore},
    level::Level,
    types::{META_SHARD, NodeId, ReplicaId},
};

use super::World;
use crate::{
    invariants::{
        requests::permissions,
        shards::{
            leaders_placed, map_is_state,
            moves_end::{self, MovesEnd},
            nothing_left_over::{self, NodeContents},
            settings_hold,
        },
    },
    simulator::world::cluster::machine::Machine,
};

/// Interval at which the simulated operator checks for dead nodes to remove, in microseconds.
const OPERATIONS_MICROS: u64 = 2_000_000;
/// Interval between checks of whether the cluster's membership has converged, in microseconds.
const POLL_MICROS: u64 = 100_000;

impl World {
    /// Runs the simulation until membership stops changing, and checks the final state. Fails the run if membership has
    /// not converged by the time `limit`.
    pub(crate) fn await_stable_membership(&mut self, limit: u64) {
        let mut moves = MovesEnd::within(self.plan.quiet_micros_max);
        let mut operations_at = self.now;
        while self.failure.is_none() {
            let unmet = match moves.check(self.now, &self.membership.map) {
                Err(what) => return self.fail(moves_end::NAME, what),
                Ok(false) => Some((moves_end::NAME, "there are plans".to_owned())),
                Ok(true) => self.unmet_membership_condition(),
            };
            let Some((property, what)) = unmet else { return self.check_splits() };
            if self.now >= limit {
                return self.fail(property, what);
            }

            if self.now >= operations_at {
                self.remove_dead_nodes();
                operations_at = self.now + OPERATIONS_MICROS;
            }
            self.run_until((self.now + POLL_MICROS).min(limit));
        }
    }

    /// Returns the name of the first membership property that does not hold yet, with a description, or `None` if they
    /// all hold.
    fn unmet_membership_condition(&self) -> Option<(&'static str, String)> {
        if let Some(what) = self.still_joining() {
            return Some(("who joins is a member", what));
        }

        let newest = Level::NEWEST;
        let lower = self.shards().into_iter().find(|shard| self.observer.level(*shard) != Some(newest));
        if let Some(shard) = lower {
            let levels: Vec<_> = self.machines.iter().map(|machine| machine.build).collect();
            let what = format!(
                "the state of shard {shard} has level {:?}, with builds {levels:?}",
                self.observer.level(shard)
            );
            return Some(("in quiet, the level is raised", what));
        }

        if let Some(what) = self.member_missing_users() {
            return Some((permissions::NAME, what));
        }

        let map = self.observer.map()?;
        if let Some((shard, split)) = map.members.splits.first_key_value() {
            return Some((moves_end::NAME, format!("shard {shard} is still being split: {split:?}")));
        }
        if let Some(shard) = self.shards().into_iter().find(|shard| self.observer.has_leftovers(*shard)) {
            return Some((nothing_left_over::NAME, format!("shard {shard} has records of one that was split off")));
        }

        if let Err(what) = self.check_settings() {
            return Some((settings_hold::NAME, what));
        }
        if let Err(what) = self.check_leaders() {
            return Some((leaders_placed::NAME, what));
        }
        let groups = &self.observer.groups;
        if let Err(what) = map_is_state::check(&map, groups) {
            return Some((map_is_state::NAME, what));
        }

        let all_contents: Vec<NodeContents> = self.machines.iter().filter_map(Machine::contents).collect();
        let left = nothing_left_over::check(&map, groups, &all_contents).err();
        let left = left.or_else(|| (0..self.machines.len()).find_map(|node| self.dropped_on_disk(node)))?;
        Some((nothing_left_over::NAME, left))
    }

    /// Checks that the cluster-wide settings have taken effect on the running nodes and in the shards' replica counts.
    pub(crate) fn check_settings(&self) -> Result<(), String> {
        let map = &self.membership.map;
        let running = map.nodes.iter().filter_map(|node| self.machines.get(node.node.0 as usize - 1)?.process.as_ref());
        let known: Vec<_> = running.clone().map(|process| *process.node.cluster_settings().of_cluster()).collect();
        let eligible =
            running.map(|process| process.node.id()).filter(|node| map.members.standing(*node).takes_replicas());
        let eligible = map.members.hosts.of_all(eligible).len();
        let replicas: Vec<_> = map.shards.iter().skip(1).map(|row| row.replicas.len()).collect();
        settings_hold::check(&known, &replicas, eligible)
    }

    /// Checks that the shards' preferred leaders are placed as intended, if the cluster places leaders automatically.
    fn check_leaders(&self) -> Result<(), String> {
        let leader = self.leader_of(META_SHARD).and_then(|leader| self.machines[leader].process.as_ref());
        let node = &leader.ok_or("the meta shard has no leader")?.node;
        let map = node.map();
        if map.members.awaits_acceptance {
            return Ok(());
        }

        let serves = |id: NodeId| {
            map.members.standing(id).takes_replicas() && self.machines[id.0 as usize - 1].process.is_some()
        };
        let chosen = node.chosen_leaders().ok_or("the leader of the meta shard has no state")?;
        leaders_placed::check(map, node.cluster_settings().of_cluster(), chosen, serves)
    }

    /// Looks for a key that a shard discarded after a split, but that is still in the running node's files. Returns a
    /// description of it, or `None` if there is no such key.
    pub(crate) fn dropped_on_disk(&self, node: usize) -> Option<String> {
        let machine = &self.machines[node];
        // An injected read failure must hit the node, not the observer.
        if machine.store.is_about_to_fail() {
            return None;
        }
        self.shards().into_iter().find_map(|shard| {
            let header = self.observer.header(shard).filter(|header| !header.dropped.is_empty())?;
            let records = machine.store.range(machine.shard_status(shard)?.replica, b"", usize::MAX).ok()?;
            let (key, _) = records.into_iter().find(|(key, _)| header.is_dropped(key))?;
            Some(format!("the files of node {} have {key:?}, which shard {shard} has dropped", node + 1))
        })
    }
}

impl Machine {
    /// Returns the replicas and files that the node holds, or `None` if it is not running.
    fn contents(&self) -> Option<NodeContents> {
        let status = self.process.as_ref()?.node.status();
        let mut files = self.disk.files();
        let mut contents = NodeContents {
            node: NodeId(self.id().0),
            replicas: status.shards.iter().map(|status| (status.shard, status.replica)).collect(),
            trees: self.store.trees().into_iter().collect(),
            ..NodeContents::default()
        };
        let directories: BTreeSet<String> = files.list("").unwrap_or_default().into_iter().collect();
        for directory in directories {
            let replica = directory.strip_prefix('r').and_then(|number| number.parse().ok()).map(ReplicaId);
            let Some(replica) = replica else { continue };
            contents.directories.insert(replica);
            let inside = files.list(&directory).unwrap_or_default();
            let staging = inside.into_iter().filter(|name| name.starts_with("staging-"));
            contents.staging.extend(staging.map(|name| format!("{directory}/{name}")));
        }
        Some(contents)
    }
}
