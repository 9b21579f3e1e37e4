//! The state of the cluster in the meta shard: standings of nodes, rows of shards, and plans for their replicas.
//!
//! The state has it from [`Level::MEMBERS`] on. Before that all rows are those of the founding.
//!
//! Invariant: a shard's group decides which replicas it has. A row follows the group ([`ClusterCommand::ReportReplicas`]) and
//! names the index at which the group has its replicas, so that an earlier report that comes late changes nothing.
//!
//! Invariant: ids of nodes and replicas are drawn here, and never twice.
//!
//! Invariant: a replica is listed as removed only after its group has removed it. Its node deletes it for no other
//! reason. An id that a plan has dropped before the group had it is listed too: the replica may exist on its node.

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
        codec::{CodecError, Reader, put_u8, put_varint},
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

/// The state of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    rows: BTreeMap<ShardId, ClusterRow>,
    /// Nodes that are not active.
    member_states: BTreeMap<NodeId, Standing>,
    hosts: Hosts,
    /// Replicas that were removed from their groups and may still be on their nodes.
    removed: BTreeMap<ReplicaId, NodeId>,
    /// The last hour of nodes that were silent in it.
    downtimes: BTreeMap<NodeId, DowntimeHistory>,
    /// Splits that are under way, by the shard that is split.
    splits: BTreeMap<ShardId, Split>,
    /// Shards whose preferred leader an operator has chosen.
    pub(super) chosen_leaders: BTreeSet<ShardId>,
    pub(super) policy: Policy,
    last_node: NodeId,
    last_replica: ReplicaId,
    /// Ids of shards up to this one may have been given before a recovery, or to a split that gave way.
    last_shard: ShardId,
    awaits_acceptance: bool,
    pub(super) user_store: Arc<UserStore>,
}

/// The row of one shard, with its plan.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterRow {
    row: ShardRow,
    /// The index at which the group had the replicas of the row.
    followed_index: LogIndex,
    plan: Option<Plan>,
}

/// After a recovery nodes get ids from the next multiple of this on. People type these ids, and a lost node that nobody
/// knows any more can't take part under an id that is given again.
const RECOVERY_NODE_ID_BUMP: u64 = 1_000;

/// The records that a command has changed; `None` for those that are gone.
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

/// The key of a record of this state. Those of node descriptions are shorter.
fn key(kind: u8, id: u64) -> RecordKey {
    let mut key = RecordKey::new();
    key.extend_from_slice(&[SPACE_NODES, kind]);
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// Whether a record is the table of users.
pub(crate) fn is_users_key(record_key: &[u8]) -> bool {
    *record_key == *key(KIND_USERS, 0)
}

/// Whether a key of [`SPACE_NODES`] is one of a record of this state.
pub(super) fn is_cluster_key(key: &[u8]) -> bool {
    key.len() == 10
}

impl ClusterState {
    /// Takes a record from a checkpoint.
    ///
    /// # Errors
    /// If it does not decode.
    pub(super) fn restore(&mut self, record_key: &[u8], record: Bytes) -> Result<(), CodecError> {
        let mut key = Reader::new(Bytes::copy_from_slice(&record_key[1..]));
        // Numbers in keys are big-endian, so that records come in their order.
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
                let followed_index = LogIndex(reader.varint()?);
                let plan = if reader.bool()? { Some(Plan::decode(&mut reader)?) } else { None };
                if row.shard != ShardId(id) {
                    return Err(CodecError("a row under its own number"));
                }
                self.rows.insert(row.shard, ClusterRow { row, followed_index, plan });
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

    /// The map that follows from this state and from the nodes' descriptions.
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

    /// The last hour of nodes that were silent in it.
    pub(super) fn downtimes(&self) -> &BTreeMap<NodeId, DowntimeHistory> {
        &self.downtimes
    }

    fn member_state(&self, node: NodeId) -> Standing {
        self.member_states.get(&node).copied().unwrap_or_default()
    }

    /// Takes the rows of the founding, when the cluster's level is raised for the first time. Gives the nodes that were
    /// not described yet.
    pub(super) fn bootstrap(
        &mut self,
        map: &ShardMap,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Vec<NodeDescription> {
        // Every raise of the level comes here, but only the first one finds no rows.
        if !self.rows.is_empty() {
            return Vec::new();
        }

        for row in &map.shards {
            let row = ClusterRow { row: row.clone(), followed_index: LogIndex(0), plan: None };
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

    /// Applies a command in a state of this level. `version` is that of the map if the command changes it. A new node
    /// is described in the outcome's second part.
    pub(super) fn apply(
        &mut self,
        command: &ClusterCommand,
        level: Level,
        version: MapVersion,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> (ClusterOutcome, Option<NodeDescription>) {
        let changed = match command {
            // The state itself has dealt with it.
            ClusterCommand::RaiseLevel { .. } => Ok(()),
            // A recovery writes at the level of its own build, so no node can go back.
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
                    // The members of a host have so far divided only the shards of the founding.
                    for host in self.hosts.of_all(self.hosts.0.keys().copied()) {
                        self.refill(host, changes);
                    }
                }
                self.await_acceptance(false, changes);
                Ok(())
            }

            // These two reports may come late or twice, so each changes only the standing that it is about.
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
                self.follow(*shard, *index, *plan, voters, others, changes)
            }
            ClusterCommand::ReplicasDeleted { node, replicas } => {
                for replica in replicas {
                    // Only the node that had a replica can tell that it is deleted.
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

        // All users are in one record, which is written again only if the command has replaced them.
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
        // Nodes that answer again are aged too, until their last silent minute has left the hour.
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
    /// All replicas that may exist.
    fn possible_replicas(&self) -> BTreeSet<ReplicaPlace> {
        let planned = self.plan.iter().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        self.row.replicas.iter().chain(planned).copied().collect()
    }

    /// Whether a replica may be on this node, or is planned there.
    fn involves_node(&self, node: NodeId) -> bool {
        self.possible_replicas().iter().any(|place| place.node == node)
    }

    fn record(&self) -> (RecordKey, Option<Vec<u8>>) {
        let mut record = Vec::new();
        self.row.encode(&mut record);
        put_varint(&mut record, self.followed_index.0);
        put_u8(&mut record, u8::from(self.plan.is_some()));
        if let Some(plan) = &self.plan {
            plan.encode(&mut record);
        }
        (key(KIND_ROW, self.row.shard.0), Some(record))
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
