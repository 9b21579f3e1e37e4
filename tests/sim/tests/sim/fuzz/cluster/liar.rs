//! Generates the lying node's messages. They cover everything that the protocol can express, with numbers that are
//! small, close to the true values, or close to the maximum. Every choice is read from the fuzz input, so an input
//! produces the same messages in every run.

use bytes::Bytes;
use kv_core::{
    checkpoint::job::{FileDescription, Manifest},
    command::{Command, encode_batch},
    configuration::Configuration,
    io::{Consistency, Input},
    log::record::{EntryKind, LogEntry},
    message::{
        MarkDigest, MarkReport, PeerMessage, Ping, Pong, REPORTED_MARKS_MAX, RaftMessage, RaftMessageKind, SlowReason,
        SnapshotMark,
    },
    shard_map::CheckedMap,
    types::{Digest, Epoch, Incarnation, LogIndex, MapVersion, NodeId, ReplicaId, ShardId, Term, Time, UserId},
};

use super::{HONEST, LIAR, NODES, spared::SparedShard, world::Cluster};

/// A fuzz input that is consumed as a script, one byte at a time. It yields zeros once it is exhausted.
pub(super) struct Script<'a>(pub(super) &'a [u8]);

impl Script<'_> {
    pub(super) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        usize::from(self.byte()) % count
    }

    /// Generates a number from the fuzz input. The number is either small, close to `near`, a power of 256, or close to
    /// an integer limit.
    pub(super) fn number(&mut self, near: u64) -> u64 {
        let byte = self.byte();
        let by = u64::from(byte & 7);
        match byte >> 3 {
            0..12 => near.wrapping_add(by),
            12..18 => near.wrapping_sub(by),
            18..22 => by,
            22..25 => u64::MAX - by,
            25..27 => u64::MAX / 2 - 3 + by,
            27..29 => 1 << (8 * by),
            _ => u64::from(u32::MAX) + by,
        }
    }
}

impl Cluster {
    /// Reads the next action from the fuzz script and performs it. The malicious node sends nothing that could harm the
    /// `spared` shard.
    pub(super) fn step(&mut self, script: &mut Script, spared: Option<&SparedShard>) {
        let node = HONEST[script.below(2)];
        let shard = ShardId(script.below(self.map().shards.len()) as u64);
        // A spared shard's leader may be the node that the liar impersonates, so send requests to that node too.
        let asked = if spared.is_some_and(|spared| spared.shard == shard) { &NODES[..] } else { &HONEST[..] };
        let step = script.byte();

        // These lies are sent in addition to the step and read from a copy of the script, so they don't shift the bytes
        // of the scripts in the corpus.
        if step % 8 == 7 {
            let message = ping_or_pong(self.driver.now, &mut Script(script.0));
            self.send_lie(node, LIAR, message, 1, spared);
        }

        // Step kinds that were added later use only a few byte values, so that the scripts in the corpus keep their
        // meaning.
        match step % 20 {
            _ if step >= 250 => self.read_at_lagging_follower(shard, asked, script, spared),
            _ if step >= 248 => self.hold_back(NODES[script.below(3)], NODES[script.below(3)]),
            0 => self.settle(),
            1 => self.tick(1 + script.below(12)),
            2 => {
                let bytes = 64 * script.below(40);
                for node in asked {
                    self.write(*node, shard, bytes);
                }
            }
            3 => drop(self.driver.round()),
            4 | 5 => {
                // Replay an altered copy of a real message as the liar, possibly to a different node.
                let Some((to, message)) = self.driver.hooks.sent.get(script.below(64)).cloned() else { return };
                let to = if script.byte() & 1 == 0 { to } else { node };
                let mut message = message;
                alter(&mut message, script);
                self.send_lie(to, LIAR, message, 1, spared);
            }
            6 => {
                let to = NodeId(script.number(1));
                self.push_input(node, Input::Undelivered { to, shard: (script.byte() & 1 == 0).then_some(shard) });
            }
            7..10 => {
                let consistency = match script.below(8) {
                    0..4 => Consistency::Linearizable,
                    4 | 5 => Consistency::Bounded { age_micros_max: 1_000_000 },
                    6 => Consistency::Bounded { age_micros_max: 1_000 * (1 + u64::from(script.byte())) },
                    _ => Consistency::Stale,
                };
                for node in asked {
                    self.read(*node, shard, consistency);
                }
            }
            _ => {
                let from = if script.byte() < 240 { LIAR } else { NodeId(script.number(1)) };
                let message = self.lie(node, shard, script);
                // A connection identifies its sender. Two nodes that contradict each other at an index that no log has
                // would amount to two liars out of three, and only a checkpoint mark above that index could resolve the
                // dispute.
                let from = if matches!(message, PeerMessage::Marks { .. }) { LIAR } else { from };
                let times = if script.byte() < 250 { 1 } else { 40 };
                self.send_lie(node, from, message, times, spared);
            }
        }
    }

