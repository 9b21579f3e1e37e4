//! Encodes and decodes the messages that nodes send to each other.

use bytes::Bytes;
use kv_core::{
    bootstrap::BootstrapMessage,
    checkpoint::job::{FileDescription, MANIFEST_FILES_MAX, Manifest},
    cluster_settings::ClusterSettings,
    codec::{CodecError, Reader},
    command::{
        ClusterCommand,
        two_phase::{Step, decode_step_result, encode_step_result},
    },
    error::Error,
    message::{
        CHUNK_BYTES_MAX, ClaimedLeadership, CutMessage, LEADERSHIPS_MAX, LeadershipRound, MarkDigest, MarkReport,
        PeerMessage, Ping, Pong, REPORTED_MARKS_MAX, SlowReason, TimeReport,
    },
    planner::{DiskUsage, ShardSize},
    shard_map::MapChanges,
    types::{Digest, LogIndex, LogTime, MapVersion, NodeId, ReplicaId, ShardId, Term, Time},
    users::Users,
};
use kv_proto::{
    convert::{
        arc_from_wire, arc_to_wire, checked_map_from_wire, checked_node_from_wire, id_from_wire, id_to_wire,
        map_changes_to_wire, map_to_wire, node_to_wire,
    },
    frame::MESSAGES_MAX,
    v1::{self, peer_message::Body},
};

use super::{
    heartbeats::{HeartbeatRow, heartbeats_from_wire},
    raft::{configuration_from_wire, configuration_to_wire, raft_from_wire, raft_to_wire},
};

/// Maximum length of a checkpoint file name in a manifest, in bytes. Longer names are rejected.
const NAME_BYTES_MAX: usize = 255;

/// A decoded message from another node.
#[derive(Debug)]
pub(crate) enum FromPeer {
    /// A message to be handled by the node's core.
    Node(PeerMessage),
    /// A message of the cluster bootstrap protocol.
    Bootstrap(BootstrapMessage),
}

