//! Health checks for the machines that the nodes run on: disks, clocks and resource limits.

use std::time::{SystemTime, UNIX_EPOCH};

use kv_common::text::shown;
use kv_proto::v1::SlowReason;

use super::{
    evidence::{Check, Evidence, quantile},
    finding::Finding,
};
use crate::admin::{
    format::{size, span},
    status::report::NodeResponse,
};

pub(super) const CHECKS: &[Check] =
    &[lost_files, full_disks, stalled_disks, slow_nodes, syncs, clocks, files, compaction_headroom, index_memory];

/// A disk is reported as slow if its 90th percentile fsync latency exceeds this many seconds.
const SYNC_SECONDS_MAX: f64 = 0.05;
/// Minimum number of fsyncs per second for a disk's latency to be checked. Lower rates give too few samples.
const SYNC_RATE_MIN: f64 = 0.5;
/// Maximum tolerated clock skew, in seconds. Even a poorly synchronized clock is never off by this much.
const CLOCK_SECONDS_MAX: f64 = 2.0;
/// Minimum recommended limit on open files. With a lower limit, a node can't keep enough of its data files open.
const FILES_MIN: u64 = 4_096;
/// A warning is reported if a node's key index uses more than this fraction of its memory limit.
///
/// The index becomes sparser as memory runs short, so its usage levels off at eight ninths of the limit. This threshold
/// is lower, to give the operator time to act.
const INDEX_MEMORY_RATIO_MAX: f64 = 0.7;

fn lost_files(evidence: &Evidence<'_>) -> Option<Finding> {
    const PREVENTION: &str =
        "Exclude the data directory from clean-up jobs and log rotation: its `*.log` files are data.";
    let losses = |lacks_files: bool| {
        evidence.vitals_with(|vitals| {
            (vitals.lacks_files == lacks_files && !vitals.lost_file.is_empty())
                .then(|| shown(vitals.lost_file.as_bytes()))
        })
    };

    if let Some((nodes, loss)) = losses(true) {
        let what = format!("Data files are missing on {nodes}, so writes are refused there: {loss}");
        let advice = "Do not stop such a node: it is repairing the loss, and would not be able to restart. The repair \
                      needs free disk space, and a majority of the nodes: start those that are down. If this persists, \
                      read the log.";
        return Some(Finding::critical("files-lost", what, format!("{advice} {PREVENTION}")));
    }
    let (nodes, loss) = losses(false)?;
    let what = format!("Another program has destroyed or moved data files on {nodes}: {loss}");
    Some(Finding::warning(
        "files-lost",
        what,
        format!("The loss is repaired automatically, unless a replica is reported as corrupt. {PREVENTION}"),
    ))
}

fn full_disks(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, ()) = evidence.vitals_with(|vitals| vitals.disk_full.then_some(()))?;
    let advice = "Any remaining space is reserved for the compactions that reclaim deleted keys. Enlarge the disk, or \
                  delete keys while half of its reserve is left. A disk without inodes counts as full too: see `df \
                  -i`. Never delete files of the data directory.";
    Some(Finding::critical("disk-full", format!("The disk is full on {nodes}, so puts are refused there"), advice))
}

fn stalled_disks(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, ()) = evidence.vitals_with(|vitals| vitals.log_stalled.then_some(()))?;
    let advice = "Read the kernel's log. If the disk is failing, replace the node.";
    Some(Finding::critical("disk-stalled", format!("The disk is unresponsive on {nodes}"), advice))
}

fn slow_nodes(evidence: &Evidence<'_>) -> Option<Finding> {
    let causes = [
        (SlowReason::Disk, "syncs take", "Look for other users of the disk, an IOPS limit, or a failing device."),
        (
            SlowReason::Delay,
            "answers take",
            "Look for a CPU limit, a busy machine, or a slow network link. If the node is far away on purpose, name \
             its site with `--zone`.",
        ),
    ];
    let found = causes.into_iter().filter_map(|(reason, symptom, advice)| {
        let (nodes, ()) =
            evidence.vitals_with(|vitals| (vitals.slow_reason() == reason && !vitals.is_distant).then_some(()))?;
        Some((format!("{symptom} over three times as long on {nodes} as on other nodes"), advice))
    });
    let (symptoms, advice): (Vec<_>, Vec<_>) = found.unzip();

    let what = format!("A slow node leads no shards: {}", symptoms.join("; "));
    let advice = format!("{} Leadership moves back automatically.", advice.join(" "));
    (!symptoms.is_empty()).then(|| Finding::warning("slow-node", what, advice))
}