    /// Writes to a shard, and then reads from a follower that doesn't know yet that the write is committed. While the
    /// follower waits for the leader's ReadIndex response, the malicious node may send it a forged message.
    ///
    /// This sequence exposes bugs in which a lagging replica serves reads as if it were up to date, even after being
    /// notified that it lags. A fuzz input could trigger the same actions individually, but rarely does so in this
    /// order.
    fn read_at_lagging_follower(
        &mut self,
        shard: ShardId,
        asked: &[NodeId],
        script: &mut Script,
        spared: Option<&SparedShard>,
    ) {
        let Some(leader) = self.leader(shard, asked) else { return };
        let others: Vec<NodeId> = asked.iter().filter(|node| **node != leader).copied().collect();
        let behind = others[script.below(others.len())];

        self.hold_back(leader, behind);
        self.write(leader, shard, 64);
        self.settle();

        let age_micros_max = 10_000 * (1 + u64::from(script.byte()));
        self.read(behind, shard, Consistency::Bounded { age_micros_max });
        self.driver.round();

        let message = match script.below(4) {
            0 => None,
            1 | 2 => Some(self.probe_answer(behind, shard, script)),
            _ => Some(self.lie(behind, shard, script)),
        };
        if let Some(message) = message {
            self.send_lie(behind, LIAR, message, 1, spared);
        }
        if script.byte() & 1 == 0 {
            self.settle();
        }
    }

    fn send_lie(&mut self, to: NodeId, from: NodeId, message: PeerMessage, times: usize, spared: Option<&SparedShard>) {
        let message = match spared {
            Some(spared) => spared.harmless_part(to, from, message, self),
            None => Some(message),
        };
        if let Some(message) = message {
            for _ in 0..times {
                self.send_as_liar(to, from, message.clone());
            }
        }
    }

