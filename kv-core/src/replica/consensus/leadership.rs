//! Gives raft its ticks and messages, and reports changes of the replica's role.

use raft::StateRole;

use super::{
    Consensus,
    campaigns::Campaigns,
    convert::message_to_raft,
    election::CampaignReadiness,
    validate::{self, MessageAction},
};
use crate::{
    model::types::{LogIndex, NodeId, ReplicaId, Term, Time},
    turn::{
        Context,
        io::{MessageRefusal, Notice},
        message::{RaftMessage, RaftMessageKind},
    },
};

/// The role that was last reported, and whether the replica may still take another.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    seen: SeenRole,
    /// The same leader by raft's number.
    seen_leader: u64,
    /// The node is about to stop: its replicas do not campaign any more.
    pub(super) is_stopping: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SeenRole {
    leads: bool,
    term: Term,
    leader: Option<NodeId>,
}

/// Role, term or leader have changed since the last call of [`Consensus::observe`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoleChange {
    pub(crate) led_before: bool,
    pub(crate) leads: bool,
    /// Role or term has changed, not only the leader that the replica knows.
    pub(crate) is_new_role_or_term: bool,
}

impl Consensus {
    /// The replica's state is lost: it leaves the first campaign to replicas that have one, and offers its checkpoint
    /// to no follower.
    pub(crate) fn lose_state(&mut self) {
        self.campaigns = Campaigns::default();
        self.raft.mut_store().clear_checkpoint();
    }

    /// The node is about to stop.
    ///
    /// Invariant: from now on the replica never campaigns, even when it is told to. The others would have to elect anew
    /// when the node is gone, and nodes that stop together would hand a leadership to each other again and again. Nodes
    /// of release 0.1.0 still take leaderships while they stop.
    ///
    /// A replica that leads offers the leadership to the others in turn, and gives up once all have had an offer.
    pub(crate) fn prepare_to_stop(&mut self) {
        self.leadership.is_stopping = true;
        self.transfers.reset_offers();
    }

    /// One tick of the logical clock. `applied` is the last index applied, if the replica has a proven state;
    /// `is_current` says that the state was once proven to be current.
    pub(crate) fn tick(&mut self, applied: Option<LogIndex>, is_current: bool, cx: &mut Context<'_>) {
        let role = self.raft.raft.state;
        let term = self.raft.raft.term;

        // raft draws its own timeout at each change of role or term, from a generator that no seed controls. So ours is
        // set before every tick. A replica that could not serve gets a longer one, and lets the others campaign first.
        let can_serve = applied.is_some() && !cx.pressure.declines_leadership() && !cx.pressure.is_slow();
        let readiness = self.campaign_readiness(can_serve, cx.steady);
        let timeout = self.election.timeout(role, term, readiness);
        self.raft.raft.set_randomized_election_timeout(timeout);

        self.followers.tick(self.leads());
        point!(TimeoutWhileInstalling if self.is_installing() && self.raft.raft.election_elapsed as u64 >= 2 * cx.settings.election_ticks);
        self.raft.tick();

        // raft resets this count when the timeout passes. Candidates that have split the vote need new timeouts, or
        // they would split it again.
        if !self.leads() && self.raft.raft.election_elapsed == 0 {
            self.election.reset_timeout();
        }

        self.retry_eager_campaign(cx);
        self.tick_fast_election(cx);
        debug_assert!(
            readiness != CampaignReadiness::Never || role != StateRole::Follower || self.role() == role,
            "a follower does not campaign while it installs a snapshot, stops, or is bound by a promise"
        );

        self.step_down_if_stalled(cx);

        // A leader has nobody to probe. Its commit index is current once it has committed an entry of its own term.
        let is_current_leader = self.leads() && self.has_committed_in_term() && applied >= Some(self.commit());
        self.catch_up.tick(applied, is_current || is_current_leader);

        let is_eligible = applied.is_some() && !cx.pressure.is_degraded();
        let leads = self.leads();
        self.transfers.record_eligibility(is_eligible, leads, cx.settings.election_ticks);
        if leads {
            self.maybe_transfer_leadership(applied.is_some(), cx);
        }
    }

