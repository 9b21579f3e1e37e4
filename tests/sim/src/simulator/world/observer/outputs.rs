//! Derives facts for the checkers from a node's event loop turn: roles, Raft promises, applied entries, responses, and
//! the resulting replica states.

use kv_core::{
    bootstrap,
    command::{Command, decode_batch, estimated_encoded_bytes},
    configuration::ConfigurationChange,
    io::{Answer, Consistency, Notice, Operation, Output},
    log::record::EntryKind,
    message::{PeerMessage, RaftMessage, RaftMessageKind},
    node::{self, AppliedEntry, ShardStatus},
    shard_map::{ShardRow, Split},
    types::{LogIndex, NodeId, RequestId, ShardId, Term},
};
use kv_judge::history::Name;

use super::{Observer, World};
use crate::{
    invariants::facts::{
        AppliedCommand, AppliedWrite, EntryFingerprint, Fact, ReplicaLocation, ReplicaView, Role, hash_entry,
    },
    invariants::shards::hosts_apart,
    simulator::world::{clients::record, faults::states::repaired_state::UnreportedEntry},
};

impl World {
    /// Reports to the checkers what a node did in one iteration of its event loop. Raft roles are reported before
    /// messages, applied entries before responses, and the new replica states last.
    pub(crate) fn observe_turn(&mut self, node: usize, outputs: &[Output]) {
        if self.is_rolled_back(node) {
            return;
        }

        let mut facts = std::mem::take(&mut self.facts);
        let mut statuses = std::mem::take(&mut self.statuses);
        let process = self.machines[node].process.as_ref().expect("it just took a turn");
        statuses.extend(process.node.changed_shards().iter().filter_map(|shard| process.node.shard_status(*shard)));
        self.observe_roles(node, &statuses, &mut facts);

        for output in outputs {
            match output {
                Output::LogBatch(batch) => self.observe_batch(node, batch, &mut facts),
                // A Raft snapshot message waits for the snapshot's files and may be sent after its term is over, so it
                // promises nothing.
                Output::Send { message: PeerMessage::Raft { shard, message }, .. } => {
                    self.observe_promises(node, *shard, message, &mut facts);
                }
                Output::Send { message: PeerMessage::SnapshotOffer { shard, manifest, .. }, .. } => {
                    let place = self.observer.place(node, *shard);
                    let index = manifest.index;
                    let digest = manifest.digest;
                    facts.push(Fact::Offered { place, index, digest });
                }
                Output::Send { to, message } => {
                    self.observer.bases.observe(*to, message);
                    self.observer.repair_rate.observe(self.now, message);
                }
                Output::Notice(Notice::Diverged { shard, index, .. }) => {
                    self.counts.discarded += 1;
                    facts.push(Fact::Discarded { place: self.observer.place(node, *shard), index: *index });
                }
                Output::Notice(Notice::Disputed { .. }) => self.counts.disputes += 1,
                Output::Notice(Notice::Verified { shard, index }) => {
                    let place = self.observer.state_begins(node, *shard, *index);
                    facts.push(Fact::StateReset { place, index: *index });
                }
                _ => {}
            }
        }

        self.observe_applied(node, &statuses, &mut facts);
        for output in outputs {
            if let Output::Notice(Notice::StateLost { shard, .. }) = output {
                self.observer.known(node, *shard).view.applied = LogIndex(0);
                facts.push(Fact::StateLost { place: self.observer.place(node, *shard) });
            }
            if let Output::Reply { request, result: Ok(answer) } = output {
                self.observe_answer(node, *request, answer, &mut facts);
            }
        }

        self.observe_replica_views(node, &statuses, &mut facts);
        self.observe_times(node, &facts, outputs);
        self.report_facts(&mut facts);
        self.facts = facts;
        statuses.clear();
        self.statuses = statuses;
    }

