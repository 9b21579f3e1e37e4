//! `sim`: runs the whole algorithm under faults in simulated time, and reports the properties that did not hold.
//!
//! `sim --seed 1 --runs 100` runs the seeds 1 to 100. A run depends on its seed alone. If one fails, `sim` shrinks it,
//! explains it (the promise, the smallest history, the nodes' timeline, the command that repeats it), and exits with
//! status 1. `sim --mutants` builds a copy of itself with planted bugs and shows that each is found. `sim
//! --campaign` adds up long series of runs in a file.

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

/// Runs the whole algorithm under faults in simulated time
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds to run, one after the other.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Runs the plan in this file (as kept in tests/sim/seeds) instead of drawing one.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// Overrides a choice of the plan, as `nodes=3`; the report of a failed run names the choices.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Threads, each with a seed of its own.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// CPU seconds in which a failed run is shrunk; 0 leaves it as it is.
    #[arg(long, default_value_t = 60.0)]
    shrink_secs: f64,
    /// Keeps the plan (of the first failed run after shrinking, or of a single run) as tests/sim/seeds/NAME.seed.
    #[arg(long, value_name = "NAME")]
    save: Option<String>,
    /// With `--save`: a sentence that says why the plan is kept.
    #[arg(long, value_name = "SENTENCE", requires = "save")]
    why: Option<String>,
    /// Adds the totals of these runs to this file, and begins after the last seed in it.
    #[arg(long, value_name = "FILE")]
    campaign: Option<PathBuf>,
    /// Runs one seed after the other until so many days were simulated in all.
    #[arg(long)]
    days: Option<f64>,
    /// Length of the phase with faults in simulated seconds; drawn from the seed if not given.
    #[arg(long)]
    sim_secs: Option<u64>,
    /// No faults, 3 nodes, 4 shards, 10 operations a second: measures the speed of the simulator.
    #[arg(long)]
    light: bool,
    /// Short runs that consist mostly of scans, watches, expiry and transactions, with many splits.
    #[arg(long, conflicts_with_all = ["plan", "campaign"])]
    data: bool,
    /// Short runs that consist mostly of transactions over shards.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data"])]
    transactions: bool,
    /// Short runs in which leaders with read leases are deposed again and again.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions"])]
    leases: bool,
    /// Runs with one backup after the other, most of them with many transactions over shards, moves and splits.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases"])]
    backups: bool,
    /// Short runs with publishers, consumers and subscribers of a topic, a third of them with backups.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases", "backups"])]
    topics: bool,
    /// Short runs with many snapshots, and with faults at the steps of their cuts.
    #[arg(long, conflicts_with_all = ["plan", "campaign", "data", "transactions", "leases", "backups", "topics"])]
    snapshots: bool,
    /// Writes all events as text to this file (`-` is the standard output).
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    trace: Option<PathBuf>,
    /// Writes the clients' history to this file.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Prints only one line for each run.
    #[arg(long)]
    brief: bool,
    /// Continues with the next seed after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Crashes one machine at every step of its disk in two recorded runs: one of faults, one of a join, moves and a split.
    #[arg(long)]
    crash_points: bool,
    /// With `--crash-points`: the approximate number of disk states to visit.
    #[arg(long, default_value_t = 100_000)]
    states: u64,
    /// Builds a copy of the sources with all planted bugs, and searches for each of them.
    #[arg(long)]
    mutants: bool,
    /// With `--mutants`: only these bugs, as `vote-before-sync,failed-sync-ignored`.
    #[arg(long, value_name = "BUGS", value_delimiter = ',')]
    only: Vec<String>,
    /// Runs with one bug of tests/sim/bugs, in the copy that `--mutants` builds.
    #[arg(long, value_name = "BUG")]
    mutant: Option<String>,
    /// Runs a cluster under every directed network of five nodes: safe in all, live wherever a node reaches a majority.
    #[arg(long)]
    networks: bool,
    /// Measures the cluster's peak load, then offers ten times as much: goodput, elections and queues must hold.
    #[arg(long)]
    overload: bool,
    /// Lets a cluster lose nodes for good, and recovers it from the disks that are left.
    #[arg(long)]
    recoveries: bool,
    /// Aims faults at single steps of moves and splits; the seeds take the scenarios in turn.
    #[arg(long)]
    changes: bool,
    /// Judges limits on time and work of scans, watches, expiry and transactions; the seeds take the scenarios in turn.
    #[arg(long)]
    limits: bool,
    /// Judges the pauses of clients when nodes fail or are slow, and the placement of leaders; the seeds take the scenarios
    /// in turn.
    #[arg(long)]
    pauses: bool,
    /// Judges that shards commit and keys expire while troubles last, with all features in use; the seeds take the
    /// scenarios in turn.
    #[arg(long)]
    troubles: bool,
    /// Judges that no caller on a healthy cluster waits for a tick; the seeds take the scenarios in turn.
    #[arg(long)]
    wakes: bool,
    /// With `--networks`: the first network.
    #[arg(long, default_value_t = 0)]
    from: usize,
    /// With `--networks`: the number of networks.
    #[arg(long, default_value_t = usize::MAX)]
    count: usize,
    /// Prints how often each named point of the core was reached, with those that were never reached at the top.
    #[arg(long)]
    points: bool,
    /// Fails if a required point was never reached: `day` requires the points that each simulated day reaches, `runs`
    /// all that any run reaches.
    #[arg(long, value_name = "WHICH")]
    points_required: Option<points::RequiredPoints>,
    /// Ends after this many seconds of CPU time, with status 3 if nothing failed by then.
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
        return scenarios::play_all(&arguments, "--changes", changes::run);
    }
    if arguments.limits {
        return scenarios::play_all(&arguments, "--limits", limits::run);
    }
    if arguments.pauses {
        return scenarios::play_all(&arguments, "--pauses", pauses::run);
    }
    if arguments.troubles {
        return scenarios::play_all(&arguments, "--troubles", sustained_faults::run);
    }
    if arguments.wakes {
        return scenarios::play_all(&arguments, "--wakes", wakeups::run);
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
    let reach = PointCoverage::default();
    let mut totals = RunTotals { campaign, failed: 0, simulated_micros: 0, reach, began: cpu_seconds() };
    let jobs = if arguments.trace.is_some() { 1 } else { arguments.jobs };
    seeds::run_each(jobs, plans, || trace(arguments), |run| totals.record_run(arguments, run));
    totals.end(arguments)
}