/// Encodes a peer message from the core into its wire format.
pub(crate) fn message_to_wire(message: PeerMessage) -> v1::PeerMessage {
    let shard = message.shard().map_or(0, |shard| shard.0);
    let mut cut_keys = None;
    let body = match message {
        PeerMessage::Raft { message, .. } => Body::Raft(raft_to_wire(message)),

        PeerMessage::ReadProbe { probe, is_watched, .. } => {
            Body::ReadProbe(v1::ReadProbe { number: probe, is_watched })
        }
        PeerMessage::ReadProbeAnswer { probe, index, .. } => {
            Body::ReadProbeAnswer(v1::ReadProbeAnswer { number: probe, index: index.map(|index| index.0) })
        }
        PeerMessage::LeadershipAsk { round, leaderships } => Body::LeadershipAsk(v1::LeadershipAsk {
            run: round.run,
            number: round.number,
            shards: leaderships.iter().map(|claimed| claimed.shard.0).collect(),
            replicas: leaderships.iter().map(|claimed| claimed.replica.0).collect(),
            terms: leaderships.iter().map(|claimed| claimed.term.0).collect(),
        }),
        PeerMessage::LeadershipAnswer { round, shards, promise_micros } => {
            Body::LeadershipAnswer(v1::LeadershipAnswer {
                run: round.run,
                number: round.number,
                shards: shards.iter().map(|shard| shard.0).collect(),
                promise_micros,
            })
        }

        PeerMessage::StateAsk { at_least, at_most, .. } => {
            Body::StateAsk(v1::StateAsk { at_least: at_least.0, at_most: at_most.0 })
        }
        PeerMessage::SnapshotOffer { stream, manifest, message, .. } => {
            Body::SnapshotOffer(Box::new(v1::SnapshotOffer {
                stream,
                manifest: Some(manifest_to_wire(manifest)),
                message: message.map(|message| raft_to_wire(*message)),
            }))
        }
        PeerMessage::SnapshotWant { stream, file, offset, ahead, .. } => {
            Body::SnapshotWant(v1::SnapshotWant { stream, file, offset, ahead })
        }
        PeerMessage::SnapshotChunk { stream, file, offset, bytes, .. } => {
            Body::SnapshotChunk(v1::SnapshotChunk { stream, file, offset, data: bytes })
        }
        PeerMessage::SnapshotEnd { stream, complete, .. } => Body::SnapshotEnd(v1::SnapshotEnd { stream, complete }),
        PeerMessage::Marks { report, .. } => Body::Marks(marks_to_wire(report)),

        PeerMessage::MapAsk { have } => Body::MapAsk(v1::MapAsk { map_version: have.0 }),
        PeerMessage::MapTell(map) => Body::MapTell(map_to_wire(&map)),
        PeerMessage::MapChanges(changes) => Body::MapTell(map_changes_to_wire(&changes)),
        PeerMessage::DescribeNode(node) => Body::DescribeNode(node_to_wire(&node)),
        PeerMessage::CreateReplica { replica, configuration, .. } => Body::CreateReplica(v1::CreateReplica {
            replica: replica.0,
            configuration: Some(configuration_to_wire(&configuration)),
        }),

        PeerMessage::Time { report: TimeReport { time, applied, wants_answer }, .. } => {
            Body::Time(v1::TimeReport { micros: time.0, applied: applied.0, wants_answer })
        }
        PeerMessage::UsersVersion(version) => Body::UsersVersion(version),
        PeerMessage::Settings(settings) => Body::Settings(settings.encode().into()),
        PeerMessage::Ping(Ping {
            sent,
            slow_reason,
            is_ineligible: is_unfit,
            timer_bytes,
            has_healthy_partners,
            takes_entries,
        }) => Body::Ping(v1::Ping {
            sent_micros: sent.0,
            verdict: slow_reason_to_wire(slow_reason).into(),
            is_unfit,
            timer_bytes: Some(timer_bytes),
            has_healthy_partners,
            takes_entries,
        }),
        PeerMessage::Pong(Pong { sent, sync_micros }) => Body::Pong(v1::Pong { sent_micros: sent.0, sync_micros }),
        PeerMessage::UsersTell { users, is_current } => {
            Body::UsersTell(v1::UsersTell { users: users.encode().into(), is_current })
        }

        PeerMessage::Step { number, step, .. } => {
            let mut data = Vec::with_capacity(step.estimated_bytes());
            step.encode(&mut data);
            Body::Step(v1::Step { number, data: data.into() })
        }
        PeerMessage::StepAnswer { number, result } => {
            Body::StepAnswer(v1::Step { number, data: encode_step_result(&result) })
        }
        PeerMessage::Cut(message) => {
            cut_keys = message.encode_keys();
            Body::Cut(message.encode())
        }

        PeerMessage::DiskUsage(usage) => Body::DiskUsage(usage_to_wire(usage)),
        PeerMessage::PrepareProgress { index, .. } => Body::SplitCopy(index.0),
        PeerMessage::Unheard { nodes } => {
            Body::Unheard(v1::Unheard { nodes: nodes.into_iter().map(|node| node.0).collect() })
        }
        PeerMessage::ClusterTell(command) => {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            Body::ClusterTell(bytes.into())
        }
    };
    v1::PeerMessage { shard, body: Some(body), cut_keys }
}

/// Encodes a bootstrap protocol message into its wire format.
pub(crate) fn bootstrap_to_wire(message: &BootstrapMessage) -> v1::PeerMessage {
    v1::PeerMessage { shard: 0, body: Some(Body::Founding(message.encode())), cut_keys: None }
}

/// Returns the number of messages in a batch, counting each coalesced heartbeat separately. The result is capped at
/// `MESSAGES_MAX`, which a valid batch never exceeds.
pub(crate) fn message_count(batch: &v1::PeerBatch) -> usize {
    let count: usize = batch.messages.iter().map(|message| HeartbeatRow::count(message).unwrap_or(1)).sum();
    count.min(MESSAGES_MAX)
}

