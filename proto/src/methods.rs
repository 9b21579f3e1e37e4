//! A table of all RPC methods and their properties. Access control, error handling for failed calls, and metrics all
//! use this table instead of keeping their own lists. A test checks it against the proto files.

use kv_core::users::Need;

use crate::v1::{op::Operation, snapshot_request::Action};

/// Generates the [`Method`] enum and its property table from a single list, so that every method has a table row.
macro_rules! methods {
    ($($(#[$doc:meta])* $method:ident {
        $(path: $path:literal,)? label: $label:literal, effect: $effect:ident, need: $need:ident, peers: $peers:ident $(,)?
    })*) => {
        /// A gRPC method, or an operation type on a batch stream.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method {
            $($(#[$doc])* $method,)*
        }

        /// The properties of each [`Method`], indexed by its discriminant.
        const TABLE: [Row; Method::ALL.len()] =
            [$(Row { label: $label, effect: Effect::$effect, need: Need::$need, peers: Peers::$peers },)*];

        impl Method {
            /// All methods, in declaration order, so that `method as usize` is a method's index in this array.
            pub const ALL: [Self; [$($label),*].len()] = [$(Self::$method),*];

            /// Returns the method with the given gRPC request path, or `None` if the path is unknown.
            #[must_use]
            pub fn of_path(path: &str) -> Option<Self> {
                match path {
                    $($($path => Some(Self::$method),)?)*
                    _ => None,
                }
            }

            /// Returns the method's gRPC request path, or `None` if the method is not a standalone RPC.
            #[must_use]
            pub const fn path(self) -> Option<&'static str> {
                match self {
                    $($(Self::$method => Some($path),)?)*
                    _ => None,
                }
            }
        }
    };
}

