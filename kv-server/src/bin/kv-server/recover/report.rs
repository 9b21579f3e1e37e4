//! Formats the reports that `kv-server recover` prints for the operator.

use std::{collections::BTreeMap, path::Path};

use kv_common::text::shown_path;
use kv_core::{
    identity::MAP_PATH,
    recovery::{Left, Recovery},
    types::{META_SHARD, NodeId, ShardId},
};
use kv_server::recovery::{LeftCluster, LeftNode};

/// Describes the recovery plan: which data survives, which writes may be lost, and which may reappear.
pub(super) fn describe_plan(cluster: &LeftCluster) -> String {
    let lost_logs = cluster.lost_logs();
    let mut lines: Vec<String> = cluster
        .nodes()
        .map(|left| {
            if lost_logs.contains(&left.node) {
                return format!("node {}: {}, its log is missing or corrupt", left.node, shown_path(left.path));
            }
            let written = humantime::format_rfc3339_seconds(left.written);
            format!("node {}: {}, its log was last written at {written}", left.node, shown_path(left.path))
        })
        .collect();
    lines.push(String::new());

    if cluster.was_interrupted() {
        lines.push(
            "A previous recovery of these directories did not finish. The losses that it reported still apply, in \
             addition to those below."
                .to_owned(),
        );
    }

    for LeftNode { node, path, .. } in cluster.nodes() {
        let shards = cluster.damaged_shards(node);
        if !shards.is_empty() {
            lines.push(format!(
                "{}: node {node} has checkpoints that can't be read, which the recovery skips. Check its disk. The \
                 report below excludes them.",
                shard_names(&shards)
            ));
        }

        let shards = cluster.truncated_shards(node);
        if !shards.is_empty() {
            lines.push(format!(
                "{}: the log of node {node} ends before its checkpoint. Its disk has lost synced writes, or the \
                 directory was copied while the node ran. The recovery skips these replicas, and does not count the \
                 node toward a majority. If you have a better copy, pass it instead.",
                shard_names(&shards)
            ));
        }
        lines.append(&mut skipped_files(cluster, node, path));
    }

    if !lost_logs.is_empty() && cluster.nodes().all(|left| !left.path.join(MAP_PATH).exists()) {
        lines.push(
            "No directory has a `map` file. Without it the recovery ignores the checkpoints of replicas that were \
             moved or split off. Put back the newest copy of that file, from any node."
                .to_owned(),
        );
    }

    lines.append(&mut describe_consequences(cluster.recovery(), &lost_logs));
    lines.extend(checkpoint_times(cluster, &lost_logs));
    lines.push("A recovery ends any upgrade hold: older versions will then reject these directories.".to_owned());
    lines.join("\n")
}

/// Returns the part of the recovery report that lists a node's unusable files. It says which files the recovery skips,
/// and where it keeps them.
fn skipped_files(cluster: &LeftCluster, node: NodeId, path: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(damage) = cluster.log_damage(node) {
        lines.push(format!("{damage}. The recovery skips this log, and keeps what is left of it."));
    }

    let skipped = cluster.skipped(node);
    if !skipped.is_empty() {
        lines.push(format!("In {}, the recovery skips:", shown_path(path.join("checkpoints"))));
        lines.extend(skipped.iter().map(|reason| format!("  - {reason}")));
        lines.push("If you have an intact copy of a missing or corrupt file, put it back first.".to_owned());
    }
    if let Some(aside) = cluster.set_aside(node) {
        lines.push(format!(
            "The recovery keeps the files of these replicas in {}, until you delete them.",
            shown_path(aside)
        ));
    }
    lines
}

/// Returns a line for the recovery report that says when the oldest and newest surviving checkpoints were written. It
/// only covers shards that lost their WAL, and so must be recovered from a checkpoint. Returns `None` if none of the
/// times is known.
fn checkpoint_times(cluster: &LeftCluster, lost_logs: &[NodeId]) -> Option<String> {
    let times: Vec<_> = (cluster.recovery().shards.iter())
        .filter(|shard| matches!(shard.left, Left::UpTo { .. }) && lost_logs.contains(&shard.place.node))
        .filter_map(|shard| cluster.last_checkpoint(shard.place))
        .collect();
    let oldest = humantime::format_rfc3339_seconds(*times.iter().min()?);
    let newest = humantime::format_rfc3339_seconds(*times.iter().max()?);
    Some(format!("According to their file times, the surviving checkpoints were made from {oldest} to {newest}."))
}

