//! Admin operations on the fake cluster. Changes advance by one stage each time a client polls the cluster's status.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kv_proto::v1;

use super::store::{Store, refusal};

/// An admin operation received by a fake node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminOperation {
    SetMemberState { node: u64, standing: v1::Standing },
    Plan { shard: u64, epoch: u64, nodes: Vec<u64> },
    Split { shard: u64, epoch: u64 },
    TransferLeader { shard: u64, to: u64 },
}

/// The progress of a shard's planned replica change in the fake cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    #[default]
    Planned,
    Snapshot,
    Entries,
    CaughtUp,
    /// The shard map lists the new replicas, but the old replicas have not been removed yet.
    Moved,
}

/// The fake cluster's membership state, including the admin operations it received and the faults to simulate.
#[derive(Default)]
pub struct Members {
    /// Every admin operation received, whether accepted or rejected, with the id of the receiving node.
    pub operations: Vec<(u64, AdminOperation)>,
    /// Errors to return for upcoming admin operations, in order.
    pub refusals: VecDeque<v1::ErrorDetail>,
    /// Ids of the nodes that simulate release 0.1.0, which supports neither cluster feature levels nor admin operations
    /// on nodes.
    pub released: BTreeSet<u64>,
    /// Ids of the nodes that the test has killed.
    pub silent: BTreeSet<u64>,
    /// The nodes that every other node reports as unreachable, although they still respond to clients.
    pub unreached: Vec<v1::UnreachedPeer>,
    /// If set, planned replica moves stall once they reach this stage.
    pub stage_max: Option<Stage>,
    /// Number of nodes per server process that the fake nodes report in their status.
    pub on_each_host: u32,
    /// Whether the nodes report an upgrade hold, which keeps the cluster's feature level from rising.
    pub holds_level: bool,
    /// The upcoming automatic changes, such as node replacements and shard splits, that the cluster reports in its
    /// status.
    pub outlook: Option<v1::Outlook>,
    stages: BTreeMap<u64, Stage>,
    last_replica: u64,
}

/// The commit index that a shard reports while its replicas are being moved. A new replica has to catch up to this
/// index.
const COMMIT: u64 = 100_000;

impl Store {
    /// Handles an admin operation received by `node`. Any node accepts cluster-wide operations, as if it had forwarded
    /// them to the leader.
    ///
    /// # Errors
    /// Fails if the test queued an error in `refusals`, if a leadership transfer is sent to a node other than the
    /// shard's leader, or if a replica move or shard split specifies the wrong shard epoch.
    pub fn handle_operation(&mut self, node: u64, operation: AdminOperation) -> Result<(), Box<v1::ErrorDetail>> {
        self.members.operations.push((node, operation.clone()));

        if let AdminOperation::TransferLeader { shard, .. } = operation {
            let leader = *self.leaders.get(&shard).unwrap_or(&1);
            if leader != node {
                let refused = refusal(v1::ErrorKind::NotOwner, "another node leads");
                return Err(v1::ErrorDetail { leader, ..refused }.into());
            }
        }
        if let Some(refusal) = self.members.refusals.pop_front() {
            return Err(refusal.into());
        }

        match operation {
            AdminOperation::SetMemberState { node, standing } => {
                self.map.standings.retain(|known| known.node != node);
                if standing != v1::Standing::Active {
                    self.map.standings.push(v1::NodeStanding { node, standing: standing.into() });
                }
            }
            AdminOperation::TransferLeader { shard, to } => {
                self.leaders.insert(shard, to);
            }
            AdminOperation::Plan { shard, epoch, nodes } => {
                let row = self.map.shards.iter().find(|row| row.shard == shard).expect("the client knows the shards");
                if row.epoch != epoch {
                    let message = "the shard's replicas are being changed already";
                    return Err(refusal(v1::ErrorKind::Invalid, message).into());
                }
                self.plan(shard, &nodes);
            }
            AdminOperation::Split { shard, epoch } => {
                let new_shard = self.map.shards.last().map_or(1, |row| row.shard + 1);
                let row = self.map.shards.iter().find(|row| row.shard == shard).expect("the client knows the shards");
                if row.epoch != epoch {
                    return Err(refusal(v1::ErrorKind::Invalid, "the shard's replicas have changed").into());
                }

                let arc = row.arc.expect("the client splits no shard without an arc");
                let cut = arc.first + (arc.last - arc.first) / 2 + 1;
                let replicas = row.replicas.iter().map(|place| {
                    self.members.last_replica += 1;
                    v1::ReplicaPlace { replica: 1_000 + self.members.last_replica, node: place.node }
                });
                let replicas = replicas.collect();
                self.map.splits.push(v1::ShardSplit {
                    shard,
                    new_shard,
                    cut,
                    epoch: epoch + 1,
                    replicas,
                    ready: Vec::new(),
                });
            }
        }

        self.map.version += 1;
        Ok(())
    }