    fn campaign_readiness(&self, can_serve: bool, steady: Time) -> CampaignReadiness {
        if self.stall.abstains(steady)
            || self.is_installing()
            || self.leadership.is_stopping
            || self.promise.binds(steady)
        {
            CampaignReadiness::Never
        } else if can_serve {
            CampaignReadiness::Ready
        } else {
            CampaignReadiness::Unverified
        }
    }

    /// Takes a message of the group from another node. A follower whose log is full takes no entries of it.
    ///
    /// # Errors
    /// If the message proves that this replica's log is not the group's.
    pub(crate) fn step(
        &mut self,
        from: NodeId,
        message: &RaftMessage,
        is_log_full: bool,
        cx: &mut Context<'_>,
    ) -> Result<(), &'static str> {
        // raft panics on some messages that no honest peer sends, so each is judged before raft sees it.
        match validate::check_message(self, from, message, cx.map) {
            MessageAction::Step => {}
            MessageAction::Drop => return Ok(()),
            MessageAction::Refuse(reason) => {
                cx.refuse_message(from, self.shard, reason);
                // A heartbeat commits only what this replica has acknowledged, and so has synced.
                if reason == MessageRefusal::CommitBeyondLog {
                    cx.notice(Notice::RolledBack { leader: from, shard: self.shard });
                }
                return Ok(());
            }
            MessageAction::Quarantine(reason) => return Err(reason),
        }

        point!(PreVoteRefused if message.reject && message.kind == RaftMessageKind::RequestPreVoteResponse);
        point!(VoteRefused if message.reject && message.kind == RaftMessageKind::RequestVoteResponse);

        // raft obeys `TimeoutNow` at once, whatever its election timeout is. A replica that must not lead therefore
        // drops the message, and the old leader goes on when the transfer times out.
        if message.kind == RaftMessageKind::TimeoutNow
            && (self.leadership.is_stopping || cx.pressure.declines_leadership())
        {
            point!(LeaderTransferRefused);
            return Ok(());
        }

        if message.kind == RaftMessageKind::TimeoutNow {
            self.stall.record_leader_transfer();
        }

        // The leader may be answering reads under a lease that rests on this replica's promise to elect no other.
        if self.promise.forbids(message, cx.steady) {
            point!(ElectionHeldByAPromise);
            return Ok(());
        }
        if message.kind == RaftMessageKind::RequestPreVote && !self.yields_to(message, cx) {
            return Ok(());
        }

        // An append carries the leader's real commit index. A heartbeat carries no more than this replica has
        // acknowledged, and so never shows that it lags.
        if message.kind == RaftMessageKind::Append {
            self.catch_up.record_commit(message.commit);
        }
        let mut message = message_to_raft(message);
        // Invariant: a follower at its log's bound never falls silent. It takes an append as if that had no entries.
        // Its answer tells the leader where it stands, and its commit index still moves, so that it can apply, or take
        // over a state.
        if is_log_full {
            point!(AppendWithoutEntries if !message.entries.is_empty());
            message.take_entries();
        }

        if self.leads() {
            self.followers.record_contact(ReplicaId(message.from));
        }
        // raft drops responses of replicas that it does not know, and proposals without a leader.
        let _ = self.raft.step(message);

        Ok(())
    }

    /// Whether role, term and leader are those that were last reported.
    pub(super) fn is_role_reported(&self) -> bool {
        let SeenRole { leads, term, .. } = self.leadership.seen;
        (leads, term, self.leadership.seen_leader) == (self.leads(), self.term(), self.raft.raft.leader_id)
    }

    /// Compares role, term and leader with those that were last reported.
    pub(crate) fn observe(&mut self) -> Option<RoleChange> {
        let now = SeenRole { leads: self.leads(), term: self.term(), leader: self.leader() };
        let before = std::mem::replace(&mut self.leadership.seen, now);
        self.leadership.seen_leader = self.raft.raft.leader_id;
        if before == now {
            return None;
        }
        debug_assert!(before.term <= now.term, "a term never falls");
        let is_new_role_or_term = (before.leads, before.term) != (now.leads, now.term);
        if is_new_role_or_term {
            point!(LeaderLostQuorum if before.leads && !now.leads && before.term == now.term);
            self.transfers.begin_role(now.leads);
        }
        Some(RoleChange { led_before: before.leads, leads: now.leads, is_new_role_or_term })
    }
}
