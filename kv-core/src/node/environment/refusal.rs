//! Reports the rejection of a message that a well-behaved peer would never send. The server counts these rejections by
//! reason.

use crate::{
    model::types::{NodeId, ShardId},
    turn::io::{MessageRefusal, Notice, Output},
};

pub(crate) fn refuse(from: NodeId, shard: Option<ShardId>, reason: MessageRefusal, outputs: &mut Vec<Output>) {
    outputs.push(Output::Notice(Notice::Refused { from, shard, reason }));
}