    fn plan(&mut self, shard: u64, nodes: &[u64]) {
        let row = self.map.shards.iter_mut().find(|row| row.shard == shard).expect("a known shard");
        let last_replica = &mut self.members.last_replica;
        let mut place = |node: &u64| {
            let known = row.replicas.iter().find(|place| place.node == *node);
            known.copied().unwrap_or_else(|| {
                *last_replica += 1;
                v1::ReplicaPlace { replica: 1_000 + *last_replica, node: *node }
            })
        };
        let replicas: Vec<_> = nodes.iter().map(&mut place).collect();
        if replicas.len() == row.replicas.len() && replicas.iter().all(|place| row.replicas.contains(place)) {
            row.replicas = replicas;
            row.epoch += 1;
            self.map.plans.retain(|plan| plan.shard != shard);
            return;
        }
        let others = row.replicas.iter().filter(|place| !replicas.contains(place)).copied().collect();
        self.map.plans.retain(|plan| plan.shard != shard);
        self.map.plans.push(v1::ReplicaPlan { shard, number: self.map.version + 1, replicas, others });
        self.map.plans.sort_by_key(|plan| plan.shard);
        self.members.stages.insert(shard, Stage::default());
    }

    /// Advances every split by one stage. The first stage adds the new shard to the shard map, and the second completes
    /// the split.
    fn advance_splits(&mut self) {
        for split in std::mem::take(&mut self.map.splits) {
            let rows = &mut self.map.shards;
            if rows.iter().any(|row| row.shard == split.new_shard) {
                continue;
            }
            let row = rows.iter_mut().find(|row| row.shard == split.shard).expect("a known shard");
            let arc = row.arc.expect("it has an arc");
            row.arc = Some(v1::Arc { last: split.cut - 1, ..arc });
            row.epoch = split.epoch;
            let new = v1::ShardRow {
                shard: split.new_shard,
                arc: Some(v1::Arc { first: split.cut, ..arc }),
                epoch: split.epoch,
                replicas: split.replicas.clone(),
            };
            rows.push(new);
            self.map.splits.push(split);
        }
    }

    /// Advances every pending replica move and shard split by one stage. Node 1 calls this on each status request.
    pub fn advance(&mut self) {
        if self.map.level < 2 {
            return;
        }

        let before = (self.map.clone(), self.members.stages.clone());
        self.advance_splits();
        for plan in std::mem::take(&mut self.map.plans) {
            let stage = self.members.stages.entry(plan.shard).or_default();
            let next = match *stage {
                Stage::Planned => Stage::Snapshot,
                Stage::Snapshot => Stage::Entries,
                Stage::Entries => Stage::CaughtUp,
                Stage::CaughtUp | Stage::Moved => Stage::Moved,
            };
            let is_done = *stage == Stage::Moved;
            *stage = self.members.stage_max.map_or(next, |stage_max| stage_max.min(next));

            if *stage == Stage::Moved {
                let row = self.map.shards.iter_mut().find(|row| row.shard == plan.shard).expect("a known shard");
                let leader = self.leaders.entry(plan.shard).or_insert(1);
                if !plan.replicas.iter().any(|place| place.node == *leader) {
                    *leader = plan.replicas[0].node;
                }
                if row.replicas != plan.replicas {
                    row.replicas = plan.replicas.clone();
                    row.epoch += 1;
                }
            }

            if !is_done {
                self.map.plans.push(plan);
            }
        }

        self.plan_moves();
        let named = |node: u64| self.map.shards.iter().any(|row| row.replicas.iter().any(|place| place.node == node));
        let leaving: Vec<_> =
            self.nodes_in_state(v1::Standing::Leaving).into_iter().filter(|node| !named(*node)).collect();
        if self.map.plans.is_empty() {
            self.map.nodes.retain(|node| !leaving.contains(&node.node));
            for standing in self.map.standings.iter_mut().filter(|standing| leaving.contains(&standing.node)) {
                standing.standing = v1::Standing::Removed.into();
            }
        }

        if before != (self.map.clone(), self.members.stages.clone()) {
            self.map.version += 1;
        }
    }

