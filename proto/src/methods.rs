//! The table of all methods. Access control, the errors of failed calls and the metrics read it, and have no lists of their
//! own. A test compares it with the protos.

use kv_core::users::Need;

use crate::v1::{op::Operation, snapshot_request::Action};

/// Makes [`Method`] and its table from one list, so that no method can lack its row.
macro_rules! methods {
    ($($(#[$doc:meta])* $method:ident {
        $(path: $path:literal,)? label: $label:literal, effect: $effect:ident, need: $need:ident, peers: $peers:ident $(,)?
    })*) => {
        /// A gRPC method, or an operation of a batch stream.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method {
            $($(#[$doc])* $method,)*
        }

        /// In the order of [`Method`].
        const TABLE: [Row; Method::ALL.len()] =
            [$(Row { label: $label, effect: Effect::$effect, need: Need::$need, peers: Peers::$peers },)*];

        impl Method {
            /// All methods. `method as usize` is the index of each.
            pub const ALL: [Self; [$($label),*].len()] = [$(Self::$method),*];

            /// The method of a gRPC call.
            #[must_use]
            pub fn of_path(path: &str) -> Option<Self> {
                match path {
                    $($($path => Some(Self::$method),)?)*
                    _ => None,
                }
            }

            /// Its gRPC path; `None` if it is no call of its own.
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
    /// Carries many operations. Each is counted and checked as its own method.
    Batch { path: "/kv.v1.Kv/Batch", label: "other", effect: Write, need: Any, peers: Members }
    /// Reads a key.
    Get { path: "/kv.v1.Kv/Get", label: "get", effect: Read, need: Any, peers: Never }
    /// Reads a key with its time to live.
    GetTtl { path: "/kv.v1.Kv/GetTtl", label: "get_ttl", effect: Read, need: Any, peers: Never }
    /// Sets a key.
    Put { path: "/kv.v1.Kv/Put", label: "put", effect: ConditionalWrite, need: Any, peers: Never }
    /// Sets a key for a time.
    PutWithTtl { path: "/kv.v1.Kv/PutWithTtl", label: "put_with_ttl", effect: ConditionalWrite, need: Any, peers: Never }
    /// Deletes a key.
    Delete { path: "/kv.v1.Kv/Delete", label: "delete", effect: ConditionalWrite, need: Any, peers: Never }
    /// Gives a key a new time to live.
    Renew { path: "/kv.v1.Kv/Renew", label: "renew", effect: ConditionalWrite, need: Any, peers: Never }
    /// Adds to a number.
    Increment { path: "/kv.v1.Kv/Increment", label: "increment", effect: Write, need: Any, peers: Never }
    /// Runs a transaction. A requirement that does not hold is a result, not an error.
    Transact { path: "/kv.v1.Kv/Transact", label: "transact", effect: Write, need: Any, peers: Never }
    /// Runs a transaction with increments, or with a command on a topic. A refusal is a result too.
    Execute { path: "/kv.v1.Kv/Execute", label: "execute", effect: Write, need: Any, peers: Never }
    /// Opens a session.
    OpenSession { path: "/kv.v1.Kv/OpenSession", label: "open_session", effect: Write, need: Any, peers: Never }
    /// Reads a range over all shards.
    Scan { path: "/kv.v1.Kv/Scan", label: "scan", effect: Read, need: Any, peers: Never }
    /// Opens, renews or closes a snapshot. Its reads count as gets and pages.
    Snapshot { path: "/kv.v1.Kv/Snapshot", label: "snapshot", effect: Read, need: Any, peers: Never }
    /// Follows a range over all shards.
    Watch { path: "/kv.v1.Kv/Watch", label: "watch", effect: Read, need: Any, peers: Never }

    /// Waits until a write is durable; only on a batch stream.
    WaitDurable { label: "wait_durable", effect: Read, need: Any, peers: Never }
    /// Reads a page of one shard; only on a batch stream.
    Page { label: "page", effect: Read, need: Any, peers: Never }
    /// Waits for changes of one shard; only on a batch stream.
    Changes { label: "changes", effect: Read, need: Any, peers: Never }
    /// Waits for messages of one partition; only on a batch stream.
    AwaitMessages { label: "await_messages", effect: Read, need: Any, peers: Never }

    /// Creates a topic. Each operation of a call on topics is counted and checked as its own method.
    CreateTopic { path: "/kv.v1.Topics/CreateTopic", label: "other", effect: Write, need: Any, peers: Never }
    /// Reads the state of a topic.
    DescribeTopic { path: "/kv.v1.Topics/DescribeTopic", label: "other", effect: Read, need: Any, peers: Never }
    /// Lists topics.
    ListTopics { path: "/kv.v1.Topics/ListTopics", label: "other", effect: Read, need: Any, peers: Never }
    /// Deletes a topic.
    DeleteTopic { path: "/kv.v1.Topics/DeleteTopic", label: "other", effect: Write, need: Any, peers: Never }
    /// Stores messages.
    Publish { path: "/kv.v1.Topics/Publish", label: "other", effect: Write, need: Any, peers: Never }
    /// Stores messages with a delay or a deduplication id.
    PublishWith { path: "/kv.v1.Topics/PublishWith", label: "other", effect: Write, need: Any, peers: Never }
    /// Follows a topic.
    Subscribe { path: "/kv.v1.Topics/Subscribe", label: "other", effect: Read, need: Any, peers: Never }
    /// Takes messages for a group.
    Claim { path: "/kv.v1.Topics/Claim", label: "other", effect: Write, need: Any, peers: Never }
    /// Ends or extends deliveries.
    Ack { path: "/kv.v1.Topics/Ack", label: "other", effect: Write, need: Any, peers: Never }
    /// Ends deliveries as failed.
    Fail { path: "/kv.v1.Topics/Fail", label: "other", effect: Write, need: Any, peers: Never }

    /// Reads the shard map.
    Topology { path: "/kv.v1.Cluster/Topology", label: "other", effect: Read, need: Any, peers: Never }
    /// Follows the shard map.
    WatchTopology { path: "/kv.v1.Cluster/WatchTopology", label: "other", effect: Read, need: Any, peers: Never }
    /// Reads the state of a node.
    Status { path: "/kv.v1.Cluster/Status", label: "other", effect: Read, need: Monitor, peers: Members }
    /// Hands the leadership of a shard to another node.
    TransferLeader { path: "/kv.v1.Cluster/TransferLeader", label: "other", effect: Write, need: Admin, peers: Never }
    /// Drains or removes a node.
    ChangeNode { path: "/kv.v1.Cluster/ChangeNode", label: "other", effect: Write, need: Admin, peers: Members }
    /// Moves the replicas of a shard.
    PlanReplicas { path: "/kv.v1.Cluster/PlanReplicas", label: "other", effect: Write, need: Admin, peers: Members }
    /// Splits a shard.
    SplitShard { path: "/kv.v1.Cluster/SplitShard", label: "other", effect: Write, need: Admin, peers: Members }
    /// Lets an upgraded cluster change by itself.
    AcceptPlan { path: "/kv.v1.Cluster/AcceptPlan", label: "other", effect: Write, need: Admin, peers: Members }
    /// Holds the level, invites hosts for good, or changes a setting.
    ChangePolicy { path: "/kv.v1.Cluster/ChangePolicy", label: "other", effect: Write, need: Admin, peers: Members }
    /// Lets a host join.
    Invite { path: "/kv.v1.Cluster/Invite", label: "other", effect: Write, need: Admin, peers: Never }

    /// Adds, changes or revokes a user.
    ChangeUser { path: "/kv.v1.Access/ChangeUser", label: "other", effect: Write, need: Admin, peers: Never }
    /// Lists the users.
    ListUsers { path: "/kv.v1.Access/ListUsers", label: "other", effect: Read, need: Admin, peers: Never }
    /// Lists the audit events.
    ListActs { path: "/kv.v1.Access/ListActs", label: "other", effect: Read, need: Admin, peers: Never }

    /// Runs steps of a backup.
    RunSteps { path: "/kv.v1.Backup/RunSteps", label: "other", effect: Read, need: Backup, peers: Never }
    /// Notes the time of a backup.
    NoteBackup { path: "/kv.v1.Backup/NoteBackup", label: "other", effect: Write, need: Backup, peers: Never }
    /// Notes how far a restore is.
    NoteRestore { path: "/kv.v1.Backup/NoteRestore", label: "other", effect: Write, need: Admin, peers: Never }
    /// Writes entries of a restore.
    PutRestored { path: "/kv.v1.Backup/PutRestored", label: "other", effect: Write, need: Admin, peers: Never }

    /// Carries the messages of a peer.
    Exchange { path: "/kv.v1.Peer/Exchange", label: "other", effect: Write, need: Admin, peers: AnyNode }
    /// Admits a new node.
    Join { path: "/kv.v1.Peer/Join", label: "other", effect: Write, need: Admin, peers: AnyNode }

    /// Passes a command on users to the leader of the meta shard.
    Apply { path: "/kv.v1.PeerAccess/Apply", label: "other", effect: Write, need: Admin, peers: Members }
    /// Waits until a node has stored a version of the users.
    Confirm { path: "/kv.v1.PeerAccess/Confirm", label: "other", effect: Write, need: Admin, peers: Members }

    /// Anything else, such as a method that this version does not know. Only administrators may call it.
    Other { label: "other", effect: Write, need: Admin, peers: Never }
}

struct Row {
    label: &'static str,
    effect: Effect,
    need: Need<'static>,
    peers: Peers,
}

/// Whether a method changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing, so a failed call is never of unknown outcome.
    Read,
    /// It may change something.
    Write,
    /// It may change something, and fails with `Conflict` if its condition does not hold.
    ConditionalWrite,
}

/// Which nodes may call a method at the port for peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// None.
    Never,
    /// Members of the cluster.
    Members,
    /// Any node. The handler decides once it has decoded for which node the caller speaks.
    AnyNode,
}

/// The beginning of all paths of the service `Kv`, also of those that this version does not know.
pub const KV_SERVICE: &str = "/kv.v1.Kv/";

/// The same for the service `Topics`.
pub const TOPICS_SERVICE: &str = "/kv.v1.Topics/";

/// The same for all services that clients call.
pub const CLIENT_SERVICES: [&str; 5] =
    [KV_SERVICE, TOPICS_SERVICE, "/kv.v1.Access/", "/kv.v1.Backup/", "/kv.v1.Cluster/"];

impl Method {
    /// The method of an operation as received, which may be missing.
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

    /// Whether it is a long poll, which waits for news.
    #[must_use]
    pub const fn is_poll(self) -> bool {
        matches!(self, Self::Changes | Self::AwaitMessages)
    }

    /// Its name in metrics, logs and audit events. Methods that are not counted apart share `other`.
    #[must_use]
    pub const fn label(self) -> &'static str {
        TABLE[self as usize].label
    }

    /// Whether it changes anything.
    #[must_use]
    pub const fn effect(self) -> Effect {
        TABLE[self as usize].effect
    }

    /// The right that a user needs before the body of the call is read. An operation on keys needs the right to those too.
    #[must_use]
    pub const fn need(self) -> Need<'static> {
        TABLE[self as usize].need
    }

    /// Which nodes may call it at the port for peers.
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
                    // They change no key, but open and close what a node holds for a reader.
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
