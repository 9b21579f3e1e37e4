//! Shrinks a failing run: searches for a plan that violates the same property with fewer faults, a smaller cluster,
//! less load and less time.
//!
//! Each trial is a complete run of a modified plan. The changes that remove the most are tried first, and those that
//! remove a single fault last. Every plan that still fails is kept. The search repeats until nothing changes or time
//! runs out. Trials are compared by the violated property instead of the failure message, because the same bug can
//! appear at a different time and on a different key.
//!
//! *Limitation*: a run's random choices (delays, the node that a fault hits) follow from the seed and are not searched.
//! Removing a fault changes which nodes the later faults hit, so a trial may pass even though the removed fault played
//! no part in the failure.

use kv_judge::history::History;

use super::{
    plan::{FaultSelection, Plan},
    report::{Counts, Report, trace::Trace},
    run,
};

/// The smallest run found that still reproduces a failure.
pub struct ShrunkRun {
    /// The final report of the shrunk run.
    pub report: Report,
    /// The history of client operations in the shrunk run.
    pub history: History,
    /// Number of trial runs that the shrinker performed.
    pub trials: u64,
}

/// Shrinks a failing run. Calls `should_continue` before each trial, and skips the trial if it returns false.
///
/// # Panics
/// Panics if the run did not fail.
#[must_use]
pub fn shrink(report: Report, history: History, should_continue: &mut dyn FnMut() -> bool) -> ShrunkRun {
    let property = report.failure.as_ref().expect("only what fails is shrunk").property;
    let mut search = Search { best: ShrunkRun { report, history, trials: 0 }, property, should_continue };
    loop {
        let before = search.best.report.plan.to_text();
        search.shorten();
        search.drop_fault_kinds();
        search.make_smaller();
        search.shorten();

        let plan = &search.best.report.plan;
        let faults = plan.faults_kept.clone();
        let divergences = plan.divergences.kept.clone();
        let losses = plan.losses.kept.clone();
        let stale_leaders = plan.unaware.kept.clone();
        let operations = plan.members.kept.clone();
        search.drop_single_faults("faults_kept", faults, |counts| counts.faults.iter().sum());
        search.drop_single_faults("divergences.kept", divergences, |counts| counts.divergences_drawn);
        search.drop_single_faults("losses.kept", losses, |counts| counts.losses_drawn);
        search.drop_single_faults("unaware.kept", stale_leaders, |counts| counts.stale_leaders_drawn);
        search.drop_single_faults("members.kept", operations, |counts| counts.operations_drawn);

        if search.best.report.plan.to_text() == before {
            return search.best;
        }
    }
}

/// Plan parameters that the shrinker can reduce, each with the smaller values to try, in order.
const SHRINK_CANDIDATES: &[(&str, &[u64])] = &[
    ("nodes", &[3]),
    ("replication", &[3]),
    ("shards", &[1, 2, 4]),
    ("workload.clients", &[1, 2, 3]),
    ("workload.keys", &[1, 3, 12]),
    ("workload.open_max", &[1, 2]),
    ("workload.operations_per_second", &[2, 5, 20]),
    ("workload.async_percent", &[0]),
    ("workload.old_reads_percent", &[0]),
    ("workload.deletes_percent", &[0]),
    ("workload.conditions_percent", &[0]),
    ("workload.previous_percent", &[0]),
    ("workload.value_bytes_max", &[24]),
    ("storage.compression_percent", &[0]),
    ("storage.merge_room_percent", &[0]),
    ("storage.random_values_percent", &[0]),
    ("links.drop_ppm", &[0]),
    ("links.duplicate_ppm", &[0]),
    ("links.late_ppm", &[0]),
    ("links.jitter_micros", &[100]),
    ("drift_ppm_max", &[0]),
    ("costs.install_micros_max", &[0]),
    ("members.older", &[0, 1]),
    ("members.hosted", &[0, 1]),
    ("members.joins", &[0, 1]),
    ("members.splits", &[0, 1]),
    ("members.own_splits", &[0, 1]),
    ("data.operations_per_second", &[0, 1]),
    ("data.partitions", &[0, 1]),
    ("data.watches", &[0, 1]),
    ("data.spread_percent", &[0]),
    ("data.shared_percent", &[0]),
    ("data.rush_percent", &[0]),
    ("snapshots.readers", &[0, 1]),
    ("snapshots.fault_ppm", &[0]),
    ("backups.operators", &[0, 1]),
];