    fn lie(&self, node: NodeId, shard: ShardId, script: &mut Script) -> PeerMessage {
        let index = self.true_values(node, shard).3;
        let number = u64::from(script.byte());
        let other = ShardId(script.number(shard.0));
        let asked = if script.byte() < 230 { shard } else { other };

        match script.below(24) {
            0 => PeerMessage::ReadProbe { shard: asked, probe: number, is_watched: number % 2 == 1 },
            1 => self.probe_answer(node, asked, script),
            2 => {
                let (at_least, at_most) = (LogIndex(script.number(0)), LogIndex(script.number(index)));
                PeerMessage::StateAsk { shard: asked, at_least, at_most }
            }
            3 | 4 => {
                let mut message = self.raft_lie(node, shard, script);
                message.kind = RaftMessageKind::Snapshot;
                let manifest = manifest(index, script);
                if script.byte() < 200 {
                    let (index, term) = (manifest.index, manifest.term);
                    message.snapshot =
                        Some(Box::new(SnapshotMark { index, term, configuration: Configuration::default() }));
                }
                let message = (script.byte() < 220).then(|| Box::new(message));
                PeerMessage::SnapshotOffer { shard: asked, stream: number % 4, manifest, message }
            }
            5 => PeerMessage::SnapshotWant {
                shard: asked,
                stream: script.number(node.0 << 32),
                file: script.number(0) as u32,
                offset: script.number(0),
                ahead: number as u32,
            },
            6 | 7 => PeerMessage::SnapshotChunk {
                shard: asked,
                stream: number % 4,
                file: script.number(0) as u32,
                offset: script.number(0),
                bytes: vec![7; script.below(200)].into(),
            },
            8 => PeerMessage::SnapshotEnd {
                shard: asked,
                stream: script.number(node.0 << 32),
                complete: number & 1 == 0,
            },

            9 => PeerMessage::MapAsk { have: MapVersion(script.number(0)) },
            10 => {
                let mut map = self.driver.nodes[&node].map().clone();
                map.version = MapVersion(script.number(map.version.0));
                let row = script.below(map.shards.len());
                match script.below(8) {
                    0 => map.shards[row].epoch = Epoch(script.number(1)),
                    1 => map.shards[row].replicas.rotate_left(1),
                    2 => map.shards[row].shard = other,
                    3 => drop(map.nodes.pop()),
                    4 => map.nodes[0].incarnation = Incarnation(9),
                    5 => map.nodes[0].zone = "z".repeat(4 * usize::from(script.byte())),
                    _ => {}
                }
                // A node trusts any valid map from a replica of the meta shard, but the checks assume the initial layout.
                let known = self.driver.nodes[&node].map();
                if (map.shards != known.shards
                    || map.nodes.len() != known.nodes.len()
                    || map.nodes[0].incarnation != known.nodes[0].incarnation)
                    && CheckedMap::new(map.clone()).is_ok()
                {
                    map.version = MapVersion(u64::MAX);
                }
                PeerMessage::MapTell(map)
            }
            11 => {
                let mut own = self.driver.nodes[&node].map().nodes[2].clone();
                own.node = NodeId(script.number(LIAR.0));
                own.weight = script.number(1) as u32;
                own.zone = "z".repeat(4 * usize::from(script.byte()));
                PeerMessage::DescribeNode(own)
            }

            12..15 => PeerMessage::Marks { shard: asked, report: self.marks_lie(node, shard, script) },
            15 | 16 => self.leadership_ask(node, shard, script),
            17 | 18 => self.leadership_answer(node, shard, script),
            _ => PeerMessage::Raft { shard: asked, message: self.raft_lie(node, shard, script) },
        }
    }

    /// Generates a forged report of checkpoint digests for the malicious node to send. The report refers to both real
    /// and arbitrary log indexes.
    fn marks_lie(&self, node: NodeId, shard: ShardId, script: &mut Script) -> MarkReport {
        let status = self.driver.nodes[&node].shard_status(shard);
        let near = status.as_ref().map_or(0, |status| status.checkpoint.unwrap_or(status.applied).0);
        let digest = status.and_then(|status| status.digest);
        let mark = |script: &mut Script| {
            let index = LogIndex(script.number(near));
            let own = digest.filter(|_| script.byte() < 64);
            MarkDigest { index, digest: own.unwrap_or(Digest(u128::from(script.byte() & 3))) }
        };

        let mut checkpoints: Vec<_> = (0..script.below(REPORTED_MARKS_MAX + 2)).map(|_| mark(script)).collect();
        if script.byte() < 230 {
            checkpoints.sort_by_key(|mark| mark.index);
            checkpoints.dedup_by_key(|mark| mark.index);
        }

        let flags = script.byte();
        MarkReport {
            number: script.number(LIAR.0 << 32),
            checkpoints,
            skipped: LogIndex(script.number(near)),
            wants_mark: flags & 1 == 0,
            wants_answer: flags & 2 == 0,
        }
    }

    fn raft_lie(&self, node: NodeId, shard: ShardId, script: &mut Script) -> RaftMessage {
        let (to, from, term, last, commit) = self.true_values(node, shard);
        let term = script.number(term);
        let mut index = script.number(last);
        let log_term = script.number(term);

        let first = index;
        let count = if script.byte() < 128 { 0 } else { script.below(4) };
        let entries = (0..count)
            .map(|_| {
                index = if script.byte() < 200 { index.wrapping_add(1) } else { script.number(index) };
                LogEntry {
                    index: LogIndex(index),
                    term: Term(if script.byte() < 200 { term } else { script.number(term) }),
                    kind: [
                        EntryKind::Commands,
                        EntryKind::Commands,
                        EntryKind::Configuration,
                        EntryKind::ConfigurationV2,
                    ][script.below(4)],
                    context: Bytes::new(),
                    data: match script.below(4) {
                        0 => Bytes::new(),
                        1 => encode_batch(&[Command::OpenSession(UserId::NOBODY)]),
                        2 => encode_batch(&vec![Command::OpenSession(UserId::NOBODY); usize::from(script.byte())]),
                        _ => Bytes::copy_from_slice(&[script.byte(), script.byte()]),
                    },
                }
            })
            .collect();

        RaftMessage {
            kind: KINDS[script.below(KINDS.len())],
            to: if script.byte() < 240 { to } else { ReplicaId(script.number(to.0)) },
            from: if script.byte() < 240 { from } else { ReplicaId(script.number(from.0)) },
            term: Term(term),
            log_term: Term(log_term),
            index: LogIndex(first),
            entries,
            commit: LogIndex(script.number(commit)),
            commit_term: Term(script.number(term)),
            snapshot: None,
            request_snapshot: LogIndex(if script.byte() < 240 { 0 } else { script.number(0) }),
            reject: script.byte() & 1 == 0,
            reject_hint: LogIndex(script.number(last)),
            context: [Bytes::new(), Bytes::from_static(b"CampaignTransfer"), Bytes::from_static(&[9; 16])]
                [script.below(3)]
            .clone(),
            priority: script.number(0) as i64,
            follows_large_append: false,
        }
    }
}

