//! Simulates stale leaders, which don't learn that they were deposed while callers keep reading from them.
//!
//! A partitioned leader serves no reads, and a leader that is connected to its peers learns of a newer term from the
//! first message that arrives. Leadership confirmation is needed for the case in between: the voters respond, but the
//! messages that carry the newer term are lost or delayed. This module makes the network produce that case. For the
//! length of an *episode*, Raft messages to a shard's leader with a newer term than its own are dropped, or held back
//! until the episode ends. All other messages pass. Meanwhile the leadership either moves to another replica (by a
//! transfer, or because the leader's messages to its followers are lost) or does not move at all. In some episodes,
//! individual leadership confirmation messages are also delayed or lost.
//!
//! Runs with read leases have three more ways to depose a leader, which exercise the leader's lease or a voter's
//! promise not to elect another leader. See [`DeposeMethod`].
//!
//! Two direct callers ([`crate::simulator::world::clients::direct_callers`]) use the shard throughout the episode. One
//! repeatedly reads a key at the old leader, and the other writes that key at the leader of the newest term.
//!
//! A real network can lose or delay any individual message, since the transport decides how to batch messages into
//! envelopes.
//!
//! *Never produced*: a leader that stays stale for longer than raft-rs lets a leader continue without a quorum;
//! messages that are dropped based on anything but their term; an episode in the meta shard, whose state is not read by
//! key.

use fastrand::Rng;
use kv_core::{
    error::{ErrorKind, Outcome},
    io::Operation,
    message::{PeerMessage, RaftMessageKind},
    node::Role,
    types::{Key, NodeId, ShardId, Term},
};
use kv_judge::history;

use crate::simulator::{
    plan::Plan,
    world::{Event, World},
};

/// Maximum number of concurrent reads at a stale leader.
const READS_MAX: usize = 8;

/// Maximum delay between the start of a stale-leader episode and its leadership transfer request, in microseconds.
const TRANSFER_DELAY_MICROS_MAX: u64 = 100_000;

/// A scheduled event in a stale-leader episode, during which a leader is kept from learning that it was deposed.
#[derive(Debug)]
pub(crate) enum StaleLeaderEvent {
    /// A stale-leader episode starts for the leader of a random shard.
    Begin,
    /// A shard's leader receives a leadership transfer request, but will not learn of the resulting election, which
    /// makes it a stale leader. Reads may already be in flight at that leader.
    TransferLeadership {
        /// Sequence number of the stale-leader episode.
        number: u64,
    },
    /// The nodes that host the stale leader's followers are killed and immediately restarted.
    RestartVoters {
        /// Sequence number of the stale-leader episode.
        number: u64,
    },
    /// The leader's connections are reset, so that its followers immediately elect a new leader.
    ResetConnections {
        /// Index of the node that hosts the stale leader.
        node: usize,
    },
    /// The next read is sent to the stale leader, and the next write to the leader of the newest term. Both bypass the
    /// simulated network.
    SendRequests {
        /// Sequence number of the stale-leader episode.
        number: u64,
    },
}

/// How the leader is deposed in a stale-leader episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeposeMethod {
    /// The leader receives a leadership transfer request, but never learns of the resulting election.
    HandsOver,
    /// The leader's Raft messages to its followers are dropped.
    FallsSilent,
    /// The leader is not deposed, but most responses to its leadership confirmation (ReadIndex) requests are dropped.
    Unanswered,
    /// The leader's Raft messages to its followers are dropped, as in [`DeposeMethod::FallsSilent`]. Later, its
    /// leadership confirmation (ReadIndex) requests are dropped too.
    IsCutOff,
    /// The followers restart, which erases their in-memory promise not to elect another leader during the current
    /// leader's read lease. Afterwards they receive no messages from that leader.
    VotersRestart,
    /// The leader receives a leadership transfer request, as in [`DeposeMethod::HandsOver`], but its `TimeoutNow`
    /// message only arrives after it has aborted the transfer.
    HandsOverLate,
}