methods! {
    /// Opens a batch stream, which carries many operations. Each operation is authorized and counted separately, under
    /// the method that corresponds to it.
    Batch { path: "/kv.v1.Kv/Batch", label: "other", effect: Write, need: Any, peers: Members }
    /// Reads a key's value and revision.
    Get { path: "/kv.v1.Kv/Get", label: "get", effect: Read, need: Any, peers: Never }
    /// Reads a key along with its remaining TTL.
    GetTtl { path: "/kv.v1.Kv/GetTtl", label: "get_ttl", effect: Read, need: Any, peers: Never }
    /// Writes a key's value.
    Put { path: "/kv.v1.Kv/Put", label: "put", effect: ConditionalWrite, need: Any, peers: Never }
    /// Writes a key that expires after a TTL.
    PutWithTtl { path: "/kv.v1.Kv/PutWithTtl", label: "put_with_ttl", effect: ConditionalWrite, need: Any, peers: Never }
    /// Deletes a key.
    Delete { path: "/kv.v1.Kv/Delete", label: "delete", effect: ConditionalWrite, need: Any, peers: Never }
    /// Sets a new TTL on an existing key.
    Renew { path: "/kv.v1.Kv/Renew", label: "renew", effect: ConditionalWrite, need: Any, peers: Never }
    /// Atomically adds to the counter stored at a key.
    Increment { path: "/kv.v1.Kv/Increment", label: "increment", effect: Write, need: Any, peers: Never }
    /// Runs a transaction. An unmet requirement is reported as a result, not as an error.
    Transact { path: "/kv.v1.Kv/Transact", label: "transact", effect: Write, need: Any, peers: Never }
    /// Runs a transaction that includes increments or a topic command. A rejected increment or command is reported as a
    /// result, not as an error.
    Execute { path: "/kv.v1.Kv/Execute", label: "execute", effect: Write, need: Any, peers: Never }
    /// Opens a client session for exactly-once writes.
    OpenSession { path: "/kv.v1.Kv/OpenSession", label: "open_session", effect: Write, need: Any, peers: Never }
    /// Scans a key range across all shards.
    Scan { path: "/kv.v1.Kv/Scan", label: "scan", effect: Read, need: Any, peers: Never }
    /// Opens, renews or closes a snapshot. Reads from a snapshot are classified as `Get` and `Page` instead.
    Snapshot { path: "/kv.v1.Kv/Snapshot", label: "snapshot", effect: Read, need: Any, peers: Never }
    /// Streams the changes to a key range across all shards.
    Watch { path: "/kv.v1.Kv/Watch", label: "watch", effect: Read, need: Any, peers: Never }

    /// Waits until a write is durable. Only available on a batch stream.
    WaitDurable { label: "wait_durable", effect: Read, need: Any, peers: Never }
    /// Reads one scan page from a single shard. Only available on a batch stream.
    Page { label: "page", effect: Read, need: Any, peers: Never }
    /// Long-polls a single shard for changes. Only available on a batch stream.
    Changes { label: "changes", effect: Read, need: Any, peers: Never }
    /// Long-polls a topic partition for messages. Only available on a batch stream.
    AwaitMessages { label: "await_messages", effect: Read, need: Any, peers: Never }

    /// Creates a topic. As with all calls to the `Topics` service, each underlying key-value operation is authorized
    /// and counted separately, under the method that corresponds to it.
    CreateTopic { path: "/kv.v1.Topics/CreateTopic", label: "other", effect: Write, need: Any, peers: Never }
    /// Returns a topic's settings and status.
    DescribeTopic { path: "/kv.v1.Topics/DescribeTopic", label: "other", effect: Read, need: Any, peers: Never }
    /// Lists topic names.
    ListTopics { path: "/kv.v1.Topics/ListTopics", label: "other", effect: Read, need: Any, peers: Never }
    /// Deletes a topic, including its messages and consumer groups.
    DeleteTopic { path: "/kv.v1.Topics/DeleteTopic", label: "other", effect: Write, need: Any, peers: Never }
    /// Publishes messages to a topic.
    Publish { path: "/kv.v1.Topics/Publish", label: "other", effect: Write, need: Any, peers: Never }
    /// Publishes messages to a topic with a delay or a deduplication id.
    PublishWith { path: "/kv.v1.Topics/PublishWith", label: "other", effect: Write, need: Any, peers: Never }
    /// Streams a topic's messages to a subscriber.
    Subscribe { path: "/kv.v1.Topics/Subscribe", label: "other", effect: Read, need: Any, peers: Never }
    /// Claims a topic's messages for a consumer group.
    Claim { path: "/kv.v1.Topics/Claim", label: "other", effect: Write, need: Any, peers: Never }
    /// Acknowledges, retries or extends message deliveries.
    Ack { path: "/kv.v1.Topics/Ack", label: "other", effect: Write, need: Any, peers: Never }
    /// Marks message deliveries as failed.
    Fail { path: "/kv.v1.Topics/Fail", label: "other", effect: Write, need: Any, peers: Never }

    /// Returns the current shard map.
    Topology { path: "/kv.v1.Cluster/Topology", label: "other", effect: Read, need: Any, peers: Never }
    /// Streams updates to the shard map.
    WatchTopology { path: "/kv.v1.Cluster/WatchTopology", label: "other", effect: Read, need: Any, peers: Never }
    /// Returns a node's status.
    Status { path: "/kv.v1.Cluster/Status", label: "other", effect: Read, need: Monitor, peers: Members }
    /// Creates a new cluster from initial nodes that are waiting for that.
    Init { path: "/kv.v1.Cluster/Init", label: "other", effect: Write, need: Admin, peers: Never }
    /// Transfers a shard's leadership to another node.
    TransferLeader { path: "/kv.v1.Cluster/TransferLeader", label: "other", effect: Write, need: Admin, peers: Never }
    /// Changes a member's state, for example to drain or remove the node.
    ChangeNode { path: "/kv.v1.Cluster/ChangeNode", label: "other", effect: Write, need: Admin, peers: Members }
    /// Moves a shard's replicas to a given set of nodes.
    PlanReplicas { path: "/kv.v1.Cluster/PlanReplicas", label: "other", effect: Write, need: Admin, peers: Members }
    /// Splits a shard in two.
    SplitShard { path: "/kv.v1.Cluster/SplitShard", label: "other", effect: Write, need: Admin, peers: Members }
    /// Allows a cluster that was upgraded from release 0.1.0 to replace nodes and split shards automatically.
    AcceptPlan { path: "/kv.v1.Cluster/AcceptPlan", label: "other", effect: Write, need: Admin, peers: Members }
    /// Reads or changes the cluster's policy: whether upgrades of its feature level are on hold, which hosts are
    /// permanently allowed to join, and its cluster-wide settings.
    ChangePolicy { path: "/kv.v1.Cluster/ChangePolicy", label: "other", effect: Write, need: Admin, peers: Members }
    /// Temporarily allows new nodes on a given host to join the cluster.
    Invite { path: "/kv.v1.Cluster/Invite", label: "other", effect: Write, need: Admin, peers: Never }

    /// Adds, modifies or revokes a user.
    ChangeUser { path: "/kv.v1.Access/ChangeUser", label: "other", effect: Write, need: Admin, peers: Never }
    /// Lists the cluster's users.
    ListUsers { path: "/kv.v1.Access/ListUsers", label: "other", effect: Read, need: Admin, peers: Never }
    /// Lists the recorded audit events.
    ListActs { path: "/kv.v1.Access/ListActs", label: "other", effect: Read, need: Admin, peers: Never }

    /// Runs backup steps on the receiving node's replicas.
    RunSteps { path: "/kv.v1.Backup/RunSteps", label: "other", effect: Read, need: Backup, peers: Never }
    /// Records the time of a completed backup.
    NoteBackup { path: "/kv.v1.Backup/NoteBackup", label: "other", effect: Write, need: Backup, peers: Never }
    /// Records the progress of a restore.
    NoteRestore { path: "/kv.v1.Backup/NoteRestore", label: "other", effect: Write, need: Admin, peers: Never }
    /// Writes entries from a backup during a restore.
    PutRestored { path: "/kv.v1.Backup/PutRestored", label: "other", effect: Write, need: Admin, peers: Never }

    /// Opens a stream that carries messages from a peer.
    Exchange { path: "/kv.v1.Peer/Exchange", label: "other", effect: Write, need: Admin, peers: AnyNode }
    /// Adds a new node to the cluster.
    Join { path: "/kv.v1.Peer/Join", label: "other", effect: Write, need: Admin, peers: AnyNode }

    /// Forwards a user management command to the leader of the meta shard.
    Apply { path: "/kv.v1.PeerAccess/Apply", label: "other", effect: Write, need: Admin, peers: Members }
    /// Waits until a node has persisted a given version of the user table.
    Confirm { path: "/kv.v1.PeerAccess/Confirm", label: "other", effect: Write, need: Admin, peers: Members }

    /// Any other method, such as one that this version does not recognize. Only administrators may call it.
    Other { label: "other", effect: Write, need: Admin, peers: Never }
}

