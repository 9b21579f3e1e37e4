//! Planted bugs in the creation of replicas that take more than a condition; see [`crate::mutants`].

use super::Node;
use crate::{
    checkpoint::job::CheckpointEvent,
    model::{
        configuration::Configuration,
        types::{NodeId, Time},
    },
    storage::disk::StateStore,
    turn::{
        io::Output,
        message::{PeerMessage, RaftMessageKind},
    },
};

impl<S: StateStore> Node<S> {
    /// A request for a vote creates an empty replica: of an unknown shard (GA5), or of one that is being split off (GB2).
    pub(super) fn create_for_a_vote(
        &mut self,
        from: NodeId,
        message: &PeerMessage,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let PeerMessage::Raft { shard, message } = message else { return };
        let is_vote = matches!(message.kind, RaftMessageKind::RequestPreVote | RaftMessageKind::RequestVote);
        if !is_vote || self.replicas.get(*shard).is_some() {
            return;
        }
        let is_split_off = self.splits.is_copying(message.to);
        if (mutant!("GB2") && is_split_off) || (mutant!("GA5") && !is_split_off) {
            let nodes = [(message.from, from), (message.to, self.id)].into();
            let (voters, learners) = (vec![message.from], vec![message.to]);
            let configuration = Configuration { voters, learners, nodes, ..Configuration::default() };
            self.open_empty(*shard, message.to, configuration, now, outputs);
        }
    }

    /// GB2: the split makes its replica anew, without the term and the vote of the one that was created early.
    pub(super) fn forget_early_replica(&mut self, event: &CheckpointEvent) {
        if mutant!("GB2")
            && let CheckpointEvent::SplitCopied { shard, .. } = event
        {
            self.tables_bytes_now -= self.replicas.remove(*shard).map_or(0, |replica| replica.table_bytes());
        }
    }
}
