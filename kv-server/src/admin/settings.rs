//! Parses and formats the names and values of cluster settings in human-readable form.

use kv_common::text::{NotSize, exact_size, size, whole_millis, whole_minutes};
use kv_core::{
    cluster_settings::{ClusterSettings, LEADER_MODES, LOG_LEVELS, Setting, zone_hash},
    error::Error,
    node::SettingSync,
    policy::PolicyChange,
    shard_map::ShardMap,
};
use kv_proto::v1;

/// Maximum number of characters of a setting's name or value that are parsed, or quoted in an error message.
const TEXT_CHARS_MAX: usize = 64;
/// The value that the node status shows for `leader-zone` while it is unset.
const NO_ZONE: &str = "none";
/// Accepted spellings of boolean values. Even indexes mean false, and odd indexes mean true.
const SWITCHES: [&str; 8] = ["false", "true", "no", "yes", "off", "on", "0", "1"];

/// Parses the name and value in a request to set or unset a cluster setting.
pub(super) fn parse(change: &v1::SettingChange) -> Result<PolicyChange, Error> {
    let name = normalize(&change.name).replace('_', "-");
    let names = Setting::ALL.map(Setting::name);
    let setting = Setting::ALL[position(name.trim_start_matches('-'), &names).map_err(|nearest| {
        Error::invalid(format!("there is no setting {name:?}; the nearest is `{nearest}`, of {}", names.join(", ")))
    })?];

    // Zone names are case-sensitive, so don't normalize this value.
    if setting == Setting::LeaderZone {
        return Ok(PolicyChange::Set(setting, change.value.as_deref().map(|zone| zone_hash(zone.trim()))));
    }

    let value = change.value.as_deref().map(normalize).map(|text| {
        parse_value(setting, &text)
            .map_err(|advice| Error::invalid(format!("{} can't be {text:?}; {advice}", setting.name())))
    });
    Ok(PolicyChange::Set(setting, value.transpose()?))
}

/// Checks that at least one node in the shard map is in the zone that the operator typed.
pub(super) fn check_zone(typed: &str, map: &ShardMap) -> Result<(), Error> {
    let zones: Vec<&str> = zones(map).collect();
    let advice = match position(typed.trim(), &zones) {
        Ok(_) => return Ok(()),
        // `kv config list` shows this word while no zone is set.
        Err(_) if normalize(typed) == NO_ZONE => "to prefer no zone, run `kv config unset leader-zone`".to_owned(),
        Err("") => "start the nodes with `--zone` first".to_owned(),
        Err(nearest) => format!("the nearest is {nearest:?}"),
    };
    let typed: String = typed.trim().chars().take(TEXT_CHARS_MAX).collect();
    Err(Error::invalid(format!("no node is in the zone {typed:?}; {advice}")))
}

/// Returns the zone of each node that has one, including duplicates.
fn zones(map: &ShardMap) -> impl Iterator<Item = &str> {
    map.nodes.iter().map(|node| map.zone_of(node.node)).filter(|zone| !zone.is_empty())
}

fn normalize(text: &str) -> String {
    let mut letters = text.trim().chars();
    let truncated: String = letters.by_ref().take(TEXT_CHARS_MAX).collect();
    truncated.to_lowercase() + letters.next().map_or("", |_| "...")
}

/// Returns the index of `text` in `words`, or the most similar word as the error.
fn position<'a>(text: &str, words: &[&'a str]) -> Result<usize, &'a str> {
    let similarity = |word: &&str| strsim::jaro_winkler(text, word);
    let nearest = || words.iter().copied().max_by(|one, other| similarity(one).total_cmp(&similarity(other)));
    words.iter().position(|word| *word == text).ok_or_else(|| nearest().unwrap_or_default())
}

