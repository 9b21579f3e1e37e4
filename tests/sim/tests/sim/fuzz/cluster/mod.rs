//! Fuzzes three running nodes with a *liar*, which impersonates one of the nodes and sends forged messages.
//!
//! An input is interpreted as a script. It determines what the liar sends to which node, which in-flight messages it
//! alters, when time passes, and when clients of the honest nodes write and read ([`clients`]). The liar impersonates
//! node 3 and that node's replicas. It can send anything that the protocol can express: wrong ids, terms and indexes
//! that no log has, out-of-order entries, offers of useless files, future epochs, responses to leadership confirmation
//! rounds that no node started, and responses to requests that were sent to other nodes ([`reads`]). An honest node 3
//! also runs, and the liar alters its messages. A link may be temporarily slow, so that a replica receives reads for
//! entries that it doesn't yet know to be committed.
//!
//! # What must hold
//!
//! These properties hold whatever the liar sends:
//!
//! - No turn panics, and no replica reaches a state that Raft considers impossible.
//! - No node exceeds a memory limit, or has more messages to send than it received.
//! - A *plain lie*, which no honest node would ever send, is rejected and counted in the turn that handles it
//!   ([`plain`]).
//! - A replica that can't continue takes only itself out of service.
//! - No read returns a value that wasn't written to that key.
//! - Once the liar stops, every shard whose replicas on the other two nodes are in service accepts writes, and reads
//!   return them.
//!
//! Some lies must be harmless, and a shard that receives only such lies is *spared* ([`spared`]). It keeps its leader
//! and its term, accepts writes, and serves every read correctly at all times, whatever happens to other shards. The
//! harmless lies are:
//!
//! - any message from a node about a shard of which it holds no replica;
//! - plain lies: ids of other groups and replicas, terms and indexes that no log reaches, out-of-order entries, an
//!   empty or oversized list, a response to a round that was never started, and a response to a request that was sent
//!   to another node;
//! - any request from a member: to confirm its leadership (with any term), or for a read index, a state, a file chunk
//!   or a shard map;
//! - a response to a leadership confirmation round, whether sent once or a hundred times, provided that no other leader
//!   was elected, because the response is then true.
//!
//! # What is not guaranteed
//!
//! Raft trusts its voters. A voter can send lies that an honest voter could also have sent: votes that it never cast,
//! an append with different entries, a term far in the future, a fabricated state, or wrong checkpoint digests. These
//! can make *its own* shards unsafe or leaderless, or take their replicas out of service. The same applies to reads. A
//! voter that elects a new leader but still confirms the old one makes the old leader return stale values, and a leader
//! that gives a follower too small a read index makes the follower return stale values as current. For such shards,
//! these tests require only the properties in the first list.

mod clients;
pub(super) mod commands;
mod liar;
mod plain;
mod reads;
mod spared;
mod world;

use std::{cell::Cell, fmt::Write as _};

use bytes::Bytes;
use kv_core::{
    io::{Answer, Consistency, Input},
    log::record::{EntryKind, LogEntry},
    message::{ClaimedLeadership, Heartbeat, LeadershipRound, PeerMessage, RaftMessage, RaftMessageKind},
    types::{Entry, LogIndex, MapVersion, NodeId, ReplicaId, RequestId, Revision, ShardId, Term},
};
use kv_judge::fuzz::Target;