/// The ways to depose a leader in runs without read leases. An element is chosen uniformly, so repeated methods are
/// more likely.
const DEPOSE_METHODS: [DeposeMethod; 5] = [
    DeposeMethod::HandsOver,
    DeposeMethod::HandsOver,
    DeposeMethod::FallsSilent,
    DeposeMethod::Unanswered,
    DeposeMethod::Unanswered,
];
/// The ways to depose a leader in runs with read leases. An element is chosen uniformly, so repeated methods are more
/// likely.
const DEPOSE_METHODS_WITH_LEASES: [DeposeMethod; 7] = [
    DeposeMethod::HandsOver,
    DeposeMethod::FallsSilent,
    DeposeMethod::Unanswered,
    DeposeMethod::IsCutOff,
    DeposeMethod::IsCutOff,
    DeposeMethod::VotersRestart,
    DeposeMethod::HandsOverLate,
];

/// A period during which one leader is kept from learning that it was deposed.
#[derive(Debug)]
struct Episode {
    number: u64,
    /// Random number generator for all choices within this stale-leader fault.
    rng: Rng,
    shard: ShardId,
    node: usize,
    term: Term,
    key: Key,
    method: DeposeMethod,
    until: u64,
    /// Simulated time from which the stale leader's messages no longer reach the other replicas.
    cut_off_at: u64,
    /// Extra delay of the leader's `TimeoutNow` message, in microseconds.
    timeout_now_late_micros: u64,
    /// Whether the network delays the messages that would reveal a newer term to the stale leader, instead of dropping
    /// them. They are then delivered when the fault ends.
    is_held: bool,
    /// Maximum delay of the leader's leadership confirmation requests, in microseconds.
    confirmation_request_delay_micros: u64,
    /// Maximum delay of the responses to leadership confirmation requests, in microseconds.
    confirmation_response_delay_micros: u64,
    /// Percentage of the responses to the leader's leadership confirmation (ReadIndex) requests that are dropped.
    answers_lost_percent: u32,
    /// Interval between the requests that are sent directly to the stale leader and the newest leader, in microseconds.
    period: u64,
    /// Number of reads in flight at the stale leader.
    reads: usize,
    /// Whether the simulator has a write in flight at the shard's newest leader. It sends only one at a time, so that
    /// few writes have an unknown outcome.
    writes: bool,
    /// Whether the simulator saw a new leader while the stale leader still considered itself the leader.
    is_deposed: bool,
}

/// What a stale-leader episode does with a message: deliver, drop or delay it.
enum MessageAction {
    Deliver,
    Lost,
    DeliverAt(u64),
}

/// Generates stale-leader episodes at random and tracks the active ones.
#[derive(Debug)]
pub(crate) struct StaleLeaderInjector {
    rng: Rng,
    /// Average number of stale-leader episodes per simulated minute, or 0 to disable them.
    per_minute: f64,
    /// Number of stale-leader episodes generated so far.
    drawn: u64,
    episodes: Vec<Episode>,
}

impl StaleLeaderInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("unaware"), per_minute: plan.unaware.often, drawn: 0, episodes: Vec::new() }
    }

    fn episode(&mut self, number: u64) -> Option<&mut Episode> {
        self.episodes.iter_mut().find(|episode| episode.number == number)
    }
}

impl Episode {
    /// Decides whether to deliver, drop or delay a message sent at `now`. `leader_term` is the stale leader's current
    /// term, if its process is running.
    fn filter_message(
        &mut self,
        now: u64,
        from: usize,
        to: usize,
        message: &PeerMessage,
        leader_term: Option<Term>,
    ) -> MessageAction {
        let late = |rng: &mut Rng, most: u64| {
            if most == 0 { MessageAction::Deliver } else { MessageAction::DeliverAt(now + rng.u64(most / 2..=most)) }
        };
        match message {
            PeerMessage::Raft { shard, message } if *shard == self.shard => {
                let reveals_newer_term =
                    to == self.node && leader_term.is_some_and(|leader_term| message.term > leader_term);
                let is_silent =
                    matches!(self.method, DeposeMethod::FallsSilent | DeposeMethod::IsCutOff) || now >= self.cut_off_at;
                let is_silenced = from == self.node && is_silent;
                let is_timeout_now = from == self.node && message.kind == RaftMessageKind::TimeoutNow;
                match () {
                    () if is_timeout_now && self.timeout_now_late_micros > 0 => {
                        MessageAction::DeliverAt(now + self.timeout_now_late_micros)
                    }
                    () if is_silenced && message.term <= self.term => MessageAction::Lost,
                    () if reveals_newer_term && self.method != DeposeMethod::Unanswered && self.is_held => {
                        MessageAction::DeliverAt(self.until)
                    }
                    () if reveals_newer_term && self.method != DeposeMethod::Unanswered => MessageAction::Lost,
                    () => MessageAction::Deliver,
                }
            }
            PeerMessage::LeadershipAsk { .. } if from == self.node && now >= self.cut_off_at => MessageAction::Lost,
            PeerMessage::LeadershipAsk { .. } if from == self.node => {
                late(&mut self.rng, self.confirmation_request_delay_micros)
            }
            PeerMessage::LeadershipAnswer { .. } if to == self.node => {
                if self.rng.u32(..100) < self.answers_lost_percent {
                    return MessageAction::Lost;
                }
                late(&mut self.rng, self.confirmation_response_delay_micros)
            }
            _ => MessageAction::Deliver,
        }
    }
}

