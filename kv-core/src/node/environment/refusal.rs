//! The refusal of a message that no honest peer sends. The shell counts refusals by their reason.

use crate::{
    model::types::{NodeId, ShardId},
    turn::io::{MessageRefusal, Notice, Output},
};

pub(crate) fn refuse(from: NodeId, shard: Option<ShardId>, reason: MessageRefusal, outputs: &mut Vec<Output>) {
    outputs.push(Output::Notice(Notice::Refused { from, shard, reason }));
}
