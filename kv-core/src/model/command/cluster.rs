//! Meta shard commands that change cluster membership and replica placement plans, and their outcomes.
//!
//! All of them require at least [`Level::MEMBERS`]. Except for the user store commands, they are safe to send twice:
//! the second attempt has no effect or is rejected.

use std::fmt;

use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u128, put_varint},
    error::{Cause, Error},
    level::Level,
    policy::PolicyChange,
    shard_map::{
        ADDRESS_BYTES_MAX, ReplicaPlace, ShardMap, Standing,
        members::decode_member_state,
        rows::{decode_places, decode_text, encode_places},
    },
    types::{Epoch, Incarnation, LogIndex, MapVersion, NodeId, ReplicaId, ShardId},
    users::{UserChangeError, UserStoreCommand},
};

/// A meta shard command that changes cluster membership, replica placement plans or other cluster-wide state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Raises the feature level of the cluster and of the meta shard's state.
    RaiseLevel {
        /// The feature level to raise the cluster to.
        level: Level,
        /// The shard map at the time the feature level is raised. From then on, the meta shard stores the complete map
        /// in its replicated state.
        map: ShardMap,
    },
    /// Initializes the meta shard after a recovery from quorum loss, as its first command. The given shard map lists
    /// the surviving nodes and replicas, and holds the starting values for the cluster-wide counters.
    Recover(ShardMap),
    /// Admits a new node and assigns it an id. A retry with the same incarnation gets the same id.
    Join(JoiningNode),
    /// Enables automatic node replacement and shard splits. A cluster that was upgraded from feature level 1 does
    /// neither until an operator approves them with this command.
    Accept,
    /// Modifies the user store, or records an audit event.
    UserStore(Box<UserStoreCommand>),
    /// Changes the cluster policy: whether the feature level may rise, which hosts may join, or a cluster-wide setting.
    Policy(PolicyChange),
    /// Changes a node's member state, for example to drain or remove it. A node that is made active first enters the
    /// `Filling` state, until it has received its share of the replicas.
    ///
    /// If a server process runs several nodes, changing the state of its first node changes all of them, unless the new
    /// state is `Dead` or `Removed`.
    SetMemberState {
        /// The node whose member state changes.
        node: NodeId,
        /// The node's new member state.
        member_state: Standing,
    },
    /// Records which nodes were unreachable during the last minute. All other nodes count as reachable for that minute.
    RecordUnreachableMinute {
        /// The nodes that were unreachable during the last minute.
        silent: Vec<NodeId>,
    },
    /// Records that a node that was declared dead has been reachable for long enough to receive replicas again.
    MarkAlive {
        /// The node that is reachable again.
        node: NodeId,
    },
    /// Records that a node in the `Filling` state has received its share of the replicas, which completes the
    /// rebalancing for that node.
    MarkFilled {
        /// The node that has received its share of the replicas.
        node: NodeId,
    },
    /// Sets the target replica placement of a shard. New replicas are assigned their ids when this command is applied.
    Plan {
        /// The shard whose replicas are being planned.
        shard: ShardId,
        /// The epoch of the shard's map row on which the plan is based. If the row changed in the meantime, the command
        /// has no effect.
        epoch: Epoch,
        /// The nodes that should hold a voting replica, with the preferred leader first.
        nodes: Vec<NodeId>,
    },
    /// Like [`Self::Plan`], but only sets a shard's preferred leader, on behalf of an operator. The planner respects
    /// the choice until the shard gets a new placement plan, or an operator changes the leader placement settings.
    SetPreferredLeader {
        /// The shard whose preferred leader is being set.
        shard: ShardId,
        /// The expected epoch of the shard's map row. If the row changed in the meantime, the command has no effect.
        epoch: Epoch,
        /// The shard's current nodes, reordered so that the new preferred leader is first.
        nodes: Vec<NodeId>,
    },
    /// Plans a split of a shard at the midpoint of its arc. The child shard and its replicas are assigned their ids
    /// when this command is applied.
    Split {
        /// The shard to split.
        shard: ShardId,
        /// The expected epoch of the shard's map row. If the row changed in the meantime, the command has no effect.
        epoch: Epoch,
    },
    /// Records that a node finished copying the data for the child shard of a pending split.
    SplitReady {
        /// The parent shard that is about to be split.
        shard: ShardId,
        /// The node that finished copying the data for the split's child shard.
        node: NodeId,
    },
    /// Records that the parent shard's Raft group has split its arc, and adds the child shard to the shard map.
    Divide {
        /// The parent shard that was split.
        shard: ShardId,
        /// The child shard created by the split.
        child: ShardId,
    },
    /// Completes a shard split, by recording that the child shard now runs independently of its parent.
    Settle {
        /// The parent shard that was split.
        shard: ShardId,
        /// The child shard created by the split.
        child: ShardId,
    },
    /// Records the current replicas of a shard's Raft group, as reported by its leader.
    ReportReplicas {
        /// The shard whose replicas are reported.
        shard: ShardId,
        /// The Raft log index at which the shard had the reported replicas.
        index: LogIndex,
        /// The id of the latest replica placement plan that the Raft group has recorded. If the meta shard has a newer
        /// plan, it doesn't use this report to complete that plan or to remove replicas.
        plan: MapVersion,
        /// The voting replicas of the Raft group.
        voters: Vec<ReplicaPlace>,
        /// The Raft group's other replicas: its learners and, in a joint configuration, the voters that are being
        /// demoted.
        others: Vec<ReplicaPlace>,
    },
    /// Records that a node has deleted replicas that were removed from their Raft groups.
    ReplicasDeleted {
        /// The node that deleted the replicas.
        node: NodeId,
        /// The ids of the deleted replicas.
        replicas: Vec<ReplicaId>,
    },
}