const KINDS: [RaftMessageKind; 13] = [
    RaftMessageKind::Append,
    RaftMessageKind::Append,
    RaftMessageKind::Append,
    RaftMessageKind::AppendResponse,
    RaftMessageKind::AppendResponse,
    RaftMessageKind::RequestVote,
    RaftMessageKind::RequestVoteResponse,
    RaftMessageKind::RequestPreVote,
    RaftMessageKind::RequestPreVoteResponse,
    RaftMessageKind::Snapshot,
    RaftMessageKind::Heartbeat,
    RaftMessageKind::HeartbeatResponse,
    RaftMessageKind::TimeoutNow,
];

/// Generates a ping with arbitrary health flags, or a response to a ping that was never sent. The timestamp may be in
/// the future.
fn ping_or_pong(now: Time, script: &mut Script) -> PeerMessage {
    let flags = script.byte();
    let sent = Time(script.number(now.0));
    if flags & 1 == 0 {
        return PeerMessage::Pong(Pong { sent, sync_micros: script.number(0) });
    }

    let slow_reason = [None, Some(SlowReason::Disk), Some(SlowReason::Delay)][script.below(3)];
    PeerMessage::Ping(Ping {
        sent,
        slow_reason,
        is_ineligible: flags & 2 == 0,
        timer_bytes: if flags & 4 == 0 { sent.0 } else { u64::MAX },
        has_healthy_partners: flags & 8 == 0,
        takes_entries: flags & 16 == 0,
    })
}

fn manifest(index: u64, script: &mut Script) -> Manifest {
    let files = (0..script.below(4) * if script.byte() < 250 { 1 } else { 30 })
        .map(|number| FileDescription {
            name: ["base-3", "delta-7", "../../etc", "DELTA"][script.below(4)].to_owned(),
            bytes: script.number(100),
            hash: number as u128,
        })
        .collect();
    Manifest {
        files,
        index: LogIndex(script.number(index)),
        term: Term(script.number(2)),
        digest: Digest(u128::from(script.byte())),
    }
}

/// Changes one field of a real Raft message, as directed by the script. Other messages are left unchanged.
pub(super) fn alter(message: &mut PeerMessage, script: &mut Script) {
    let PeerMessage::Raft { shard, message } = message else { return };
    match script.below(14) {
        0 => shard.0 = script.number(shard.0),
        1 => message.to.0 = script.number(message.to.0),
        2 => message.from.0 = script.number(message.from.0),
        3 => message.term.0 = script.number(message.term.0),
        4 => message.log_term.0 = script.number(message.log_term.0),
        5 => message.index.0 = script.number(message.index.0),
        6 => message.commit.0 = script.number(message.commit.0),
        7 => message.reject = !message.reject,
        8 => message.kind = KINDS[script.below(KINDS.len())],
        9 => message.entries.reverse(),
        10 => drop(message.entries.pop()),
        11 => {
            let entry = message.entries.first().cloned();
            message.entries.extend(entry);
        }
        12 => {
            if let Some(entry) = message.entries.last_mut() {
                entry.data = Bytes::from_static(&[1, 0x80]);
            }
        }
        _ => message.reject_hint.0 = script.number(message.reject_hint.0),
    }
}
