//! Fuzzes three running nodes at the newest level with arbitrary commands that decode successfully. No assertion in the
//! core may fail.
//!
//! An input is a flags byte followed by an encoded batch. The commands arrive either as client requests and two-phase
//! commit steps from a lying coordinator, or as committed entries from a lying leader, which bypass admission checks.

use bytes::Bytes;
use kv_core::{
    command::{
        Action, Command, Condition, Lifetime, Mutation, SessionStamp, Transaction, Write, decode_batch, encode_batch,
        two_phase::{
            AbortReason, Decide, Decision, GrantedLock, OnConflict, Prepare, Resolution, Resolve, Step, StepAnswer,
            TransactionId,
        },
    },
    io::{Consistency, Input, Operation},
    level::Level,
    log::record::{EntryKind, LogEntry},
    message::{PeerMessage, RaftMessage, RaftMessageKind},
    ring,
    types::{
        Durability, Key, LogIndex, META_SHARD, Position, Revision, Sequence, SessionId, ShardId, Term, UserId, Value,
    },
};
use kv_judge::fuzz::Target;

use super::{
    HONEST, LIAR, NODES, from_liar, heartbeat,
    world::{Cluster, EVERYWHERE},
};
use crate::fuzz::{mode, samples, sized, topics, with_mode};

/// A bit in the fuzz input's flags byte. If it is set, the commands are delivered as committed log entries, and the two
/// lowest bits select the shard. Otherwise the commands are sent as requests, and those bits select how the malicious
/// node responds to two-phase commit messages.
const COMMITTED: u8 = 4;
/// A bit in the fuzz input's flags byte. If it is set, writes are sent with async durability.
const ASYNC: u8 = 8;

#[test]
fn requests_and_entries() {
    let on_topics = topics::commands(1).map(|command| {
        Command::Transact(Box::new(Transaction { topic: Some(Box::new(command)), ..Transaction::default() }))
    });
    let mut batches = vec![
        samples::commands(),
        samples::user_commands(),
        samples::leader_commands(),
        on_topics.into(),
        two_phase_commit(),
    ];
    batches.extend(samples::cluster_commands().chunks(6).map(<[Command]>::to_vec));
    let seeds = batches.iter().flat_map(|batch| (0..=ASYNC).map(|flags| with_mode(flags, &encode_batch(batch))));

    Target { name: "cluster_commands", runs: sized(10_000), bytes_max: 2_048, seeds: seeds.collect() }.run(|input| {
        let (flags, batch) = mode(input);
        // All decoding errors share one description, so that the fuzzer keeps hardly any inputs that never reach the
        // nodes.
        let Ok(commands) = decode_batch(&Bytes::copy_from_slice(batch)) else { return "no batch".to_owned() };

        let mut cluster = start();
        if flags & COMMITTED == 0 {
            commands.into_iter().for_each(|command| request(&mut cluster, command, flags));
        } else {
            commit(&mut cluster, ShardId(u64::from(flags % 4 % 3)), &commands);
        }

        // Allow time for an election, for keys to expire, and for abandoned locks to be resolved.
        cluster.tick(40);
        format!("out of service: {:?}", cluster.driver.hooks.quarantined)
    });
}

fn start() -> Cluster {
    let mut cluster = Cluster::start(&EVERYWHERE);
    // Disable lie detection. After a split or a join, valid messages would look like lies according to the bootstrap
    // map.
    cluster.driver.hooks.map = None;

    for node in NODES {
        for peer in NODES.into_iter().filter(|peer| *peer != node) {
            cluster.push_input(node, Input::Contact { peer, level: Some(Level::NEWEST) });
        }
    }
    cluster.tick(40);
    assert!(cluster.driver.nodes.values().all(|node| node.map().members.level == Level::NEWEST));
    cluster
}

/// Sends `command` to a shard's leader, wrapped in the matching kind of request. Does nothing if no request can carry
/// this command.
fn request(cluster: &mut Cluster, command: Command, flags: u8) {
    match command {
        Command::Write(write) => {
            let key = write.key.clone();
            let shard = shard_at(ring::position(key.as_bytes()));
            let durability = (flags & ASYNC != 0).then_some(Durability::Async);
            cluster.ask_leader(shard, Operation::Write { write, durability });
            cluster.ask_leader(shard, Operation::Get { key, consistency: Consistency::Linearizable });
        }
        // The server performs this check when it decodes the request.
        Command::Transact(transaction) if transaction.check().is_ok() => {
            cluster.ask_leader(shard_at(transaction.position()), Operation::Transact(transaction));
        }
        Command::OpenSession(user) => cluster.ask_leader(ShardId(1), Operation::OpenSession(user, None)),
        Command::Cluster(command) => cluster.ask_leader(META_SHARD, Operation::ChangeCluster(command)),
        Command::Step(step) => {
            let shard = step.positions().first().copied().map_or(META_SHARD, shard_at);
            for node in HONEST {
                cluster.send_as_liar(node, LIAR, PeerMessage::Step { shard, number: 1, step: step.clone() });
            }
        }
        _ => {}
    }

    while cluster.driver.round() {
        answer_steps(cluster, flags);
    }
}

