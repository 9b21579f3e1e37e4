//! The report of a run, with counters for everything that happened. The submodules contain the trace, the timeline,
//! failure explanations, and the coverage of the core's coverage points.

pub mod failure;
pub mod points_reached;
pub mod timeline;
pub mod trace;

use std::{collections::BTreeMap, fmt};

use kv_core::{
    message::{PeerMessage, RaftMessage},
    points,
};
use kv_judge::consistency::Violation;

use self::timeline::Entry;
use super::plan::{Faults, Plan, bursts, disk_faults};

/// Counters for the events, faults and operations in a simulation run.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Number of simulator events processed.
    pub events: u64,
    /// Number of event loop turns, across all nodes.
    pub turns: u64,
    /// Number of messages sent between nodes.
    pub messages: u64,
    /// Number of WAL batches written and synced.
    pub syncs: u64,
    /// Number of snapshot streams that a fault interrupted.
    pub streams_cut: u64,
    /// Number of compactions that ran into a full disk.
    pub disk_full_compactions: u64,
    /// Number of times the simulator injected this compound fault: corrupting a checkpoint that a node has just
    /// received from a peer, then killing the node while it fetches the checkpoint again.
    pub refetched: u64,
    /// Number of times a node process was started.
    pub starts: u64,
    /// Number of times a node refused to start because its data was corrupt.
    pub refused_starts: u64,
    /// Number of processes that stopped themselves because their disk could no longer be trusted.
    pub fail_stops: u64,
    /// Number of leader elections won.
    pub elections: u64,
    /// Number of times a node classified itself as slow.
    pub turned_slow: u64,
    /// Number of Raft entries applied, summed over all replicas.
    pub applied: u64,
    /// Number of checkpoints written.
    pub checkpoints: u64,
    /// Number of times that a replica's state was loaded from its checkpoint files, for example at startup or after a
    /// snapshot install.
    pub loads: u64,
    /// Number of times a replica lost its state and had to fetch it from a peer.
    pub states_lost: u64,
    /// Number of Raft snapshots installed.
    pub installs: u64,
    /// Number of WAL segments recycled.
    pub recycled: u64,
    /// Number of replicas that quarantined themselves, taking themselves out of service.
    pub quarantines: u64,
    /// Number of times the simulator chose to inject a fault that makes a leader lose its acknowledged async writes,
    /// including the times when it then skipped the fault.
    pub losses_drawn: u64,
    /// Number of leaders that failed and lost the async writes they had just acknowledged.
    pub losses: u64,
    /// Number of times the simulator chose to inject a fault that keeps a leader from learning that it was deposed,
    /// including the times when it then skipped the fault.
    pub stale_leaders_drawn: u64,
    /// Number of leaders that a fault prevented from learning that they were deposed.
    pub stale_leaders: u64,
    /// Number of times an injected fault produced a stale leader: a node that still acted as the leader after another
    /// node was elected.
    pub stale_leaders_deposed: u64,
    /// Number of graceful stop requests. A node transfers its leaderships before it stops.
    pub asked_to_stop: u64,
    /// Number of nodes that stayed unavailable after fault injection stopped, until the remaining nodes had served all
    /// requests.
    pub away: u64,
    /// Number of shards that the permanent faults of a liveness run left without a quorum.
    pub quorums_lost: u64,
    /// Number of times the simulator chose to corrupt a replica's state, including the times when it then skipped the
    /// fault.
    pub divergences_drawn: u64,
    /// Number of replica states that a fault corrupted.
    pub diverged: u64,
    /// Number of replica states that were discarded because a majority had a different digest.
    pub discarded: u64,
    /// Number of times replicas disagreed about a state digest and neither side had a majority.
    pub disputes: u64,
    /// Number of times a client found that its session had expired.
    pub expired: u64,
    /// Number of bootstrap protocol messages delivered.
    pub bootstrap_messages: u64,
    /// Number of disks that were wiped completely.
    pub wiped: u64,
    /// Number of disks that were rolled back to an older copy.
    pub disk_rollbacks: u64,
    /// Number of times a node was started with wrong settings.
    pub misconfigured_starts: u64,
    /// Number of nodes that shut themselves down and reported a reason.
    pub self_terminations: u64,
    /// Number of node upgrades from an older build to the newest one.
    pub upgraded: u64,
    /// Number of node downgrades to an older build.
    pub downgraded: u64,
    /// Number of times an older build refused to start because a newer build had written its data directory.
    pub builds_refused: u64,
    /// Number of machines that joined the cluster.
    pub joined: u64,
    /// Number of operator commands that the simulator chose at random, whether or not it then issued them.
    pub operations_drawn: u64,
    /// Number of requests to move a shard's replicas that the cluster accepted.
    pub moves: u64,
    /// Number of shard split requests that the cluster accepted.
    pub splits: u64,
    /// Number of replicas that nodes created during shard splits, by copying from their local replica of the parent
    /// shard.
    pub split_children: u64,
    /// Number of accepted operator requests to drain a node.
    pub drained: u64,
    /// Number of accepted operator requests to remove a node.
    pub leaving: u64,
    /// Number of nodes that shut down because they were removed from the cluster.
    pub removed: u64,
    /// Number of replicas created on a node after bootstrap.
    pub replicas_created: u64,
    /// Number of replicas removed from a node.
    pub replicas_removed: u64,
    /// Number of shard maps that clients received.
    pub maps: u64,
    /// Number of requests that clients sent, including retries.
    pub attempts: u64,
    /// Number of injected faults of each kind, in the order of [`super::plan::Faults::kinds`].
    pub faults: [u64; 17],
    /// Number of fault bursts of each kind, in the order of [`crate::simulator::plan::bursts::Burst`].
    pub bursts: [u64; bursts::KINDS],
    /// Number of faults injected by [`crate::simulator::world::faults::disks::disk_calls`] and
    /// `faults::disks::directories`, keyed by fault name.
    pub disk_faults: BTreeMap<&'static str, u64>,
    /// Number of client operations, keyed by operation kind and result.
    pub operations: BTreeMap<(&'static str, &'static str), u64>,
}