/// Returns one report line for each consequence of the recovery that the operator must know about.
fn describe_consequences(recovery: &Recovery, lost_logs: &[NodeId]) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &recovery.copies {
        lines.push(format!(
            "The directory of node {node} is an older copy: the node has used another one since. If you have that one, pass it \
             instead."
        ));
    }

    let mut by_outcome: BTreeMap<ShardOutcome, Vec<ShardId>> = BTreeMap::new();
    let mut undecided = 0;
    for shard in &recovery.shards {
        let (outcome, more) = match &shard.left {
            Left::Everything { undecided } => (ShardOutcome::Whole, *undecided),
            Left::UpTo { .. } if lost_logs.contains(&shard.place.node) => (ShardOutcome::Checkpoint, 0),
            Left::UpTo { undecided, voters_left, voters, .. } => {
                (ShardOutcome::Shortened { node: shard.place.node, left: *voters_left, all: *voters }, *undecided)
            }
            Left::Nothing => (ShardOutcome::Gone, 0),
        };
        undecided += more;
        by_outcome.entry(outcome).or_default().push(shard.shard);
    }

    let is_whole = by_outcome.keys().all(|outcome| *outcome == ShardOutcome::Whole);
    for (outcome, shards) in &by_outcome {
        let has = if shards.len() == 1 { "has" } else { "have" };
        let names = shard_names(shards);
        lines.push(match outcome {
            ShardOutcome::Whole => {
                format!("{names} {has} all acknowledged writes: a majority of the replicas is left.")
            }
            ShardOutcome::Shortened { node, left, all } => format!(
                "{names} may have lost the last acknowledged writes: {left} of {all} replicas {} left, and the \
                 newest is on node {node}.",
                if *left == 1 { "is" } else { "are" }
            ),
            ShardOutcome::Checkpoint => {
                format!("{names} {has} lost every write since the last intact checkpoint. Deleted keys may reappear.")
            }
            ShardOutcome::Gone => format!("{names} {has} lost everything, and will start empty: no replica is left."),
        });
    }

    if !is_whole {
        lines.push(
            "Each shard resumes from its own point in time, so a transaction over several shards can survive in \
             part, such as half of a transfer. A backup is a single point in time: if keys must be consistent with \
             each other, use `kv restore` with a new cluster instead, and lose the writes since that backup."
                .to_owned(),
        );
    }

    if undecided > 0 {
        lines.push(format!(
            "Up to {undecided} {} at the end of the logs may not have been acknowledged. They now count as committed, \
             so writes that were reported as failed may reappear.",
            if undecided == 1 { "entry" } else { "entries" }
        ));
    }

    if !recovery.lost.is_empty() {
        let (their, they_are) = if recovery.lost.len() == 1 { ("its", "it is") } else { ("their", "they are") };
        lines.push(format!(
            "Permanently lost: {}. Wipe {their} disks before {they_are} switched on again. A lost node that starts \
             with its old data continues the old cluster, and kv can't prevent that.",
            nodes(&recovery.lost)
        ));
    }

    if is_whole && recovery.copies.is_empty() {
        lines.push(
            "Every shard still has a majority of its replicas. If these are the directories that the nodes used \
             last, the cluster needs no recovery: start these nodes, and replace the others with `kv node remove` \
             and new, empty nodes. If they are restored copies, recover them: all writes since the copy are lost, \
             and clients must notice."
                .to_owned(),
        );
    }
    lines
}

/// How much of a shard's data survives a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ShardOutcome {
    Whole,
    Shortened { node: NodeId, left: usize, all: usize },
    Checkpoint,
    Gone,
}

/// Returns instructions for starting the cluster after the recovery.
pub(super) fn describe_next_steps(cluster: &LeftCluster) -> String {
    let left: Vec<_> = cluster.nodes().collect();
    let members: Vec<NodeId> = left.iter().map(|left| left.node).collect();
    let address = left.first().map_or("", |left| left.peer_address);
    let them = if left.len() == 1 { "it" } else { "them" };

    if cluster.recovery().lost.is_empty() {
        return format!(
            "The cluster continues with {}. Start {them} as before. The cluster rebuilds its other replicas \
             automatically; `kv node list` shows the progress.",
            nodes(&members)
        );
    }

    let is_alone = |left: &&LeftNode<'_>| {
        let was_extra_member =
            left.path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"member-"));
        was_extra_member && cluster.recovery().map.members.hosts.of(left.node) == left.node
    };
    let moves = left.iter().filter(is_alone).map(|left| {
        format!(
            "{} has lost its first member: move it to a machine of its own before you wipe any disk.\n",
            shown_path(left.path)
        )
    });
    let moves = moves.collect::<String>();

    format!(
        "{moves}The cluster continues with {}. Start {them} as before. Then start new machines with empty \
         directories, and with TLS or --insecure like the others:\n    \
         kv-server serve --peers {address} --peer HOST:PORT --client HOST:PORT --data DIR\n\
         The cluster creates replicas there automatically; `kv node list` shows the progress.",
        nodes(&members)
    )
}

