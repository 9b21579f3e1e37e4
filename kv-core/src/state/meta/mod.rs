//! The cluster state stored in the meta shard: the nodes' member states, the shard map's rows, and the plans for moving
//! replicas.
//!
//! This state exists from [`Level::MEMBERS`] onwards. Before that, all rows are as they were at bootstrap.
//!
//! Invariant: a shard's Raft group is the authority on which replicas it has. The shard's row follows the group
//! ([`ClusterCommand::ReportReplicas`]) and records the log index of the reported configuration, so that a delayed
//! older report has no effect.
//!
//! Invariant: node and replica ids are allocated here, and are never reused.
//!
//! Invariant: a replica is only listed as removed after its group has removed it, and its node never deletes it for any
//! other reason. A replica that a plan dropped before it joined the group is also listed, because it may already exist
//! on its node.

pub mod downtime;
mod members;
mod plans;
mod policy;
mod recovery;
pub(super) mod shard;
mod splits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    model::{
        codec::{CodecError, Reader, put_option, put_varint},
        command::{ClusterCommand, ClusterOutcome, NoChangeReason},
        level::Level,
        policy::{Policy, PolicyChange},
        shard_map::{
            Hosts, Members, NodeDescription, Plan, ReplicaPlace, ShardMap, ShardRow, Split, Standing,
            members::decode_member_state,
        },
        types::{LogIndex, MapVersion, NodeId, ReplicaId, ShardId},
        users::{AuditEvent, UserStore, UserStoreCommand, Users},
    },
    state::{
        meta::downtime::DowntimeHistory,
        record::{RecordKey, SPACE_NODES},
    },
};

/// The cluster's membership, shard placement, policy and users, as stored in the meta shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    rows: BTreeMap<ShardId, ClusterRow>,
    /// The membership state (for example draining or dead) of every node that is not `Active`.
    member_states: BTreeMap<NodeId, Standing>,
    hosts: Hosts,
    /// Replicas that were removed from their Raft groups, but may not have been deleted from their nodes yet.
    removed: BTreeMap<ReplicaId, NodeId>,
    /// The per-minute downtime of each node that was unresponsive at some point in the last hour.
    downtimes: BTreeMap<NodeId, DowntimeHistory>,
    /// The splits in progress, keyed by the parent shard.
    splits: BTreeMap<ShardId, Split>,
    /// The shards whose preferred leader was chosen by an operator.
    pub(super) chosen_leaders: BTreeSet<ShardId>,
    pub(super) policy: Policy,
    last_node: NodeId,
    last_replica: ReplicaId,
    /// The highest shard id that may have been used but has no row in the shard map, and so must not be assigned again.
    /// Such ids come from aborted splits, or from before a recovery from quorum loss.
    last_shard: ShardId,
    awaits_acceptance: bool,
    pub(super) user_store: Arc<UserStore>,
}

/// One shard's row in the shard map, and the plan for moving its replicas, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterRow {
    row: ShardRow,
    /// The Raft log index of the last configuration change that was recorded in this shard map row. Used to ignore
    /// delayed reports of older configurations.
    reported_index: LogIndex,
    plan: Option<Plan>,
}

/// After a recovery from quorum loss, the node id counter skips ahead to the next multiple of this value. The jump is
/// kept small because operators have to type node ids. If an id is reused anyway, that is harmless, because the lost
/// node that had it can't rejoin.
const RECOVERY_NODE_ID_BUMP: u64 = 1_000;

/// The records that a cluster command changed. A value of `None` means that the record was deleted.
pub(super) type Changes = Vec<(RecordKey, Option<Vec<u8>>)>;

const KIND_COUNTERS: u8 = 1;
const KIND_MEMBER_STATE: u8 = 2;
const KIND_ROW: u8 = 3;
const KIND_REMOVED: u8 = 4;
const KIND_DOWNTIME: u8 = 5;
const KIND_SPLIT: u8 = 6;
const KIND_ACCEPTANCE: u8 = 7;
const KIND_USERS: u8 = 8;
const KIND_AUDIT_EVENT: u8 = 9;
const KIND_POLICY: u8 = 18;
const KIND_HOST: u8 = 19;
const KIND_CHOSEN_LEADER: u8 = 20;

