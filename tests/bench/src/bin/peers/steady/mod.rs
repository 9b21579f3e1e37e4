//! The benchmark of the steady state: puts and gets on clusters that already hold their data, and then failover.
//!
//! Each system gets one new cluster for each data set, and only one cluster runs at a time. Results are saved after
//! each load. A cluster that fails loses only its own remaining loads.

mod caller;
mod files;
mod fill;
mod prepare;
mod window;

use std::{
    collections::BTreeMap,
    fs::File,
    io::Write,
    ops::RangeInclusive,
    path::Path,
    time::{Duration, Instant},
};

use kv_bench::{
    kind::Kind,
    results::{ERRORS, Line, PER_SECOND, Series},
    workload::{DATA_SETS, DataSet, HALF_RATE, OVERWRITE, Workload},
};
use kv_client::load::{Choice, Keys, Load, Pace, Plan};
use tokio::time::{sleep, timeout};

use crate::{
    bounds, measure,
    options::{Args, FAILOVER, FAILOVER_SYSTEMS},
    systems::{self, System},
};
use caller::Caller;

/// The skew of YCSB's keys.
const ZIPF_SKEW: f64 = 0.99;
/// The window of overwrites grows up to this length, to cover a whole cycle of merges.
const OVERWRITE_SECS_MAX: u32 = 140;
/// Single calls share kv's cluster, whose merges the client's long window has already shown.
const SINGLE_CALLS_SECS_MAX: u32 = 10;
/// The warm-up of a load that follows another load on the same data.
const WARM_UP: Duration = Duration::from_secs(1);
/// A system has failed if the last operations of a load take longer than this.
const STOP_WAIT: Duration = Duration::from_secs(30);

/// A running benchmark.
struct Run<'a> {
    args: &'a Args,
    data: &'a Path,
    results: Option<File>,
    began: Instant,
    failures: Vec<String>,
}

/// Runs the chosen loads on the chosen systems, prints each result, and appends it to the file of results.
///
/// # Errors
/// At once if a program is missing. At the end if a cluster or an operation has failed.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let options = &args.steady;
    let kinds = options.kinds()?;
    let data = systems::data(args.data.clone())?;
    let setup = measure::setup(args, &kinds, data.path())?;

    let open = |path: &Path| {
        File::options().create(true).append(true).open(path).map_err(|error| format!("{}: {error}", path.display()))
    };
    let results = options.results.as_deref().map(open).transpose()?;
    let mut run = Run { args, data: data.path(), results, began: Instant::now(), failures: Vec::new() };
    run.save(&Line::Setup(setup))?;

    for set in &DATA_SETS {
        for cluster in Kind::ALL {
            let loads = chosen_loads(args, &kinds, set, cluster);
            if !loads.is_empty()
                && let Err(error) = run.load_cluster(cluster, set, &loads).await
            {
                run.fail(format!("{} with values of {} B: {error}", cluster.name(), set.value_bytes));
            }
        }
    }

    for kind in FAILOVER_SYSTEMS.into_iter().filter(|kind| options.has(FAILOVER) && kinds.contains(kind)) {
        match bounds::run_failover(args, kind, run.data).await {
            Ok(series) => run.report(FAILOVER, kind, series)?,
            Err(error) => run.fail(format!("failover of {}: {error}", kind.name())),
        }
    }
    if run.failures.is_empty() { Ok(()) } else { Err(run.failures.join("\n")) }
}

/// The loads that one cluster gets, each with the system as which it is measured.
fn chosen_loads(args: &Args, kinds: &[Kind], set: &DataSet, cluster: Kind) -> Vec<(&'static Workload, Kind)> {
    let workloads = set.workloads.iter().filter(|workload| args.steady.has(workload.name));
    let loads = workloads.flat_map(|workload| workload.systems.iter().map(move |kind| (workload, *kind)));
    loads.filter(|(_, kind)| kind.cluster() == cluster && kinds.contains(kind)).collect()
}