impl Counts {
    /// Returns the name and count of every kind of fault, including kinds with a count of zero.
    pub fn faults(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let drawn = Faults::default().kinds().map(|(name, _)| name).into_iter().zip(self.faults);
        let bursts = bursts::names().zip(self.bursts);
        let of_disks = disk_faults::names().map(|name| (name, self.disk_faults.get(name).copied().unwrap_or(0)));
        let others = [
            ("asked-to-stop", self.asked_to_stop),
            ("build-back", self.downgraded),
            ("build-new", self.upgraded),
            ("disk-lost", self.wiped),
            ("disk-put-back", self.disk_rollbacks),
            ("leader-lost", self.losses),
            ("leader-unaware", self.stale_leaders),
            ("merge-full", self.disk_full_compactions),
            ("node-drained", self.drained),
            ("node-joins", self.joined),
            ("node-leaves", self.leaving),
            ("replicas-moved", self.moves),
            ("shard-split", self.splits),
            ("rotten-again", self.refetched),
            ("started-otherwise", self.misconfigured_starts),
            ("state-differs", self.diverged),
            ("stays-away", self.away),
            ("stream-cut", self.streams_cut),
        ];
        drawn.chain(bursts).chain(of_disks).chain(others)
    }
}

/// The results of a finished simulation run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The plan that the run executed.
    pub plan: Plan,
    /// Counters for the run's events, faults and operations.
    pub counts: Counts,
    /// Duration of the run, in simulated microseconds.
    pub simulated_micros: u64,
    /// A hash of the run's trace, for checking that the run is deterministic.
    pub trace_hash: u64,
    /// The property violation that failed the run, if any.
    pub failure: Option<Violation>,
    /// Number of times each coverage point in kv-core was reached.
    pub points: points::Counts,
    /// The notable events on each node. Empty unless the timeline was enabled.
    pub timeline: Vec<Entry>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = &self.counts;
        writeln!(
            f,
            "  {} s, {} events, {} turns, {} messages, {} syncs; trace {:016x}",
            self.simulated_micros / 1_000_000,
            counts.events,
            counts.turns,
            counts.messages,
            counts.syncs,
            self.trace_hash
        )?;
        writeln!(
            f,
            "  {} elections, {} applied, {} checkpoints, {} loads, {} snapshots installed, {} states lost, {} quarantined, \
             {} segments recycled; {} starts, {} refused, {} fail-stops",
            counts.elections,
            counts.applied,
            counts.checkpoints,
            counts.loads,
            counts.installs,
            counts.states_lost,
            counts.quarantines,
            counts.recycled,
            counts.starts,
            counts.refused_starts,
            counts.fail_stops
        )?;

        if counts.bootstrap_messages > 0 {
            writeln!(
                f,
                "  founding: {} messages, {} disks lost, {} put back, {} starts with other settings, {} nodes ended by themselves",
                counts.bootstrap_messages,
                counts.wiped,
                counts.disk_rollbacks,
                counts.misconfigured_starts,
                counts.self_terminations
            )?;
        }

        if counts.diverged > 0 {
            let diverged = counts.diverged;
            let discarded = counts.discarded;
            let disputes = counts.disputes;
            writeln!(f, "  {diverged} states made to differ, {discarded} thrown away, {disputes} disputes")?;
        }
        if counts.streams_cut > 0 {
            writeln!(f, "  {} streams of files cut off", counts.streams_cut)?;
        }
        if counts.refetched > 0 {
            writeln!(f, "  {} checkpoints from peers that rotted and came again", counts.refetched)?;
        }
        if counts.disk_full_compactions > 0 {
            writeln!(f, "  {} disks full under a merge", counts.disk_full_compactions)?;
        }
        if counts.losses > 0 {
            writeln!(f, "  {} leaders lost with what they had just acknowledged", counts.losses)?;
        }
        if counts.stale_leaders > 0 {
            let stale_leaders = counts.stale_leaders;
            let deposed = counts.stale_leaders_deposed;
            writeln!(f, "  {stale_leaders} leaders kept from hearing of others, {deposed} of them deposed meanwhile")?;
        }

        if counts.upgraded + counts.downgraded > 0 {
            let new = counts.upgraded;
            let back = counts.downgraded;
            let refused = counts.builds_refused;
            writeln!(f, "  {new} nodes upgraded, {back} back, {refused} of these refused by their directory")?;
        }
        if counts.operations_drawn + counts.joined > 0 {
            writeln!(
                f,
                "  {} machines joined; {} plans for replicas, {} created, {} removed; {} nodes drained, {} leaving, {} removed",
                counts.joined,
                counts.moves,
                counts.replicas_created,
                counts.replicas_removed,
                counts.drained,
                counts.leaving,
                counts.removed
            )?;
        }
        if counts.splits > 0 {
            writeln!(
                f,
                "  {} shards split, {} replicas made from the other shard's",
                counts.splits, counts.split_children
            )?;
        }
        if counts.quorums_lost > 0 {
            writeln!(f, "  {} shards permanently without a quorum", counts.quorums_lost)?;
        }
        if counts.asked_to_stop + counts.away > 0 {
            let stopped = counts.asked_to_stop;
            let away = counts.away;
            writeln!(f, "  {stopped} nodes asked to stop, {away} away in quiet until all was served")?;
        }

        write!(f, "  faults:")?;
        for ((name, _), count) in self.plan.faults.kinds().iter().zip(counts.faults).filter(|(_, count)| *count > 0) {
            write!(f, " {name} {count}")?;
        }
        for ((name, _), count) in self.plan.bursts.kinds().zip(counts.bursts).filter(|(_, count)| *count > 0) {
            write!(f, " {name} {count}")?;
        }
        for (name, count) in &counts.disk_faults {
            write!(f, " {name} {count}")?;
        }

        write!(
            f,
            "\n  operations ({} attempts, {} sessions expired, {} maps):",
            counts.attempts, counts.expired, counts.maps
        )?;
        for ((operation, outcome), count) in &counts.operations {
            write!(f, " {operation}/{outcome} {count}")?;
        }
        Ok(())
    }
}