/// Builds the key of a cluster state record from its kind and id. Node descriptions are stored under the same key
/// prefix, and are distinguished by their shorter keys.
fn key(kind: u8, id: u64) -> RecordKey {
    let mut key = RecordKey::new();
    key.extend_from_slice_copy(&[SPACE_NODES, kind]);
    key.extend_from_slice_copy(&id.to_be_bytes());
    key
}

/// Returns whether `record_key` is the key of the record that holds the user table.
pub(crate) fn is_users_key(record_key: &[u8]) -> bool {
    *record_key == *key(KIND_USERS, 0)
}

/// Returns whether a key in [`SPACE_NODES`] belongs to a cluster state record, as opposed to a node description.
pub(super) fn is_cluster_key(key: &[u8]) -> bool {
    key.len() == 10
}

impl ClusterState {
    /// Loads one record from a checkpoint into the cluster state.
    ///
    /// # Errors
    /// Fails if the record can't be decoded.
    pub(super) fn restore(&mut self, record_key: &[u8], record: Bytes) -> Result<(), CodecError> {
        let mut key = Reader::new(Bytes::copy_from_slice(&record_key[1..]));
        // Numbers in keys are big-endian, so that records sort in numeric order.
        let kind = key.u8()?;
        let id = key.u64()?.swap_bytes();

        let mut reader = Reader::new(record);
        match kind {
            KIND_COUNTERS if id == 0 => {
                self.last_node = NodeId(reader.varint()?);
                self.last_replica = ReplicaId(reader.varint()?);
                self.last_shard = ShardId(reader.varint()?);
            }
            KIND_ACCEPTANCE if id == 0 => self.awaits_acceptance = reader.bool()?,
            KIND_USERS if id == 0 => {
                Arc::make_mut(&mut self.user_store).users = Arc::new(Users::decode(reader.take(reader.remaining())?)?);
            }
            KIND_AUDIT_EVENT => {
                drop(Arc::make_mut(&mut self.user_store).events.insert(id, AuditEvent::decode(&mut reader)?))
            }
            KIND_MEMBER_STATE => drop(self.member_states.insert(NodeId(id), decode_member_state(&mut reader)?)),
            KIND_POLICY if id == 0 => self.policy = Policy::decode(&mut reader)?,

            KIND_ROW => {
                let row = ShardRow::decode(&mut reader)?;
                let reported_index = LogIndex(reader.varint()?);
                let plan = reader.option(Plan::decode)?;
                if row.shard != ShardId(id) {
                    return Err(CodecError("a row under its own number"));
                }
                self.rows.insert(row.shard, ClusterRow { row, reported_index, plan });
            }

            KIND_REMOVED => drop(self.removed.insert(ReplicaId(id), NodeId(reader.varint()?))),
            KIND_HOST => drop(self.hosts.0.insert(NodeId(id), NodeId(reader.varint()?))),
            KIND_CHOSEN_LEADER if reader.bool()? => drop(self.chosen_leaders.insert(ShardId(id))),
            KIND_DOWNTIME => drop(self.downtimes.insert(NodeId(id), DowntimeHistory::decode(&mut reader)?)),
            KIND_SPLIT => drop(self.splits.insert(ShardId(id), Split::decode(&mut reader)?)),
            _ => return Err(CodecError("a known record of the cluster")),
        }

        reader.finish()
    }

    /// Builds the shard map from the cluster state and the nodes' descriptions.
    pub(super) fn map(&self, level: Level, version: MapVersion, nodes: &BTreeMap<NodeId, NodeDescription>) -> ShardMap {
        let is_member = |node: &&NodeDescription| self.member_state(node.node) != Standing::Removed;
        let plans = self.rows.values().filter_map(|row| Some((row.row.shard, row.plan.clone()?)));
        ShardMap {
            version,
            nodes: nodes.values().filter(is_member).cloned().collect(),
            shards: self.rows.values().map(|row| row.row.clone()).collect(),
            members: Members {
                level,
                standings: self.member_states.clone(),
                plans: plans.collect(),
                removed: self.removed.clone(),
                splits: self.splits.clone(),
                awaits_acceptance: self.awaits_acceptance,
                hosts: self.hosts.clone(),
            },
        }
    }

