//! Changes of the group's replicas, one entry after the other, until they are those of the shard's plan.
//!
//! The meta shard's *plan* says which replicas the shard is to have. The leader of the group compares it with the
//! group's configuration, and takes the next step ([`next_step`]). Nothing else is remembered, so that a new leader
//! goes on where the last one was, and a step that is taken twice does nothing the second time.
//!
//! 1. *Add* each new replica as a learner. Its node creates it at this leader's request, and raft sends it a snapshot.
//! 2. *Vote*: when the new replicas have caught up, the group enters a joint configuration, in which a majority of the
//!    old voters and one of the new voters must agree.
//! 3. *Leave* the joint configuration. A leader that is not one of the new voters hands the leadership over first: raft
//!    would let it lead a group to which it does not belong. It waits a while for new voters that lag.
//! 4. *Remove* each learner that the plan does not have.
//!
//! Invariant: raft hears of a configuration when its entry is handed out as committed, before it hears that the entry
//! is applied. It refuses to campaign and to take a second change only until then.
//!
//! Invariant: the voters never change unless a majority of the new ones answers and has all that was committed a tick
//! ago. A replica that is silent or lags counts for nothing, but does not stop the others.
//!
//! Invariant: a group does not shrink to two voters while its leader has a reason to doubt the state of either. Two
//! voters can't outvote each other, and a new replica gets no state before a checkpoint is confirmed. A shrink to three
//! goes on: it may be the step after which the right replicas are a majority.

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

/// The leader looks for the next step so often.
const STEP_TICKS: u64 = 2;

/// A replica that has all that was committed so many ticks ago, or a little earlier, has caught up.
const CAUGHT_UP_TICKS: u64 = 10;

/// A leader that leaves the group waits at most so many ticks for new voters that lag.
const LEAVE_WAIT_TICKS_MAX: u64 = 200;

/// What a leader remembers between the steps of a plan.
#[derive(Debug, Default)]
pub(super) struct PlanProgress {
    ticks: u64,
    /// Commit indexes of this leader a while ago, the older one first. A replica that has the older one has caught up.
    commits: Option<[LogIndex; 2]>,
    /// At a leader that leaves the group: the tick at which it began to wait, and its commit index a step ago.
    leave_wait: Option<(u64, LogIndex)>,
}

/// The next thing to do for a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// The plan is carried out.
    Nothing,
    /// Propose this step.
    Propose(ConfigurationStep),
    /// Hand the leadership to one of these replicas first.
    TransferLeadership(Vec<ReplicaId>),
    /// Wait for these replicas to answer, or to catch up.
    Wait(Vec<ReplicaId>),
}