struct Row {
    label: &'static str,
    effect: Effect,
    need: Need<'static>,
    peers: Peers,
}

/// Describes whether a method can modify state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The method is read-only, so a failed call never has an unknown outcome.
    Read,
    /// The method may modify state.
    Write,
    /// The method may modify state, and fails with `Conflict` if its precondition does not hold.
    ConditionalWrite,
}

/// Specifies which nodes may call a method on the peer port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// No node may call the method on the peer port.
    Never,
    /// Only cluster members may call the method on the peer port.
    Members,
    /// Any node may call the method on the peer port, even if it is not a cluster member. The handler authorizes the
    /// call itself, after it has decoded the caller's claimed identity from the request.
    AnyNode,
}

/// The gRPC path prefix of all methods of the `Kv` service, including methods that this version does not recognize.
pub const KV_SERVICE: &str = "/kv.v1.Kv/";

/// The gRPC path prefix of all methods of the `Topics` service.
pub const TOPICS_SERVICE: &str = "/kv.v1.Topics/";

/// The gRPC path prefixes of all client-facing services.
pub const CLIENT_SERVICES: [&str; 5] =
    [KV_SERVICE, TOPICS_SERVICE, "/kv.v1.Access/", "/kv.v1.Backup/", "/kv.v1.Cluster/"];

impl Method {
    /// Returns the method for an operation received on the wire, or `Other` if the operation is missing.
    #[must_use]
    pub fn of_wire(operation: Option<&Operation>) -> Self {
        match operation {
            Some(Operation::Get(_)) => Self::Get,
            Some(Operation::GetTtl(_)) => Self::GetTtl,
            Some(Operation::Put(_)) => Self::Put,
            Some(Operation::PutWithTtl(_)) => Self::PutWithTtl,
            Some(Operation::Delete(_)) => Self::Delete,
            Some(Operation::Renew(_)) => Self::Renew,
            Some(Operation::Increment(_)) => Self::Increment,
            Some(Operation::Transact(_)) => Self::Transact,
            Some(Operation::OpenSession(_)) => Self::OpenSession,
            Some(Operation::WaitDurable(_)) => Self::WaitDurable,
            Some(Operation::Page(_)) => Self::Page,
            Some(Operation::Changes(_)) => Self::Changes,
            Some(Operation::Execute(_)) => Self::Execute,
            Some(Operation::AwaitMessages(_)) => Self::AwaitMessages,
            Some(Operation::Snapshot(request)) => match request.action {
                Some(Action::Get(_)) => Self::Get,
                Some(Action::Page(_)) => Self::Page,
                Some(Action::Open(_) | Action::Renew(_) | Action::GiveWay(_) | Action::Close(_)) | None => {
                    Self::Snapshot
                }
            },
            None => Self::Other,
        }
    }