/// Decodes a batch of peer messages and passes each result to `take`, in order. Coalesced heartbeats are expanded into
/// separate messages. A batch may contain at most [`MESSAGES_MAX`] such heartbeats.
pub(crate) fn batch_from_wire(batch: v1::PeerBatch, mut take: impl FnMut(Result<FromPeer, Error>)) {
    let mut rows_left = MESSAGES_MAX;
    for message in batch.messages {
        match message.body {
            Some(Body::Heartbeats(rows)) => match heartbeats_from_wire(rows, rows_left) {
                Ok(heartbeats) => {
                    rows_left -= heartbeats.len();
                    heartbeats.for_each(|heartbeat| take(Ok(FromPeer::Node(heartbeat))));
                }
                Err(error) => take(Err(error)),
            },
            _ => take(message_from_wire(message)),
        }
    }
}

/// Decodes a single peer message. Fails for coalesced heartbeats, which expand to several messages.
fn message_from_wire(message: v1::PeerMessage) -> Result<FromPeer, Error> {
    let shard = ShardId(message.shard);
    let message = match message.body.ok_or_else(|| Error::invalid("a message of an unknown kind"))? {
        Body::Raft(message) => PeerMessage::Raft { shard, message: raft_from_wire(message)? },

        Body::ReadProbe(probe) => PeerMessage::ReadProbe { shard, probe: probe.number, is_watched: probe.is_watched },
        Body::ReadProbeAnswer(answer) => {
            PeerMessage::ReadProbeAnswer { shard, probe: answer.number, index: answer.index.map(LogIndex) }
        }
        Body::LeadershipAsk(ask) => leadership_ask_from_wire(ask)?,
        Body::LeadershipAnswer(answer) => {
            if answer.shards.len() > LEADERSHIPS_MAX {
                return Err(Error::invalid(format!("an answer about {} shards", answer.shards.len())));
            }
            let round = LeadershipRound { run: answer.run, number: answer.number };
            let shards = answer.shards.into_iter().map(ShardId).collect();
            PeerMessage::LeadershipAnswer { round, shards, promise_micros: answer.promise_micros }
        }

        Body::StateAsk(ask) => {
            PeerMessage::StateAsk { shard, at_least: LogIndex(ask.at_least), at_most: LogIndex(ask.at_most) }
        }
        Body::SnapshotOffer(offer) => PeerMessage::SnapshotOffer {
            shard,
            stream: offer.stream,
            manifest: manifest_from_wire(
                offer.manifest.ok_or_else(|| Error::invalid("an offer of a snapshot without a manifest"))?,
            )?,
            message: offer.message.map(|message| raft_from_wire(message).map(Box::new)).transpose()?,
        },
        Body::SnapshotWant(want) => PeerMessage::SnapshotWant {
            shard,
            stream: want.stream,
            file: want.file,
            offset: want.offset,
            ahead: want.ahead,
        },
        Body::SnapshotChunk(chunk) => {
            if chunk.data.len() > CHUNK_BYTES_MAX {
                return Err(Error::invalid(format!("a piece of {} bytes of a file", chunk.data.len())));
            }
            PeerMessage::SnapshotChunk {
                shard,
                stream: chunk.stream,
                file: chunk.file,
                offset: chunk.offset,
                bytes: chunk.data,
            }
        }
        Body::SnapshotEnd(end) => PeerMessage::SnapshotEnd { shard, stream: end.stream, complete: end.complete },
        Body::Marks(report) => PeerMessage::Marks { shard, report: marks_from_wire(report)? },

        Body::MapAsk(ask) => PeerMessage::MapAsk { have: MapVersion(ask.map_version) },
        Body::MapTell(map) => match (map.base, checked_map_from_wire(map)?) {
            (Some(v1::MapBase { since, nodes_hash }), changed) => {
                PeerMessage::MapChanges(Box::new(MapChanges { since: MapVersion(since), changed, nodes_hash }))
            }
            (None, map) => PeerMessage::MapTell(map),
        },
        Body::DescribeNode(node) => PeerMessage::DescribeNode(checked_node_from_wire(node)?),
        Body::CreateReplica(request) => {
            let configuration = request
                .configuration
                .ok_or_else(|| Error::invalid("a request for a replica without a configuration"))?;
            let replica = ReplicaId(request.replica);
            let configuration = configuration_from_wire(configuration);
            PeerMessage::CreateReplica { shard, replica, configuration }
        }

        Body::Time(v1::TimeReport { micros, applied, wants_answer }) => PeerMessage::Time {
            shard,
            report: TimeReport { time: LogTime(micros), applied: LogIndex(applied), wants_answer },
        },
        Body::UsersVersion(version) => PeerMessage::UsersVersion(version),
        Body::Settings(bytes) => {
            let settings = ClusterSettings::decode(&mut Reader::new(bytes));
            PeerMessage::Settings(Box::new(settings.map_err(|error| Error::invalid(error.to_string()))?))
        }
        Body::UsersTell(v1::UsersTell { users, is_current }) => {
            let users = Users::decode(users).map_err(|error| Error::invalid(error.to_string()))?;
            PeerMessage::UsersTell { users: users.into(), is_current }
        }
        Body::Ping(ping) => {
            let slow_reason =
                SlowReason::ALL.into_iter().find(|reason| slow_reason_to_wire(Some(*reason)) == ping.verdict());
            PeerMessage::Ping(Ping {
                sent: Time(ping.sent_micros),
                slow_reason,
                is_ineligible: ping.is_unfit,
                timer_bytes: ping.timer_bytes.unwrap_or_default(),
                has_healthy_partners: ping.has_healthy_partners,
                takes_entries: ping.takes_entries,
            })
        }
        Body::Pong(pong) => PeerMessage::Pong(Pong { sent: Time(pong.sent_micros), sync_micros: pong.sync_micros }),
        Body::DiskUsage(usage) => PeerMessage::DiskUsage(usage_from_wire(usage)),
        Body::SplitCopy(index) => PeerMessage::PrepareProgress { shard, index: LogIndex(index) },
        Body::Unheard(unheard) => PeerMessage::Unheard { nodes: unheard.nodes.into_iter().map(NodeId).collect() },
        Body::ClusterTell(bytes) => PeerMessage::ClusterTell(decode_exact(bytes, ClusterCommand::decode)?),

        Body::Step(v1::Step { number, data }) => {
            PeerMessage::Step { shard, number, step: decode_exact(data, Step::decode)? }
        }
        Body::StepAnswer(v1::Step { number, data }) => {
            let result = decode_step_result(data).map_err(|error| Error::invalid(error.to_string()))?;
            PeerMessage::StepAnswer { number, result: Box::new(result) }
        }
        Body::Cut(bytes) => {
            let cut = CutMessage::decode(bytes, message.cut_keys);
            PeerMessage::Cut(Box::new(cut.map_err(|error| Error::invalid(error.to_string()))?))
        }

        Body::Heartbeats(_) => return Err(Error::invalid("heartbeats of several groups are several messages")),
        Body::Founding(bytes) => {
            let message = BootstrapMessage::decode(bytes);
            return message.map(FromPeer::Bootstrap).map_err(|error| Error::invalid(error.to_string()));
        }
    };
    Ok(FromPeer::Node(message))
}

