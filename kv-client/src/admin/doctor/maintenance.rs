//! Checks for routine maintenance: certificates, backups, upgrades, load distribution and the retention of deletes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use kv_common::text::shown;
use kv_core::{
    level::Level,
    types::{META_SHARD, ShardId},
};

use super::{
    evidence::{Check, Evidence, share},
    finding::Finding,
};
use crate::admin::format::{node_names, shard_names, span};

pub(super) const CHECKS: &[Check] =
    &[certificates, backup, versions, repairs, hot_shard, busy_leader, indivisible_shards, catch_up];

/// A certificate is reported if it expires within this many days. Nodes use the same threshold for the warning that
/// they log.
const CERTIFICATE_DAYS_MIN: f64 = 14.0;
/// Maximum age of the last backup before a warning is reported. This allows for a daily backup that takes two hours, as
/// the monitoring alert rules do.
const BACKUP_AGE_MAX: Duration = Duration::from_hours(26);
/// Maximum time by which the last backup may be dated in the future before a warning is reported. Another node may have
/// recorded the date, so small differences between clocks are tolerated.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(10);
/// A new cluster with at most this many bytes of data is assumed to be a trial installation that needs no backup.
const TRIAL_BYTES_MAX: u64 = 1024 * 1024;
/// Minimum number of operations per second for a shard to be reported as hot.
const HOT_RATE_MIN: f64 = 500.0;
/// Fraction of a CPU core above which an event loop is reported as busy, because it has little headroom for bursts.
const LOOP_CORES_MAX: f64 = 0.8;

fn certificates(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, overdue) = evidence
        .vitals_with(|vitals| vitals.certificate_days.filter(|days| *days < CERTIFICATE_DAYS_MIN).map(|days| -days))?;
    let when = if overdue < 0.0 {
        format!("expires in {}", span((-overdue * 86_400.0) as u64))
    } else {
        "has expired".to_owned()
    };
    let what = format!("A certificate of {nodes}, or its CA, {when}");
    let advice = "Renew it, for example with `kv-server certificates`. The node needs no restart.";
    Some(Finding::due_in(-overdue, "certificates", what, advice))
}

fn backup(Evidence { layout, answers }: &Evidence<'_>) -> Option<Finding> {
    // Only the meta shard's leader reports backups.
    let leader = &answers.get(&layout.shard(META_SHARD)?.leader?)?.status;
    leader.backups?;
    let Some(last) = layout.last_backup else {
        let is_old = answers.values().any(|answer| Duration::from_millis(answer.status.uptime_ms) > BACKUP_AGE_MAX);
        let bytes = layout.shards.iter().filter_map(|shard| shard.data_bytes).fold(0, u64::saturating_add);
        let what = "The cluster was never backed up";
        let advice = "Run `kv backup URL` from a daily timer.";
        return (is_old || bytes > TRIAL_BYTES_MAX).then(|| Finding::warning("backup", what.to_owned(), advice));
    };
    let now = UNIX_EPOCH.checked_add(Duration::from_millis(leader.vitals.as_ref()?.clock_ms))?;
    let what = match now.duration_since(last) {
        Ok(age) if age > BACKUP_AGE_MAX => format!("The last backup is {} old", span(age.as_secs())),
        Err(ahead) if ahead.duration() > CLOCK_SKEW_MAX => {
            format!(
                "The last backup is dated {} in the future, so its age is unknown",
                span(ahead.duration().as_secs())
            )
        }
        _ => return None,
    };
    Some(Finding::warning("backup", what, "Check the backup timer's log, and run `kv backup URL`."))
}

fn versions(Evidence { layout, answers }: &Evidence<'_>) -> Option<Finding> {
    let mut builds = BTreeMap::<_, Vec<_>>::new();
    for (node, answer) in answers {
        let build = format!("{} {:.8}", answer.status.version, answer.status.commit);
        builds.entry(shown(build.trim().as_bytes())).or_default().push(*node);
    }
    let (what, advice) = if builds.len() > 1 {
        let builds: Vec<_> = builds.iter().map(|(build, nodes)| format!("{build} on {}", node_names(nodes))).collect();
        (format!("The versions differ: {}", builds.join("; ")), "Upgrade the other nodes, one by one.")
    } else if layout.is_level_held {
        (
            format!("An upgrade is held at level {}", layout.level),
            "Once you no longer need to roll back, run `kv upgrade finish`.",
        )
    } else if layout.level < Level::NEWEST.0 {
        let what = format!("The cluster works at level {}, but this version supports {}", layout.level, Level::NEWEST);
        (what, "The level rises a minute after all nodes are upgraded and responding.")
    } else {
        return None;
    };
    Some(Finding::warning("versions", what, advice))
}

