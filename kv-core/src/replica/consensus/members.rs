//! Raft membership changes, made one entry at a time until the group's replicas match the shard's plan.
//!
//! The meta shard's *plan* lists the replicas that the shard should have. The group's leader compares it with the
//! current configuration and takes the next step ([`next_step`]). No other state is kept, so a new leader resumes where
//! the previous one stopped, and repeating a step has no effect.
//!
//! 1. *Add* each new replica as a learner. Its node creates it at the leader's request, and Raft sends it a snapshot.
//! 2. *Vote*: once the new replicas have caught up, the group enters a joint configuration, which requires a quorum of
//!    both the old and the new voters.
//! 3. *Leave* the joint configuration. A leader that isn't one of the new voters transfers leadership first, because
//!    raft-rs would let it keep leading a group that it no longer belongs to. Before doing so, it waits a while for
//!    lagging new voters.
//! 4. *Remove* each learner that isn't in the plan.
//!
//! Invariant: a configuration change is applied to Raft when its entry is returned as committed, before Raft is
//! notified that the entry was applied. Raft only refuses to campaign or accept a second change until that
//! notification.
//!
//! Invariant: the voters never change unless a quorum of the new voters is responsive and has everything that was
//! committed a short while ago (see `CAUGHT_UP_TICKS`). An unresponsive or lagging replica doesn't count towards that
//! quorum, but doesn't block the others.
//!
//! Invariant: a group doesn't shrink to two voters while its leader has reason to doubt the state of either. Two voters
//! can't outvote each other, and a new replica gets no state until a checkpoint is confirmed. Shrinking to three is
//! allowed, because it may be the step that gives the correct replicas a majority.

use std::collections::BTreeSet;

use raft::eraftpb;

use super::{Consensus, convert::entry_from_raft};
use crate::{
    model::{
        configuration::{Configuration, ConfigurationChange, ConfigurationStep},
        shard_map::{CheckedMap, Plan, ReplicaPlace},
        types::{LogIndex, NodeId, ReplicaId},
    },
    storage::log::record::{EntryKind, LogEntry},
    turn::{Context, message::PeerMessage},
};

/// Number of ticks between the leader's checks for the next membership change step.
const STEP_TICKS: u64 = 2;

/// During a membership change, a replica counts as caught up if it has all entries that were committed this many ticks
/// ago (or slightly longer ago).
const CAUGHT_UP_TICKS: u64 = 10;

/// Maximum number of ticks that a leader leaving the group waits for lagging new voters.
const LEAVE_WAIT_TICKS_MAX: u64 = 200;

/// The state that a leader keeps between the steps of a membership change plan.
#[derive(Debug, Default)]
pub(super) struct PlanProgress {
    ticks: u64,
    /// Two past samples of the leader's commit index, older first. A replica counts as caught up for a membership
    /// change once its log reaches the older sample.
    commits: Option<[LogIndex; 2]>,
    /// Set while a leader that is leaving the Raft group waits for the new voters to catch up. Holds the tick at which
    /// the wait began, and the leader's commit index at the last check.
    leave_wait: Option<(u64, LogIndex)>,
}

/// The next action that a leader must take to carry out a membership change plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Nothing to do, because the plan is complete or there is no plan.
    Nothing,
    /// Propose this configuration change.
    Propose(ConfigurationStep),
    /// Transfer leadership to one of these replicas before continuing the membership change.
    TransferLeadership(Vec<ReplicaId>),
    /// Wait for these replicas to become responsive or to catch up.
    Wait(Vec<ReplicaId>),
}

