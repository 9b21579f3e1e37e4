//! Lenient parsers for ids, durations and sizes. For example, `2`, `n2` and `node 2` name the same node, and `90`,
//! `90s` and `1m30s` are the same duration.

use std::ops::RangeInclusive;

use kv_client::{NodeId, ShardId};
use kv_common::text::exact_size;
pub(crate) use kv_common::text::{duration, size};

/// Prefixes accepted before a node id on the command line, as in `node2` or `n2`. They are ordered longest first.
const NODE: [&str; 3] = ["nodes", "node", "n"];
const SHARD: [&str; 3] = ["shards", "shard", "s"];

/// Parses a node id, such as `2`, `n2` or `node 2`.
pub(crate) fn node(text: &str) -> Result<NodeId, String> {
    let example = "write its number, as in 2; `kv node list` shows all nodes";
    if text.contains(':') || text.contains('.') {
        return Err(format!("this looks like an address; {example} with their addresses"));
    }
    if number(text, &SHARD).is_ok() && number(text, &NODE).is_err() {
        return Err(format!("this is a shard, and a node is wanted; {example}"));
    }
    match number(text, &NODE) {
        Ok(0) => Err("nodes are numbered from 1".to_owned()),
        Ok(id) => Ok(NodeId(id)),
        Err(why) => Err(format!("{why}; {example}")),
    }
}

/// Parses a comma-separated list of node ids.
pub(crate) fn nodes(text: &str) -> Result<Vec<NodeId>, String> {
    text.split(',').map(|part| node(part.trim())).collect()
}

/// Parses a shard id, such as `7`, `s7`, `shard 7` or `meta`.
pub(crate) fn shard(text: &str) -> Result<ShardId, String> {
    let example = "write its number, as in 7, or meta; `kv shard list` shows all shards";
    if text.trim().eq_ignore_ascii_case("meta") {
        return Ok(ShardId(0));
    }
    if number(text, &NODE).is_ok() && number(text, &SHARD).is_err() {
        return Err(format!("this is a node, and a shard is wanted; {example}"));
    }
    number(text, &SHARD).map(ShardId).map_err(|why| format!("{why}; {example}"))
}

/// Parses a numeric id that may start with one of the prefixes in `kinds`, such as the `n` in `n2`.
fn number(text: &str, kinds: &[&str]) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let digits = kinds.iter().find_map(|kind| lower.strip_prefix(kind)).unwrap_or(&lower);
    let digits = digits.trim_start_matches([' ', '-', '_', '#', '=']);
    if digits.is_empty() {
        return Err("the number is missing".to_owned());
    }
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("this is no number".to_owned());
    }
    digits.parse().map_err(|_| "this number is too large".to_owned())
}

/// Returns a parser for byte sizes that rejects values outside `bounds`.
pub(crate) fn size_within(bounds: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let bytes = size(text).map_err(|why| why.to_string())?;
        u32::try_from(bytes).ok().filter(|bytes| bounds.contains(bytes)).ok_or_else(|| {
            let [least, most] = [bounds.start(), bounds.end()].map(|bound| exact_size((*bound).into()));
            format!("write a size from {least} to {most}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_people_type_them() {
        for text in ["2", "n2", "N2", "node 2", "node2", "Node 2", "node-2", " 2 ", "nodes 2", "02"] {
            assert_eq!(node(text), Ok(NodeId(2)), "{text}");
        }
        for text in ["7", "s7", "shard 7", "Shard7", "shard #7"] {
            assert_eq!(shard(text), Ok(ShardId(7)), "{text}");
        }
        assert_eq!((shard("meta"), shard("0")), (Ok(ShardId(0)), Ok(ShardId(0))));
        assert_eq!(nodes("2, n3,node 4"), Ok(vec![NodeId(2), NodeId(3), NodeId(4)]));
    }

    #[test]
    fn malformed_input_reports_its_cause() {
        for (text, cause) in [
            ("0", "numbered from 1"),
            ("host4:7201", "looks like an address"),
            ("10.0.0.4", "looks like an address"),
            ("shard 7", "this is a shard, and a node is wanted"),
            ("two", "no number"),
            ("2a", "no number"),
            ("-2x", "no number"),
            ("node", "the number is missing"),
            ("", "the number is missing"),
            ("99999999999999999999999", "too large"),
        ] {
            let why = node(text).unwrap_err();
            assert!(why.contains(cause), "{text}: {why}");
        }
        assert!(shard("n2").unwrap_err().contains("this is a node"));
        assert!(nodes("2,,3").unwrap_err().contains("missing"));
    }

    #[test]
    fn times_are_read_with_and_without_units() {
        let seconds = |text: &str| duration(text).map(|time| time.as_secs());
        for (text, expected) in [("90", 90), ("90s", 90), ("10m", 600), ("1h30m", 5_400), ("1h 30m", 5_400), ("0", 0)] {
            assert_eq!(seconds(text), Ok(expected), "{text}");
        }
        assert!(seconds("10M").unwrap_err().contains("m stands for minutes"));
        for wrong in ["", "m", "ten minutes", "1.5.h", "99999999999999999999999"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