    fn observe_roles(&mut self, node: usize, statuses: &[ShardStatus], facts: &mut Vec<Fact>) {
        let process = self.machines[node].process.as_ref().expect("it just took a turn");
        for status in statuses {
            let shard = status.shard;
            let place = ReplicaLocation { node: NodeId(node as u64 + 1), shard, replica: status.replica };
            let known = self.observer.known_as(place);
            let led = known.view.role == Role::Leader && known.view.term == status.term;
            if status.role == node::Role::Leader && !led {
                self.counts.elections += 1;
                let mut last_index = status.last_index;
                while process.node.entry(shard, last_index).is_some_and(|entry| entry.term == status.term) {
                    last_index.0 -= 1;
                }
                facts.push(Fact::BecameLeader { place: known.view.place, term: status.term, last_index });
            }
        }
    }

    fn observe_promises(&mut self, node: usize, shard: ShardId, message: &RaftMessage, facts: &mut Vec<Fact>) {
        use RaftMessageKind as K;
        self.trace.record([message.kind as u64, message.term.0, message.index.0, message.commit.0]);
        let known = self.observer.known(node, shard);
        let vote = match message.kind {
            // A heartbeat response promises nothing that a leader relies on, and may be sent before its term is synced.
            K::RequestPreVote | K::RequestPreVoteResponse | K::HeartbeatResponse => return,
            K::RequestVote => Some(message.from),
            K::RequestVoteResponse if !message.reject => Some(message.to),
            _ => None,
        };
        let accepted = (message.kind == K::AppendResponse && !message.reject).then_some(message.index);
        if vote.is_none() && accepted.is_none() && known.promised == message.term {
            return;
        }
        known.promised = message.term;
        let place = ReplicaLocation { node: NodeId(node as u64 + 1), shard, replica: message.from };
        facts.push(Fact::Promised { place, term: message.term, vote, accepted });
    }

    fn observe_answer(&mut self, node: usize, request: RequestId, answer: &Answer, facts: &mut Vec<Fact>) {
        let process = self.machines[node].process.as_ref().expect("it just took a turn");
        let Some((_, shard, operation, arrived_at)) = process.serving.get(&request) else { return };
        if self.divergence.is_altered(node, *shard) {
            return;
        }

        let place = self.observer.place(node, *shard);
        match (answer, operation) {
            (Answer::Got { entry, revision, age_micros }, Operation::Get { key, consistency }) => {
                let entry = entry.as_ref().map(record::seen);
                facts.push(Fact::AnsweredRead { place, key: Name::of(key.as_bytes()), entry, at: *revision });
                if *consistency != Consistency::Linearizable {
                    let requested_age_micros_max = match consistency {
                        Consistency::Bounded { age_micros_max } => Some(*age_micros_max),
                        _ => None,
                    };
                    let reported_age_micros = *age_micros;
                    let at = *revision;
                    // An age of 0 claims a linearizable response, which must be current as of the request's arrival.
                    let current_at_micros = match *age_micros {
                        Some(0) => Some(*arrived_at),
                        age_micros => age_micros.map(|age| self.machines[node].micros_before_turn(age)),
                    };
                    facts.push(Fact::AnsweredStaleRead {
                        place,
                        at,
                        requested_age_micros_max,
                        reported_age_micros,
                        current_at_micros,
                    });
                }
            }
            (Answer::Written { revision, .. }, Operation::Write { .. }) => {
                facts.push(Fact::AcknowledgedWrite { place, revision: *revision });
            }
            (Answer::Accepted { token }, Operation::Write { write, .. }) => {
                let bytes = estimated_encoded_bytes(&Command::Write(write.clone())) as u64;
                let held_micros = self.now - self.machines[node].last_turn.0;
                facts.push(Fact::AcceptedAsync { place, token: *token, bytes, held_micros });
            }
            (Answer::Durable, Operation::WaitDurable { token }) => {
                facts.push(Fact::AnsweredWaitDurable { place, token: *token, durable: true });
            }
            (Answer::Lost, Operation::WaitDurable { token }) => {
                facts.push(Fact::AnsweredWaitDurable { place, token: *token, durable: false });
            }
            _ => {}
        }
    }

