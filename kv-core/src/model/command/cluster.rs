//! Commands of the meta shard that change the members of the cluster and the plans for replicas, with their outcomes.
//!
//! All need at least [`Level::MEMBERS`]. Each but those for the user store may be sent twice: the second time it changes
//! nothing, or is refused.

use std::fmt;

use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u128, put_varint},
    level::Level,
    policy::PolicyChange,
    shard_map::{
        ADDRESS_BYTES_MAX, ReplicaPlace, ShardMap, Standing,
        members::decode_member_state,
        rows::{decode_places, encode_places},
    },
    types::{Epoch, Incarnation, LogIndex, MapVersion, NodeId, ReplicaId, ShardId},
    users::{UserChangeError, UserStoreCommand},
};

/// A change of the members, or of the plans for replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Raises the level of the cluster and of the meta shard's state.
    RaiseLevel {
        /// The new level.
        level: Level,
        /// The map at that time. From now on the meta shard's state has it whole.
        map: ShardMap,
    },
    /// The first command after a recovery from the loss of a majority: the nodes and replicas that are left, and the
    /// numbers from which the cluster counts on.
    Recover(ShardMap),
    /// Admits a new node, which gets an id. The same incarnation gets the same id again.
    Join(JoiningNode),
    /// Lets an upgraded cluster replace nodes and split shards by itself.
    Accept,
    /// Changes the users, or records an audit event.
    UserStore(Box<UserStoreCommand>),
    /// Changes the standing decisions of administrators.
    Policy(PolicyChange),
    /// Changes the standing of a node. One that becomes active is filled first. The first member of a host stands for
    /// all of them, unless it is declared dead or removed.
    SetMemberState {
        /// The node.
        node: NodeId,
        /// The new standing.
        member_state: Standing,
    },
    /// Notes which nodes were silent for the last minute. All others were not.
    RecordUnreachableMinute {
        /// The silent nodes.
        silent: Vec<NodeId>,
    },
    /// Notes that a dead node has answered for long enough to get replicas again.
    MarkAlive {
        /// The node.
        node: NodeId,
    },
    /// Notes that a node has got its share of the replicas.
    MarkFilled {
        /// The node.
        node: NodeId,
    },
    /// Plans the replicas of a shard. New replicas get their ids here.
    Plan {
        /// The shard.
        shard: ShardId,
        /// The epoch of the row on which the plan is based. If the row has changed since, nothing is planned.
        epoch: Epoch,
        /// The nodes that are to have a voting replica, the preferred leader first.
        nodes: Vec<NodeId>,
    },
    /// A [`Self::Plan`] by which an operator only chooses the preferred leader. The planner leaves that choice alone,
    /// until the shard gets another plan or an operator sets the placement of leaders.
    SetPreferredLeader {
        /// The shard.
        shard: ShardId,
        /// The epoch of its row. If the row has changed since, nothing is chosen.
        epoch: Epoch,
        /// The nodes of the row, the preferred leader first.
        nodes: Vec<NodeId>,
    },
    /// Plans to split a shard in the middle of its arc. The new shard gets its id and those of its replicas here.
    Split {
        /// The shard.
        shard: ShardId,
        /// The epoch of its row. If the row has changed since, nothing is planned.
        epoch: Epoch,
    },
    /// Notes that a node has copied what a shard will hold that is about to be split off.
    SplitReady {
        /// The shard that is to be split.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
    /// Notes that the shard's group has cut the arc: the new shard gets a row.
    Divide {
        /// The shard that was split.
        shard: ShardId,
        /// The new shard.
        child: ShardId,
    },
    /// Notes that the new shard goes on by itself: the split is done.
    Settle {
        /// The shard that was split.
        shard: ShardId,
        /// The new shard.
        child: ShardId,
    },
    /// Notes which replicas a shard's group has, as its leader tells.
    ReportReplicas {
        /// The shard.
        shard: ShardId,
        /// An index of the group's log at which it has these replicas.
        index: LogIndex,
        /// The last plan that the group has noted. A report of an earlier one ends no plan, and removes nothing.
        plan: MapVersion,
        /// The voters.
        voters: Vec<ReplicaPlace>,
        /// All other replicas.
        others: Vec<ReplicaPlace>,
    },
    /// Notes that replicas that were removed from their groups are gone from their node.
    ReplicasDeleted {
        /// The node.
        node: NodeId,
        /// The replicas.
        replicas: Vec<ReplicaId>,
    },
}