/// Decodes one value in the core's binary encoding, and fails if any bytes are left over.
fn decode_exact<T>(bytes: Bytes, decode: fn(&mut Reader) -> Result<T, CodecError>) -> Result<Box<T>, Error> {
    let mut reader = Reader::new(bytes);
    let value = decode(&mut reader).and_then(|value| reader.finish().map(|()| value));
    value.map(Box::new).map_err(|error| Error::invalid(error.to_string()))
}

fn leadership_ask_from_wire(ask: v1::LeadershipAsk) -> Result<PeerMessage, Error> {
    let v1::LeadershipAsk { run, number, shards, replicas, terms } = ask;
    if shards.len() > LEADERSHIPS_MAX {
        return Err(Error::invalid(format!("a question about {} shards", shards.len())));
    }
    if shards.len() != replicas.len() || shards.len() != terms.len() {
        return Err(Error::invalid("a question about shards whose columns differ in length"));
    }
    let leaderships = shards.into_iter().zip(replicas).zip(terms).map(|((shard, replica), term)| ClaimedLeadership {
        shard: ShardId(shard),
        replica: ReplicaId(replica),
        term: Term(term),
    });
    Ok(PeerMessage::LeadershipAsk { round: LeadershipRound { run, number }, leaderships: leaderships.collect() })
}

