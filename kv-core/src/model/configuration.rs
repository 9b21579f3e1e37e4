//! The membership configuration of a shard's Raft group: its voters and learners, and the node that holds each replica.
//!
//! The configuration is changed by log entries that carry a [`ConfigurationChange`]. [`Configuration::after`] is the
//! only code that defines the effect of such an entry. raft-rs is given the same change, and must arrive at the same
//! members.
//!
//! Invariant: the effect of a change depends only on the preceding configuration, so all replicas have the same
//! configuration at any given log index. A change that is invalid for the current configuration has no effect on any
//! replica.
//!
//! Invariant: a removed replica never returns. Each change carries the number of the placement *plan* it belongs to, as
//! assigned by the meta shard. A change from a plan older than the last applied plan has no effect. Otherwise, a leader
//! that hasn't received the newer plan could add replicas that were permanently removed.
//!
//! The meta shard plans a replica move, but the shard's own Raft group carries it out. The shard map records a change
//! only after the group has applied it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::{
    codec::{CodecError, Reader, put_list, put_map, put_u8, put_varint},
    shard_map::ReplicaPlace,
    types::{MapVersion, NodeId, ReplicaId},
};

/// The membership of a shard's Raft group (raft-rs's `ConfState`), plus the node that holds each replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The voting replicas, sorted by id.
    pub voters: Vec<ReplicaId>,
    /// The non-voting replicas, sorted by id.
    pub learners: Vec<ReplicaId>,
    /// During joint consensus, the voters of the old configuration, sorted by id. Empty otherwise.
    pub voters_outgoing: Vec<ReplicaId>,
    /// During joint consensus, the outgoing voters that become learners when it ends, sorted by id.
    pub learners_next: Vec<ReplicaId>,
    /// Whether the Raft group leaves the joint configuration automatically.
    pub auto_leave: bool,
    /// Maps every replica in the configuration to the node that holds it.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
    /// The number of the placement plan that made the last membership change, or 0 if there has been no change since
    /// bootstrap.
    pub plan: MapVersion,
}

/// A Raft membership change: one step from a shard's current replicas towards its planned replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationChange {
    /// The id of the replica placement plan that this change belongs to. A plan's id is the version of the first shard
    /// map that contained it.
    pub plan: MapVersion,
    /// The membership operation to perform.
    pub step: ConfigurationStep,
}

/// The membership operation performed by a [`ConfigurationChange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigurationStep {
    /// Adds a replica as a learner.
    Add(ReplicaPlace),
    /// Enters a joint configuration, in which decisions need a quorum of both the old and the new voters.
    Vote {
        /// The learners to promote to voters, sorted by id.
        promote: Vec<ReplicaId>,
        /// The voters that become learners when the group leaves the joint configuration, sorted by id.
        demote: Vec<ReplicaId>,
    },
    /// Leaves the joint configuration, so that only the new voters count towards a quorum.
    Leave,
    /// Removes a learner from the Raft group.
    Remove(ReplicaId),
    /// Records the id of a replica placement plan without changing the membership. Membership changes from earlier
    /// plans are rejected from then on. Used to complete a plan whose replicas are already in place.
    Note,
}

/// The error for a membership change that is not valid for the current configuration. The change has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotAdmitted;

/// Maximum number of replicas in each voter or learner list of a configuration. A configuration with more fails to
/// decode.
pub const REPLICAS_MAX: usize = 64;

const FLAG_AUTO_LEAVE: u8 = 1;
/// Flag indicating that the encoded Raft configuration ends with the id of a placement plan. Only a configuration that
/// has changed since bootstrap has such an id, so unchanged configurations keep their original encoding.
const FLAG_PLAN: u8 = 2;

const STEP_ADD: u8 = 1;
const STEP_ENTER_JOINT: u8 = 2;
const STEP_LEAVE_JOINT: u8 = 3;
const STEP_REMOVE: u8 = 4;
const STEP_RECORD_PLAN: u8 = 5;

fn place((replica, node): (&ReplicaId, &NodeId)) -> ReplicaPlace {
    ReplicaPlace { replica: *replica, node: *node }
}

impl ConfigurationChange {
    /// Encodes the membership change to bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();

