//! The reasons for which a node rejects a peer's message.
//!
//! Each reason has a text for logging, and a label for the `kv_peer_messages_refused_total` metric. Released labels
//! never change, because dashboards and alerts match on them.

use std::fmt;

macro_rules! message_refusals {
    ($($name:ident { text: $text:literal, label: $label:literal, })*) => {
        /// The reason why a peer's message was rejected. The `Display` output is a description for operators.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum MessageRefusal {
            $(#[doc = $text] $name,)*
        }

        impl MessageRefusal {
            /// Returns the value of the `reason` label in the `kv_peer_messages_refused_total` metric.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self {
                    $(Self::$name => $label,)*
                }
            }
        }

        impl fmt::Display for MessageRefusal {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$name => $text,)*
                })
            }
        }
    };
}

message_refusals! {
    // Reasons that apply to any message
    Undecodable {
        text: "the message can't be decoded",
        label: "its bytes are no message",
    }
    NotABatch {
        text: "the peer sent something other than a batch of messages after the handshake",
        label: "it is no batch, and those are all that follows a greeting",
    }
    UnknownMessage {
        text: "the message is malformed, or unknown to this version",
        label: "it is none that this version knows",
    }
    ShardNotHere {
        text: "this node has no replica of the shard",
        label: "it is about a shard that does not stand here",
    }
    SenderNotInGroup {
        text: "the sender is not a known replica of the shard",
        label: "its sender is not the group's replica on that node",
    }
    OtherReplica {
        text: "the message is for an earlier or later replica of the shard on this node",
        label: "it is for another replica",
    }
    OutOfRange {
        text: "a log index or a term is out of range",
        label: "an index or a term that no log reaches",
    }

    // Raft
    NoTerm {
        text: "the Raft message has term 0",
        label: "it has no term",
    }
    NoPreviousTerm {
        text: "the append gives term 0 for the preceding entry",
        label: "the entry before its entries has no term",
    }
    EntriesNotContiguous {
        text: "the entries of the append are not contiguous",
        label: "its entries are not contiguous",
    }
    EntryTermsInvalid {
        text: "the terms of the entries decrease, or exceed the term of the append",
        label: "the terms of its entries fall, or exceed its own",
    }
    EntriesWithoutAppend {
        text: "a Raft message other than an append contains entries",
        label: "entries come with appends only",
    }
    UnknownConfigurationChange {
        text: "an entry contains an unknown kind of configuration change",
        label: "it changes the configuration in a way that is not known",
    }
    CommitBeyondLog {
        text: "the heartbeat's commit index is beyond the end of this replica's log",
        label: "a heartbeat's commit index is beyond what this replica has acknowledged",
    }
    UnsentEntriesAcknowledged {
        text: "the follower acknowledges entries that were never sent",
        label: "it acknowledges entries that were never sent",
    }

    // Snapshots and checkpoints
    SnapshotMetadataMisplaced {
        text: "a snapshot lacks its metadata, or another Raft message has some",
        label: "a snapshot's mark comes with a snapshot, and only with one",
    }
    SnapshotRequested {
        text: "the Raft message requests a snapshot, which kv never does",
        label: "no replica of ours asks raft for a snapshot",
    }
    SnapshotWithoutOffer {
        text: "the snapshot came without an offer of its files",
        label: "a snapshot comes as an offer, so that its files are here first",
    }
    OfferFileCount {
        text: "the offered snapshot has no files, or too many",
        label: "an offer of no files, or of too many",
    }
    OfferFileName {
        text: "the offered snapshot has an invalid file name",
        label: "an offer of a file whose name is none of ours",
    }
    OfferNotRequested {
        text: "the offered snapshot was not requested",
        label: "an offer that was not asked for",
    }
    OfferConflictsWithLog {
        text: "the offered snapshot conflicts with this replica's committed log",
        label: "an offer of a state that is not of this log",
    }
    OfferMismatch {
        text: "the files and the Raft message of the offered snapshot differ in index or term",
        label: "an offer whose files and message differ",
    }
    OfferFromOldLeader {
        text: "the snapshot is offered by the leader of an earlier term",
        label: "an offer of a leader of the past",
    }
    InvalidCheckpointReport {
        text: "the report of checkpoint digests is unsorted or too long",
        label: "an account of marks that no replica gives",
    }

    // Reads
    LeadershipCheckSize {
        text: "the leadership check names no shard, or too many",
        label: "it asks of no shard, or of more than one message may",
    }
    LeadershipAnswerSize {
        text: "the answer to a leadership check names no shard, or too many",
        label: "it answers for no shard, or for more than one message may",
    }
    LeadershipCheckNotSent {
        text: "the answer is for a leadership check that was never sent",
        label: "it answers a round that was never asked",
    }
    ProbeAnsweredByOther {
        text: "the answer is for a read probe that was sent to another node",
        label: "it answers what another was asked",
    }

    // The shard map and cluster membership
    InvalidMap {
        text: "the shard map is invalid",
        label: "its map can't be right",
    }
    InvalidNodeDescription {
        text: "the node description is invalid, or is not the sender's own",
        label: "it describes another node than itself, or none that can be",
    }
    InvalidReplicaCreation {
        text: "the replica to create is not in its group's configuration, or that is invalid",
        label: "it orders a replica that is not in its group",
    }
    ReportAboutOthers {
        text: "the report to the meta shard is not about the sender or one of its shards",
        label: "it tells what is not its own to tell",
    }
}

impl MessageRefusal {
    /// Returns whether a correctly working peer can also cause this rejection. That happens when only one of the two
    /// nodes knows about a recent replica move or shard split.
    #[must_use]
    pub const fn may_follow_a_change(self) -> bool {
        matches!(self, Self::ShardNotHere | Self::ReportAboutOthers | Self::SenderNotInGroup | Self::OtherReplica)
    }
}