fn parse_value(setting: Setting, text: &str) -> Result<u64, String> {
    let read = match setting {
        Setting::LogLevel => {
            let known = position(text, &LOG_LEVELS).map_err(|like| if text == "trace" { "debug" } else { like });
            known.map_err(|like| format!("{}, of {}", advise(like), LOG_LEVELS.join(", ")))? as u64
        }
        Setting::Leaders => {
            position(text, &LEADER_MODES).map_err(|_| format!("write `{}`", LEADER_MODES.join("` or `")))? as u64
        }
        Setting::RepairPaused => position(text, &SWITCHES).map_err(advise)? as u64 % 2,
        Setting::MoveBytesPerSecond | Setting::SplitBytes | Setting::CatchUpBytes => parse_bytes(setting, text)?,
        Setting::SlowMs => whole_millis(text)?,
        Setting::RepairMinutes => whole_minutes(text)?,
        // A comma or a period could be a decimal or a thousands separator, so it is rejected, as in flags.
        _ => text.replace('_', "").parse().map_err(|_| "write a whole number without a unit, such as `3`")?,
    };
    if setting.nearest(read) == read { Ok(read) } else { Err(advise_nearest(setting, read)) }
}

/// Parses the value of a setting that is a size in bytes.
fn parse_bytes(setting: Setting, text: &str) -> Result<u64, String> {
    let has_unit = text.contains(char::is_alphabetic);
    match size(text) {
        // The operator probably forgot the unit, so suggesting the minimum size wouldn't help.
        Ok(bytes) if !has_unit && setting.nearest(bytes) != bytes => {
            Err(format!("add a unit, as in `{bytes}MiB` or `{bytes}GiB`"))
        }
        Ok(bytes) => Ok(bytes),
        Err(NotSize::OtherUnit { nearest }) => Err(advise_nearest(setting, nearest)),
        Err(NotSize::TooGreat) if setting == Setting::CatchUpBytes => Err("write a smaller size".to_owned()),
        Err(NotSize::TooGreat) => Err("`0` means no limit".to_owned()),
        Err(why @ NotSize::Malformed) => Err(why.to_string()),
    }
}

fn advise_nearest(setting: Setting, wanted: u64) -> String {
    advise(&format_value(setting, setting.nearest(wanted), &ShardMap::default()))
}

fn advise(value: &str) -> String {
    format!("the nearest value is `{value}`")
}

/// Formats a setting's value so that it parses back to exactly the same value. `map` supplies the zone names.
pub(crate) fn format_value(setting: Setting, value: u64, map: &ShardMap) -> String {
    match setting {
        Setting::LogLevel => LOG_LEVELS[setting.nearest(value) as usize].to_owned(),
        Setting::Leaders => LEADER_MODES[setting.nearest(value) as usize].to_owned(),
        Setting::LeaderZone => {
            let zone = zones(map).find(|zone| zone_hash(zone) == value);
            zone.map_or("a zone that has no node".to_owned(), |zone| kv_common::text::shown(zone.as_bytes()))
        }
        Setting::RepairPaused => (value != 0).to_string(),
        Setting::MoveBytesPerSecond | Setting::SplitBytes | Setting::CatchUpBytes => exact_size(value),
        _ => value.to_string(),
    }
}

/// Returns a sentence for each setting that differs between `before` and `now`, giving its new value.
pub(crate) fn changes(before: &ClusterSettings, now: &ClusterSettings, map: &ShardMap) -> Vec<String> {
    let value = |setting| now.get(setting).map_or("unset".to_owned(), |value| format_value(setting, value, map));
    let changed = Setting::ALL.into_iter().filter(|setting| before.get(*setting) != now.get(*setting));
    changed.map(|setting| format!("{} is {}", setting.name(), value(setting))).collect()
}