impl World {
    /// Schedules the next stale-leader episode, if the plan enables them.
    pub(crate) fn schedule_stale_leader(&mut self) {
        let StaleLeaderInjector { rng, per_minute, .. } = &mut self.stale_leaders;
        self.queue.push_at_random_time(self.now, rng, *per_minute, Event::StaleLeader(StaleLeaderEvent::Begin));
    }

    pub(crate) fn stale_leader_event(&mut self, event: &StaleLeaderEvent) {
        if self.quiet {
            return self.stale_leaders.episodes.clear();
        }
        match event {
            StaleLeaderEvent::Begin => {
                self.stale_leaders.drawn += 1;
                self.counts.stale_leaders_drawn = self.stale_leaders.drawn;
                // Give each episode its own generator, so that what happens in this episode doesn't affect the next.
                let rng = Rng::with_seed(self.stale_leaders.rng.u64(..));
                if self.plan.unaware.kept.keeps(self.stale_leaders.drawn) {
                    self.begin_episode(rng);
                }
                self.schedule_stale_leader();
            }
            StaleLeaderEvent::TransferLeadership { number } => self.transfer_leadership_unnoticed(*number),
            StaleLeaderEvent::RestartVoters { number } => self.restart_voters(*number),
            StaleLeaderEvent::ResetConnections { node } => self.reset_connections_of(*node),
            StaleLeaderEvent::SendRequests { number } => self.continue_episode(*number),
        }
    }

    fn begin_episode(&mut self, mut rng: Rng) {
        let shard = ShardId(rng.u64(1..=self.plan.shards));
        let Some((node, term)) = self.newest_leader(shard) else { return };
        let keys = self.keys.in_shard(shard);
        let number = self.stale_leaders.drawn;
        let election_micros = self.plan.election_micros();

        let methods: &[DeposeMethod] =
            if self.plan.settings.read_lease { &DEPOSE_METHODS_WITH_LEASES } else { &DEPOSE_METHODS };
        let method = methods[rng.usize(..methods.len())];
        let late = |rng: &mut Rng| [0, 5_000, 50_000, election_micros][rng.usize(..4)];
        let transfer_delay = if rng.bool() { rng.u64(..TRANSFER_DELAY_MICROS_MAX) } else { 0 };
        let lost = if method == DeposeMethod::Unanswered { [80, 100, 100] } else { [0, 0, 30] };
        let cut_off_at = match method {
            DeposeMethod::IsCutOff => self.now + rng.u64(..election_micros * 3 / 2),
            DeposeMethod::VotersRestart => self.now + TRANSFER_DELAY_MICROS_MAX + rng.u64(..election_micros),
            _ => u64::MAX,
        };
        let timeout_now_late_micros =
            if method == DeposeMethod::HandsOverLate { rng.u64(election_micros..2 * election_micros) } else { 0 };

        let episode = Episode {
            number,
            shard,
            node,
            term,
            key: keys[rng.usize(..keys.len())].clone(),
            method,
            until: self.now + rng.u64(election_micros..=5 * election_micros),
            cut_off_at,
            timeout_now_late_micros,
            is_held: rng.bool(),
            confirmation_request_delay_micros: late(&mut rng),
            confirmation_response_delay_micros: late(&mut rng),
            answers_lost_percent: lost[rng.usize(..3)],
            period: rng.u64(2_000..40_000),
            reads: 0,
            writes: false,
            is_deposed: false,
            rng,
        };

        self.counts.stale_leaders += 1;
        self.trace.log(self.now, || format!("UNAWARE {episode:?}"));
        self.trace.mark(self.now, Some(node), || format!("unaware {number}: {method:?}, the leader of s{shard}"));
        self.stale_leaders.episodes.push(episode);
        self.continue_episode(number);

        match method {
            DeposeMethod::HandsOver | DeposeMethod::HandsOverLate => {
                self.queue.push(
                    self.now + transfer_delay,
                    Event::StaleLeader(StaleLeaderEvent::TransferLeadership { number }),
                );
            }
            DeposeMethod::IsCutOff if number.is_multiple_of(2) => {
                self.queue.push(cut_off_at, Event::StaleLeader(StaleLeaderEvent::ResetConnections { node }));
            }
            DeposeMethod::VotersRestart => {
                self.queue.push(cut_off_at, Event::StaleLeader(StaleLeaderEvent::RestartVoters { number }))
            }
            _ => {}
        }
    }