    /// Plans to move replicas off the nodes that are draining or leaving. A replica is only moved if some active node
    /// has no replica of that shard yet.
    fn plan_moves(&mut self) {
        let going =
            [v1::Standing::Draining, v1::Standing::Leaving].map(|standing| self.nodes_in_state(standing)).concat();
        for row in self.map.shards.clone() {
            let mut nodes: Vec<_> = row.replicas.iter().map(|place| place.node).collect();
            let is_free = |node: &v1::Node| {
                let is_active = !self.map.standings.iter().any(|standing| standing.node == node.node);
                is_active && !nodes.contains(&node.node)
            };
            let free = self.map.nodes.iter().find(|node| is_free(node)).map(|node| node.node);
            let is_planned = self.map.plans.iter().any(|plan| plan.shard == row.shard);
            let gone = nodes.iter().position(|node| going.contains(node));
            if let (Some(free), Some(gone), false) = (free, gone, is_planned) {
                nodes[gone] = free;
                self.plan(row.shard, &nodes);
            }
        }
    }

    fn nodes_in_state(&self, standing: v1::Standing) -> Vec<u64> {
        let standings = self.map.standings.iter().filter(|known| known.standing() == standing);
        standings.map(|known| known.node).collect()
    }

    /// Returns the status of the shard's replica on `node`, or `None` if the node has no such replica.
    pub fn replica(&self, row: &v1::ShardRow, node: u64) -> Option<v1::ShardStatus> {
        let plan = self.map.plans.iter().find(|plan| plan.shard == row.shard);
        let stage = self.members.stages.get(&row.shard).copied().unwrap_or_default();
        let is_new = |place: &&v1::ReplicaPlace| !row.replicas.contains(place);
        let new: Vec<_> = plan.iter().flat_map(|plan| &plan.replicas).filter(is_new).collect();
        let place = row.replicas.iter().chain(new.iter().copied()).find(|place| place.node == node)?;

        let leader = *self.leaders.get(&row.shard).unwrap_or(&1);
        let (commit, applied) = if plan.is_some() { (COMMIT, COMMIT) } else { (9, 10 - node.min(9)) };

        let follower = |place: &v1::ReplicaPlace, matched, snapshot| v1::FollowerStatus {
            replica: place.replica,
            node: place.node,
            matched,
            active: !self.members.silent.contains(&place.node),
            snapshot,
            ..Default::default()
        };
        let others = row.replicas.iter().filter(|other| other.node != node).map(|other| follower(other, commit, false));
        let filling = new.iter().filter(|_| stage > Stage::Planned).map(|place| match stage {
            Stage::Snapshot => follower(place, 0, true),
            Stage::Entries => follower(place, commit * 62 / 100, false),
            _ => follower(place, commit, false),
        });

        let leads = leader == node;
        let role = if leads { v1::ReplicaRole::Leader } else { v1::ReplicaRole::Follower };
        Some(v1::ShardStatus {
            shard: row.shard,
            replica: place.replica,
            role: role.into(),
            term: 2,
            leader,
            commit,
            applied,
            verified: true,
            followers: if leads { others.chain(filling).collect() } else { Vec::new() },
            ..Default::default()
        })
    }
}