/// Returns the next step that `leader` must take to get from `configuration` to the replicas in `plan`. `is_ready`
/// returns whether a replica is responsive and caught up.
pub(crate) fn next_step(
    configuration: &Configuration,
    plan: Option<&Plan>,
    leader: ReplicaId,
    is_ready: impl Fn(ReplicaId) -> bool,
) -> NextStep {
    // A replica may be elected as a voter and only then find out that it was demoted.
    if !configuration.voters.contains(&leader) {
        let (ready, others): (Vec<_>, Vec<_>) =
            configuration.voters.iter().copied().partition(|voter| is_ready(*voter));
        return if ready.is_empty() { NextStep::Wait(others) } else { NextStep::TransferLeadership(ready) };
    }

    // A joint configuration must be left before the next change, even if the plan was replaced or removed.
    if configuration.is_joint() {
        return NextStep::Propose(ConfigurationStep::Leave);
    }

    let Some(plan) = plan else { return NextStep::Nothing };
    let planned: BTreeSet<ReplicaId> = plan.replicas.iter().map(|place| place.replica).collect();

    // A new replica joins as a learner. It doesn't count towards any quorum, so commits aren't delayed while it
    // receives its state.
    if let Some(new) = plan.replicas.iter().find(|place| !configuration.nodes.contains_key(&place.replica)) {
        return NextStep::Propose(ConfigurationStep::Add(*new));
    }

    let promote: Vec<_> = configuration.learners.iter().copied().filter(|learner| planned.contains(learner)).collect();
    let demote: Vec<_> = configuration.voters.iter().copied().filter(|voter| !planned.contains(voter)).collect();
    if promote.is_empty() && demote.is_empty() {
        // The voters match the plan. Any remaining learner is a demoted voter or belongs to an abandoned plan. Even a
        // plan that changes nothing needs an entry, because it is only complete once the configuration carries its
        // number.
        let surplus = configuration.learners.first();
        return match surplus {
            Some(learner) => NextStep::Propose(ConfigurationStep::Remove(*learner)),
            None if configuration.plan < plan.number => NextStep::Propose(ConfigurationStep::Note),
            None => NextStep::Nothing,
        };
    }

    // Wait for a lagging learner instead of promoting it, because it would delay commits as a voter.
    let are_caught_up = promote.iter().all(|learner| is_ready(*learner));
    let ready = |group: &mut dyn Iterator<Item = &ReplicaId>| group.filter(|replica| is_ready(**replica)).count();
    let ready_then = ready(&mut planned.iter());
    let ready_now = ready(&mut configuration.voters.iter());
    let is_smaller = planned.len() < configuration.voters.len();

    // The new voters need a working quorum and, unless the group is shrinking, at least as many working replicas as the
    // current voters have.
    let keeps_quorum = 2 * ready_then > planned.len() && (is_smaller || ready_then >= ready_now);
    if !are_caught_up || !keeps_quorum {
        let unresponsive = planned.iter().copied().filter(|replica| !is_ready(*replica));
        return NextStep::Wait(unresponsive.collect());
    }
    NextStep::Propose(ConfigurationStep::Vote { promote, demote })
}

impl Consensus {
    /// Returns the node that hosts `replica`, according to the group's configuration or, failing that, the shard map. A
    /// lagging replica may not know about a new member yet, but must be able to vote for it and follow it.
    pub(super) fn place_of(&self, replica: ReplicaId, map: &CheckedMap) -> Option<NodeId> {
        self.node_of(replica).or_else(|| {
            let known = map.replicas_of(self.shard).find(|place| place.replica == replica)?;
            point!(ReplicaKnownFromTheMap);
            Some(known.node)
        })
    }

    /// Returns whether `node` has a replica of this group, according to either the group's configuration or the shard
    /// map.
    pub(crate) fn may_be_on(&self, node: NodeId, map: &CheckedMap) -> bool {
        self.replica_on(node).is_some() || map.replicas_of(self.shard).any(|place| place.node == node)
    }

    /// Returns the Raft group's configuration if this leader must report it to the meta shard, for example because it
    /// differs from the shard map.
    pub(crate) fn unreported_configuration(&self, map: &CheckedMap) -> Option<Configuration> {
        self.needs_reporting(&self.configuration, map).then(|| self.configuration.clone())
    }

    /// Returns whether this leader must report `configuration` to the meta shard, because it differs from the shard map
    /// or completes the shard's planned membership change.
    fn needs_reporting(&self, configuration: &Configuration, map: &CheckedMap) -> bool {
        let Some(plan) = map.map().members.plans.get(&self.shard) else { return false };
        // The shard map never records a joint configuration, and a plan older than the group's comes from a stale map.
        if !self.leads() || configuration.is_joint() || plan.number < configuration.plan {
            return false;
        }
        let has_voters = |places: &[ReplicaPlace]| {
            let voters: BTreeSet<_> = configuration.voter_places().collect();
            voters == places.iter().copied().collect()
        };
        let is_last = plan.number == configuration.plan;
        let is_done = is_last && configuration.learners.is_empty() && has_voters(&plan.replicas);
        is_done || !map.row(self.shard).is_some_and(|row| has_voters(&row.replicas))
    }