fn repairs(Evidence { layout, .. }: &Evidence<'_>) -> Option<Finding> {
    let advice = match layout.setting("repair-paused") {
        Some("true") => "After the maintenance, run `kv config unset repair-paused`.",
        _ if layout.awaits_acceptance => "Read `kv node list --plan`, and run it with `--accept`.",
        _ => return None,
    };
    Some(Finding::warning("repairs-off", "The cluster does not replace lost nodes automatically".to_owned(), advice))
}

/// Checks whether the busiest shard is hot: it handles more than a quarter of all operations, and more than three times
/// its share of the hash ring.
fn hot_shard(evidence: &Evidence<'_>) -> Option<Finding> {
    let mut rates = BTreeMap::<_, f64>::new();
    for busy in evidence.vitals().flat_map(|(_, vitals)| &vitals.shards) {
        *rates.entry(ShardId(busy.shard)).or_default() += busy.per_second;
    }
    let (shard, rate) = rates.into_iter().max_by(|one, other| one.1.total_cmp(&other.1))?;
    let part = rate / evidence.vitals().map(|(_, vitals)| vitals.operations_per_second).sum::<f64>();
    let is_hot = rate >= HOT_RATE_MIN && part > (3.0 * share(evidence.layout.shard(shard)?)).max(0.25);
    let what = format!("Shard {shard} takes {:.0} % of all operations, {rate:.0} a second", 100.0 * part);
    let advice =
        "Most likely one key or hash tag is hot, and a split can't divide that. Spread its load, or cache its reads.";
    is_hot.then(|| Finding::warning("hot-shard", what, advice))
}

/// Checks for a node whose event loop is busy while shard leaders are concentrated on a few nodes. Nothing is reported
/// if the leaders are already spread out, because the only remedy then is to add nodes, which takes more than a single
/// command.
fn busy_leader(evidence: &Evidence<'_>) -> Option<Finding> {
    // Spreading leaders only helps a node that leads data shards. The setting doesn't affect the meta shard's leader.
    let with_keys = evidence.layout.shards.iter().filter(|shard| shard.shard != META_SHARD);
    let leaders: BTreeSet<_> = with_keys.filter_map(|shard| shard.leader).collect();
    let (nodes, cores) = evidence.nodes_with(|node| {
        let cores = evidence.answers.get(&node.node)?.status.vitals.as_ref()?.loop_cores;
        (leaders.contains(&node.node) && cores > LOOP_CORES_MAX).then_some(cores)
    })?;

    let what =
        format!("The leaders are gathered, and {nodes} used {:.0} % of a core in the last minute", 100.0 * cores);
    let advice = "A node's event loop can use only one core. Run `kv config set leaders spread`.";
    evidence.layout.gathers_leaders().then(|| Finding::warning("leader-busy", what, advice))
}

fn indivisible_shards(evidence: &Evidence<'_>) -> Option<Finding> {
    let reported = evidence.vitals().flat_map(|(_, vitals)| &vitals.indivisible_shards);
    let shards: Vec<_> = reported.copied().map(ShardId).collect::<BTreeSet<_>>().into_iter().collect();

    let what = format!(
        "Nearly all data of {} is in one sixteenth of its hash range, so it is not split by size",
        shard_names(&shards)
    );
    let advice = "Most likely one hash tag or topic partition holds it, and a split can't divide that. Spread the keys \
                  over more tags, or raise `split-bytes`. `kv shard split` still splits it.";
    (!shards.is_empty()).then(|| Finding::warning("indivisible-shard", what, advice))
}

/// Checks for shards that keep their deletes for less than `catch-up-hours`, because they exceed `catch-up-bytes`.
fn catch_up(evidence: &Evidence<'_>) -> Option<Finding> {
    let cut_short = evidence.leaders().filter(|leader| leader.is_catch_up_cut_short);
    let windows: BTreeMap<_, _> =
        cut_short.filter_map(|leader| Some((ShardId(leader.shard), leader.catch_up_seconds?))).collect();

    let what = format!(
        "Watches can catch up on as little as {} in {}, because so many keys are deleted",
        span(*windows.values().min()?),
        shard_names(&Vec::from_iter(windows.keys().copied()))
    );
    let advice = "A watch that is offline for longer must list all keys again. Raise the limit with \
                  `kv config set catch-up-bytes SIZE`, or lower `catch-up-hours` if that time is enough.";
    Some(Finding::warning("catch-up", what, advice))
}