/// The description of a node that requests to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningNode {
    /// The random id of the joining node's data directory.
    pub incarnation: Incarnation,
    /// The address at which other nodes can reach the joining node.
    pub peer_address: String,
    /// The address at which clients can reach the joining node.
    pub client_address: String,
    /// The name of the joining node's zone (failure domain). If empty, the node is treated as the only node in its
    /// zone.
    pub zone: String,
    /// The joining node's share of the load relative to the other nodes. At least 1.
    pub weight: u32,
    /// If the joining node runs in a server process ([host](crate::model::shard_map::Hosts)) that already has a cluster
    /// member, the id of that host's first member.
    pub host: Option<NodeId>,
}

/// The outcome of a [`ClusterCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterOutcome {
    /// The change was applied, or was already in effect.
    Done,
    /// The joining node was admitted, and assigned this id.
    Joined(NodeId),
    /// The command had no effect, for the given reason.
    NotChanged(NoChangeReason),
}

/// The reason why a [`ClusterCommand`] had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoChangeReason {
    /// The cluster's feature level is too low for the command.
    Level,
    /// The node doesn't exist, or was removed from the cluster.
    NoNode(NodeId),
    /// The shard doesn't exist.
    NoShard,
    /// The shard's map row changed after the command was created.
    Outdated,
    /// The node still holds replicas, or is part of a placement plan.
    HoldsReplicas(NodeId),
    /// The given node still has to delete its former replica of the shard, which was removed from the Raft group.
    RemovalPending(NodeId),
    /// The joining node's data directory belongs to the given node, which was removed from the cluster. Joining again
    /// requires an empty data directory.
    WasRemoved(NodeId),
    /// The joining node's address is in use by the given node, which is neither dead nor removed.
    AddressInUse(NodeId),
    /// The cluster already has the maximum number of nodes.
    TooManyNodes,
    /// The requested placement is invalid: it has no replicas, too many replicas, or two replicas on one host.
    InvalidPlan,
    /// The shard is already being split, or its replicas are being moved.
    InProgress,
    /// The shard can't be split, because it is the meta shard, its hash range is a single position, or the cluster has
    /// too many shards.
    Indivisible,
    /// The cluster already has the maximum number of join invitations.
    TooManyInvited,
    /// The user store rejected the change.
    Users(UserChangeError),
}