        put_varint(&mut out, self.plan.0);
        match &self.step {
            ConfigurationStep::Add(place) => {
                put_u8(&mut out, STEP_ADD);
                put_varint(&mut out, place.replica.0);
                put_varint(&mut out, place.node.0);
            }
            ConfigurationStep::Vote { promote, demote } => {
                put_u8(&mut out, STEP_ENTER_JOINT);
                put_replicas(&mut out, promote);
                put_replicas(&mut out, demote);
            }
            ConfigurationStep::Leave => put_u8(&mut out, STEP_LEAVE_JOINT),
            ConfigurationStep::Note => put_u8(&mut out, STEP_RECORD_PLAN),
            ConfigurationStep::Remove(replica) => {
                put_u8(&mut out, STEP_REMOVE);
                put_varint(&mut out, replica.0);
            }
        }
        out.into()
    }

    /// Decodes a membership change written by [`ConfigurationChange::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are not exactly one encoded change.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        let plan = MapVersion(reader.varint()?);
        let ids = |reader: &mut Reader| decode_replicas(reader, CodecError("a change of at most 64 replicas a kind"));

        let step = match reader.u8()? {
            STEP_ADD => {
                let replica = ReplicaId(reader.varint()?);
                ConfigurationStep::Add(ReplicaPlace { replica, node: NodeId(reader.varint()?) })
            }
            STEP_ENTER_JOINT => ConfigurationStep::Vote { promote: ids(&mut reader)?, demote: ids(&mut reader)? },
            STEP_LEAVE_JOINT => ConfigurationStep::Leave,
            STEP_RECORD_PLAN => ConfigurationStep::Note,
            STEP_REMOVE => ConfigurationStep::Remove(ReplicaId(reader.varint()?)),
            _ => return Err(CodecError("a known change of a configuration")),
        };

        reader.finish()?;
        Ok(Self { plan, step })
    }
}

impl Configuration {
    /// Returns whether the voters that satisfy `predicate` form a quorum. A joint configuration needs a majority of
    /// both the old and the new voters.
    #[must_use]
    pub fn is_majority(&self, predicate: impl Fn(ReplicaId) -> bool) -> bool {
        let holds = |half: &[ReplicaId]| half.iter().filter(|replica| predicate(**replica)).count() > half.len() / 2;
        holds(&self.voters) && (self.voters_outgoing.is_empty() || holds(&self.voters_outgoing))
    }

