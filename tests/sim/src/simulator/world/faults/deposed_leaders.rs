//! Leaders that do not hear that they are deposed, while callers at the same node go on reading.
//!
//! A leader that is cut off answers no read. A leader that hears its peers learns of a newer term from the first
//! message that arrives. Proofs of leadership are needed for the case in between: the voters answer, but the messages
//! that would tell the leader of the newer term are lost or late. Here the network produces that case. For a while it
//! drops Raft messages to the leader of a shard whose term is newer than the leader's own, or holds them back until the
//! end; all others pass. Meanwhile the leadership moves to another replica, by a transfer or because the leader's
//! messages to its followers are lost, or it does not move at all. In some of these periods the messages that prove the
//! leadership are also late or lost, each on its own.
//!
//! Runs with read leases have three further ways, in which the leader's lease or a voter's promise matters: see [`DeposeMethod`].
//!
//! Two direct callers ([`crate::simulator::world::clients::direct_callers`]) use the shard all the while. One reads a key again and
//! again at the old leader; the other writes it at the leader of the newest term.
//!
//! A real network may lose or delay any single message, since the transport chooses how to cut messages into envelopes.
//!
//! *Never produced*: a leader that stays unaware for longer than raft lets a leader without a majority continue;
//! messages that are lost for any part of their content but the term; such a period in the meta shard, whose state is
//! not read by keys.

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

/// The most reads that are under way at once.
const READS_MAX: usize = 8;

/// A leader is asked to transfer its leadership at most so many microseconds after the period began.
const TRANSFER_DELAY_MICROS_MAX: u64 = 100_000;

/// An event in a period in which a leader is unaware.
#[derive(Debug)]
pub(crate) enum StaleLeaderEvent {
    /// A leader is chosen, and its period begins.
    Begin,
    /// The leader is asked to transfer its leadership; reads may be under way by then.
    TransferLeadership {
        /// The number of the period.
        number: u64,
    },
    /// The other replicas' nodes are killed, and started again at once.
    RestartVoters {
        /// The number of the period.
        number: u64,
    },
    /// The leader's connections are reset, so that its followers elect another at once.
    ResetConnections {
        /// The leader's node.
        node: usize,
    },
    /// The direct callers send their next requests.
    SendRequests {
        /// The number of the period.
        number: u64,
    },
}

/// The way in which the leader is deposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeposeMethod {
    /// It is asked to transfer its leadership, and does not hear of the election.
    HandsOver,
    /// Its messages to its followers are lost.
    FallsSilent,
    /// It is not deposed, but most of the answers that would prove its leadership are lost.
    Unanswered,
    /// As [`DeposeMethod::FallsSilent`], and later its questions for a proof of leadership are lost too.
    IsCutOff,
    /// The other replicas forget their promises in a restart, and hear nothing of the leader from then on.
    VotersRestart,
    /// As [`DeposeMethod::HandsOver`], but its `TimeoutNow` arrives after it has given the hand-over up.
    HandsOverLate,
}

/// One of these is drawn, with equal chances.
const DEPOSE_METHODS: [DeposeMethod; 5] = [
    DeposeMethod::HandsOver,
    DeposeMethod::HandsOver,
    DeposeMethod::FallsSilent,
    DeposeMethod::Unanswered,
    DeposeMethod::Unanswered,
];
/// Those of runs with read leases.
const DEPOSE_METHODS_WITH_LEASES: [DeposeMethod; 7] = [
    DeposeMethod::HandsOver,
    DeposeMethod::FallsSilent,
    DeposeMethod::Unanswered,
    DeposeMethod::IsCutOff,
    DeposeMethod::IsCutOff,
    DeposeMethod::VotersRestart,
    DeposeMethod::HandsOverLate,
];

/// A period in which one leader is unaware.
#[derive(Debug)]
struct Episode {
    number: u64,
    /// Draws all random choices of this period.
    rng: Rng,
    shard: ShardId,
    node: usize,
    term: Term,
    key: Key,
    method: DeposeMethod,
    until: u64,
    /// From then on no message of the leader reaches the others.
    cut_off_at: u64,
    /// The delay of a `TimeoutNow`, in microseconds.
    timeout_now_late_micros: u64,
    /// Whether the messages that the leader must not hear arrive when the period ends; otherwise they are lost.
    is_held: bool,
    /// The longest delay of the leader's questions for a proof of leadership, in microseconds.
    confirmation_request_delay_micros: u64,
    /// The longest delay of the answers to them, in microseconds.
    confirmation_response_delay_micros: u64,
    /// Percentage of these answers that are lost.
    answers_lost_percent: u32,
    /// The time between two steps of the direct callers, in microseconds.
    period: u64,
    /// The number of reads that are under way.
    reads: usize,
    /// Whether a write is under way. There is one at a time, so that few have an unknown outcome.
    writes: bool,
    /// Whether another node was seen to lead while this one still did.
    is_deposed: bool,
}

/// The fate of a message.
enum MessageAction {
    Deliver,
    Lost,
    DeliverAt(u64),
}

/// Draws the periods, and holds those that have begun.
#[derive(Debug)]
pub(crate) struct StaleLeaderInjector {
    rng: Rng,
    /// How many periods begin in a simulated minute, on average; 0 for none.
    often: f64,
    /// The number of periods drawn so far.
    drawn: u64,
    episodes: Vec<Episode>,
}

impl StaleLeaderInjector {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("unaware"), often: plan.unaware.often, drawn: 0, episodes: Vec::new() }
    }

    fn episode(&mut self, number: u64) -> Option<&mut Episode> {
        self.episodes.iter_mut().find(|episode| episode.number == number)
    }
}