/// Returns a short description of a peer message, for traces.
#[must_use]
pub fn summarize_message(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Raft { shard, message } => format!("s{shard} {}", summarize_raft_message(message)),
        PeerMessage::SnapshotChunk { shard, stream, file, offset, bytes } => {
            format!("s{shard} chunk of stream {stream}: file {file} from {offset}, {} B", bytes.len())
        }
        PeerMessage::SnapshotOffer { shard, stream, manifest, message } => format!(
            "s{shard} offer {stream}: {} files at {}, {}",
            manifest.files.len(),
            manifest.index,
            if message.is_some() { "snapshot" } else { "state" }
        ),
        PeerMessage::MapChanges(changes) => format!("map {} since {}", changes.changed.version, changes.since),
        PeerMessage::MapTell(map) => format!("map {}", map.version),
        other => format!("{other:?}"),
    }
}

fn summarize_raft_message(message: &RaftMessage) -> String {
    let mut out = format!("{:?} {}->{} t{}", message.kind, message.from, message.to, message.term);
    if message.index.0 > 0 {
        out += &format!(" i{}/t{}", message.index, message.log_term);
    }
    if let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) {
        out += &format!(" entries {}..{}", first.index, last.index);
    }
    if message.commit.0 > 0 {
        out += &format!(" c{}", message.commit);
    }
    if message.reject {
        out += &format!(" refused, hint {}", message.reject_hint);
    }
    if let Some(snapshot) = &message.snapshot {
        out += &format!(" snapshot {}/t{}", snapshot.index, snapshot.term);
    }
    if !message.context.is_empty() {
        out += &format!(" context {}", message.context.escape_ascii());
    }
    out
}
