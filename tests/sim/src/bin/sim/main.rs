//! `sim`: runs kv's whole algorithm under injected faults in simulated time, and reports any violated properties.
//!
//! `sim --seed 1 --runs 100` runs seeds 1 to 100. A run depends only on its seed. If a run fails, `sim` shrinks it and
//! exits with status 1, after printing the violated guarantee, a minimal history, the nodes' timeline, and the command
//! that reproduces the failure. `sim --mutants` builds a copy of the simulator with planted bugs and checks that each
//! is detected. `sim --campaign` records the totals of a long series of runs in a file.

mod campaign;
mod crash_points;
mod failing;
mod mutants;
mod networks;
mod out;
mod overload;
mod points;
mod recoveries;
mod scenarios;
mod seeds;

use std::{fs::File, io::BufWriter, path::PathBuf, process::ExitCode};

use clap::Parser;
use kv_sim::simulator::{
    plan::{Options, Plan},
    report::{Report, points_reached::PointCoverage, trace::Trace},
    scenarios::{changes, limits, pauses, sustained_faults, wakeups},
};

use self::{
    campaign::Campaign,
    out::print_line,
    seeds::{FinishedRun, cpu_seconds},
};

/// Runs a simulated kv cluster with injected faults, and checks its guarantees
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed to run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Runs the plan in this file (such as one from tests/sim/seeds) instead of generating a plan from the seed.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// Overrides a setting of the plan, for example `nodes=3`. The report of a failed run lists the settings.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Number of seeds to run in parallel, each on its own thread.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Maximum CPU time to spend on shrinking a failed run, in seconds. 0 disables shrinking.
    #[arg(long, default_value_t = 60.0)]
    shrink_secs: f64,
    /// Saves a simulation plan as tests/sim/seeds/NAME.seed. If a run fails, the shrunk plan of the first failed run is
    /// saved. The plan of a passing run is only saved with `--runs 1`.
    #[arg(long, value_name = "NAME")]
    save: Option<String>,
    /// With `--save`: a sentence that explains why the plan is worth keeping.
    #[arg(long, value_name = "SENTENCE", requires = "save")]
    why: Option<String>,
    /// Adds the totals of these runs to the given campaign file, which records how much has been simulated. The first
    /// seed to run is the one after the last seed in that file.
    #[arg(long, value_name = "FILE")]
    campaign: Option<PathBuf>,
    /// Runs consecutive seeds until the total simulated time reaches this number of days.
    #[arg(long)]
    days: Option<f64>,
    /// Duration of the fault injection phase, in simulated seconds. By default, it is derived from the seed.
    #[arg(long)]
    sim_secs: Option<u64>,
    /// Measures the simulator's speed with a light workload: no faults, 3 nodes, 4 shards and 10 operations per second.
    #[arg(long)]
    light: bool,
    /// Generates short simulation runs that focus on scans, watches, key expiry and transactions, with many shard
    /// splits.
    #[arg(long, conflicts_with_all = ["plan", "campaign"])]
    data: bool,
    /// Uses short runs that focus on cross-shard transactions.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data"])]
    transactions: bool,
    /// Generates short simulation runs in which leaders that hold read leases are repeatedly deposed.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions"])]
    leases: bool,
    /// Takes backups continuously during each simulation run. Most runs also have many cross-shard transactions,
    /// replica moves and shard splits.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases"])]
    backups: bool,
    /// Generates short simulation runs in which clients publish to, consume from and subscribe to a message topic. A
    /// third of the runs also take backups.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases", "backups"])]
    topics: bool,
    /// Generates short simulation runs that open many read snapshots. Faults are injected at random moments while the
    /// shards are agreeing on a snapshot's point in time.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases", "backups", "topics"])]
    snapshots: bool,
    /// Generates runs in which some nodes and links fail permanently. Every shard with a quorum must serve every client,
    /// restarted nodes must become ready, and memory and the WAL must stay within their limits.
    #[arg(
        long,
        conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases", "backups", "topics", "snapshots"]
    )]
    liveness: bool,
    /// Writes a text trace of all events to this file, or to standard output for `-`.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    trace: Option<PathBuf>,
    /// Writes the history of client operations to this file.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Prints only one line per run.
    #[arg(long)]
    brief: bool,
    /// Continues with the next seed after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Tests crash recovery by replaying a simulation and crashing one machine at each of its disk operations. Two
    /// simulations are used: one with injected faults, and one with a node join, replica moves and a shard split.
    #[arg(long)]
    crash_points: bool,
    /// With `--crash-points`: the approximate number of post-crash disk states from which to test recovery.
    #[arg(long, default_value_t = 100_000)]
    states: u64,
    /// Builds a copy of the sources with all mutants (planted bugs), and checks that the simulator detects each one.
    #[arg(long)]
    mutants: bool,
    /// With `--mutants`: tests only these mutants, for example `vote-before-sync,failed-sync-ignored`.
    #[arg(long, value_name = "BUGS", value_delimiter = ',')]
    only: Vec<String>,
    /// Runs with one mutant from tests/sim/bugs enabled, using the copy of the sources that `--mutants` builds.
    #[arg(long, value_name = "BUG")]
    mutant: Option<String>,
    /// Runs a five-node cluster under every directed network topology (every combination of working one-way links). The
    /// cluster must be safe in all topologies, and must make progress whenever some node can reach a quorum.
    #[arg(long)]
    networks: bool,
    /// Measures the cluster's peak throughput, then offers ten times that load and checks goodput, elections and queue
    /// sizes.
    #[arg(long)]
    overload: bool,
    /// Tests disaster recovery: the cluster permanently loses nodes, and is then recovered from the remaining disks.
    #[arg(long)]
    recoveries: bool,
    /// Runs scenarios that inject a fault at a specific stage of a replica move or shard split. Consecutive seeds cycle
    /// through the scenarios.
    #[arg(long)]
    changes: bool,
    /// Runs scenarios that check upper bounds on the latency and work of scans, watches, key expiry and transactions.
    /// Consecutive seeds cycle through the scenarios.
    #[arg(long)]
    limits: bool,
    /// Runs scenarios that check leader placement, and how long clients stall when nodes fail or are slow. Consecutive
    /// seeds cycle through the scenarios.
    #[arg(long)]
    pauses: bool,
    /// Runs scenarios with sustained faults and all features in use, and checks that shards keep committing and keys
    /// keep expiring. Consecutive seeds cycle through the scenarios.
    #[arg(long)]
    troubles: bool,
    /// Runs scenarios that check that no request to a healthy cluster has to wait for a timer tick. Consecutive seeds
    /// cycle through the scenarios.
    #[arg(long)]
    wakes: bool,
    /// Runs scenarios in which watches go offline and catch up. Consecutive seeds cycle through the scenarios.
    #[arg(long)]
    catch_ups: bool,
    /// With `--networks`: the index of the first network topology to run.
    #[arg(long, default_value_t = 0)]
    from: usize,
    /// With `--networks`: the number of network topologies to run.
    #[arg(long, default_value_t = usize::MAX)]
    count: usize,
    /// Prints how often each coverage point in the core was reached, starting with the points that were never reached.
    #[arg(long)]
    points: bool,
    /// Fails if the runs never reached a required coverage point (an instrumented branch in kv-core). `day` requires
    /// the points that one day of simulated time should reach, and `runs` also requires the rare points.
    #[arg(long, value_name = "WHICH")]
    points_required: Option<points::RequiredPoints>,
    /// Stops starting new runs after this many seconds of CPU time.
    #[arg(long)]
    cpu_secs: Option<f64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.mutants {
        return mutants::find_all(&arguments.only).unwrap_or_else(|reason| refuse(&reason));
    }

    match &arguments.mutant {
        _ if mutants::is_planted() => {}
        Some(bug) => return mutants::run_with(bug).unwrap_or_else(|reason| refuse(&reason)),
        None if cfg!(debug_assertions) => {}
        None => eprintln!("this build does not check the core's assertions: build it with `--profile sim`"),
    }

    if arguments.crash_points {
        let Arguments { seed, runs, states, keep_going, .. } = arguments;
        return crash_points::crash_everywhere(seed, runs, states, keep_going);
    }
    if arguments.networks {
        return networks::run_networks(&arguments);
    }
    if arguments.overload {
        return overload::overload(&arguments);
    }
    if arguments.changes {
        return scenarios::run_suite(&arguments, "--changes", changes::run);
    }
    if arguments.limits {
        return scenarios::run_suite(&arguments, "--limits", limits::run);
    }
    if arguments.pauses {
        return scenarios::run_suite(&arguments, "--pauses", pauses::run);
    }
    if arguments.troubles {
        return scenarios::run_suite(&arguments, "--troubles", sustained_faults::run);
    }
    if arguments.wakes {
        return scenarios::run_suite(&arguments, "--wakes", wakeups::run);
    }
    if arguments.catch_ups {
        return scenarios::run_suite(&arguments, "--catch-ups", limits::catch_ups::run);
    }
    if arguments.recoveries {
        return recoveries::recover_all(&arguments);
    }

    run_all(&arguments)
}