/// Makes the malicious node send forged responses to the honest nodes' two-phase commit requests, before the real
/// recipients can respond.
fn answer_steps(cluster: &mut Cluster, flags: u8) {
    for (_, message) in std::mem::take(&mut cluster.driver.hooks.sent) {
        let PeerMessage::Step { number, step, .. } = message else { continue };
        let answer = match flags % 4 {
            0 => continue,
            1 => StepAnswer::Done,
            2 => StepAnswer::Decided(Decision::Forgotten, Vec::new()),
            _ => StepAnswer::Granted(step.transaction().into_iter().flat_map(Transaction::keys).map(grant).collect()),
        };
        for node in HONEST {
            cluster.send_as_liar(node, LIAR, PeerMessage::StepAnswer { number, result: Box::new(Ok(answer.clone())) });
        }
    }
}

/// Makes the malicious node claim leadership in the next term, and commit one log entry per command, followed by an
/// entry that triggers a checkpoint.
fn commit(cluster: &mut Cluster, shard: ShardId, commands: &[Command]) {
    for node in HONEST {
        let (_, _, log_term, last, _) = cluster.true_values(node, shard);
        let term = Term(log_term + 1);
        let entry = |(index, command): (u64, &Command)| LogEntry {
            index: LogIndex(index),
            term,
            kind: EntryKind::Commands,
            context: Bytes::new(),
            data: encode_batch(std::slice::from_ref(command)),
        };
        let entries: Vec<_> = (last + 1..).zip(commands.iter().chain([&Command::Mark])).map(entry).collect();
        let commit = LogIndex(last + entries.len() as u64);

        let append = RaftMessage {
            kind: RaftMessageKind::Append,
            term,
            log_term: Term(log_term),
            index: LogIndex(last),
            entries,
            commit,
            ..heartbeat(cluster, node, shard)
        };
        cluster.push_input(node, from_liar(shard, append));
    }

    let committed = |cluster: &Cluster| cluster.true_values(HONEST[0], shard).4;
    let before = committed(cluster);
    cluster.driver.round();
    assert!(committed(cluster) > before, "the liar's entries are refused, and test nothing");
}

fn shard_at(position: Position) -> ShardId {
    EVERYWHERE.map.shards.iter().find(|row| row.arc.is_some_and(|arc| arc.contains(position))).unwrap().shard
}

fn grant(key: &Key) -> GrantedLock {
    GrantedLock { key: key.clone(), revision: Revision(1), is_written: true, entry: None }
}

/// Returns sample commands for a transaction that has a key in each shard. They include:
///
/// - each step of the transaction's two-phase commit
/// - a write that conflicts with one of its locks
/// - the whole transaction as a single command, with its keys in both forward and reverse order
pub(in crate::fuzz) fn two_phase_commit() -> Vec<Command> {
    let put = |key: &Key| Mutation { key: key.clone(), put: Some((Value::default(), Lifetime::Forever)) };
    let transaction = Transaction { mutations: EVERYWHERE.keys.values().map(put).collect(), ..Transaction::default() };
    let mut reversed = transaction.clone();
    reversed.mutations.reverse();

    let stamp = SessionStamp { session: SessionId(1), sequence: Sequence(1), floor: Sequence(1), user: UserId::NOBODY };
    let owner = TransactionId::of(&transaction, stamp);
    let part = transaction.part(|position| position != owner.primary);
    let key = part.mutations[0].key.clone();
    let granted = grant(&key);
    let lock = granted.id();

    let step = |step| Command::Step(Box::new(step));
    let delete =
        Write { key, action: Action::Delete, condition: Condition::Always, return_previous: false, session: None };
    vec![
        Command::OpenSession(UserId::NOBODY),
        step(Step::Prepare(Prepare { owner, part, read_bytes_max: 100, on_conflict: OnConflict::Refuse })),
        Command::Write(delete.clone()),
        step(Step::Decide(Decide { stamp, transaction: transaction.clone(), bytes: 100, granted: vec![granted] })),
        step(Step::Resolve(Resolve { owner, floor: stamp.floor, reason: AbortReason::Aborted, locks: vec![lock] })),
        step(Step::Finish(vec![(lock, Resolution::Commit)])),
        step(Step::Forget(vec![(owner.primary, lock)])),
        Command::Transact(Box::new(transaction)),
        Command::Transact(Box::new(reversed)),
        Command::Write(delete),
    ]
}
