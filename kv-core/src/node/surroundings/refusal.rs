//! The refusal of a message that no honest peer sends. The shell counts refusals by their reason.

use crate::{
    model::types::{NodeId, ShardId},
    replica::consensus::validate::{NO_MEMBER, OTHER_REPLICA},
    turn::io::{Notice, Output},
};

/// The reason for refusing a message about a shard that has no replica on this node.
pub(crate) const NOT_HERE: &str = "it is about a shard that does not stand here";
/// The reason for refusing a fact about a shard that its sender does not hold.
pub(crate) const NOT_ITS_OWN: &str = "it tells what is not its own to tell";

pub(crate) fn refuse(from: NodeId, shard: Option<ShardId>, reason: &'static str, outputs: &mut Vec<Output>) {
    outputs.push(Output::Notice(Notice::Refused { from, shard, reason }));
}

impl Notice {
    /// Whether this is the refusal of a message that an honest peer sends, too, while only one of the two nodes knows
    /// of a move or a split.
    #[must_use]
    pub fn may_follow_a_change(&self) -> bool {
        matches!(self, Self::Refused { reason: NOT_HERE | NOT_ITS_OWN | NO_MEMBER | OTHER_REPLICA, .. })
    }
}