fn run_all(arguments: &Arguments) -> ExitCode {
    let campaign = match arguments.campaign.as_deref().map(Campaign::begin).transpose() {
        Ok(campaign) => campaign,
        Err(reason) => return refuse(&reason),
    };
    let first = campaign.as_ref().map_or(arguments.seed, Campaign::first);
    if let Err(reason) = plan(arguments, first) {
        return refuse(&reason);
    }
    let runs = if campaign.is_some() || arguments.days.is_some() { u64::MAX } else { arguments.runs };
    let plans =
        |number| (number < runs).then(|| plan(arguments, first + number).expect("the settings were just tried"));
    let coverage = PointCoverage::default();
    let mut totals = RunTotals { campaign, failed: 0, simulated_micros: 0, coverage, began: cpu_seconds() };
    let jobs = if arguments.trace.is_some() { 1 } else { arguments.jobs };
    seeds::run_each(jobs, plans, || trace(arguments), |run| totals.record_run(arguments, run));
    totals.end(arguments)
}

fn refuse(reason: &str) -> ExitCode {
    eprintln!("{reason}");
    ExitCode::from(2)
}

/// Builds the simulation plan for a seed, or loads it from `--plan`, and applies the command-line overrides.
fn plan(arguments: &Arguments, seed: u64) -> Result<Plan, String> {
    let mut plan = match &arguments.plan {
        Some(path) => {
            let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
            Plan::from_text(&text).map_err(|reason| format!("{}: {reason}", path.display()))?
        }
        None => Plan::draw(seed, Options { sim_secs: arguments.sim_secs, light: arguments.light }),
    };

    if arguments.data {
        plan.focus_on_data();
    }
    if arguments.transactions {
        plan.focus_on_transactions();
    }
    if arguments.backups {
        plan.focus_on_backups();
    }
    if arguments.topics {
        plan.focus_on_topics();
    }
    if arguments.snapshots {
        plan.focus_on_snapshots();
    }
    if arguments.leases {
        plan.focus_on_leases();
    }
    if arguments.liveness {
        plan.focus_on_liveness();
    }

    arguments.set.iter().try_for_each(|setting| plan.set(setting))?;
    Ok(plan)
}