impl From<NoChangeReason> for Error {
    fn from(reason: NoChangeReason) -> Self {
        let error = Self::invalid(reason.to_string());
        match reason {
            NoChangeReason::Users(UserChangeError::NoAdministrator) => error.because(Cause::NoAdministrator),
            NoChangeReason::AddressInUse(_) => error.because(Cause::AddressInUse),
            _ => error,
        }
    }
}

impl fmt::Display for NoChangeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Level => f.write_str("not all nodes run a version that can do this; upgrade them first"),
            Self::NoNode(node) => write!(f, "the cluster has no node {node}"),
            Self::Users(refused) => refused.fmt(f),

            Self::NoShard => f.write_str("there is no such shard"),
            Self::Outdated => {
                f.write_str("the shard's replicas have changed meanwhile; see `kv shard list`, and try again")
            }
            Self::HoldsReplicas(node) => write!(f, "node {node} still holds replicas"),
            Self::RemovalPending(node) => {
                write!(f, "node {node} has not deleted its former replica of the shard yet; try again later")
            }

            Self::WasRemoved(node) => write!(
                f,
                "this data directory belongs to node {node}, which was removed from the cluster; start with an empty \
                 one"
            ),
            Self::AddressInUse(node) => write!(
                f,
                "this is the address of node {node}, which has another data directory: is its disk mounted? If the directory is \
                 lost, remove the node first: kv node remove {node}"
            ),
            Self::TooManyNodes => f.write_str("the cluster is at its limit of members (1,024); remove one first"),
            Self::TooManyInvited => f.write_str("the cluster has 64 standing invitations; withdraw one first"),

            Self::InProgress => f.write_str(
                "the shard is being split, or its replicas are being moved; `kv shard list` shows when that is done",
            ),
            Self::Indivisible => f.write_str(
                "the shard can't be split: it is the meta shard or a single position, or the cluster has 16,384 shards",
            ),
            Self::InvalidPlan => {
                f.write_str("a shard needs replicas on one node at least, and at most one on each host")
            }
        }
    }
}

const TAG_RAISE_LEVEL: u8 = 1;
const TAG_JOIN: u8 = 2;
const TAG_SET_MEMBER_STATE: u8 = 3;
const TAG_PLAN: u8 = 4;
const TAG_REPORT_REPLICAS: u8 = 5;
const TAG_REPLICAS_DELETED: u8 = 6;
const TAG_MARK_FILLED: u8 = 7;
const TAG_RECORD_UNREACHABLE_MINUTE: u8 = 8;
const TAG_MARK_ALIVE: u8 = 9;
const TAG_RECOVER: u8 = 10;
const TAG_SPLIT: u8 = 11;
const TAG_DIVIDE: u8 = 12;
const TAG_SETTLE: u8 = 13;
const TAG_SPLIT_READY: u8 = 14;
const TAG_ACCEPT: u8 = 15;
const TAG_USER_STORE: u8 = 16;
const TAG_POLICY: u8 = 24;
const TAG_JOIN_HOST: u8 = 25;
const TAG_SET_PREFERRED_LEADER: u8 = 26;