    fn observe_applied(&mut self, node: usize, statuses: &[ShardStatus], facts: &mut Vec<Fact>) {
        let process = self.machines[node].process.as_mut().expect("it just took a turn");
        for entry in process.node.take_applied() {
            self.counts.applied += 1;
            self.trace.record([entry.shard.0, entry.index.0, entry.term.0]);
            let place = self.observer.place(node, entry.shard);
            let status = statuses.iter().find(|status| status.shard == entry.shard);
            let term = status.map_or(entry.term, |status| status.term);
            self.observe_commit(node, entry.shard, entry.index, term, facts);

            let (commands, change) = match contents(&entry) {
                Ok(contents) => contents,
                Err(what) => {
                    return self.fail("what is applied decodes", format!("{place}, index {}: {what}", entry.index));
                }
            };
            let reported = applied_commands(&commands, &entry);
            let shard = entry.shard;
            let index = entry.index;
            let term = entry.term;

            // Only the first replica that applies an entry reports it as the shard's next committed entry.
            let committed = &mut self.observer.committed[shard.0 as usize];
            if index == committed.next() {
                *committed = index;
                self.decide_change(shard, index, change.as_ref(), facts);
                let splits: Vec<Split> = commands.iter().filter_map(split_of).cloned().collect();
                facts.push(Fact::FirstApplied { shard, index, term, commands, change });
                for split in splits {
                    self.observe_split(&split, index, facts);
                }
            }

            let entry = EntryFingerprint { index, term, hash: hash_entry(entry.kind as u8, &entry.data) };
            if self.divergence.is_altered(node, shard) {
                self.divergence.repaired.keep(node, UnreportedEntry { place, entry, commands: reported });
            } else {
                facts.push(Fact::Applied { place, entry, commands: reported });
            }
        }
    }

    /// Reports that a replica committed the entries up to `index`. The index is capped at the last entry submitted to
    /// the node's WAL, because the checkers don't know of later entries.
    fn observe_commit(&mut self, node: usize, shard: ShardId, index: LogIndex, term: Term, facts: &mut Vec<Fact>) {
        let known = self.observer.known(node, shard);
        let index = index.min(known.appended);
        if index > known.committed {
            known.committed = index;
            let place = known.view.place;
            self.observe_configurations(node, shard, index, facts);
            facts.push(Fact::Committed { place, index, term });
        }
    }

    /// Reports the configuration changes that are committed up to `index`, according to the node's own Raft log.
    fn observe_configurations(&mut self, node: usize, shard: ShardId, index: LogIndex, facts: &mut Vec<Fact>) {
        let first = (shard, LogIndex(0), Term(0));
        while let Some((at, _)) = self.observer.changes.range(first..=(shard, index, Term(u64::MAX))).next() {
            let (_, at, _) = *at;
            let process = self.machines[node].process.as_ref().expect("it just took a turn");
            // The entry may have been truncated from the log. In that case another replica already reported it, or it
            // will be reported when it is applied.
            let Some(entry) = process.node.entry(shard, at) else { return };
            let change = self.observer.changes.get(&(shard, at, entry.term)).cloned();
            self.decide_change(shard, at, change.as_ref(), facts);
        }
    }

    /// Reports the Raft configuration that results from a committed entry, if the entry changes the configuration.
    fn decide_change(
        &mut self,
        shard: ShardId,
        at: LogIndex,
        change: Option<&ConfigurationChange>,
        facts: &mut Vec<Fact>,
    ) {
        let Observer { changes, groups, .. } = &mut self.observer;
        changes.retain(|(of, other, _), _| *of != shard || *other > at);
        let is_known = groups.since(shard, at).first().is_some_and(|(from, _)| *from >= at);
        let next = change.filter(|_| !is_known).and_then(|change| groups.newest(shard)?.after(change).ok());
        if let Some(configuration) = next {
            self.trace.log(self.now, || format!("GROUP of shard {shard} from {at} on: {configuration:?}"));
            if let Err(what) = hosts_apart::check(&configuration, |node| self.host_of(node)) {
                self.fail(hosts_apart::NAME, format!("shard {shard}: {what}"));
            }
            let fact = Fact::Configured { shard, index: at, configuration };
            self.observer.groups.observe(&fact);
            facts.push(fact);
        }
    }