    /// Applies to Raft any configuration changes among the committed entries that it returned.
    pub(super) fn apply_conf_changes(&mut self, entries: &[eraftpb::Entry]) {
        for entry in entries.iter().filter(|entry| entry.entry_type != eraftpb::EntryType::EntryNormal) {
            let entry = entry_from_raft(entry);
            // The state machine hits the same error when it applies the entry, and takes the replica out of service.
            let Some(change) = change_of(&entry.context, entry.kind) else { continue };
            let Ok(next) = self.configuration.after(&change) else { continue };

            // Raft's configuration has no node ids or plan number, so the replica keeps its own copy. If the two
            // differed, Raft and the ReadIndex rounds would use different quorums.
            let raft_state = self.raft.apply_conf_change(&change_to_raft(&change.step, &self.configuration));
            let raft_state = raft_state.map_err(|error| error.to_string());
            assert!(
                raft_state.as_ref().is_ok_and(|state| is_same(state, &next)),
                "raft comes to {raft_state:?} and not to {next:?} by {change:?}"
            );
            self.configuration = next;
            let configuration = &self.configuration;
            self.followers.remove_if(|replica| !configuration.nodes.contains_key(&replica));
        }
    }

    /// Takes the next step of the shard's planned membership change, and asks nodes to create any missing replicas.
    /// Called on every tick, but does nothing on a follower.
    ///
    /// The `is_suspect` callback tells whether a voter's state may be corrupt. Returns `true` if the next step is
    /// blocked because of such a voter.
    pub(crate) fn advance_plan(
        &mut self,
        has_state: bool,
        is_suspect: impl Fn(ReplicaId) -> bool,
        cx: &mut Context<'_>,
    ) -> bool {
        self.plan_progress.ticks += 1;
        if !self.configuration.is_joint() {
            self.plan_progress.leave_wait = None;
        }
        if !self.leads() {
            self.plan_progress.commits = None;
        }

        // Until a leader has committed an entry of its own term, an earlier leader's change may still be undecided.
        if !self.leads() || !has_state || self.is_transferring_leadership() || !self.has_committed_in_term() {
            return false;
        }

        // Even without a plan, a leader must leave a joint configuration, and must transfer leadership if it is no
        // longer a voter.
        let plan = cx.map.map().members.plans.get(&self.shard);
        if plan.is_none() && !self.configuration.is_joint() && self.is_voter(self.id) {
            return false;
        }
        if !self.plan_progress.ticks.is_multiple_of(STEP_TICKS) {
            return false;
        }
        self.request_replicas(cx);

        // Under constant writes no follower ever has the latest commit index, so compare followers against an older
        // one.
        let commit = self.commit();
        let [before, later] = *self.plan_progress.commits.get_or_insert([commit; 2]);
        if self.plan_progress.ticks.is_multiple_of(CAUGHT_UP_TICKS) {
            self.plan_progress.commits = Some([later, commit]);
        }
        // A plan older than the group's configuration comes from a stale shard map.
        let plan = plan.filter(|plan| plan.number >= self.configuration.plan);
        let is_ready = |replica: ReplicaId| {
            replica == self.id || self.is_recently_active(replica) && self.matched(replica) >= Some(before)
        };
        let voters = &self.configuration.voters;

        match next_step(&self.configuration, plan, self.id, is_ready) {
            // With one or two voters, neither can outvote the other, so a wrong state would become permanent.
            NextStep::Propose(ConfigurationStep::Vote { promote, demote })
                if demote.len() > promote.len()
                    && voters.len() + promote.len() - demote.len() <= 2
                    && voters.iter().any(|voter| !demote.contains(voter) && is_suspect(*voter)) =>
            {
                return true;
            }
            // Raft allows only one change at a time. A step that has to wait is computed again by a later call.
            NextStep::Propose(step) if !self.raft.raft.has_pending_conf() => {
                let number = plan.map_or(self.configuration.plan, |plan| plan.number);
                self.propose_change(&ConfigurationChange { plan: number, step });
            }
            NextStep::TransferLeadership(mut ready) => {
                if self.waits_for_new_voters() {
                    return false;
                }
                point!(LeaderTransferToLeaveGroup);

                // Prefer a voter on an eligible node. Rotate the choice, so that a voter that declines isn't retried
                // forever.
                if ready.iter().any(|replica| !self.is_on_ineligible_node(*replica, cx)) {
                    ready.retain(|replica| !self.is_on_ineligible_node(*replica, cx));
                }
                let turn = usize::try_from(self.plan_progress.ticks / STEP_TICKS).unwrap_or(0) % ready.len();
                self.transfer_leadership(ready[turn]);
            }
            NextStep::Propose(_) | NextStep::Wait(_) | NextStep::Nothing => {}
        }
        false
    }