    /// Returns the per-minute downtime of each node that was unresponsive at some point in the last hour.
    pub(super) fn downtimes(&self) -> &BTreeMap<NodeId, DowntimeHistory> {
        &self.downtimes
    }

    fn member_state(&self, node: NodeId) -> Standing {
        self.member_states.get(&node).copied().unwrap_or_default()
    }

    /// Initializes the shard rows from `map`, the shard map that the cluster was bootstrapped with. Takes effect when
    /// the cluster's feature level is first raised. Returns the nodes in `map` that are not in `nodes` yet.
    pub(super) fn bootstrap(
        &mut self,
        map: &ShardMap,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Vec<NodeDescription> {
        // This runs for every feature level upgrade, but only the first one finds no rows.
        if !self.rows.is_empty() {
            return Vec::new();
        }

        for row in &map.shards {
            let row = ClusterRow { row: row.clone(), reported_index: LogIndex(0), plan: None };
            let highest = row.row.replicas.iter().map(|place| place.replica).max();
            self.last_replica = self.last_replica.max(highest.unwrap_or_default());
            changes.push(row.record());
            self.rows.insert(row.row.shard, row);
        }

        self.await_acceptance(map.members.awaits_acceptance, changes);
        self.last_node = map.nodes.iter().map(|node| node.node).max().unwrap_or_default();
        changes.push(self.counters());
        let is_new = |node: &&NodeDescription| !nodes.contains_key(&node.node);
        map.nodes.iter().filter(is_new).cloned().collect()
    }

    /// Applies a cluster command at feature level `level`. `version` is the version that the shard map will have if the
    /// command changes it. Returns the outcome and, for a join, the joining node's description.
    pub(super) fn apply(
        &mut self,
        command: &ClusterCommand,
        level: Level,
        version: MapVersion,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> (ClusterOutcome, Option<NodeDescription>) {
        let changed = match command {
            // The caller has already handled the level change.
            ClusterCommand::RaiseLevel { .. } => Ok(()),
            // A recovery writes at its own build's feature level, so no node can be downgraded any more. Release the
            // upgrade hold.
            ClusterCommand::Recover(_) => self.change_policy(&PolicyChange::HoldLevel(false), changes),
            ClusterCommand::Policy(change) => self.change_policy(change, changes),

            ClusterCommand::Join(newcomer) => match self.join(newcomer, level, nodes, changes) {
                Ok(node) => return (ClusterOutcome::Joined(node.node), Some(node)),
                Err(refused) => Err(refused),
            },
            ClusterCommand::SetMemberState { node, member_state } => {
                self.set_host_member_states(*node, *member_state, level, version, nodes, changes)
            }
            ClusterCommand::RecordUnreachableMinute { silent } => {
                self.record_minute(silent, nodes, changes);
                Ok(())
            }

            ClusterCommand::UserStore(command) => self.change_users(command, changes),
            ClusterCommand::Accept => {
                if self.awaits_acceptance {
                    // So far, a host's members have only divided the shards created at bootstrap among themselves.
                    for host in self.hosts.of_all(self.hosts.0.keys().copied()) {
                        self.refill(host, changes);
                    }
                }
                self.await_acceptance(false, changes);
                Ok(())
            }

            // These two reports may be delayed or duplicated, so each only applies in the member state that it refers
            // to.
            ClusterCommand::MarkAlive { node } => {
                if self.member_state(*node) == Standing::Dead {
                    self.record_member_state(*node, Standing::Filling, changes);
                }
                Ok(())
            }
            ClusterCommand::MarkFilled { node } => {
                if self.member_state(*node) == Standing::Filling {
                    self.record_member_state(*node, Standing::Active, changes);
                }
                Ok(())
            }

            ClusterCommand::Plan { shard, epoch, nodes: wanted } => {
                self.plan(*shard, *epoch, wanted, version, nodes, changes)
            }
            ClusterCommand::SetPreferredLeader { shard, epoch, nodes: wanted } => {
                self.plan(*shard, *epoch, wanted, version, nodes, changes).map(|()| self.mark_chosen(*shard, changes))
            }

            ClusterCommand::Split { shard, epoch } => self.plan_split(*shard, *epoch, level, changes),
            ClusterCommand::SplitReady { shard, node } => {
                self.mark_split_ready(*shard, *node, changes);
                Ok(())
            }
            ClusterCommand::Divide { shard, child } => self.divide(*shard, *child, changes),
            ClusterCommand::Settle { shard, child } => {
                self.settle(*shard, *child, changes);
                Ok(())
            }

            ClusterCommand::ReportReplicas { shard, index, plan, voters, others } => {
                self.apply_replica_report(*shard, *index, *plan, voters, others, changes)
            }
            ClusterCommand::ReplicasDeleted { node, replicas } => {
                for replica in replicas {
                    // Only the node that hosted a replica can confirm that it was deleted.
                    if self.removed.get(replica) == Some(node) {
                        self.removed.remove(replica);
                        changes.push((key(KIND_REMOVED, replica.0), None));
                    }
                }
                Ok(())
            }
        };

        (changed.map_or_else(ClusterOutcome::NotChanged, |()| ClusterOutcome::Done), None)
    }

    fn change_users(&mut self, command: &UserStoreCommand, changes: &mut Changes) -> Result<(), NoChangeReason> {
        let user_store = Arc::make_mut(&mut self.user_store);
        let before = Arc::clone(&user_store.users);
        for number in user_store.apply(command).map_err(NoChangeReason::Users)? {
            changes.push((key(KIND_AUDIT_EVENT, number), user_store.events.get(&number).map(AuditEvent::encode)));
        }

        // All users are stored in one record, which is only rewritten if the command changed them.
        if !Arc::ptr_eq(&before, &user_store.users) {
            changes.push((key(KIND_USERS, 0), Some(user_store.users.encode())));
        }
        Ok(())
    }

    fn await_acceptance(&mut self, awaits: bool, changes: &mut Changes) {
        if std::mem::replace(&mut self.awaits_acceptance, awaits) != awaits {
            changes.push((key(KIND_ACCEPTANCE, 0), awaits.then(|| vec![1])));
        }
    }

    fn record_minute(
        &mut self,
        unresponsive: &[NodeId],
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) {
        let is_member = |node: &NodeId| nodes.contains_key(node) && self.member_state(*node) != Standing::Removed;
        // Also update the nodes that are responding again, until their last unresponsive minute is more than an hour
        // old.
        let known: BTreeSet<NodeId> =
            self.downtimes.keys().copied().chain(unresponsive.iter().copied().filter(is_member)).collect();

        for node in known {
            let minute = unresponsive.contains(&node) && self.member_state(node) != Standing::Removed;
            let downtime = self.downtimes.get(&node).copied().unwrap_or_default().with_next_minute(minute);
            let record = if downtime == DowntimeHistory::default() {
                self.downtimes.remove(&node);
                None
            } else {
                self.downtimes.insert(node, downtime);
                Some(downtime.encode())
            };
            changes.push((key(KIND_DOWNTIME, node.0), record));
        }
    }

    fn record_removed(&mut self, place: ReplicaPlace, changes: &mut Changes) {
        self.removed.insert(place.replica, place.node);
        let mut record = Vec::new();
        put_varint(&mut record, place.node.0);
        changes.push((key(KIND_REMOVED, place.replica.0), Some(record)));
    }

    fn counters(&self) -> (RecordKey, Option<Vec<u8>>) {
        let mut record = Vec::new();
        put_varint(&mut record, self.last_node.0);
        put_varint(&mut record, self.last_replica.0);
        put_varint(&mut record, self.last_shard.0);
        (key(KIND_COUNTERS, 0), Some(record))
    }
}

impl ClusterRow {
    /// Returns all of the shard's replicas that may exist: the current ones, and those that a planned move may already
    /// have created.
    fn possible_replicas(&self) -> BTreeSet<ReplicaPlace> {
        let planned = self.plan.iter().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        self.row.replicas.iter().chain(planned).copied().collect()
    }

    /// Returns whether the shard may have a replica on `node`, or has one planned there.
    fn involves_node(&self, node: NodeId) -> bool {
        self.possible_replicas().iter().any(|place| place.node == node)
    }

    fn record(&self) -> (RecordKey, Option<Vec<u8>>) {
        let mut record = Vec::new();
        self.row.encode(&mut record);
        put_varint(&mut record, self.reported_index.0);
        put_option(&mut record, self.plan.as_ref(), |out, plan| plan.encode(out));
        (key(KIND_ROW, self.row.shard.0), Some(record))
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