    /// Reports the initial Raft configuration of a split's child shard, unless it was already reported.
    fn observe_split(&mut self, split: &Split, at: LogIndex, facts: &mut Vec<Fact>) {
        let shard = split.child;
        let groups = &mut self.observer.groups;
        if groups.newest(shard).is_none() {
            let row = ShardRow { shard, arc: None, epoch: split.epoch, replicas: split.replicas.clone() };
            let fact = Fact::Configured { shard, index: at, configuration: bootstrap::configuration(&row) };
            groups.observe(&fact);
            facts.push(fact);
            self.observer.committed[shard.0 as usize] = at;
            self.trace.mark(self.now, None, || format!("s{shard} is split off"));
        }
    }

    fn observe_replica_views(&mut self, node: usize, statuses: &[ShardStatus], facts: &mut Vec<Fact>) {
        for status in statuses {
            let shard = status.shard;
            // Clients and other replicas may each have `waiting_requests_max` requests queued, and the node adds its
            // internal commands. Four of those bypass the internal limit, once each: a generation, a checkpoint mark,
            // an expiry, and that expiry's time command.
            let waiting_max = 2 * self.plan.settings.waiting_requests_max + node::INTERNAL_COMMANDS_MAX + 4;
            if status.waiting > waiting_max {
                let what = format!("{} requests wait for shard {shard} on node {}", status.waiting, node + 1);
                self.fail("queues stay within their bounds", what);
            }

            let mut view = view(node, status);
            if !status.live {
                // A replica's applied index is unknown while it loads its state.
                view.applied = self.observer.known(node, shard).view.applied;
            }
            // Beyond the persisted index, the log may hold entries that are about to be overwritten.
            self.observe_commit(node, shard, view.commit.min(status.persisted), status.term, facts);

            let known = self.observer.known(node, shard);
            if known.view != view {
                if known.view.role != view.role {
                    let term = status.term;
                    let role = match view.role {
                        Role::Leader => "leads",
                        Role::Follower => "follows",
                        Role::Candidate => "campaigns",
                        Role::PreCandidate => "asks to campaign",
                    };
                    self.trace.mark(self.now, Some(node), || format!("s{shard} {role}, term {term}"));
                }
                known.view = view;
                facts.push(Fact::View(view));
            }
        }
    }
}

fn split_of(command: &Command) -> Option<&Split> {
    match command {
        Command::Split(split) => Some(split),
        _ => None,
    }
}

/// Converts a replica's status to the view that the checkers use.
fn view(node: usize, status: &ShardStatus) -> ReplicaView {
    ReplicaView {
        place: ReplicaLocation { node: NodeId(node as u64 + 1), shard: status.shard, replica: status.replica },
        role: match status.role {
            node::Role::Leader => Role::Leader,
            node::Role::Follower => Role::Follower,
            node::Role::Candidate => Role::Candidate,
            node::Role::PreCandidate => Role::PreCandidate,
        },
        term: status.term,
        vote: (status.vote.0 != 0).then_some(status.vote),
        leader: None,
        commit: status.commit,
        applied: status.applied,
        first_index: status.first_index,
        last_index: status.last_index,
        arc: status.arc,
        epoch: status.epoch,
    }
}

/// Decodes an applied entry into its commands or its configuration change.
fn contents(entry: &AppliedEntry) -> Result<(Vec<Command>, Option<ConfigurationChange>), String> {
    if entry.kind != EntryKind::Commands {
        let change = ConfigurationChange::decode(entry.data.clone()).map_err(|error| error.to_string())?;
        return Ok((Vec::new(), Some(change)));
    }
    let commands = decode_batch(&entry.data).map_err(|error| error.to_string())?;
    if commands.len() != entry.outcomes.len() {
        return Err(format!("{} commands have {} outcomes", commands.len(), entry.outcomes.len()));
    }
    Ok((commands, None))
}

fn applied_commands(commands: &[Command], entry: &AppliedEntry) -> Vec<AppliedCommand> {
    let reported = commands.iter().zip(&entry.outcomes).map(|(command, outcome)| {
        let write = match command {
            Command::Write(write) if !write.action.has_result() => write,
            _ => return AppliedCommand { stamp: None, write: None, outcome: outcome.clone() },
        };
        AppliedCommand {
            stamp: write.session.map(|stamp| (stamp.session, stamp.sequence)),
            write: Some(AppliedWrite { key: Name::of(write.key.as_bytes()), value: record::value(&write.action) }),
            outcome: outcome.clone(),
        }
    });
    reported.collect()
}