    /// Returns whether a leader that is leaving the group should wait for a newly promoted voter to catch up. It waits
    /// while such a voter is missing entries that were already committed at the previous call.
    ///
    /// A learner may still lag by a second when it is promoted. The current leader retains the entries and files that
    /// the learner needs, but the next leader may not, and would have to resend the whole shard.
    fn waits_for_new_voters(&mut self) -> bool {
        let now = self.plan_progress.ticks;
        let commit = self.commit();
        let (since, goal) = self.plan_progress.leave_wait.unwrap_or((now, commit));
        self.plan_progress.leave_wait = Some((since, commit));

        // Only wait for newly promoted voters. The wait is bounded, because one of them may never catch up.
        let group = &self.configuration;
        let lags = |voter: &ReplicaId| !group.voters_outgoing.contains(voter) && self.matched(*voter) < Some(goal);
        group.is_joint() && now - since < LEAVE_WAIT_TICKS_MAX && group.voters.iter().any(lags)
    }

    /// Returns whether this leader is catching up a responsive learner. A different leader would have different
    /// checkpoint files and would have to start over.
    pub(super) fn is_catching_up_learner(&self) -> bool {
        let election_ticks = self.raft.raft.election_timeout() as u64;
        self.configuration.learners.iter().any(|learner| self.followers.has_recent_contact(*learner, election_ticks))
    }

    /// Returns whether `replica` is a voter and the group isn't in a joint configuration.
    pub(crate) fn is_settled_voter(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) && !self.configuration.is_joint()
    }

    /// Proposes a configuration change. If another change is pending, Raft replaces this one with an empty entry, and
    /// it is proposed again later.
    fn propose_change(&mut self, change: &ConfigurationChange) {
        assert!(self.has_committed_in_term(), "a leader knows the committed configuration before it changes it");
        assert!(change.plan >= self.configuration.plan, "a group never goes back to an older plan");
        let _refused =
            self.raft.propose_conf_change(change.encode().to_vec(), change_to_raft(&change.step, &self.configuration));
    }

    /// Asks other nodes to create the group's replicas that may not exist yet: those that have acknowledged no log
    /// entries and haven't responded recently.
    ///
    /// An earlier response doesn't prove that a replica still exists. A node loses a new replica if it stops before
    /// syncing the replica's creation to disk.
    fn request_replicas(&self, cx: &mut Context<'_>) {
        let election_ticks = self.raft.raft.election_timeout() as u64;
        let is_new = |place: &ReplicaPlace| {
            place.replica != self.id
                && self.matched(place.replica) == Some(LogIndex(0))
                && !self.followers.has_recent_contact(place.replica, election_ticks)
        };
        let new: Vec<_> = self.configuration.places().filter(is_new).collect();
        for ReplicaPlace { replica, node } in new {
            let configuration = self.configuration.clone();
            cx.send(node, PeerMessage::CreateReplica { shard: self.shard, replica, configuration });
        }
    }
}

/// Decodes the configuration change from a log entry's context, or returns `None` if the entry has no valid change.
pub(crate) fn change_of(context: &bytes::Bytes, kind: EntryKind) -> Option<ConfigurationChange> {
    let is_change = kind == EntryKind::ConfigurationV2;
    is_change.then(|| ConfigurationChange::decode(context.clone()).ok()).flatten()
}

/// Returns the index of the second-to-last configuration change in `entries`. That change must be committed, because a
/// leader only proposes a change after applying the previous ones.
///
/// A restarting replica must apply that change even if it lost its commit index. Otherwise it would use a configuration
/// that is two changes old. The quorums of that configuration and the current one need not overlap, so each could elect
/// a leader.
///
/// The commit index can be lost when a large batch of entries spans several WAL blocks, because only the last block
/// records it.
pub(super) fn committed_change(entries: &[LogEntry]) -> Option<LogIndex> {
    let changes = entries.iter().filter(|entry| entry.kind != EntryKind::Commands);
    changes.rev().nth(1).map(|entry| entry.index)
}