/// Converts a node's effective settings to their wire format for the status response.
pub(crate) fn to_wire(settings: &SettingSync, map: &ShardMap) -> Vec<v1::SettingStatus> {
    let status = |setting: Setting| {
        let is_set = settings.of_cluster().get(setting).is_some();
        let value = match setting {
            Setting::LogLevel if !is_set => String::new(),
            Setting::LeaderZone if !is_set => NO_ZONE.to_owned(),
            _ => format_value(setting, settings.value(setting), map),
        };
        v1::SettingStatus { name: setting.name().to_owned(), value, is_set }
    };
    Setting::ALL.map(status).into()
}

#[cfg(test)]
mod tests {
    use kv_core::{
        shard_map::NodeDescription,
        types::{Incarnation, NodeId},
    };

    use super::*;

    fn read(name: &str, value: &str) -> Result<PolicyChange, Error> {
        parse(&v1::SettingChange { name: name.to_owned(), value: Some(value.to_owned()) })
    }

    #[test]
    fn values_parse_in_both_displayed_and_commonly_typed_forms() {
        for setting in Setting::ALL.into_iter().filter(|setting| *setting != Setting::LeaderZone) {
            for value in [0, 1, 3, 70_000, 3 << 30, 1 << 60, u64::MAX].map(|value| setting.nearest(value)) {
                assert_eq!(
                    read(setting.name(), &format_value(setting, value, &ShardMap::default())).unwrap(),
                    PolicyChange::Set(setting, Some(value))
                );
            }
        }
        for typed in ["1MiB", " 1\u{a0}mib\r", "1_048_576", "1024 KiB"] {
            assert_eq!(read("Split_Bytes", typed).unwrap(), PolicyChange::Set(Setting::SplitBytes, Some(1 << 20)));
        }
        assert_eq!(read("slow-ms", "50ms").unwrap(), PolicyChange::Set(Setting::SlowMs, Some(50)));
        assert_eq!(read("repair-minutes", "1h").unwrap(), PolicyChange::Set(Setting::RepairMinutes, Some(60)));
    }

    fn map_with_zone(zone: &str) -> ShardMap {
        let node = NodeDescription {
            node: NodeId(1),
            incarnation: Incarnation(1),
            peer_address: "host:1".to_owned(),
            client_address: "host:2".to_owned(),
            zone: zone.to_owned(),
            weight: 1,
        };
        ShardMap { nodes: vec![node], ..ShardMap::default() }
    }

    #[test]
    fn leader_zone_none_is_rejected_with_an_unset_hint_unless_that_zone_exists() {
        for (typed, zone) in [("none", "north"), (" None ", "north"), ("none", "")] {
            let error = check_zone(typed, &map_with_zone(zone)).unwrap_err();
            assert!(error.message().contains("`kv config unset leader-zone`"), "{error}");
        }

        check_zone("none", &map_with_zone("none")).unwrap();
    }

    #[test]
    fn an_invalid_name_or_value_is_rejected_with_the_closest_match() {
        for (name, value, advice) in [
            ("replicas", "3", "`replication`"),
            ("move-rate", "1", "`move-bytes-per-second`"),
            ("replication", "4", "`5`"),
            ("replication", "-1", "whole number"),
            ("split-bytes", "4GB", "`4GiB`"),
            ("split-bytes", "4", "`4GiB`"),
            ("split-bytes", "1KiB", "`64KiB`"),
            ("split-bytes", "1.5GiB", "whole number"),
            ("split-bytes", "99999999999TiB", "`0`"),
            ("repair-minutes", "90", "`60`"),
            ("repair-minutes", "90s", "whole number of minutes"),
            ("repair-paused", "ture", "`true`"),
            ("leaders", "one", "`spread` or `gathered`"),
            ("slow-ms", "2m", "`60000`"),
            ("catch-up-hours", "10000", "`8760`"),
            ("catch-up-bytes", "1KiB", "`64KiB`"),
            ("log-level", "warning\u{1b}", "`warn`"),
        ] {
            let error = read(name, value).unwrap_err();
            assert!(error.message().contains(advice), "{error}");
            assert!(!error.message().contains(char::is_control), "{error}");
        }
    }
}