    fn restart_voters(&mut self, number: u64) {
        let Some(&mut Episode { node, shard, .. }) = self.stale_leaders.episode(number) else { return };
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            if self.machines[other].shard_status(shard).is_some() {
                self.stop(other, false, "is killed while it may have promised");
                self.schedule_start(other, 0);
            }
        }
    }

    /// Requests that the leader in episode `number` transfer its leadership to a random other replica.
    fn transfer_leadership_unnoticed(&mut self, number: u64) {
        let Some(episode) = self.stale_leaders.episodes.iter_mut().find(|episode| episode.number == number) else {
            return;
        };
        let node = episode.node;
        let shard = episode.shard;
        let random = episode.rng.usize(..);
        let has_other_replica = |other: &usize| *other != node && self.machines[*other].shard_status(shard).is_some();
        let others: Vec<usize> = (0..self.machines.len()).filter(has_other_replica).collect();
        if !others.is_empty() {
            self.ask_for_transfer(node, shard, NodeId(others[random % others.len()] as u64 + 1));
        }
    }

    /// Returns the node and term of the shard's leader with the highest term, if there is a leader.
    fn newest_leader(&self, shard: ShardId) -> Option<(usize, Term)> {
        let statuses = self.machines.iter().map(|machine| machine.shard_status(shard));
        let leaders = statuses.enumerate().filter_map(|(node, status)| {
            status.filter(|status| status.role == Role::Leader).map(|status| (node, status.term))
        });
        leaders.max_by_key(|(_, term)| *term)
    }

    /// Runs the next step of the stale-leader fault with the given number: sends a read to the stale leader and a write
    /// to the newest leader. Ends the fault instead if its time is up or the stale leader has stepped down.
    fn continue_episode(&mut self, number: u64) {
        let Some(episode) = self.stale_leaders.episode(number) else { return };
        let shard = episode.shard;
        let node = episode.node;
        let key = episode.key.clone();
        let period = episode.period;
        let reads = episode.reads < READS_MAX;
        let until = episode.until;
        let term = episode.term;
        let keeps_leadership = episode.method == DeposeMethod::Unanswered;

        let status = self.machines[node].shard_status(shard);
        let leads = status.is_some_and(|status| status.role == Role::Leader && status.term == term);
        if !leads || self.now >= until {
            return self.end_episode(number);
        }

        if reads {
            self.stale_leaders.episode(number).expect("it goes on").reads += 1;
            self.read_directly(node, shard, key.clone(), number);
        }

        let newest = self.newest_leader(shard).filter(|(other, _)| *other != node || keeps_leadership);
        if let Some((other, _)) = newest {
            let episode = self.stale_leaders.episode(number).expect("it goes on");
            self.counts.stale_leaders_deposed += u64::from(other != node && !episode.is_deposed);
            episode.is_deposed |= other != node;
            if !episode.writes {
                episode.writes = true;
                self.write_directly(other, shard, key, number);
            }
        }

        self.queue.push((self.now + period).min(until), Event::StaleLeader(StaleLeaderEvent::SendRequests { number }));
    }

    fn end_episode(&mut self, number: u64) {
        let Some(place) = self.stale_leaders.episodes.iter().position(|episode| episode.number == number) else {
            return;
        };
        let episode = self.stale_leaders.episodes.remove(place);
        if episode.writes {
            // The node that received the write may be gone, so the write's outcome is unknown.
            let unknown =
                history::Answer::Failed { kind: ErrorKind::Timeout, outcome: Outcome::Unknown, current: None };
            self.keys.record_write(&episode.key, &unknown);
        }
    }

    /// Records the completion of a read or write that was sent directly to a leader during the stale leader fault
    /// `number`.
    pub(crate) fn record_episode_answer(&mut self, number: u64, operation: &Operation, answer: &history::Answer) {
        let Some(episode) = self.stale_leaders.episode(number) else { return };
        match operation {
            Operation::Write { write, .. } => {
                episode.writes = false;
                self.keys.record_write(&write.key, answer);
            }
            _ => episode.reads -= 1,
        }
    }

    /// Removes the messages that active stale-leader episodes hide from a leader or its followers, and schedules late
    /// delivery for those that are only delayed.
    pub(crate) fn filter_stale_leader_messages(&mut self, from: usize, to: usize, messages: &mut Vec<PeerMessage>) {
        if self.stale_leaders.episodes.is_empty() || self.quiet {
            return;
        }

        let mut later = Vec::new();
        let now = self.now;
        let machines = &self.machines;
        for episode in
            self.stale_leaders.episodes.iter_mut().filter(|episode| episode.node == from || episode.node == to)
        {
            let leader_term = machines[episode.node].shard_status(episode.shard).map(|status| status.term);
            messages.retain(|message| match episode.filter_message(now, from, to, message, leader_term) {
                MessageAction::Deliver => true,
                MessageAction::Lost => false,
                MessageAction::DeliverAt(at) => {
                    later.push((at, message.clone()));
                    false
                }
            });
        }

        let connection = if later.is_empty() { None } else { self.connection(from, to) };
        for (at, message) in later {
            let at = at + self.plan.links.delay_micros_min;
            if self.network.is_open(from, to) {
                let build = self.machines[to].build;
                let connection = connection.clone();
                self.queue.push(at, Event::Envelope { from, to, build, messages: vec![message], connection });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::points::Point;

    use crate::simulator::{
        plan::{Options, Plan, bursts::Burst},
        report::{Report, trace::Trace},
        run,
    };

    #[test]
    #[ignore = "slow"]
    fn deposed_leaders_that_do_not_know_it_serve_no_stale_read() {
        let mut plan = Plan::draw(1, Options { sim_secs: Some(20), light: true });
        plan.unaware.often = 60.0;
        let (report, _) = run(plan, Trace::new(None));
        assert!(report.failure.is_none(), "{:?}", report.failure);
        let counts = &report.counts;
        assert!(counts.stale_leaders >= 10, "{} {}", counts.stale_leaders, counts.stale_leaders_deposed);
        assert!(counts.stale_leaders_deposed >= 3, "{} {}", counts.stale_leaders, counts.stale_leaders_deposed);
        assert!(counts.operations[&("get", "ok")] > 0);
        assert!(counts.operations[&("get", "failed")] > 0);
    }

    fn with_leases(seed: u64, clock_rate_bursts: f64) -> Report {
        let mut plan = Plan::draw(seed, Options::default());
        plan.focus_on_leases();
        plan.bursts.per_minute[Burst::ClockRate as usize] = clock_rate_bursts;
        plan.bursts.lasts_micros = 8_000_000;
        run(plan, Trace::new(None)).0
    }

    #[test]
    #[ignore = "slow"]
    fn leases_serve_no_stale_read_while_clock_drift_is_within_bounds() {
        let reports: Vec<Report> = (1..=6).map(|seed| with_leases(seed, 0.0)).collect();
        for report in &reports {
            assert!(report.failure.is_none(), "seed {}: {:?}", report.plan.seed, report.failure);
        }
        for point in [Point::ReadByLease, Point::LeaseRenewed, Point::LeaseGivenUp, Point::ElectionHeldByAPromise] {
            assert!(reports.iter().any(|report| report.points.of(point) > 0), "{point:?}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn leases_serve_stale_reads_if_one_clock_runs_four_times_as_fast_as_another() {
        let failure = (1..=40).find_map(|seed| with_leases(seed, 120.0).failure).expect("a judge finds it");
        assert!(failure.to_string().contains("revisions does not hold"), "{failure}");
    }
}
