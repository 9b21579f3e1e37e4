//! Feeds ticks and messages to Raft, and reports changes in the replica's role.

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

/// Tracks the Raft role that was last reported to the rest of the replica, and whether the replica may still campaign.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    seen: SeenRole,
    /// The raft-rs id of the leader as of the last reported role change.
    seen_leader: u64,
    /// Whether the node is shutting down, in which case the replica no longer campaigns.
    pub(super) is_stopping: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SeenRole {
    leads: bool,
    term: Term,
    leader: Option<NodeId>,
}

/// Describes a change in a replica's role, term or known leader since the last call to [`Consensus::observe`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoleChange {
    pub(crate) led_before: bool,
    pub(crate) leads: bool,
    /// Whether the role or term changed, as opposed to only the known leader.
    pub(crate) is_new_role_or_term: bool,
}

impl Consensus {
    /// Handles the replica losing its state machine's data. Cancels any campaign ahead of the election timeout, so that
    /// replicas that have their data go first. Also stops offering the checkpoint to followers as a snapshot.
    pub(crate) fn lose_state(&mut self) {
        self.campaigns = Campaigns::default();
        self.raft.mut_store().clear_checkpoint();
    }

    /// Prepares the replica for the shutdown of its node. If the replica is the leader, it tries to transfer leadership
    /// to each of the other voters in turn, and gives up once it has tried them all.
    ///
    /// Invariant: from now on the replica never campaigns, even on `TimeoutNow`. If it won, the group would need
    /// another election once the node is gone. Nodes that shut down together would also keep passing leadership back
    /// and forth.
    pub(crate) fn prepare_to_stop(&mut self) {
        self.leadership.is_stopping = true;
        self.transfers.reset_offers();
    }

    /// Advances Raft's logical clock by one tick.
    ///
    /// `applied` is the last applied index, or `None` if the replica hasn't loaded and verified its state machine yet.
    /// `is_current` is `true` if the state machine was confirmed to be up to date at some point.
    pub(crate) fn tick(&mut self, applied: Option<LogIndex>, is_current: bool, cx: &mut Context<'_>) {
        let role = self.raft.raft.state;
        let term = self.raft.raft.term;

        // raft-rs picks its own timeout on every role or term change, using an unseeded generator, so overwrite it
        // before every tick. A replica that couldn't serve requests gets a longer timeout, which lets the others
        // campaign first.
        let can_serve = applied.is_some() && !cx.pressure.declines_leadership() && !cx.pressure.is_slow();
        let readiness = self.campaign_readiness(can_serve, cx.steady);
        let timeout = self.election.timeout(role, term, readiness);
        self.raft.raft.set_randomized_election_timeout(timeout);

        self.followers.tick(self.leads());
        point!(TimeoutWhileInstalling if self.is_installing() && self.raft.raft.election_elapsed as u64 >= 2 * cx.settings.election_ticks);
        self.raft.tick();

        // Raft resets this counter when the timeout expires. Candidates that split the vote need new timeouts, or they
        // would split it again.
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

        // A leader needs no ReadIndex request. Its commit index is current once it has committed an entry of its own
        // term.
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
            || self.promise.is_in_effect(steady)
        {
            CampaignReadiness::Never
        } else if can_serve {
            CampaignReadiness::Ready
        } else {
            CampaignReadiness::Unverified
        }
    }

    /// Validates a Raft message from another node and passes it to Raft. If `is_log_full` is set, any entries in the
    /// message are dropped.
    ///
    /// # Errors
    /// Fails if the message shows that this replica's log has diverged from the group's.
    pub(crate) fn step(
        &mut self,
        from: NodeId,
        message: &RaftMessage,
        is_log_full: bool,
        cx: &mut Context<'_>,
    ) -> Result<(), &'static str> {
        // raft-rs panics on some messages that a correct peer would never send, so validate each message first.
        match validate::check_message(self, from, message, cx.map) {
            MessageAction::Step => {}
            MessageAction::Drop => return Ok(()),
            MessageAction::Refuse(reason) => {
                cx.refuse_message(from, self.shard, reason);
                // A heartbeat only commits entries that this replica acknowledged, and therefore synced. If they are
                // missing, its disk was rolled back.
                if reason == MessageRefusal::CommitBeyondLog {
                    cx.notice(Notice::RolledBack { leader: from, shard: self.shard });
                }
                return Ok(());
            }
            MessageAction::Quarantine(reason) => return Err(reason),
        }

        point!(PreVoteRefused if message.reject && message.kind == RaftMessageKind::RequestPreVoteResponse);
        point!(VoteRefused if message.reject && message.kind == RaftMessageKind::RequestVoteResponse);

        // Raft acts on `TimeoutNow` immediately, regardless of its election timeout. A replica that must not lead
        // therefore drops the message, and the old leader resumes when the transfer times out.
        if message.kind == RaftMessageKind::TimeoutNow
            && (self.leadership.is_stopping || cx.pressure.declines_leadership())
        {
            point!(LeaderTransferRefused);
            return Ok(());
        }

        if message.kind == RaftMessageKind::TimeoutNow {
            self.stall.record_leader_transfer();
        }

        // The leader may be serving reads under a lease that relies on this replica's promise not to elect anyone else.
        if self.promise.forbids(message, cx.steady) {
            point!(ElectionHeldByAPromise);
            return Ok(());
        }
        if message.kind == RaftMessageKind::RequestPreVote && !self.should_step_pre_vote(message, cx) {
            return Ok(());
        }

        // An append carries the leader's actual commit index. A heartbeat's is capped at what this replica
        // acknowledged, so it never reveals lag.
        if message.kind == RaftMessageKind::Append {
            self.catch_up.record_commit(message.commit);
        }
        let mut message = message_to_raft(message);
        // Invariant: a follower whose log is full keeps responding. It treats an append as if it had no entries. Its
        // response reports its position to the leader, and its commit index still advances, so that it can apply
        // entries or install a snapshot.
        if is_log_full {
            point!(AppendWithoutEntries if !message.entries.is_empty());
            message.take_entries();
        }

        if self.leads() {
            self.followers.record_contact(ReplicaId(message.from));
        }
        // Ignore errors: Raft drops responses from unknown replicas, and proposals when there is no leader.
        let _ = self.raft.step(message);

        Ok(())
    }

    /// Returns whether the role, term and leader are unchanged since they were last reported.
    pub(super) fn is_role_reported(&self) -> bool {
        let SeenRole { leads, term, .. } = self.leadership.seen;
        (leads, term, self.leadership.seen_leader) == (self.leads(), self.term(), self.raft.raft.leader_id)
    }

    /// Returns the change in role, term or leader since the previous call, or `None` if nothing changed.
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