impl Episode {
    /// Decides the fate of a message that is sent now. `heard` is the leader's present term, if its process runs.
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
                let is_news = to == self.node && leader_term.is_some_and(|leader_term| message.term > leader_term);
                let is_silent =
                    matches!(self.method, DeposeMethod::FallsSilent | DeposeMethod::IsCutOff) || now >= self.cut_off_at;
                let is_silenced = from == self.node && is_silent;
                let is_timeout_now = from == self.node && message.kind == RaftMessageKind::TimeoutNow;
                match () {
                    () if is_timeout_now && self.timeout_now_late_micros > 0 => {
                        MessageAction::DeliverAt(now + self.timeout_now_late_micros)
                    }
                    () if is_silenced && message.term <= self.term => MessageAction::Lost,
                    () if is_news && self.method != DeposeMethod::Unanswered && self.is_held => {
                        MessageAction::DeliverAt(self.until)
                    }
                    () if is_news && self.method != DeposeMethod::Unanswered => MessageAction::Lost,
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
    /// Schedules the next period, if the plan has any.
    pub(crate) fn schedule_stale_leader(&mut self) {
        let StaleLeaderInjector { rng, often, .. } = &mut self.stale_leaders;
        self.queue.push_at_random_time(self.now, rng, *often, Event::StaleLeader(StaleLeaderEvent::Begin));
    }

    pub(crate) fn stale_leader_event(&mut self, unaware: &StaleLeaderEvent) {
        if self.quiet {
            return self.stale_leaders.episodes.clear();
        }
        match unaware {
            StaleLeaderEvent::Begin => {
                self.stale_leaders.drawn += 1;
                self.counts.stale_leaders_drawn = self.stale_leaders.drawn;
                // A generator of its own for each period, so that the next period is the same whatever happens in this
                // one.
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

    /// Asks the leader to transfer its leadership to another replica.
    fn transfer_leadership_unnoticed(&mut self, number: u64) {
        let Some(episode) = self.stale_leaders.episodes.iter_mut().find(|episode| episode.number == number) else {
            return;
        };
        let node = episode.node;
        let shard = episode.shard;
        let random = episode.rng.usize(..);
        let stands = |other: &usize| *other != node && self.machines[*other].shard_status(shard).is_some();
        let others: Vec<usize> = (0..self.machines.len()).filter(stands).collect();
        if !others.is_empty() {
            self.ask_for_transfer(node, shard, NodeId(others[random % others.len()] as u64 + 1));
        }
    }

    /// The leader of a shard in the newest term.
    fn newest_leader(&self, shard: ShardId) -> Option<(usize, Term)> {
        let statuses = self.machines.iter().map(|machine| machine.shard_status(shard));
        let leaders = statuses.enumerate().filter_map(|(node, status)| {
            status.filter(|status| status.role == Role::Leader).map(|status| (node, status.term))
        });
        leaders.max_by_key(|(_, term)| *term)
    }

    /// Lets the direct callers send their next requests. The period ends when its time is over or the node no longer
    /// leads.
    fn continue_episode(&mut self, number: u64) {
        let Some(episode) = self.stale_leaders.episode(number) else { return };
        let shard = episode.shard;
        let node = episode.node;
        let key = episode.key.clone();
        let period = episode.period;
        let reads = episode.reads < READS_MAX;
        let until = episode.until;
        let term = episode.term;
        let is_left_alone = episode.method == DeposeMethod::Unanswered;

        let status = self.machines[node].shard_status(shard);
        let leads = status.is_some_and(|status| status.role == Role::Leader && status.term == term);
        if !leads || self.now >= until {
            return self.end_episode(number);
        }

        if reads {
            self.stale_leaders.episode(number).expect("it goes on").reads += 1;
            self.read_directly(node, shard, key.clone(), number);
        }

        let newest = self.newest_leader(shard).filter(|(other, _)| *other != node || is_left_alone);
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
            // The node that was asked may be gone, so the outcome of the write is unknown.
            let unknown =
                history::Answer::Failed { kind: ErrorKind::Timeout, outcome: Outcome::Unknown, current: None };
            self.keys.record_write(&episode.key, &unknown);
        }
    }

    /// Notes that a direct caller got an answer.
    pub(crate) fn record_episode_answer(&mut self, number: u64, operation: &Operation, told: &history::Answer) {
        let Some(episode) = self.stale_leaders.episode(number) else { return };
        match operation {
            Operation::Write { write, .. } => {
                episode.writes = false;
                self.keys.record_write(&write.key, told);
            }
            _ => episode.reads -= 1,
        }
    }

    /// Removes the messages that a leader must not hear, or that its followers must not hear, and schedules those that
    /// are only delayed.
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
    fn leaders_are_deposed_without_hearing_of_it_and_no_read_is_old() {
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
        plan.aim_at_leases();
        plan.bursts.per_minute[Burst::ClockRate as usize] = clock_rate_bursts;
        plan.bursts.lasts_micros = 8_000_000;
        run(plan, Trace::new(None)).0
    }

    #[test]
    #[ignore = "slow"]
    fn leases_give_no_old_read_while_clocks_keep_their_bound() {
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
    fn leases_give_old_reads_where_one_clock_runs_four_times_as_fast_as_another() {
        let failure = (1..=40).find_map(|seed| with_leases(seed, 120.0).failure).expect("a judge finds it");
        assert!(failure.to_string().contains("revisions does not hold"), "{failure}");
    }
}
