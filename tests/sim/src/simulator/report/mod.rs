//! The report of a run: counts of everything that happened. The submodules have the trace, the timeline, the
//! explanation of failures, and the points of the core that were reached.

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

/// Counts of everything that happened in a run.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Events processed.
    pub events: u64,
    /// Turns taken by all nodes.
    pub turns: u64,
    /// Messages between nodes.
    pub messages: u64,
    /// Log batches written and synced.
    pub syncs: u64,
    /// Streams of files that were cut off.
    pub streams_cut: u64,
    /// Merges that found a full disk.
    pub disk_full_compactions: u64,
    /// Checkpoints from peers that rotted as soon as they had arrived, and were fetched again while their node was
    /// killed.
    pub refetched: u64,
    /// Processes started.
    pub starts: u64,
    /// Starts refused because of damage.
    pub refused_starts: u64,
    /// Processes that stopped by themselves because they could not trust their disk.
    pub fail_stops: u64,
    /// Elections won.
    pub elections: u64,
    /// Times that a node turned slow.
    pub turned_slow: u64,
    /// Entries applied, on all replicas.
    pub applied: u64,
    /// Checkpoints made.
    pub checkpoints: u64,
    /// States loaded and proven at start.
    pub loads: u64,
    /// Replicas that had to get their state from a peer.
    pub states_lost: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Log segments given up.
    pub recycled: u64,
    /// Replicas that took themselves out of service.
    pub quarantines: u64,
    /// Losses of leaders that were drawn.
    pub losses_drawn: u64,
    /// Leaders lost together with the writes that they had just acknowledged.
    pub losses: u64,
    /// Periods drawn in which a leader should not hear that it is deposed.
    pub stale_leaders_drawn: u64,
    /// Leaders that were kept from hearing it.
    pub stale_leaders: u64,
    /// Those among them that still led in their term when another node led in a newer one.
    pub stale_leaders_deposed: u64,
    /// Nodes asked to stop, which transfer their leaderships first.
    pub asked_to_stop: u64,
    /// Nodes that stayed away in the quiet phase until the others had served everything.
    pub away: u64,
    /// Changes of states that were drawn.
    pub divergences_drawn: u64,
    /// States that were altered.
    pub diverged: u64,
    /// States that were discarded because a majority held another.
    pub discarded: u64,
    /// Disputes about a state without a majority.
    pub disputes: u64,
    /// Expired sessions that clients met.
    pub expired: u64,
    /// Founding messages that arrived.
    pub bootstrap_messages: u64,
    /// Whole disks that were lost.
    pub wiped: u64,
    /// Disks that were replaced by an older copy.
    pub disk_rollbacks: u64,
    /// Starts with wrong settings.
    pub misconfigured_starts: u64,
    /// Nodes that ended by themselves and gave a reason.
    pub self_terminations: u64,
    /// Nodes that got the newest build in place of an older one.
    pub upgraded: u64,
    /// Nodes that went back to the older build.
    pub downgraded: u64,
    /// Starts of the older build on a directory that a newer one had written.
    pub builds_refused: u64,
    /// Machines that joined.
    pub joined: u64,
    /// Operations of the operator that were drawn.
    pub operations_drawn: u64,
    /// Plans for replicas that the cluster took.
    pub moves: u64,
    /// Splits of shards that the cluster took.
    pub splits: u64,
    /// Replicas that nodes made from the shard that theirs was split off from.
    pub split_children: u64,
    /// Nodes that an operator had drained.
    pub drained: u64,
    /// Nodes that an operator had removed.
    pub leaving: u64,
    /// Nodes that ended because they were removed.
    pub removed: u64,
    /// Replicas that came to a node after the founding.
    pub replicas_created: u64,
    /// Replicas that were removed from a node.
    pub replicas_removed: u64,
    /// Maps that clients received.
    pub maps: u64,
    /// Requests that clients sent.
    pub attempts: u64,
    /// Faults by kind, in the order of [`super::plan::Faults::kinds`].
    pub faults: [u64; 17],
    /// Bursts by kind, in the order of [`crate::simulator::plan::bursts::Burst`].
    pub bursts: [u64; bursts::KINDS],
    /// Faults of [`crate::simulator::world::faults::disks::disk_calls`] by name.
    pub disk_faults: BTreeMap<&'static str, u64>,
    /// Operations by their kind and result.
    pub operations: BTreeMap<(&'static str, &'static str), u64>,
}

impl Counts {
    /// The number of faults of every kind, including those that did not happen.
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

/// The report of a finished run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The run's plan.
    pub plan: Plan,
    /// Counts of everything that happened.
    pub counts: Counts,
    /// The length of the run, in simulated microseconds.
    pub simulated_micros: u64,
    /// The hash of the run's trace.
    pub trace_hash: u64,
    /// The property that did not hold, if any.
    pub failure: Option<Violation>,
    /// How often each point of the core was reached.
    pub points: points::Counts,
    /// The events on the nodes, if a timeline was kept.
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
            let unaware = counts.stale_leaders;
            let deposed = counts.stale_leaders_deposed;
            writeln!(f, "  {unaware} leaders kept from hearing of others, {deposed} of them deposed meanwhile")?;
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
        for ((asked, told), count) in &counts.operations {
            write!(f, " {asked}/{told} {count}")?;
        }
        Ok(())
    }
}

/// A short description of a message.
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