fn syncs(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, seconds) = evidence.vitals_with(|vitals| {
        vitals.syncs.last().filter(|all| all.per_second >= SYNC_RATE_MIN)?;
        quantile(&vitals.syncs, 0.9).filter(|seconds| *seconds > SYNC_SECONDS_MAX)
    })?;
    let what = format!("Slow syncs on {nodes}: 10 % took {:.0} ms or more in the last minute", 1_000.0 * seconds);
    let advice = "Writes wait for them. Look for other users of the disk and for an IOPS limit, or use an SSD.";
    Some(Finding::warning("slow-syncs", what, advice))
}

/// Returns lower and upper bounds on how far a node's clock is ahead of the local clock, in seconds.
fn clock_offset(answer: &NodeResponse) -> Option<(f64, f64)> {
    let node_clock = answer.status.vitals.as_ref()?.clock_ms as f64 / 1_000.0;
    let ahead_of = |time: SystemTime| Some(node_clock - time.duration_since(UNIX_EPOCH).ok()?.as_secs_f64());
    ahead_of(answer.request_span.end).zip(ahead_of(answer.request_span.start))
}

/// Checks for clock skew. Each node is compared with the median of all nodes, so that neither the local clock nor a
/// slow response affects the result.
fn clocks(evidence: &Evidence<'_>) -> Option<Finding> {
    let mut offsets: Vec<_> = evidence.answers.values().filter_map(|answer| clock_offset(answer)).collect();
    offsets.sort_by(|one, other| one.0.total_cmp(&other.0));
    let median = *offsets.get(offsets.len() / 2)?;
    let (nodes, seconds) = evidence.nodes_with(|node| {
        let own = clock_offset(evidence.answers.get(&node.node)?)?;
        Some((own.0 - median.1).max(median.0 - own.1)).filter(|gap| *gap > CLOCK_SECONDS_MAX)
    })?;
    let what = format!("The clock is off by up to {} on {nodes}", span(seconds.round() as u64));
    let advice = "Run NTP. No read or write depends on it, but certificates, rotated tokens and the audit log do.";
    Some(Finding::warning("clocks", what, advice))
}

fn files(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, (open, limit)) = evidence.vitals_with(|vitals| {
        let open = vitals.open_files;
        let limit = vitals.open_files_max;
        // Client connections may use half of the file descriptors.
        (limit < FILES_MIN || open > limit / 2).then_some((open, limit))
    })?;
    let what = format!("The open file limit is low on {nodes}: {limit}, with {open} in use");
    Some(Finding::warning("file-limit", what, "Raise `ulimit -n`, or `LimitNOFILE` in systemd, and restart the node."))
}

fn compaction_headroom(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, ()) = evidence.vitals_with(|vitals| vitals.lacks_merge_room.then_some(()))?;

    let what =
        format!("Puts are still accepted, but there is too little disk space to compact the largest shard on {nodes}");
    let advice = "Only compaction reclaims deleted keys, so deletes may not help once the disk is full. Enlarge the \
                  disk, or add a node. If you have lowered `--disk-reserve-bytes`, add `--merge-room`, and puts will \
                  leave that space free.";
    Some(Finding::warning("merge-room", what, advice))
}

fn index_memory(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, (part, limit)) = evidence.vitals_with(|vitals| {
        let limit = vitals.index_bytes_max;
        let part = vitals.index_bytes as f64 / limit as f64;
        (limit > 0 && part > INDEX_MEMORY_RATIO_MAX).then_some((part, limit))
    })?;

    let what = format!("The key index takes up to {:.0} % of its {} on {nodes}", 100.0 * part, size(limit));
    let advice = "Near that limit new files get sparser indexes, and gets read more. Restart the node with a higher \
                  `--memory-bytes`, or add a node.";
    Some(Finding::warning("index-memory", what, advice))
}