struct Search<'a> {
    best: ShrunkRun,
    property: &'static str,
    should_continue: &'a mut dyn FnMut() -> bool,
}

impl Search<'_> {
    /// Reruns the smallest failing plan found so far with `settings` applied. If the run still violates the same
    /// property, keeps the modified plan and returns true.
    fn still_fails_with(&mut self, settings: &[String]) -> bool {
        let mut plan = self.best.report.plan.clone();
        for setting in settings {
            plan.set(setting).expect("the names of choices are right here");
        }
        if plan.to_text() == self.best.report.plan.to_text() || !(self.should_continue)() {
            return false;
        }
        self.best.trials += 1;
        let (report, history) = run(plan, Trace::new(None));
        let same = report.failure.as_ref().is_some_and(|failure| failure.property == self.property);
        if same {
            self.best.report = report;
            self.best.history = history;
        }
        same
    }

    /// Tries to shrink a failing run by shortening its fault injection phase: first to the time of the failure, and
    /// then by repeated halving.
    fn shorten(&mut self) {
        let failed_at = self.best.report.failure.as_ref().map_or(0, |failure| failure.at.micros);
        if failed_at < self.best.report.plan.faults_micros {
            self.still_fails_with(&[format!("faults_micros={}", failed_at + 1)]);
        }
        while self.best.report.plan.faults_micros > 1_000_000
            && self.still_fails_with(&[format!("faults_micros={}", self.best.report.plan.faults_micros / 2)])
        {}
    }

    fn drop_fault_kinds(&mut self) {
        let kinds = |plan: &Plan| -> Vec<String> {
            let text = plan.to_text();
            let kinds = text.lines().filter_map(|line| line.split_once(" = "));
            kinds
                .filter(|(name, often)| {
                    let is_kind = name.starts_with("faults.")
                        || name.starts_with("storms.")
                        || [
                            "divergences.often",
                            "cold.miss_percent",
                            "losses.often",
                            "unaware.often",
                            "names.often",
                            "operated.stops",
                            "operated.away",
                            "streams_cut",
                            "full_merges",
                            "refetched",
                            "members.upgrades",
                            "members.moves",
                            "members.stands",
                            "members.users",
                        ]
                        .contains(name);
                    is_kind && !name.ends_with(".lasts_micros") && *often != "0"
                })
                .map(|(name, _)| format!("{name}=0"))
                .collect()
        };

        // Try to remove all fault kinds together, then each half, and so on down to single kinds.
        let mut pieces = 1;
        loop {
            let all = kinds(&self.best.report.plan);
            let piece = all.len().div_ceil(pieces).max(1);
            for some in all.chunks(piece) {
                self.still_fails_with(some);
            }
            if piece == 1 {
                return;
            }
            pieces *= 2;
        }
    }

    fn make_smaller(&mut self) {
        for (name, values) in SHRINK_CANDIDATES {
            let prefix = format!("{name} = ");
            for value in *values {
                let text = self.best.report.plan.to_text();
                let now = text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok());
                if now.is_none_or(|now| now <= *value) {
                    break;
                }
                let mut settings = vec![format!("{name}={value}")];
                if *name == "nodes" && self.best.report.plan.replication > *value {
                    settings.push(format!("replication={value}"));
                }
                if self.still_fails_with(&settings) {
                    break;
                }
            }
        }
    }

    /// Tries to shrink a failing run by removing individual faults. Starts from the last fault, because removing a
    /// fault doesn't change the ones before it.
    fn drop_single_faults(&mut self, name: &str, kept: FaultSelection, drawn: fn(&Counts) -> u64) {
        let mut kept: Vec<u64> = match kept {
            FaultSelection::All => (1..=drawn(&self.best.report.counts)).collect(),
            FaultSelection::Only(numbers) => numbers,
        };
        let mut piece = kept.len();
        while piece > 0 {
            let mut end = kept.len();
            while end > 0 {
                let start = end.saturating_sub(piece);
                let left: Vec<u64> = kept[..start].iter().chain(&kept[end..]).copied().collect();
                let numbers: Vec<_> = left.iter().map(u64::to_string).collect();
                let numbers = if left.is_empty() { "none".to_owned() } else { numbers.join(",") };
                if self.still_fails_with(&[format!("{name}={numbers}")]) {
                    kept = left;
                }
                end = start;
            }
            piece /= 2;
        }
    }
}