/// A node that wants to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningNode {
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its address for peers.
    pub peer_address: String,
    /// Its address for clients.
    pub client_address: String,
    /// Its failure domain. An empty zone means that the node is a failure domain of its own.
    pub zone: String,
    /// Its share of the load relative to the other nodes; at least 1.
    pub weight: u32,
    /// For a further member of a [host](crate::model::shard_map::Hosts): the first one.
    pub host: Option<NodeId>,
}

/// The outcome of a [`ClusterCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterOutcome {
    /// It is so now, or was so already.
    Done,
    /// The new node has this id.
    Joined(NodeId),
    /// Nothing was changed.
    NotChanged(NoChangeReason),
}

/// The reason why a [`ClusterCommand`] changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoChangeReason {
    /// The cluster's level is too low.
    Level,
    /// There is no such node, or it was removed.
    NoNode(NodeId),
    /// There is no such shard.
    NoShard,
    /// The shard's row has changed.
    Outdated,
    /// The node still holds replicas, or plans name it.
    HoldsReplicas(NodeId),
    /// A replica that was removed from the shard's group is still on this node.
    RemovalPending(NodeId),
    /// The node with this incarnation was removed. It needs an empty data directory.
    WasRemoved(NodeId),
    /// This node has the newcomer's address, and is neither dead nor removed.
    AddressInUse(NodeId),
    /// The cluster has as many nodes as it can have.
    TooManyNodes,
    /// The replicas that are asked for can't be planned: none, too many, or two on one host.
    InvalidPlan,
    /// The shard is being split, or its replicas are being moved.
    InProgress,
    /// The shard can't be split: it is the meta shard, its arc is a single position, or the cluster has too many
    /// shards.
    Indivisible,
    /// The cluster has as many standing invitations as it can have.
    TooManyInvited,
    /// The user store has refused.
    Users(UserChangeError),
}

impl NoChangeReason {
    /// Whether a refusal's words, which are all that the wire has of it, are those of [`Self::AddressInUse`].
    #[must_use]
    pub fn is_address_in_use(words: &str) -> bool {
        words.contains("this is the address of node")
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
                write!(f, "node {node} has not deleted its former replica of the shard yet; ask again later")
            }

            Self::WasRemoved(node) => write!(
                f,
                "this data directory is that of node {node}, which was removed from the cluster; start with an empty one"
            ),
            // `is_address_in_use` recognises this refusal by its first words.
            Self::AddressInUse(node) => write!(
                f,
                "this is the address of node {node}, which has another data directory: is its disk mounted? If the directory is \
                 lost, remove the node first: kv node remove {node}"
            ),
            Self::TooManyNodes => f.write_str(
                "the cluster has as many members as it can have (1,024, or 100 below level 3); remove one first",
            ),
            Self::TooManyInvited => f.write_str("the cluster has 64 standing invitations; withdraw one first"),

            Self::InProgress => f.write_str(
                "the shard is being split, or its replicas are being moved; `kv shard list` shows when that is done",
            ),
            Self::Indivisible => f.write_str(
                "the shard can't be split: it is the meta shard or a single position, or the cluster has 16,384 shards \
                 (4,096 below level 3)",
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
    /// The level that a build needs to read it.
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

    /// An estimate of its bytes in an entry, never too low, and at least 64.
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

    /// Appends its encoding.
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
                put_varint(out, silent.len() as u64);
                silent.iter().for_each(|node| put_varint(out, node.0));
            }
            Self::MarkFilled { node } => {
                put_u8(out, TAG_MARK_FILLED);
                put_varint(out, node.0);
            }

            Self::Plan { shard, epoch, nodes } | Self::SetPreferredLeader { shard, epoch, nodes } => {
                put_u8(out, if matches!(self, Self::Plan { .. }) { TAG_PLAN } else { TAG_SET_PREFERRED_LEADER });
                put_varint(out, shard.0);
                put_varint(out, epoch.0);
                put_varint(out, nodes.len() as u64);
                nodes.iter().for_each(|node| put_varint(out, node.0));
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
                put_varint(out, replicas.len() as u64);
                replicas.iter().for_each(|replica| put_varint(out, replica.0));
            }
        }
    }

    /// Reads what [`ClusterCommand::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged.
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
        let mut text = || {
            let bytes = reader.bytes()?;
            if bytes.len() > ADDRESS_BYTES_MAX {
                return Err(CodecError("a text of at most 300 bytes"));
            }
            String::from_utf8(bytes.to_vec()).map_err(|_| CodecError("text in UTF-8"))
        };
        let peer_address = text()?;
        let client_address = text()?;
        let zone = text()?;
        let weight = u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?;
        let host = has_host.then(|| reader.varint().map(NodeId)).transpose()?;
        Ok(Self { incarnation, peer_address, client_address, zone, weight, host })
    }
}