/// The next step from a configuration to the replicas of a plan, for the replica `leader`. `is_ready` says whether a
/// replica answers and has caught up.
pub(crate) fn next_step(
    configuration: &Configuration,
    plan: Option<&Plan>,
    leader: ReplicaId,
    is_ready: impl Fn(ReplicaId) -> bool,
) -> NextStep {
    // A replica may be elected as a voter, and learn only afterwards that it has been demoted.
    if !configuration.voters.contains(&leader) {
        let (ready, others): (Vec<_>, Vec<_>) =
            configuration.voters.iter().copied().partition(|voter| is_ready(*voter));
        return if ready.is_empty() { NextStep::Wait(others) } else { NextStep::TransferLeadership(ready) };
    }

    // A joint configuration must end before the next change, even if the plan has been replaced or is gone.
    if configuration.is_joint() {
        return NextStep::Propose(ConfigurationStep::Leave);
    }

    let Some(plan) = plan else { return NextStep::Nothing };
    let planned: BTreeSet<ReplicaId> = plan.replicas.iter().map(|place| place.replica).collect();

    // A new replica joins as a learner. It counts for no majority then, so commits don't wait while it gets its state.
    if let Some(new) = plan.replicas.iter().find(|place| !configuration.nodes.contains_key(&place.replica)) {
        return NextStep::Propose(ConfigurationStep::Add(*new));
    }

    let promote: Vec<_> = configuration.learners.iter().copied().filter(|learner| planned.contains(learner)).collect();
    let demote: Vec<_> = configuration.voters.iter().copied().filter(|voter| !planned.contains(voter)).collect();
    if promote.is_empty() && demote.is_empty() {
        // The voters are those of the plan. Any learner that is left is a demoted voter, or belongs to a plan that was
        // given up. A plan that changes nothing still needs an entry, since it is done only when the configuration has
        // its number.
        let surplus = configuration.learners.first();
        return match surplus {
            Some(learner) => NextStep::Propose(ConfigurationStep::Remove(*learner)),
            None if configuration.plan < plan.number => NextStep::Propose(ConfigurationStep::Note),
            None => NextStep::Nothing,
        };
    }

    // A lagging learner keeps its place and is waited for: as a voter it would hold commits up.
    let are_caught_up = promote.iter().all(|learner| is_ready(*learner));
    let ready = |group: &mut dyn Iterator<Item = &ReplicaId>| group.filter(|replica| is_ready(**replica)).count();
    let ready_then = ready(&mut planned.iter());
    let ready_now = ready(&mut configuration.voters.iter());
    let is_smaller = planned.len() < configuration.voters.len();

    // The new voters need a working majority, and unless the group shrinks no fewer working replicas than it has now.
    let keeps_quorum = 2 * ready_then > planned.len() && (is_smaller || ready_then >= ready_now);
    if !are_caught_up || !keeps_quorum {
        let silent = planned.iter().copied().filter(|replica| !is_ready(*replica));
        return NextStep::Wait(silent.collect());
    }
    NextStep::Propose(ConfigurationStep::Vote { promote, demote })
}

impl Consensus {
    /// The node of a replica: as the group's configuration says, or else as the map does. A replica that lags does not
    /// know yet who has joined its group, and must be able to vote for such a candidate and to follow it.
    pub(super) fn place_of(&self, replica: ReplicaId, map: &CheckedMap) -> Option<NodeId> {
        self.node_of(replica).or_else(|| {
            let known = map.replicas_of(self.shard).find(|place| place.replica == replica)?;
            point!(ReplicaKnownFromTheMap);
            Some(known.node)
        })
    }

    /// Whether a node has, or may have, a replica of the group.
    pub(crate) fn may_be_on(&self, node: NodeId, map: &CheckedMap) -> bool {
        self.replica_on(node).is_some() || map.replicas_of(self.shard).any(|place| place.node == node)
    }

    /// The group's replicas, if the meta shard must hear of them.
    pub(crate) fn unreported_configuration(&self, map: &CheckedMap) -> Option<Configuration> {
        self.needs_reporting(&self.configuration, map).then(|| self.configuration.clone())
    }

    /// Whether the row in the map differs from a configuration, or the plan is carried out with it.
    fn needs_reporting(&self, configuration: &Configuration, map: &CheckedMap) -> bool {
        let Some(plan) = map.map().members.plans.get(&self.shard) else { return false };
        // The map shows no joint configuration. And a plan that is older than the group's comes from an outdated map.
        if !self.leads() || configuration.is_joint() || plan.number < configuration.plan {
            return false;
        }
        let is_of = |places: &[ReplicaPlace]| {
            let voters: BTreeSet<_> = configuration.voter_places().collect();
            voters == places.iter().copied().collect()
        };
        let is_last = plan.number == configuration.plan;
        let is_done = is_last && configuration.learners.is_empty() && is_of(&plan.replicas);
        is_done || !map.row(self.shard).is_some_and(|row| is_of(&row.replicas))
    }