    /// Returns all voting replicas. In a joint configuration, this includes both the old and the new voters.
    pub fn all_voters(&self) -> impl Iterator<Item = ReplicaId> + Clone + '_ {
        let outgoing = self.voters_outgoing.iter().filter(|voter| !self.voters.contains(voter));
        self.voters.iter().chain(outgoing).copied()
    }

    /// Returns whether this is a joint configuration, with separate old and new sets of voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns each voter with its node, sorted by replica id. In a joint configuration, only the new voters are
    /// returned.
    pub fn voter_places(&self) -> impl Iterator<Item = ReplicaPlace> + '_ {
        self.nodes.iter().filter(|(replica, _)| self.voters.contains(replica)).map(place)
    }

    /// Returns every replica in the configuration with the node that holds it.
    pub fn places(&self) -> impl Iterator<Item = ReplicaPlace> + '_ {
        self.nodes.iter().map(place)
    }

    /// Returns the configuration that results from applying a membership change.
    ///
    /// # Errors
    /// Fails if the change is not valid for this configuration, or belongs to an outdated plan.
    pub fn after(&self, change: &ConfigurationChange) -> Result<Self, NotAdmitted> {
        // Reject changes from an older plan. Otherwise a leader that hasn't received the newer plan could bring back
        // replicas that were permanently removed.
        if change.plan < self.plan {
            return Err(NotAdmitted);
        }

        let mut next = Self { plan: change.plan, ..self.clone() };
        match &change.step {
            // Until now, the demoted voters still counted as outgoing voters.
            ConfigurationStep::Leave if self.is_joint() => {
                next.learners.append(&mut next.learners_next);
                next.learners.sort_unstable();
                next.voters_outgoing.clear();
            }
            ConfigurationStep::Leave => return Err(NotAdmitted),

            // No other step is allowed until the group has left the joint configuration.
            _ if self.is_joint() => return Err(NotAdmitted),
            ConfigurationStep::Note => {}

            ConfigurationStep::Add(place) => {
                let is_known = self.nodes.contains_key(&place.replica);
                if is_known || place.replica == ReplicaId(0) || self.learners.len() >= REPLICAS_MAX {
                    return Err(NotAdmitted);
                }
                next.learners.push(place.replica);
                next.learners.sort_unstable();
                next.nodes.insert(place.replica, place.node);
            }

            ConfigurationStep::Vote { promote, demote } => {
                let is_ascending = |group: &[ReplicaId]| group.is_sorted_by(|one, next| one < next);
                let is_subset =
                    |group: &[ReplicaId], all: &[ReplicaId]| group.iter().all(|replica| all.contains(replica));
                if !(is_ascending(promote)
                    && is_ascending(demote)
                    && is_subset(promote, &self.learners)
                    && is_subset(demote, &self.voters))
                {
                    return Err(NotAdmitted);
                }

                // The old voters become the outgoing set. Until `Leave`, every decision needs a quorum of both sets.
                next.voters_outgoing.clone_from(&self.voters);
                next.voters.retain(|replica| !demote.contains(replica));
                next.voters.extend(promote);
                next.voters.sort_unstable();
                next.learners.retain(|replica| !promote.contains(replica));
                next.learners_next.clone_from(demote);

                let is_change = !promote.is_empty() || !demote.is_empty();
                if !is_change || next.voters.is_empty() || next.voters.len() > REPLICAS_MAX {
                    return Err(NotAdmitted);
                }
            }

            ConfigurationStep::Remove(replica) => {
                // A voter must be demoted first, so that a removal never changes the quorum.
                if !self.learners.contains(replica) {
                    return Err(NotAdmitted);
                }
                next.learners.retain(|learner| learner != replica);
                next.nodes.remove(replica);
            }
        }

        debug_assert!(
            self.check().is_err() || self.voters.is_empty() || self.auto_leave || next.check().is_ok(),
            "a change keeps a configuration valid"
        );
        Ok(next)
    }

    /// Returns an upper bound on the configuration's encoded size in bytes.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        26 + 10 * (self.voters.len() + self.learners.len() + self.voters_outgoing.len() + self.learners_next.len())
            + 20 * self.nodes.len()
    }

    /// Appends the encoded configuration to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for group in [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next] {
            put_replicas(out, group);
        }

        // A configuration without a plan keeps the level 1 encoding, which older builds can read.
        let has_plan = self.plan > MapVersion(0);
        put_u8(out, (u8::from(self.auto_leave) * FLAG_AUTO_LEAVE) | (u8::from(has_plan) * FLAG_PLAN));
        put_map(out, &self.nodes, |out, replica, node| {
            put_varint(out, replica.0);
            put_varint(out, node.0);
        });
        if has_plan {
            put_varint(out, self.plan.0);
        }
    }

    /// Decodes and validates a configuration written by [`Configuration::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, or the configuration is not valid for a Raft group. An invalid configuration
    /// could make raft-rs panic.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let mut group = || decode_replicas(reader, CodecError("a configuration of at most 64 replicas a kind"));
        let voters = group()?;
        let learners = group()?;
        let voters_outgoing = group()?;
        let learners_next = group()?;

        let flags = reader.u8()?;
        if flags > FLAG_AUTO_LEAVE | FLAG_PLAN {
            return Err(CodecError("the flags of a configuration"));
        }
        let auto_leave = flags & FLAG_AUTO_LEAVE != 0;

        let count =
            reader.count_at_most(2, 4 * REPLICAS_MAX, CodecError("nodes of the configuration's replicas only"))?;
        let mut nodes = BTreeMap::new();
        for _ in 0..count {
            let replica = ReplicaId(reader.varint()?);
            if nodes.last_key_value().is_some_and(|(last, _)| *last >= replica) {
                return Err(CodecError("nodes of replicas that rise"));
            }
            nodes.insert(replica, NodeId(reader.varint()?));
        }

        let plan = if flags & FLAG_PLAN != 0 { MapVersion(reader.varint()?) } else { MapVersion(0) };
        if flags & FLAG_PLAN != 0 && plan == MapVersion(0) {
            return Err(CodecError("a plan from 1 on"));
        }

        let configuration = Self { voters, learners, voters_outgoing, learners_next, auto_leave, nodes, plan };
        configuration.check()?;
        Ok(configuration)
    }

    /// Checks that this is a valid configuration for a Raft group. See `conf_state` in raft-rs, and section 4.3 of the
    /// Raft thesis on joint configurations.
    ///
    /// # Errors
    /// Fails if the configuration is invalid. Some invalid configurations would make raft-rs panic.
    pub fn check(&self) -> Result<(), CodecError> {
        let Self { voters, learners, voters_outgoing, learners_next, auto_leave, nodes, plan: _ } = self;
        let groups = [voters, learners, voters_outgoing, learners_next];
        if !groups.iter().all(|group| group.is_sorted_by(|one, next| one < next) && !group.contains(&ReplicaId(0))) {
            return Err(CodecError("replicas that rise from 1"));
        }
        if !groups.into_iter().flatten().all(|replica| nodes.contains_key(replica)) {
            return Err(CodecError("a node for each replica"));
        }

        let apart = |one: &[ReplicaId], other: &[ReplicaId]| !one.iter().any(|replica| other.contains(replica));
        if !apart(voters, learners) || !apart(voters, learners_next) || !apart(learners, learners_next) {
            return Err(CodecError("replicas that vote or follow, not both"));
        }
        if !apart(learners, voters_outgoing) || !learners_next.iter().all(|next| voters_outgoing.contains(next)) {
            return Err(CodecError("learners to come that vote until then"));
        }
        if voters.is_empty() && !nodes.is_empty() || voters_outgoing.is_empty() && *auto_leave {
            return Err(CodecError("a configuration with voters, joint if it is to be left"));
        }
        Ok(())
    }
}