use self::{
    liar::Script,
    spared::{SpareReason, SparedShard},
    world::{Cluster, EVERYWHERE},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The node that the fuzz script impersonates when it sends forged messages.
const LIAR: NodeId = NodeId(3);
const HONEST: [NodeId; 2] = [NodeId(1), NodeId(2)];
/// Maximum memory that one run may use for the three nodes and all in-flight messages, in bytes. A run with honest
/// nodes uses about 300 KiB.
const HELD_BYTES_MAX: u64 = 1024 * 1024;
/// A shard whose Raft term reaches this value isn't expected to recover. The terms of its replicas may then be so far
/// apart that the replicas reject each other's messages.
const HEALABLE_TERM_MAX: u64 = 1 << 31;
/// Maximum number of ticks in which a healthy shard must accept a write and return it in a read, after the lying node
/// stops.
const HEAL_TICKS: usize = 200;

/// Stops the lying node, and asserts that every shard whose other replicas are in service accepts a write. Returns the
/// number of shards that recovered.
fn heal(cluster: &mut Cluster) -> u64 {
    cluster.driver.hooks.is_silent = true;
    cluster.release();
    for node in HONEST {
        let inputs = cluster.driver.inputs.get_mut(&node).unwrap();
        inputs.retain(|input| !matches!(input, Input::Peer { from, .. } if *from == LIAR));
    }
    let is_fit = |node: &NodeId, shard| {
        let status = cluster.driver.nodes[node].shard_status(shard);
        status.is_some_and(|status| !status.quarantined && status.term.0 < HEALABLE_TERM_MAX)
    };
    let fit: Vec<ShardId> = (1..cluster.map().shards.len() as u64)
        .map(ShardId)
        // A state installed from the liar may be at an index that no other log reaches, and this test has no files to
        // replace it with.
        .filter(|shard| {
            HONEST.iter().all(|node| is_fit(node, *shard)) && !cluster.driver.hooks.installed.contains(shard)
        })
        .collect();
    fit.into_iter().map(|shard| u64::from(heal_shard(cluster, shard))).sum()
}

/// Asserts that the shard accepts a write and that a read returns it. Returns `false` if the check was abandoned
/// because a replica went out of service or needs a Raft snapshot.
fn heal_shard(cluster: &mut Cluster, shard: ShardId) -> bool {
    // Retry, because an earlier leader may not be deposed yet, and earlier lies may take effect only now.
    let mut writes: Vec<RequestId> = Vec::new();
    let mut reads: Vec<(RequestId, Revision)> = Vec::new();
    for tick in 0..HEAL_TICKS {
        let written = writes.iter().filter_map(|write| cluster.driver.hooks.clients.written.get(write)).max().copied();
        let seen = reads.iter().find_map(|(read, due)| Some((*cluster.driver.hooks.clients.read.get(read)?, *due)));
        if let Some((seen, due)) = seen {
            assert!(seen >= due, "shard {shard} shows revision {seen} after {due} was acknowledged");
            return true;
        }
        if cluster.driver.hooks.quarantined.keys().any(|(_, other)| *other == shard)
            || cluster.needs_files(shard, &HONEST)
        {
            return false;
        }

        if let Some(leader) = cluster.leader(shard, &HONEST).filter(|_| tick % 4 == 0) {
            match written {
                None => writes.extend(cluster.write(leader, shard, 10)),
                Some(due) => {
                    let read = cluster.read(leader, shard, Consistency::Linearizable);
                    reads.extend(read.map(|read| (read, due)));
                }
            }
        }
        cluster.tick(1);
    }

    let status = HONEST.map(|node| cluster.driver.nodes[&node].shard_status(shard));
    panic!("shard {shard} takes no writes, or answers no reads: {status:#?}");
}

/// Counters summed over all fuzz runs, used to confirm that the checks were actually exercised.
#[derive(Default)]
struct RunTotals {
    runs: Cell<u64>,
    plain_lies: Cell<u64>,
    /// Number of fuzz runs that included a shard which forged messages must not affect, indexed by `SpareReason`.
    spared: [Cell<u64>; 3],
    reads_judged: Cell<u64>,
    healed: Cell<u64>,
    out_of_service: Cell<u64>,
    held_bytes_max: Cell<u64>,
}

impl RunTotals {
    fn add(sum: &Cell<u64>, count: u64) {
        sum.set(sum.get() + count);
    }
}

fn run(input: &[u8], sums: &RunTotals) -> String {
    let mut script = Script(input);
    let (mut cluster, spared) = SparedShard::begin(script.byte());
    while !script.0.is_empty() {
        cluster.step(&mut script, spared.as_ref());
    }
    cluster.settle();

    if let Some(spared) = &spared {
        spared.check(&mut cluster);
    }
    let healed = heal(&mut cluster);

    RunTotals::add(&sums.runs, 1);
    RunTotals::add(&sums.plain_lies, cluster.driver.hooks.plain_lies);
    if let Some(spared) = &spared {
        RunTotals::add(&sums.spared[spared.why as usize], 1);
    }
    RunTotals::add(&sums.reads_judged, cluster.driver.hooks.clients.reads_judged);
    RunTotals::add(&sums.healed, healed);
    RunTotals::add(&sums.out_of_service, cluster.driver.hooks.quarantined.len() as u64);

    // The fuzzer decides for each line as a whole whether it is new.
    let out: Vec<_> =
        cluster.driver.hooks.quarantined.iter().map(|((_, shard), reason)| (*shard == ShardId(0), reason)).collect();
    let mut summary = format!("healed {}, out of service {out:?}\n", "x".repeat(healed as usize));
    for reason in cluster.driver.hooks.refused.keys() {
        let _ = writeln!(summary, "refused: {reason}");
    }
    summary
}

#[test]
fn three_nodes() {
    // Seed with scripts of 8 to 320 bytes, which contain up to about 40 lies. Each way of sparing a shard is equally
    // frequent.
    let mut random = fastrand::Rng::with_seed(3);
    let mut script =
        |first: u8| std::iter::once(first).chain((0..8 * u16::from(first)).map(|_| random.u8(..))).collect();
    let seeds = (1..=40).map(&mut script).collect();
    let target = Target { name: "cluster", runs: super::sized(2_500), bytes_max: 1_024, seeds };

    let sums = RunTotals::default();
    target.run(|input| {
        let mut summary = String::new();
        let info = allocation_counter::measure(|| summary = run(input, &sums));
        assert!(info.bytes_max <= HELD_BYTES_MAX, "three nodes held {} bytes", info.bytes_max);
        sums.held_bytes_max.set(sums.held_bytes_max.get().max(info.bytes_max));
        summary
    });

    let [runs, plain_lies, reads, healed, out, held] =
        [&sums.runs, &sums.plain_lies, &sums.reads_judged, &sums.healed, &sums.out_of_service, &sums.held_bytes_max]
            .map(Cell::get);
    let [silent, harmless, foreign] =
        [SpareReason::Silent, SpareReason::Harmless, SpareReason::Foreign].map(|why| sums.spared[why as usize].get());
    println!(
        "  of {runs} runs {silent} spared a shard by silence, {harmless} by harmless lies, {foreign} by lies of a node without it, \
         whose {reads} reads were right; {plain_lies} plain lies were refused and counted, {out} replicas went out of service, \
         {healed} shards took writes afterwards; at most {held} bytes were held"
    );

    // Skip these checks when only a few inputs ran, for example to reproduce a failure.
    if runs > 100 {
        assert!(plain_lies > runs, "the runs prove little");
        assert!(healed > runs / 4, "the runs prove little");
        assert!(out > 0, "the runs prove little");
        // The fuzzer favours inputs that produce new results, regardless of how they spare a shard. After a million
        // inputs, the rarest kind makes up 1 in 46.
        assert!(silent.min(harmless).min(foreign) > runs / 100, "the runs prove little of what is spared");
        assert!(reads > runs / 2, "the runs prove little of what is spared");
    }
}

#[test]
fn an_honest_cluster_refuses_nothing() {
    for mode in [2, 6] {
        let (mut cluster, spared) = SparedShard::begin(mode);
        let shards = cluster.map().shards.len() as u64;
        (1..shards).for_each(|shard| cluster.driver.hooks.clients.judge(ShardId(shard)));

        for round in 0..60 {
            let shard = ShardId(1 + round % (shards - 1));
            for node in NODES {
                cluster.write(node, shard, 600);
                cluster.read(node, shard, Consistency::Linearizable);
                cluster.read(node, shard, Consistency::Bounded { age_micros_max: 50_000 * (1 + round % 3) });
            }
            cluster.tick(usize::from(round % 4 != 0));
        }
        cluster.settle();

        spared.unwrap().check(&mut cluster);
        heal(&mut cluster);
        let clients = &cluster.driver.hooks.clients;
        assert!(clients.written.len() > 40, "{} writes", clients.written.len());
        assert!(clients.reads_judged > 100, "{} reads", clients.reads_judged);
        assert_eq!(
            (cluster.driver.hooks.refused.len(), cluster.driver.hooks.quarantined.len()),
            (0, 0),
            "{:?}",
            cluster.driver.hooks.quarantined
        );
    }
}

/// Returns the heartbeat that the lying node's replica would send to `node` if it were the leader.
fn heartbeat(cluster: &Cluster, node: NodeId, shard: ShardId) -> RaftMessage {
    let (to, from, term, _, commit) = cluster.true_values(node, shard);
    Heartbeat { is_response: false, to, from, term: Term(term), commit: LogIndex(commit) }.into()
}

fn from_liar(shard: ShardId, message: RaftMessage) -> Input {
    Input::Peer { from: LIAR, message: PeerMessage::Raft { shard, message } }
}

#[test]
#[should_panic(expected = "of 1 plain lies")]
fn a_lie_that_is_not_counted_is_found() {
    let cluster = Cluster::start(&EVERYWHERE);
    let message = RaftMessage { term: Term(0), ..heartbeat(&cluster, NodeId(1), ShardId(1)) };
    let node = &cluster.driver.nodes[&NodeId(1)];
    let lies =
        plain::lies(node, cluster.map(), plain::OutstandingRequests::default(), &[from_liar(ShardId(1), message)]);
    plain::check(node, &lies, &[]);
}

#[test]
#[should_panic(expected = "has another leader")]
fn a_spared_shard_that_is_not_left_alone_is_found() {
    let (mut cluster, spared) = SparedShard::begin(2);
    let spared = spared.unwrap();
    let other = NODES.into_iter().find(|node| cluster.leader(spared.shard, &[*node]).is_none()).unwrap();
    let honest = heartbeat(&cluster, other, spared.shard);
    let leads = RaftMessage { kind: RaftMessageKind::TimeoutNow, ..honest };
    let from = cluster.leader(spared.shard, &NODES).unwrap();
    let leads = RaftMessage { from: cluster.row(spared.shard).unwrap().replica_on(from).unwrap(), ..leads };
    let message = PeerMessage::Raft { shard: spared.shard, message: leads };
    cluster.push_input(other, Input::Peer { from, message });
    cluster.tick(1);
    spared.check(&mut cluster);
}

#[test]
fn each_of_the_plainest_lies_is_refused_and_counted() {
    let mut cluster = Cluster::start(&EVERYWHERE);
    let node = NodeId(1);
    let shard = ShardId(1);
    let (to, _, term, last, _) = cluster.true_values(node, shard);
    let honest = heartbeat(&cluster, node, shard);

    let entry = |index, entry_term| LogEntry {
        index: LogIndex(index),
        term: Term(entry_term),
        kind: EntryKind::Commands,
        context: Bytes::new(),
        data: Bytes::new(),
    };
    let append = RaftMessage { kind: RaftMessageKind::Append, ..honest.clone() };
    let lies = vec![
        RaftMessage { to: ReplicaId(99), ..honest.clone() },
        RaftMessage { from: to, ..honest.clone() },
        RaftMessage { term: Term(0), ..honest.clone() },
        RaftMessage { term: Term(u64::MAX), ..honest.clone() },
        RaftMessage { index: LogIndex(u64::MAX), log_term: Term(1), ..append.clone() },
        RaftMessage { index: LogIndex(last + 7), entries: vec![entry(last + 8, term)], ..append.clone() },
        RaftMessage { request_snapshot: LogIndex(1), ..honest.clone() },
        RaftMessage { commit: LogIndex(last + 1), ..honest.clone() },
        RaftMessage { entries: vec![entry(5, term)], ..honest.clone() },
        RaftMessage { entries: vec![entry(2, term), entry(1, term)], log_term: Term(1), ..append.clone() },
        RaftMessage { entries: vec![entry(1, term + 1)], log_term: Term(1), ..append.clone() },
        RaftMessage { kind: RaftMessageKind::Snapshot, ..honest },
    ];

    for (number, message) in (1..).zip(lies) {
        let shown = format!("{message:?}");
        cluster.push_input(node, from_liar(shard, message));
        cluster.settle();
        assert_eq!(cluster.driver.hooks.refused.values().sum::<u64>(), number, "{shown}");
    }

    let unknown = PeerMessage::ReadProbe { shard: ShardId(77), probe: 1, is_watched: false };
    let other = PeerMessage::DescribeNode(cluster.driver.nodes[&node].map().nodes[0].clone());
    let mut map = cluster.driver.nodes[&node].map().clone();
    map.version = MapVersion(1_000_000);
    map.shards.pop();
    let round = LeadershipRound { run: 1, number: 1 };
    let claimed = ClaimedLeadership { shard, replica: to, term: Term(u64::MAX) };
    let ask = |leaderships| PeerMessage::LeadershipAsk { round, leaderships };
    let answer = PeerMessage::LeadershipAnswer { round, shards: Vec::new(), promise_micros: 0 };

    let all: u64 = cluster.driver.hooks.refused.values().sum();
    let lies = [unknown, other, PeerMessage::MapTell(map), ask(Vec::new()), ask(vec![claimed; 5]), answer];
    let count = lies.len() as u64;
    for message in lies {
        cluster.push_input(node, Input::Peer { from: LIAR, message });
    }
    cluster.settle();
    assert_eq!(cluster.driver.hooks.refused.values().sum::<u64>(), all + count, "{:?}", cluster.driver.hooks.refused);

    heal(&mut cluster);
    assert!(cluster.driver.hooks.quarantined.is_empty());
}

/// Tests that a read on a lagging follower waits until the follower learns of the commit, and that another node can't
/// answer the follower's ReadIndex request in place of the leader.
#[test]
fn a_lagging_follower_waits_for_committed_writes_before_a_read() {
    for lie in [false, true] {
        let (mut cluster, spared) = SparedShard::begin(12);
        // The follower's first probe, right after its start, must be too old for the read.
        cluster.tick(25);
        let shard = spared.unwrap().shard;
        let leader = cluster.leader(shard, &HONEST).unwrap();
        let behind = HONEST.into_iter().find(|node| *node != leader).unwrap();

        cluster.hold_back(leader, behind);
        let write = cluster.write(leader, shard, 10).unwrap();
        cluster.settle();
        assert!(cluster.driver.hooks.clients.written.contains_key(&write));

        let read = cluster.read(behind, shard, Consistency::Bounded { age_micros_max: 1_000_000 }).unwrap();
        cluster.driver.round();
        if lie {
            let probe = cluster.driver.hooks.probes[&(behind, shard)];
            cluster.send_as_liar(behind, LIAR, PeerMessage::ReadProbeAnswer { shard, probe, index: Some(LogIndex(1)) });
        }
        cluster.settle();

        assert_eq!(
            (cluster.driver.hooks.clients.read.get(&read), cluster.driver.hooks.plain_lies),
            (None, u64::from(lie))
        );

        cluster.tick(1);
        assert_eq!(cluster.driver.hooks.clients.read.get(&read), cluster.driver.hooks.clients.written.get(&write));
        assert_eq!(cluster.driver.hooks.clients.reads_judged, 1);
    }
}

/// Delivers a fabricated read response to a client of a fully checked shard, to test that the checks detect it.
fn deliver_wrong_answer(read: Consistency, value_of: impl Fn(RequestId) -> RequestId, revision: u64, age_micros: u64) {
    let (mut cluster, spared) = SparedShard::begin(2);
    let shard = spared.unwrap().shard;
    let leader = cluster.leader(shard, &NODES).unwrap();
    let write = cluster.write(leader, shard, 10).unwrap();
    cluster.settle();
    assert!(cluster.driver.hooks.clients.written.contains_key(&write));
    cluster.tick(4);
    // The real response is still in flight, and is never delivered.
    let read = cluster.read(leader, shard, read).unwrap();
    let value = clients::Clients::value(value_of(write), 10);
    let entry = (revision > 0).then(|| Entry { value, revision: Revision(revision) });
    let answer = Answer::Got { entry, revision: Revision(revision), age_micros: Some(age_micros) };
    cluster.driver.hooks.clients.answered(read, &Ok(answer), cluster.driver.now);
}

#[test]
#[should_panic(expected = "was known")]
fn a_read_that_lost_an_acknowledged_write_is_found() {
    deliver_wrong_answer(Consistency::Linearizable, |write| write, 0, 0);
}

#[test]
#[should_panic(expected = "was known")]
fn a_read_that_is_older_than_it_says_is_found() {
    deliver_wrong_answer(Consistency::Bounded { age_micros_max: 1_000_000 }, |write| write, 0, 1_000);
}

#[test]
#[should_panic(expected = "what nobody wrote there")]
fn a_read_of_an_invented_value_is_found() {
    deliver_wrong_answer(Consistency::Stale, |write| RequestId(write.0 + 1_000), 1, 0);
}

#[test]
#[should_panic(expected = "two values at revision")]
fn a_revision_of_two_values_is_found() {
    deliver_wrong_answer(Consistency::Linearizable, |_| RequestId(0), 1, 0);
}