/// Formats a list of shards for a report, for example "Shards 1-4 and 7".
fn shard_names(shards: &[ShardId]) -> String {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for shard in shards.iter().filter(|shard| **shard != META_SHARD) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == shard.0 => *last = shard.0,
            _ => ranges.push((shard.0, shard.0)),
        }
    }
    let ranges = ranges.iter().map(|(first, last)| match last - first {
        0 => first.to_string(),
        _ => format!("{first}-{last}"),
    });
    let ranges = join_with_and(&ranges.collect::<Vec<_>>());
    let has_meta = shards.contains(&META_SHARD);
    let meta = "The list of members (the meta shard)";
    match (shards.len() - usize::from(has_meta), has_meta) {
        (0, _) => meta.to_owned(),
        (1, true) => format!("{meta} and shard {ranges}"),
        (_, true) => format!("{meta} and shards {ranges}"),
        (1, false) => format!("Shard {ranges}"),
        (_, false) => format!("Shards {ranges}"),
    }
}

/// Formats a list of nodes for a report, for example "nodes 1 and 3".
pub(super) fn nodes(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    match ids.len() {
        0 => "no node".to_owned(),
        1 => format!("node {}", ids[0]),
        _ => format!("nodes {}", join_with_and(&ids)),
    }
}

fn join_with_and(parts: &[String]) -> String {
    match parts {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Quotes a path, if necessary, so that it can be pasted into a shell.
pub(super) fn shell_quote(path: &Path) -> String {
    let text = shown_path(path);
    if path.as_os_str() != text.as_str() {
        // Inside `$'...'`, the shell converts the escape sequences back into bytes.
        return format!("$'{text}'");
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+=:,@%".contains(&byte);
    if text.bytes().all(is_plain) { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use kv_core::{
        recovery::ShardRecovery,
        shard_map::{ReplicaPlace, ShardMap},
        types::{LogIndex, ReplicaId},
    };

    use super::*;

    fn recovery(left: &[Left]) -> Recovery {
        let place = ReplicaPlace { replica: ReplicaId(7), node: NodeId(2) };
        let shard =
            |(shard, left): (usize, &Left)| ShardRecovery { shard: ShardId(shard as u64), place, left: left.clone() };
        let shards = left.iter().enumerate().map(shard).collect();
        Recovery {
            shards,
            lost: vec![NodeId(1), NodeId(3)],
            copies: Vec::new(),
            map: ShardMap::default(),
            placed: Default::default(),
            founded_shards: 12,
        }
    }

    #[test]
    fn each_loss_is_reported_with_its_shards() {
        let short = Left::UpTo { last: LogIndex(9), undecided: 1, voters_left: 1, voters: 3 };
        let whole = Left::Everything { undecided: 0 };
        let text = describe_consequences(&recovery(&[short.clone(), whole, short.clone(), short, Left::Nothing]), &[])
            .join("\n");
        for part in [
            "The list of members (the meta shard) and shards 2-3 may have lost the last acknowledged writes: \
             1 of 3 replicas is left",
            "Shard 1 has all acknowledged writes",
            "Shard 4 has lost everything",
            "can survive in part",
            "use `kv restore`",
            "Up to 3 entries",
            "nodes 1 and 3. Wipe their disks",
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
        let text = describe_consequences(&recovery(&[Left::Everything { undecided: 1 }]), &[]).join("\n");
        assert!(text.contains("Up to 1 entry at"), "{text}");
        assert!(text.contains("needs no recovery"), "{text}");
    }

    #[test]
    fn paths_are_quoted_for_the_shell() {
        assert_eq!(shell_quote(Path::new("data/2")), "data/2");
        assert_eq!(shell_quote(Path::new("it's\x1b\n")), r"$'it\'s\x1b\n'");
        assert_eq!(shell_quote(Path::new("my data's")), r"'my data'\''s'");
        assert_eq!(shard_names(&[ShardId(1), ShardId(2), ShardId(4)]), "Shards 1-2 and 4");
    }
}