fn refuse(reason: &str) -> ExitCode {
    eprintln!("{reason}");
    ExitCode::from(2)
}

/// The plan of a seed, with the choices that the arguments override.
fn plan(arguments: &Arguments, seed: u64) -> Result<Plan, String> {
    let mut plan = match &arguments.plan {
        Some(path) => {
            let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
            Plan::from_text(&text).map_err(|reason| format!("{}: {reason}", path.display()))?
        }
        None => Plan::draw(seed, Options { sim_secs: arguments.sim_secs, light: arguments.light }),
    };

    if arguments.data {
        plan.aim_at_data();
    }
    if arguments.transactions {
        plan.aim_at_transactions();
    }
    if arguments.backups {
        plan.aim_at_backups();
    }
    if arguments.topics {
        plan.aim_at_topics();
    }
    if arguments.snapshots {
        plan.aim_at_snapshots();
    }
    if arguments.leases {
        plan.aim_at_leases();
    }

    arguments.set.iter().try_for_each(|setting| plan.set(setting))?;
    Ok(plan)
}

/// A day, in microseconds.
const DAY_MICROS: f64 = 86_400e6;

/// The totals of all runs.
struct RunTotals {
    campaign: Option<Campaign>,
    failed: u64,
    simulated_micros: u64,
    reach: PointCoverage,
    began: f64,
}

impl RunTotals {
    /// Adds and reports a run; returns false if it was the last.
    fn record_run(&mut self, arguments: &Arguments, run: FinishedRun) -> bool {
        self.simulated_micros += run.report.simulated_micros;
        self.reach.add(&run.report);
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
            // The first failure is explained in full; for later ones the seed is enough.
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
        let reached_all = points::report_coverage(&self.reach, arguments.points, arguments.points_required);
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