impl ClusterCommand {
    /// Returns the feature level that a build needs in order to decode this command.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::RaiseLevel { level, .. } => (*level).max(Level::MEMBERS),
            Self::Policy(PolicyChange::Set(setting, _)) => setting.level(),
            Self::Policy(_) => Level::POLICY,
            Self::Join(JoiningNode { host: Some(_), .. }) => Level::HOSTS,
            Self::SetPreferredLeader { .. } => Level::LEADER_PLACEMENT,
            Self::Recover(map) => map.members.level.max(Level::MEMBERS),
            Self::UserStore(command) => command.level(),
            _ => Level::MEMBERS,
        }
    }

    /// Returns an upper bound on the command's encoded size in a log entry, in bytes. The result is at least 64.
    #[must_use]
    pub fn estimated_encoded_bytes(&self) -> usize {
        64 + match self {
            Self::RaiseLevel { map, .. } | Self::Recover(map) => map.encode().len(),
            Self::Policy(_) => ADDRESS_BYTES_MAX,
            Self::Join(newcomer) => {
                32 + newcomer.peer_address.len() + newcomer.client_address.len() + newcomer.zone.len()
            }
            Self::UserStore(command) => command.encode().len(),
            Self::Accept
            | Self::SetMemberState { .. }
            | Self::MarkFilled { .. }
            | Self::MarkAlive { .. }
            | Self::Split { .. }
            | Self::SplitReady { .. }
            | Self::Divide { .. }
            | Self::Settle { .. } => 0,
            Self::Plan { nodes, .. }
            | Self::SetPreferredLeader { nodes, .. }
            | Self::RecordUnreachableMinute { silent: nodes } => 10 * nodes.len(),
            Self::ReportReplicas { voters, others, .. } => 10 + 20 * (voters.len() + others.len()),
            Self::ReplicasDeleted { replicas, .. } => 10 * replicas.len(),
        }
    }

    /// Appends the encoded command to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::RaiseLevel { level, map } => {
                put_u8(out, TAG_RAISE_LEVEL);
                put_varint(out, u64::from(level.0));
                put_bytes(out, &map.encode());
            }
            Self::Recover(map) => {
                put_u8(out, TAG_RECOVER);
                put_bytes(out, &map.encode());
            }
            Self::Join(newcomer) => {
                put_u8(out, if newcomer.host.is_some() { TAG_JOIN_HOST } else { TAG_JOIN });
                newcomer.encode(out);
            }
            Self::SetMemberState { node, member_state } => {
                put_u8(out, TAG_SET_MEMBER_STATE);
                put_varint(out, node.0);
                put_u8(out, *member_state as u8);
            }

            Self::UserStore(command) => {
                put_u8(out, TAG_USER_STORE);
                out.extend(command.encode());
            }
            Self::Accept => put_u8(out, TAG_ACCEPT),
            Self::MarkAlive { node } => {
                put_u8(out, TAG_MARK_ALIVE);
                put_varint(out, node.0);
            }
            Self::Policy(change) => {
                put_u8(out, TAG_POLICY);
                change.encode(out);
            }
            Self::RecordUnreachableMinute { silent } => {
                put_u8(out, TAG_RECORD_UNREACHABLE_MINUTE);
                put_list(out, silent, |out, node| put_varint(out, node.0));
            }
            Self::MarkFilled { node } => {
                put_u8(out, TAG_MARK_FILLED);
                put_varint(out, node.0);
            }

            Self::Plan { shard, epoch, nodes } | Self::SetPreferredLeader { shard, epoch, nodes } => {
                put_u8(out, if matches!(self, Self::Plan { .. }) { TAG_PLAN } else { TAG_SET_PREFERRED_LEADER });
                put_varint(out, shard.0);
                put_varint(out, epoch.0);
                put_list(out, nodes, |out, node| put_varint(out, node.0));
            }
            Self::ReportReplicas { shard, index, plan, voters, others } => {
                put_u8(out, TAG_REPORT_REPLICAS);
                put_varint(out, shard.0);
                put_varint(out, index.0);
                put_varint(out, plan.0);
                encode_places(voters, out);
                encode_places(others, out);
            }

            Self::Split { shard, epoch } => {
                put_u8(out, TAG_SPLIT);
                put_varint(out, shard.0);
                put_varint(out, epoch.0);
            }
            Self::SplitReady { shard, node } => {
                put_u8(out, TAG_SPLIT_READY);
                put_varint(out, shard.0);
                put_varint(out, node.0);
            }
            Self::Divide { shard, child } | Self::Settle { shard, child } => {
                put_u8(out, if matches!(self, Self::Divide { .. }) { TAG_DIVIDE } else { TAG_SETTLE });
                put_varint(out, shard.0);
                put_varint(out, child.0);
            }

            Self::ReplicasDeleted { node, replicas } => {
                put_u8(out, TAG_REPLICAS_DELETED);
                put_varint(out, node.0);
                put_list(out, replicas, |out, replica| put_varint(out, replica.0));
            }
        }
    }

    /// Decodes a command written by [`ClusterCommand::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(match reader.u8()? {
            TAG_RAISE_LEVEL => {
                Self::RaiseLevel { level: Level::decode(reader)?, map: ShardMap::decode(reader.bytes()?)? }
            }
            TAG_RECOVER => Self::Recover(ShardMap::decode(reader.bytes()?)?),
            TAG_POLICY => Self::Policy(PolicyChange::decode(reader)?),
            tag @ (TAG_JOIN | TAG_JOIN_HOST) => Self::Join(JoiningNode::decode(reader, tag == TAG_JOIN_HOST)?),
            TAG_SET_MEMBER_STATE => {
                Self::SetMemberState { node: NodeId(reader.varint()?), member_state: decode_member_state(reader)? }
            }
            TAG_RECORD_UNREACHABLE_MINUTE => {
                let count = reader.count(1)?;
                Self::RecordUnreachableMinute {
                    silent: (0..count).map(|_| reader.varint().map(NodeId)).collect::<Result<_, _>>()?,
                }
            }
            TAG_USER_STORE => Self::UserStore(Box::new(UserStoreCommand::decode(reader)?)),
            TAG_ACCEPT => Self::Accept,
            TAG_MARK_ALIVE => Self::MarkAlive { node: NodeId(reader.varint()?) },
            TAG_MARK_FILLED => Self::MarkFilled { node: NodeId(reader.varint()?) },

            tag @ (TAG_PLAN | TAG_SET_PREFERRED_LEADER) => {
                let shard = ShardId(reader.varint()?);
                let epoch = Epoch(reader.varint()?);
                let count = reader.count(1)?;
                let nodes = (0..count).map(|_| reader.varint().map(NodeId)).collect::<Result<_, _>>()?;
                if tag == TAG_PLAN {
                    Self::Plan { shard, epoch, nodes }
                } else {
                    Self::SetPreferredLeader { shard, epoch, nodes }
                }
            }
            TAG_REPORT_REPLICAS => Self::ReportReplicas {
                shard: ShardId(reader.varint()?),
                index: LogIndex(reader.varint()?),
                plan: MapVersion(reader.varint()?),
                voters: decode_places(reader)?,
                others: decode_places(reader)?,
            },

            TAG_SPLIT => Self::Split { shard: ShardId(reader.varint()?), epoch: Epoch(reader.varint()?) },
            TAG_SPLIT_READY => Self::SplitReady { shard: ShardId(reader.varint()?), node: NodeId(reader.varint()?) },
            TAG_DIVIDE => Self::Divide { shard: ShardId(reader.varint()?), child: ShardId(reader.varint()?) },
            TAG_SETTLE => Self::Settle { shard: ShardId(reader.varint()?), child: ShardId(reader.varint()?) },

            TAG_REPLICAS_DELETED => {
                let node = NodeId(reader.varint()?);
                let count = reader.count(1)?;
                let replicas = (0..count).map(|_| reader.varint().map(ReplicaId)).collect::<Result<_, _>>()?;
                Self::ReplicasDeleted { node, replicas }
            }
            _ => return Err(CodecError("a known change of the cluster")),
        })
    }
}

impl JoiningNode {
    fn encode(&self, out: &mut Vec<u8>) {
        put_u128(out, self.incarnation.0);
        put_bytes(out, self.peer_address.as_bytes());
        put_bytes(out, self.client_address.as_bytes());
        put_bytes(out, self.zone.as_bytes());
        put_varint(out, u64::from(self.weight));
        self.host.iter().for_each(|host| put_varint(out, host.0));
    }

    fn decode(reader: &mut Reader, has_host: bool) -> Result<Self, CodecError> {
        let incarnation = Incarnation(reader.u128()?);
        let peer_address = decode_text(reader)?;
        let client_address = decode_text(reader)?;
        let zone = decode_text(reader)?;
        let weight = u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?;
        let host = has_host.then(|| reader.varint().map(NodeId)).transpose()?;
        Ok(Self { incarnation, peer_address, client_address, zone, weight, host })
    }
}