fn put_replicas(out: &mut Vec<u8>, replicas: &[ReplicaId]) {
    put_list(out, replicas, |out, replica| put_varint(out, replica.0));
}

/// Decodes a list written by [`put_replicas`]. Fails with `too_many` if it has more than [`REPLICAS_MAX`] ids.
fn decode_replicas(reader: &mut Reader, too_many: CodecError) -> Result<Vec<ReplicaId>, CodecError> {
    let count = reader.count_at_most(1, REPLICAS_MAX, too_many)?;
    (0..count).map(|_| reader.varint().map(ReplicaId)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(configuration: &Configuration) -> Result<Configuration, CodecError> {
        let mut bytes = Vec::new();
        configuration.encode(&mut bytes);
        Configuration::decode(&mut Reader::new(bytes.into()))
    }

    fn ids(ids: &[u64]) -> Vec<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    #[test]
    fn only_valid_configurations_decode() {
        let nodes = (1..=5).map(|id| (ReplicaId(id), NodeId(id))).collect();
        let plain = Configuration { voters: ids(&[1, 2, 3]), learners: ids(&[5]), nodes, ..Configuration::default() };
        let joint = Configuration {
            voters_outgoing: ids(&[1, 2, 4]),
            learners_next: ids(&[4]),
            auto_leave: true,
            ..plain.clone()
        };

        for good in [&Configuration::default(), &plain, &joint] {
            assert_eq!(decoded(good).as_ref(), Ok(good));
        }

        let many: Vec<u64> = (1..=REPLICAS_MAX as u64 + 1).collect();
        for bad in [
            Configuration { voters: ids(&[2, 1]), ..plain.clone() },
            Configuration { voters: ids(&[1, 1, 2]), ..plain.clone() },
            Configuration { voters: ids(&[0, 1]), ..plain.clone() },
            Configuration { voters: ids(&[1, 5]), ..plain.clone() },
            Configuration { voters: ids(&[1, 6]), ..plain.clone() },
            Configuration { voters: ids(&[]), ..plain.clone() },
            Configuration { voters: ids(&many), ..plain.clone() },
            Configuration { learners_next: ids(&[4]), ..plain.clone() },
            Configuration { auto_leave: true, ..plain.clone() },
            Configuration { voters_outgoing: ids(&[1, 5]), ..joint.clone() },
            Configuration { voters: ids(&[1, 4]), ..joint },
        ] {
            assert!(decoded(&bad).is_err(), "{bad:?}");
        }
    }
}