impl Run<'_> {
    /// Starts a cluster, writes the data set, and measures each load.
    async fn load_cluster(&mut self, cluster: Kind, set: &DataSet, loads: &[(&Workload, Kind)]) -> Result<(), String> {
        let options = &self.args.steady;
        let directory = tempfile::tempdir_in(self.data).map_err(|error| error.to_string())?;
        let server = if cluster == Kind::KvBaseline { &options.baseline } else { &self.args.server };
        let system = System::start(cluster, server.clone(), &options.server_flags(), directory.path()).await?;

        let keys = Keys { count: (set.keys as f64 * options.key_factor).ceil() as u64, ..Plan::default().keys };
        fill::fill(&system, &keys, set.value_bytes).await?;
        self.say(&format!("{} has {} keys of {} B", cluster.name(), keys.count, set.value_bytes));

        let mut best_rates = BTreeMap::new();
        for (number, &(workload, kind)) in (0..).zip(loads) {
            let mut plan = plan(workload, &keys, set.value_bytes, number);
            if workload.name == HALF_RATE.name {
                plan.pace = Pace::Open { per_second: best_rates[&kind] / 2.0 };
            }

            prepare::prepare(&system, workload, directory.path()).await?;
            let secs = window_secs(workload, kind, options.time_factor);
            let figures = measure_load(&system, kind, plan, secs, number == 0).await?;

            if workload.name == OVERWRITE.name {
                best_rates.insert(kind, figures[PER_SECOND][0]);
            }
            if figures[ERRORS][0] > 0.0 {
                self.fail(format!("{} on {}: operations have failed", workload.name, kind.name()));
            }
            let series = figures.into_iter().map(|(name, values)| Series::new(workload.name, kind, name, values));
            self.report(workload.name, kind, series.collect())?;
        }
        Ok(())
    }

    /// Saves the results of a load, and prints all but its timelines.
    fn report(&mut self, load: &str, kind: Kind, series: Vec<Series>) -> Result<(), String> {
        let printed = series.iter().filter(|series| !series.is_timeline());
        let figures: Vec<_> = printed.map(|series| format!("{} {:?}", series.figure, series.runs)).collect();
        self.say(&format!("{load} on {}: {}", kind.name(), figures.join("; ")));

        series.into_iter().try_for_each(|series| self.save(&Line::Series(series)))
    }

    fn save(&mut self, line: &Line) -> Result<(), String> {
        let Some(file) = &mut self.results else { return Ok(()) };
        let json = serde_json::to_string(line).map_err(|error| error.to_string())?;
        writeln!(file, "{json}").map_err(|error| format!("the results can't be saved: {error}"))
    }

    fn fail(&mut self, failure: String) {
        self.say(&format!("FAILED: {failure}"));
        self.failures.push(failure);
    }

    fn say(&self, text: &str) {
        println!("[{} s] {text}", self.began.elapsed().as_secs());
    }
}

/// A workload as a closed loop. Each load of a cluster needs its own seed, or it would repeat the keys of the last.
fn plan(workload: &Workload, keys: &Keys, value_bytes: usize, seed: u64) -> Plan {
    let choice = if workload.is_zipf { Choice::Zipf(ZIPF_SKEW) } else { Choice::Uniform };
    Plan {
        put_percent: workload.put_percent,
        pace: Pace::Closed,
        out: workload.callers,
        keys: Keys { choice, ..keys.clone() },
        value_bytes,
        count: None,
        seed,
    }
}

/// The least and the greatest length of a load's window.
fn window_secs(workload: &Workload, kind: Kind, factor: f64) -> RangeInclusive<usize> {
    let bounds = match kind {
        Kind::KvUnary => [workload.secs.min(SINGLE_CALLS_SECS_MAX); 2],
        _ if workload.name == OVERWRITE.name => [workload.secs, OVERWRITE_SECS_MAX],
        _ => [workload.secs; 2],
    };
    let [least, greatest] = bounds.map(|secs| (f64::from(secs) * factor).ceil() as usize);
    least..=greatest
}

/// Warms up and measures one load. The first load of a cluster warms up until its cost has levelled out.
async fn measure_load(
    system: &System,
    kind: Kind,
    plan: Plan,
    secs: RangeInclusive<usize>,
    is_first: bool,
) -> Result<window::Figures, String> {
    let drivers = system.drivers(kind, plan.out).await?;
    let callers = drivers.into_iter().map(|driver| Caller { driver, keys: plan.keys.clone() });
    let load = Load::start(callers.collect(), plan.clone())?;

    let mut figures = window::Figures::new();
    if is_first {
        figures = window::level_out(system, &load, *secs.start()).await?;
    } else {
        sleep(WARM_UP).await;
    }
    figures.extend(window::measure(system, &load, &plan, secs).await?);

    timeout(STOP_WAIT, load.stop()).await.map_err(|_| "the last operations got no answer")?;
    Ok(figures)
}
