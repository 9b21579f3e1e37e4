//! Formats lists of nodes and shards, sizes and durations for use in human-readable messages.

use kv_core::types::{META_SHARD, NodeId, ShardId};

/// Maximum number of names to list in full. Longer lists are abbreviated.
const NAMES_MAX: usize = 16;

/// Formats a list of nodes, for example "node 1" or "nodes 1, 2 and 3".
pub fn node_names(nodes: &[NodeId]) -> String {
    let numbers: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    format!("{} {}", if numbers.len() == 1 { "node" } else { "nodes" }, join_names(&numbers))
}

/// Formats a list of shards, for example "shard 7", "the meta shard" or "shards 1, 2 and meta".
pub fn shard_names(shards: &[ShardId]) -> String {
    match shards {
        [META_SHARD] => "the meta shard".to_owned(),
        [shard] => format!("shard {shard}"),
        _ => {
            // List the meta shard last, as the tables do.
            let (meta, shards): (Vec<ShardId>, Vec<ShardId>) = shards.iter().partition(|shard| **shard == META_SHARD);
            let names = shards.iter().map(ToString::to_string).chain(meta.iter().map(|_| "meta".to_owned()));
            format!("shards {}", join_names(&names.collect::<Vec<_>>()))
        }
    }
}

/// Formats a size in binary units, for example "900 B" or "1.2 GiB".
pub fn size(bytes: u64) -> String {
    match (bytes.max(1).ilog2() / 10).min(4) as usize {
        0 => format!("{bytes} B"),
        unit => {
            format!("{:.1} {}", bytes as f64 / (1_u64 << (10 * unit)) as f64, ["KiB", "MiB", "GiB", "TiB"][unit - 1])
        }
    }
}

/// Formats a count with a singular or plural noun, for example "1 node" or "3 nodes".
pub fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration in a suitable unit, for example "40 seconds" or "3 days".
pub fn span(seconds: u64) -> String {
    let units = [(365 * 86_400, "year"), (86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "second"));
    count(seconds / length, unit)
}

fn join_names(names: &[String]) -> String {
    match names {
        [] => "none".to_owned(),
        [one] => one.clone(),
        _ if names.len() > NAMES_MAX => {
            format!("{} and {} more", names[..NAMES_MAX / 2].join(", "), names.len() - NAMES_MAX / 2)
        }
        [all @ .., last] => format!("{} and {last}", all.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_listed_as_in_a_sentence() {
        assert_eq!(node_names(&[NodeId(2)]), "node 2");
        assert_eq!(node_names(&[NodeId(1), NodeId(2), NodeId(4)]), "nodes 1, 2 and 4");
        assert_eq!(shard_names(&[META_SHARD]), "the meta shard");
        assert_eq!(shard_names(&[META_SHARD, ShardId(1), ShardId(7)]), "shards 1, 7 and meta");
    }
}
