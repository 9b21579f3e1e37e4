//! The part of a replica in the rounds by which leaders prove that they still lead.

use super::Replica;
use crate::{
    model::{
        shard_map::CheckedMap,
        types::{NodeId, Time},
    },
    turn::message::ClaimedLeadership,
};

impl Replica {
    /// Whether this replica still takes the asking one for its leader.
    ///
    /// # Errors
    /// If no honest replica asks so.
    pub(crate) fn recognises(
        &self,
        from: NodeId,
        claimed: ClaimedLeadership,
        map: &CheckedMap,
    ) -> Result<bool, &'static str> {
        self.consensus.recognises(from, claimed, map)
    }

    /// Promises to help to elect nobody before this time of the node's steady clock. A quiescent replica may stay so.
    pub(crate) fn promise(&mut self, until: Time) {
        self.consensus.promise(until);
    }

    /// The replica on another node recognised this one in a round: true if that proves anything that was not proven
    /// before. Its promise allows a lease of `lease_micros`.
    ///
    /// # Errors
    /// If no honest node says so.
    pub(crate) fn recognised(&mut self, from: NodeId, number: u64, lease_micros: u64) -> Result<bool, &'static str> {
        self.requests.recognised(from, number, lease_micros, &self.consensus)
    }
}