    /// Gives raft the changes of the configuration among entries that it has handed out.
    pub(super) fn apply_conf_changes(&mut self, entries: &[eraftpb::Entry]) {
        for entry in entries.iter().filter(|entry| entry.entry_type != eraftpb::EntryType::EntryNormal) {
            let entry = entry_from_raft(entry);
            // The state finds the same fault when it applies the entry, and takes the replica out of service.
            let Some(change) = change_of(&entry.context, entry.kind) else { continue };
            let Ok(next) = self.configuration.after(&change) else { continue };

            // raft's configuration has no nodes and no plan, so this replica keeps its own beside it. If the two
            // differed, raft and the rounds of reads would count different majorities.
            let told = self.raft.apply_conf_change(&change_to_raft(&change.step, &self.configuration));
            let told = told.map_err(|error| error.to_string());
            assert!(
                told.as_ref().is_ok_and(|state| is_same(state, &next)),
                "raft comes to {told:?} and not to {next:?} by {change:?}"
            );
            self.configuration = next;
            let configuration = &self.configuration;
            self.followers.remove_if(|replica| !configuration.nodes.contains_key(&replica));
        }
    }

    /// Each tick at the leader: the next step towards the plan, and requests to nodes that are to have a replica.
    /// `doubts` says whether the state of a voter may be wrong. Returns whether the step waits for that doubt to end.
    pub(crate) fn advance_plan(
        &mut self,
        has_state: bool,
        doubts: impl Fn(ReplicaId) -> bool,
        cx: &mut Context<'_>,
    ) -> bool {
        self.plan_progress.ticks += 1;
        if !self.configuration.is_joint() {
            self.plan_progress.leave_wait = None;
        }
        if !self.leads() {
            self.plan_progress.commits = None;
        }

        // Until a leader has committed an entry of its term, a change of an earlier leader may still be undecided.
        if !self.leads() || !has_state || self.is_transferring_leadership() || !self.has_committed_in_term() {
            return false;
        }

        // Even without a plan, a leader must end a joint configuration, and must hand over if it has lost its vote.
        let plan = cx.map.map().members.plans.get(&self.shard);
        if plan.is_none() && !self.configuration.is_joint() && self.is_voter(self.id) {
            return false;
        }
        if !self.plan_progress.ticks.is_multiple_of(STEP_TICKS) {
            return false;
        }
        self.request_replicas(cx);

        // Under steady writes no follower ever has the newest commit index. So followers are measured against an older
        // one.
        let commit = self.commit();
        let [before, later] = *self.plan_progress.commits.get_or_insert([commit; 2]);
        if self.plan_progress.ticks.is_multiple_of(CAUGHT_UP_TICKS) {
            self.plan_progress.commits = Some([later, commit]);
        }
        // A plan that the group has left behind is one of an old map.
        let plan = plan.filter(|plan| plan.number >= self.configuration.plan);
        let is_ready = |replica: ReplicaId| {
            replica == self.id || self.is_recently_active(replica) && self.matched(replica) >= Some(before)
        };
        let voters = &self.configuration.voters;

        match next_step(&self.configuration, plan, self.id, is_ready) {
            // Neither of two voters can outvote the other, so a wrong state among one or two would stay for good.
            NextStep::Propose(ConfigurationStep::Vote { promote, demote })
                if demote.len() > promote.len()
                    && voters.len() + promote.len() - demote.len() <= 2
                    && voters.iter().any(|voter| !demote.contains(voter) && doubts(*voter)) =>
            {
                return true;
            }
            // Raft allows one change at a time. A step that has to wait is found again by a later call.
            NextStep::Propose(step) if !self.raft.raft.has_pending_conf() => {
                let number = plan.map_or(self.configuration.plan, |plan| plan.number);
                self.propose_change(&ConfigurationChange { plan: number, step });
            }
            NextStep::TransferLeadership(mut ready) => {
                if self.waits_for_new_voters() {
                    return false;
                }
                point!(LeaderTransferToLeaveGroup);

                // A voter on a fit node is preferred. The choice rotates, so that one that declines is not asked for
                // ever.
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

    /// Whether a leader that leaves the group stays for one more step, because a new voter lacks entries that were
    /// committed a step ago.
    ///
    /// A learner gets its vote while it may still lag by a second. Only this leader keeps entries and files for it. The
    /// next one may have neither, and would send the whole shard again.
    fn waits_for_new_voters(&mut self) -> bool {
        let now = self.plan_progress.ticks;
        let commit = self.commit();
        let (since, goal) = self.plan_progress.leave_wait.unwrap_or((now, commit));
        self.plan_progress.leave_wait = Some((since, commit));

        // Only voters that have just got their vote are waited for. The wait has a bound, since one of them may never
        // catch up.
        let group = &self.configuration;
        let lags = |voter: &ReplicaId| !group.voters_outgoing.contains(voter) && self.matched(*voter) < Some(goal);
        group.is_joint() && now - since < LEAVE_WAIT_TICKS_MAX && group.voters.iter().any(lags)
    }

    /// Whether this leader fills a learner that answers. Another leader has other files, and would start over.
    pub(super) fn is_catching_up_learner(&self) -> bool {
        let election_ticks = self.raft.raft.election_timeout() as u64;
        self.configuration.learners.iter().any(|learner| self.followers.has_recent_contact(*learner, election_ticks))
    }

    /// Whether a replica votes, and no change of the voters is under way.
    pub(crate) fn is_settled_voter(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) && !self.configuration.is_joint()
    }

    /// Proposes a change. raft puts an empty entry in its place if another is under way: then it is proposed again.
    fn propose_change(&mut self, change: &ConfigurationChange) {
        assert!(self.has_committed_in_term(), "a leader knows the committed configuration before it changes it");
        assert!(change.plan >= self.configuration.plan, "a group never goes back to an older plan");
        let _refused =
            self.raft.propose_conf_change(change.encode().to_vec(), change_to_raft(&change.step, &self.configuration));
    }

    /// Tells nodes to create replicas that do not answer yet. One that has answered may be gone again: its node may
    /// have stopped before it had synced that there is such a replica.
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

/// The change that an entry states; `None` if it states none.
pub(crate) fn change_of(context: &bytes::Bytes, kind: EntryKind) -> Option<ConfigurationChange> {
    let is_change = kind == EntryKind::ConfigurationV2;
    is_change.then(|| ConfigurationChange::decode(context.clone()).ok()).flatten()
}

/// The index of the last change but one in a log. It is committed: a leader proposes a change only after it has applied
/// those before it.
///
/// A start must know this even if the commit index is lost. Many entries that came at once fill several blocks, and
/// only the last one has their commit index. A majority of the voters of two changes ago need not share a replica with
/// one of the present voters, so both could elect a leader.
pub(super) fn committed_change(entries: &[LogEntry]) -> Option<LogIndex> {
    let changes = entries.iter().filter(|entry| entry.kind != EntryKind::Commands);
    changes.rev().nth(1).map(|entry| entry.index)
}

/// A step in raft's type. Joint configurations are left by an entry of their own: raft's automatic way can be lost with
/// a leader.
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
        // raft knows no change without replicas, except that it leaves a joint configuration. A voter that votes stays
        // one.
        ConfigurationStep::Note => {
            present.voters.first().map(|voter| single(eraftpb::ConfChangeType::AddNode, voter)).into_iter().collect()
        }
        ConfigurationStep::Remove(replica) => vec![single(eraftpb::ConfChangeType::RemoveNode, replica)],
    };
    change.set_changes(changes.into());
    change
}

/// Whether raft's members are those of a configuration.
fn is_same(state: &eraftpb::ConfState, configuration: &Configuration) -> bool {
    let same = |told: &[u64], own: &[ReplicaId]| {
        told.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>() == own.iter().copied().collect()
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

    /// Carries a plan out. All but `silent` answer at once; the leader is the lowest voter that answers.
    fn carry_out(mut configuration: Configuration, plan: &Plan, silent: &[u64]) -> (Configuration, Vec<String>) {
        let mut steps = Vec::new();
        let mut leader = *configuration.voters.iter().find(|voter| !silent.contains(&voter.0)).unwrap();
        loop {
            assert!(steps.len() < 20, "{steps:?}");
            match next_step(&configuration, Some(plan), leader, |replica| !silent.contains(&replica.0)) {
                NextStep::Propose(step) => {
                    steps.push(format!("{step:?}"));
                    configuration = configuration.after(&ConfigurationChange { plan: plan.number, step }).unwrap();
                    let live =
                        |half: &[ReplicaId]| half.iter().filter(|id| !silent.contains(&id.0)).count() > half.len() / 2;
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
        let (after, steps) = carry_out(configuration(&[22, 23, 24], &[]), &plan(&[22, 24, 40]), &[23]);
        assert_eq!((after.voters, after.learners), (ids(&[22, 24, 40]), ids(&[])));
        assert_eq!(steps.len(), 4, "{steps:?}");
        assert!(after.nodes.keys().eq(ids(&[22, 24, 40]).iter()));
    }

    #[test]
    fn a_departing_leader_transfers_leadership_first() {
        let (after, steps) = carry_out(configuration(&[1], &[]), &plan(&[2, 3, 4]), &[]);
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
    fn nothing_is_done_that_the_new_voters_could_not_bear() {
        // Two of the three that are to vote are silent.
        let (after, _) = carry_out(configuration(&[1, 2, 3], &[]), &plan(&[1, 2, 4]), &[2, 4]);
        assert_eq!((after.voters, after.learners), (ids(&[1, 2, 3]), ids(&[4])));
        // Five with two silent shrink to the three that are left.
        let (after, _) = carry_out(configuration(&[1, 2, 3, 4, 5], &[]), &plan(&[1, 2, 3]), &[4, 5]);
        assert_eq!(after.voters, ids(&[1, 2, 3]));
    }

    #[test]
    fn a_plan_that_was_given_up_leaves_nothing() {
        let mut half_way = configuration(&[1, 2, 3], &[4]);
        half_way.plan = MapVersion(4);
        let (after, _) = carry_out(half_way.clone(), &plan(&[1, 2, 3]), &[]);
        assert_eq!((&after.voters, &after.learners), (&ids(&[1, 2, 3]), &ids(&[])));
        let late = ConfigurationChange { plan: MapVersion(4), step: ConfigurationStep::Add(plan(&[4]).replicas[0]) };
        assert!(after.after(&late).is_err(), "a change of the former plan comes too late");
    }

    fn steps() -> impl Strategy<Value = ConfigurationStep> {
        let some =
            || prop::collection::btree_set(1_u64..7, 0..3).prop_map(|ids| ids.into_iter().map(ReplicaId).collect());
        prop_oneof![
            (1_u64..7).prop_map(|id| ConfigurationStep::Add(ReplicaPlace { replica: ReplicaId(id), node: NodeId(id) })),
            (some(), some()).prop_map(|(promote, demote)| ConfigurationStep::Vote { promote, demote }),
            Just(ConfigurationStep::Leave),
            Just(ConfigurationStep::Note),
            (1_u64..7).prop_map(|id| ConfigurationStep::Remove(ReplicaId(id))),
        ]
    }

    proptest! {
        /// Whatever steps are admitted, raft comes to the same members. `apply_conf_changes` relies on it.
        #[test]
        fn raft_comes_to_the_same_members(steps in prop::collection::vec(steps(), 1..30)) {
            let logger = slog::Logger::root(slog::Discard, slog::o!());
            let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![3]));
            let mut raft = RawNode::new(&Config::new(1), storage, &logger).unwrap();
            let nodes: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
            let mut own = Configuration { voters: ids(&[1, 2]), learners: ids(&[3]), nodes, ..Configuration::default() };
            for step in steps {
                let change = ConfigurationChange { plan: MapVersion(1), step };
                prop_assert_eq!(ConfigurationChange::decode(change.encode()), Ok(change.clone()));
                if let Ok(next) = own.after(&change) {
                    let told = raft.apply_conf_change(&change_to_raft(&change.step, &own)).unwrap();
                    prop_assert!(is_same(&told, &next), "{:?} and {:?} after {:?}", told, next, change);
                    let mut bytes = Vec::new();
                    next.encode(&mut bytes);
                    prop_assert_eq!(Configuration::decode(&mut crate::model::codec::Reader::new(bytes.into())), Ok(next.clone()));
                    own = next;
                }
            }
        }
    }
}