    /// Returns whether the method is a long poll, which waits for new changes or messages.
    #[must_use]
    pub const fn is_poll(self) -> bool {
        matches!(self, Self::Changes | Self::AwaitMessages)
    }

    /// Returns the name used for this method in metrics, logs and audit events. Methods that are not tracked
    /// individually share the label `other`.
    #[must_use]
    pub const fn label(self) -> &'static str {
        TABLE[self as usize].label
    }

    /// Returns the method's effect: read-only, write or conditional write.
    #[must_use]
    pub const fn effect(self) -> Effect {
        TABLE[self as usize].effect
    }

    /// Returns the permission that a user needs to call the method. It is checked before the request body is read.
    /// Operations on keys additionally require permission for those keys.
    #[must_use]
    pub const fn need(self) -> Need<'static> {
        TABLE[self as usize].need
    }

    /// Returns which nodes may call the method on the peer port.
    #[must_use]
    pub const fn peers(self) -> Peers {
        TABLE[self as usize].peers
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::{FileDescriptorProto, FileDescriptorSet, method_options::IdempotencyLevel};

    use super::*;

    fn protos() -> Vec<FileDescriptorProto> {
        FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap().file
    }

    #[test]
    fn the_table_has_exactly_the_methods_of_the_protos() {
        let mut declared = BTreeSet::new();
        for file in protos() {
            for service in &file.service {
                let prefix = format!("/{}.{}/", file.package(), service.name());
                let is_for_peers = service.name().starts_with("Peer");
                assert_eq!(CLIENT_SERVICES.contains(&prefix.as_str()), !is_for_peers, "{prefix}");
                declared.extend(service.method.iter().map(|method| format!("{prefix}{}", method.name())));
            }
        }
        let listed = Method::ALL.into_iter().filter_map(Method::path).map(str::to_owned).collect();
        assert_eq!(declared, listed);
        for path in declared {
            let method = Method::of_path(&path).unwrap();
            assert!(path.ends_with(&format!("/{method:?}")), "{path} stands in the row of {method:?}");
        }
        assert_eq!(Method::of_path("/kv.v1.Kv/get"), None);
    }

    #[test]
    fn exactly_the_methods_that_are_always_safe_to_repeat_say_so() {
        for service in protos().into_iter().flat_map(|file| file.service) {
            for declared in &service.method {
                let method = Method::of_path(&format!("/kv.v1.{}/{}", service.name(), declared.name())).unwrap();
                let expected = match method {
                    Method::OpenSession => IdempotencyLevel::Idempotent,
                    // These methods modify no keys, but they acquire and release resources that a node holds for a
                    // reader.
                    Method::Snapshot | Method::RunSteps => IdempotencyLevel::IdempotencyUnknown,
                    _ if method.effect() == Effect::Read => IdempotencyLevel::NoSideEffects,
                    _ => IdempotencyLevel::IdempotencyUnknown,
                };
                assert_eq!(declared.options.clone().unwrap_or_default().idempotency_level(), expected, "{method:?}");
            }
        }
    }

    #[test]
    fn each_operation_of_a_batch_stream_is_labelled_with_the_name_of_its_field() {
        let op = protos().into_iter().flat_map(|file| file.message_type).find(|message| message.name() == "Op");
        let fields: Vec<_> = op.unwrap().field.into_iter().filter(|field| field.oneof_index == Some(0)).collect();
        assert!(fields.len() >= 12, "{fields:?}");
        for field in fields {
            let mut empty = Vec::new();
            prost::encoding::bytes::encode(field.number() as u32, &Vec::new(), &mut empty);
            let operation = crate::v1::Op::decode(&empty[..]).unwrap().operation;
            assert_eq!(Method::of_wire(operation.as_ref()).label(), field.name());
        }
    }
}