/// Encodes the reason why a node is considered slow.
pub(crate) fn slow_reason_to_wire(reason: Option<SlowReason>) -> v1::SlowReason {
    match reason {
        None => v1::SlowReason::Unspecified,
        Some(SlowReason::Disk) => v1::SlowReason::Disk,
        Some(SlowReason::Delay) => v1::SlowReason::Delay,
    }
}

fn marks_to_wire(report: MarkReport) -> v1::MarkReport {
    let MarkReport { number, checkpoints, skipped, wants_mark, wants_answer } = report;
    let mark = |mark: MarkDigest| v1::MarkDigest { index: mark.index.0, digest: id_to_wire(mark.digest.0) };
    let checkpoints = checkpoints.into_iter().map(mark).collect();
    v1::MarkReport { number, checkpoints, skipped: skipped.0, wants_mark, wants_answer }
}

fn marks_from_wire(report: v1::MarkReport) -> Result<MarkReport, Error> {
    let v1::MarkReport { number, checkpoints, skipped, wants_mark, wants_answer } = report;
    if checkpoints.len() > REPORTED_MARKS_MAX {
        return Err(Error::invalid(format!("a report of {} marks", checkpoints.len())));
    }
    let mark = |mark: v1::MarkDigest| {
        let digest = Digest(id_from_wire(&mark.digest, "a digest")?);
        Ok(MarkDigest { index: LogIndex(mark.index), digest })
    };
    let checkpoints = checkpoints.into_iter().map(mark).collect::<Result<_, Error>>()?;
    Ok(MarkReport { number, checkpoints, skipped: LogIndex(skipped), wants_mark, wants_answer })
}

fn manifest_to_wire(manifest: Manifest) -> v1::Manifest {
    let file =
        |file: FileDescription| v1::FileDescription { name: file.name, bytes: file.bytes, hash: id_to_wire(file.hash) };
    v1::Manifest {
        files: manifest.files.into_iter().map(file).collect(),
        index: manifest.index.0,
        term: manifest.term.0,
        digest: id_to_wire(manifest.digest.0),
    }
}

fn manifest_from_wire(manifest: v1::Manifest) -> Result<Manifest, Error> {
    if manifest.files.len() > MANIFEST_FILES_MAX {
        return Err(Error::invalid(format!("a manifest of {} files", manifest.files.len())));
    }
    let file = |file: v1::FileDescription| {
        let plain =
            !file.name.is_empty() && file.name.len() <= NAME_BYTES_MAX && !file.name.contains(['/', '\\', '\0']);
        if !plain || file.name.starts_with('.') {
            return Err(Error::invalid("a manifest names a file that no checkpoint has"));
        }
        let hash = id_from_wire(&file.hash, "a file's hash")?;
        Ok(FileDescription { name: file.name, bytes: file.bytes, hash })
    };
    Ok(Manifest {
        files: manifest.files.into_iter().map(file).collect::<Result<_, _>>()?,
        index: LogIndex(manifest.index),
        term: Term(manifest.term),
        digest: Digest(id_from_wire(&manifest.digest, "a digest")?),
    })
}

fn usage_to_wire(usage: DiskUsage) -> v1::DiskUsage {
    let size = |(shard, size): (ShardId, ShardSize)| v1::ShardSize {
        shard: shard.0,
        data_bytes: size.bytes,
        arc: size.arc.map(arc_to_wire),
    };
    v1::DiskUsage { room_bytes: usage.usable_free_bytes, shards: usage.shards.into_iter().map(size).collect() }
}

fn usage_from_wire(usage: v1::DiskUsage) -> DiskUsage {
    let size = |size: v1::ShardSize| {
        (ShardId(size.shard), ShardSize { bytes: size.data_bytes, arc: size.arc.map(arc_from_wire) })
    };
    DiskUsage { usable_free_bytes: usage.room_bytes, shards: usage.shards.into_iter().map(size).collect() }
}