/// Number of microseconds in a day.
const DAY_MICROS: f64 = 86_400e6;

/// Totals accumulated over all simulation runs in this process.
struct RunTotals {
    campaign: Option<Campaign>,
    failed: u64,
    simulated_micros: u64,
    coverage: PointCoverage,
    began: f64,
}

impl RunTotals {
    /// Adds a finished run to the totals and prints its report. Returns whether to continue with the next run.
    fn record_run(&mut self, arguments: &Arguments, run: FinishedRun) -> bool {
        self.simulated_micros += run.report.simulated_micros;
        self.coverage.add(&run.report);
        if let Some(path) = &arguments.history
            && let Err(error) = std::fs::write(path, run.history.to_string())
        {
            eprintln!("the history can't be written to {}: {error}", path.display());
        }
        print_report(arguments, &run.report, run.seconds);

        let mut continues = true;
        if let Some(campaign) = &mut self.campaign
            && let Err(reason) = campaign.add(&run.report)
        {
            eprintln!("{reason}");
            continues = false;
        }
        continues &= arguments.days.is_none_or(|days| (self.simulated_micros as f64) < days * DAY_MICROS);

        if run.report.failure.is_some() {
            self.failed += 1;
            // Only the first failure is explained in full. For later ones, the seed is enough.
            if self.failed == 1 {
                failing::report_failure(arguments, run);
            }
            continues &= arguments.keep_going;
        } else if let Some(name) = arguments.save.as_ref().filter(|_| arguments.runs == 1) {
            failing::save(name, arguments.why.as_deref().unwrap_or("kept by hand"), &run.report.plan);
        }

        continues && arguments.cpu_secs.is_none_or(|most| cpu_seconds() - self.began <= most)
    }

    fn end(self, arguments: &Arguments) -> ExitCode {
        let seconds = cpu_seconds() - self.began;
        if let Some(campaign) = &self.campaign {
            if let Err(reason) = campaign.write() {
                return refuse(&reason);
            }
            print_line(campaign.total());
        }
        print_line(format_args!(
            "{} failed; {:.0} simulated seconds in {seconds:.2} s of CPU: {:.0} a second",
            self.failed,
            self.simulated_micros as f64 / 1e6,
            self.simulated_micros as f64 / 1e6 / seconds
        ));
        let reached_all = points::report_coverage(&self.coverage, arguments.points, arguments.points_required);
        if self.failed > 0 || !reached_all { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}

fn print_report(arguments: &Arguments, report: &Report, seconds: f64) {
    let seed = report.plan.seed;
    if !arguments.brief {
        print_line(&report.plan);
        print_line(report);
        print_line(format_args!(
            "  {:.0} simulated seconds per CPU-second",
            report.simulated_micros as f64 / 1e6 / seconds
        ));
    }
    match &report.failure {
        None if arguments.brief => {
            print_line(format_args!("seed {seed}: holds ({seconds:.1} s, trace {:016x})", report.trace_hash))
        }
        None => print_line(format_args!("seed {seed}: all properties hold")),
        Some(violation) => print_line(format_args!("seed {seed}: FAILED\n  {violation}")),
    }
}

fn trace(arguments: &Arguments) -> Trace {
    let Some(path) = &arguments.trace else { return Trace::new(None) };
    if path.as_os_str() == "-" {
        return Trace::new(Some(Box::new(std::io::stdout().lock())));
    }
    match File::create(path) {
        Ok(file) => Trace::new(Some(Box::new(BufWriter::new(file)))),
        Err(error) => {
            eprintln!("the trace can't be written to {}: {error}", path.display());
            std::process::exit(2);
        }
    }
}