/// Converts a configuration step to a raft-rs `ConfChangeV2`. Joint configurations are left with an explicit entry,
/// because the automatic transition in raft-rs can be lost on a leader change.
pub(super) fn change_to_raft(step: &ConfigurationStep, present: &Configuration) -> eraftpb::ConfChangeV2 {
    let single = |kind, replica: &ReplicaId| {
        let mut single = eraftpb::ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = replica.0;
        single
    };

    let mut change = eraftpb::ConfChangeV2::default();
    let changes = match step {
        ConfigurationStep::Add(place) => vec![single(eraftpb::ConfChangeType::AddLearnerNode, &place.replica)],
        ConfigurationStep::Vote { promote, demote } => {
            change.set_transition(eraftpb::ConfChangeTransition::Explicit);
            let promote = promote.iter().map(|replica| single(eraftpb::ConfChangeType::AddNode, replica));
            let demote = demote.iter().map(|replica| single(eraftpb::ConfChangeType::AddLearnerNode, replica));
            promote.chain(demote).collect()
        }
        ConfigurationStep::Leave => Vec::new(),
        // In Raft, an empty change means leaving the joint configuration. Adding an existing voter again serves as a
        // no-op instead.
        ConfigurationStep::Note => {
            present.voters.first().map(|voter| single(eraftpb::ConfChangeType::AddNode, voter)).into_iter().collect()
        }
        ConfigurationStep::Remove(replica) => vec![single(eraftpb::ConfChangeType::RemoveNode, replica)],
    };
    change.set_changes(changes.into());
    change
}

/// Returns whether the raft-rs `state` has the same voters and learners as `configuration`.
fn is_same(state: &eraftpb::ConfState, configuration: &Configuration) -> bool {
    let same = |raft_state: &[u64], own: &[ReplicaId]| {
        raft_state.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>() == own.iter().copied().collect()
    };
    same(state.get_voters(), &configuration.voters)
        && same(state.get_learners(), &configuration.learners)
        && same(state.get_voters_outgoing(), &configuration.voters_outgoing)
        && same(state.get_learners_next(), &configuration.learners_next)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use raft::{Config, RawNode, storage::MemStorage};

    use super::*;
    use crate::model::types::MapVersion;

    fn ids(ids: &[u64]) -> Vec<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn configuration(voters: &[u64], learners: &[u64]) -> Configuration {
        let nodes = voters.iter().chain(learners).map(|id| (ReplicaId(*id), NodeId(*id % 10))).collect();
        Configuration { voters: ids(voters), learners: ids(learners), nodes, ..Configuration::default() }
    }

    fn plan(replicas: &[u64]) -> Plan {
        let replicas =
            replicas.iter().map(|id| ReplicaPlace { replica: ReplicaId(*id), node: NodeId(*id % 10) }).collect();
        Plan { number: MapVersion(5), replicas, others: Vec::new() }
    }

    /// Runs a membership change plan until it completes or has to wait, and returns the resulting configuration and the
    /// steps taken. All replicas except `unresponsive` are ready immediately, and the first responsive voter starts as
    /// the leader.
    fn run_plan(mut configuration: Configuration, plan: &Plan, unresponsive: &[u64]) -> (Configuration, Vec<String>) {
        let mut steps = Vec::new();
        let mut leader = *configuration.voters.iter().find(|voter| !unresponsive.contains(&voter.0)).unwrap();
        loop {
            assert!(steps.len() < 20, "{steps:?}");
            match next_step(&configuration, Some(plan), leader, |replica| !unresponsive.contains(&replica.0)) {
                NextStep::Propose(step) => {
                    steps.push(format!("{step:?}"));
                    configuration = configuration.after(&ConfigurationChange { plan: plan.number, step }).unwrap();
                    let live = |half: &[ReplicaId]| {
                        half.iter().filter(|id| !unresponsive.contains(&id.0)).count() > half.len() / 2
                    };
                    assert!(live(&configuration.voters), "{configuration:?}");
                    assert!(!configuration.is_joint() || live(&configuration.voters_outgoing), "{configuration:?}");
                }
                NextStep::TransferLeadership(ready) => {
                    steps.push(format!("leader {}", ready[0]));
                    leader = ready[0];
                }
                NextStep::Wait(_) | NextStep::Nothing => return (configuration, steps),
            }
        }
    }

    #[test]
    fn a_dead_replica_is_replaced_by_a_new_one() {
        let (after, steps) = run_plan(configuration(&[22, 23, 24], &[]), &plan(&[22, 24, 40]), &[23]);
        assert_eq!((after.voters, after.learners), (ids(&[22, 24, 40]), ids(&[])));
        assert_eq!(steps.len(), 4, "{steps:?}");
        assert!(after.nodes.keys().eq(ids(&[22, 24, 40]).iter()));
    }

    #[test]
    fn a_departing_leader_transfers_leadership_first() {
        let (after, steps) = run_plan(configuration(&[1], &[]), &plan(&[2, 3, 4]), &[]);
        assert_eq!(after.voters, ids(&[2, 3, 4]));
        assert!(steps.contains(&"leader 2".to_owned()), "{steps:?}");
    }

    #[test]
    fn a_leader_without_a_vote_transfers_leadership_and_never_removes_itself() {
        let group = configuration(&[1, 2], &[3]);
        let next = |plan: Option<&Plan>| next_step(&group, plan, ReplicaId(3), |replica| replica != ReplicaId(1));
        assert_eq!(next(Some(&plan(&[1, 2]))), NextStep::TransferLeadership(ids(&[2])));
        assert_eq!(next(None), NextStep::TransferLeadership(ids(&[2])));
    }

    #[test]
    fn a_change_waits_until_the_new_voters_can_form_a_quorum() {
        // Two of the three planned voters are unresponsive.
        let (after, _) = run_plan(configuration(&[1, 2, 3], &[]), &plan(&[1, 2, 4]), &[2, 4]);
        assert_eq!((after.voters, after.learners), (ids(&[1, 2, 3]), ids(&[4])));
        // A group of five with two unresponsive replicas shrinks to the remaining three.
        let (after, _) = run_plan(configuration(&[1, 2, 3, 4, 5], &[]), &plan(&[1, 2, 3]), &[4, 5]);
        assert_eq!(after.voters, ids(&[1, 2, 3]));
    }

    #[test]
    fn an_abandoned_plan_is_cleaned_up() {
        let mut half_way = configuration(&[1, 2, 3], &[4]);
        half_way.plan = MapVersion(4);
        let (after, _) = run_plan(half_way.clone(), &plan(&[1, 2, 3]), &[]);
        assert_eq!((&after.voters, &after.learners), (&ids(&[1, 2, 3]), &ids(&[])));
        let late = ConfigurationChange { plan: MapVersion(4), step: ConfigurationStep::Add(plan(&[4]).replicas[0]) };
        assert!(after.after(&late).is_err(), "a change of the former plan comes too late");
    }

    fn steps() -> impl Strategy<Value = ConfigurationStep> {
        let some_replicas =
            || prop::collection::btree_set(1_u64..7, 0..3).prop_map(|ids| ids.into_iter().map(ReplicaId).collect());
        prop_oneof![
            (1_u64..7).prop_map(|id| ConfigurationStep::Add(ReplicaPlace { replica: ReplicaId(id), node: NodeId(id) })),
            (some_replicas(), some_replicas())
                .prop_map(|(promote, demote)| ConfigurationStep::Vote { promote, demote }),
            Just(ConfigurationStep::Leave),
            Just(ConfigurationStep::Note),
            (1_u64..7).prop_map(|id| ConfigurationStep::Remove(ReplicaId(id))),
        ]
    }

    proptest! {
        /// Checks that raft-rs and `Configuration` arrive at the same membership after any sequence of valid
        /// configuration changes. `apply_conf_changes` relies on this.
        #[test]
        fn raft_and_configuration_agree_on_membership(steps in prop::collection::vec(steps(), 1..30)) {
            let logger = slog::Logger::root(slog::Discard, slog::o!());
            let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![3]));
            let mut raft = RawNode::new(&Config::new(1), storage, &logger).unwrap();
            let nodes: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
            let mut own = Configuration { voters: ids(&[1, 2]), learners: ids(&[3]), nodes, ..Configuration::default() };
            for step in steps {
                let change = ConfigurationChange { plan: MapVersion(1), step };
                prop_assert_eq!(ConfigurationChange::decode(change.encode()), Ok(change.clone()));
                if let Ok(next) = own.after(&change) {
                    let raft_state = raft.apply_conf_change(&change_to_raft(&change.step, &own)).unwrap();
                    prop_assert!(is_same(&raft_state, &next), "{:?} and {:?} after {:?}", raft_state, next, change);
                    let mut bytes = Vec::new();
                    next.encode(&mut bytes);
                    prop_assert_eq!(Configuration::decode(&mut crate::model::codec::Reader::new(bytes.into())), Ok(next.clone()));
                    own = next;
                }
            }
        }
    }
}
