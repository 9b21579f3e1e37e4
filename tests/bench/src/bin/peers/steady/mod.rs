//! The steady-state benchmark: puts and gets on preloaded clusters, followed by transactions and failover.
//!
//! For each data set, every system gets one cluster, which is loaded once. A workload runs in *rounds*, and every
//! system takes one *turn* per round, so that any drift in the machine's speed affects all systems equally. Results are
//! saved after each workload. If a cluster fails, only its own current and remaining workloads are lost.

mod caller;
pub(crate) mod counters;
mod figures;
mod files;
mod fill;
mod store;

use std::{collections::BTreeMap, fs::File, io::Write, path::Path, time::Instant};

use kv_bench::{
    contention::{self, Load},
    fault::Fault,
    kind::Kind,
    manual::median_with_range,
    results::{Line, Series},
    workload::{DATA_SETS, DataSet, OVERWRITE, Workload},
};
use kv_client::load::{Choice, Keys, Pace, Plan};

use crate::{
    bounds::{self, Contender, Figures},
    measure,
    options::{Args, FAILOVER, FAILOVER_SYSTEMS},
    systems,
};
use figures::Turn;
use store::Store;

/// The Zipf exponent of YCSB's key distribution.
const ZIPF_SKEW: f64 = 0.99;
/// Maximum time for which kv's throughput is measured with unary gRPC calls in each round, in seconds. It needn't be
/// long enough to include compactions, because the longer runs with kv-client on the same cluster already measure those.
const SINGLE_CALLS_SECS_MAX: u32 = 2;

/// The state of a steady-state benchmark in progress.
struct Run<'a> {
    args: &'a Args,
    kinds: &'a [Kind],
    data: &'a Path,
    results: Option<File>,
    began: Instant,
    /// Generates a new seed each time a system runs a workload, so that a run does not request exactly the same keys as
    /// an earlier one.
    seeds: fastrand::Rng,
    failures: Vec<String>,
}

/// Runs the selected workloads on the selected systems, prints each result, and appends it to the results file.
///
/// # Errors
/// Fails immediately if a server binary is missing. If a cluster or an operation fails, the benchmark continues and
/// returns the error at the end.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let options = &args.steady;
    let kinds = options.kinds(args.baseline.is_some())?;
    let data = systems::data(args.data.clone())?;
    let setup = measure::setup(args, &kinds, data.path())?;

    let open = |path: &Path| {
        File::options().create(true).append(true).open(path).map_err(|error| format!("{}: {error}", path.display()))
    };
    let results = options.results.as_deref().map(open).transpose()?;
    let mut run = Run {
        args,
        kinds: &kinds,
        seeds: fastrand::Rng::with_seed(1),
        data: data.path(),
        results,
        began: Instant::now(),
        failures: Vec::new(),
    };
    run.save(&Line::Setup(setup))?;

    for set in &DATA_SETS {
        run.measure_set(set).await?;
    }
    run.measure_transactions().await?;
    if options.has(FAILOVER) {
        run.measure_failover().await?;
    }
    if run.failures.is_empty() { Ok(()) } else { Err(run.failures.join("\n")) }
}

impl Run<'_> {
    /// Runs the selected workloads of a data set, after starting and preloading the clusters that they need.
    async fn measure_set(&mut self, set: &DataSet) -> Result<(), String> {
        let options = &self.args.steady;
        let workloads: Vec<_> = set.workloads.iter().filter(|workload| options.has(workload.name)).collect();
        let kinds: Vec<_> = workloads.iter().flat_map(|workload| self.chosen(workload.systems)).collect();
        let keys = Keys { count: (set.keys as f64 * options.key_factor).ceil() as u64, ..Plan::default().keys };

        let mut stores = BTreeMap::new();
        for cluster in Kind::ALL.into_iter().filter(|cluster| kinds.iter().any(|kind| kind.cluster() == *cluster)) {
            match Store::filled(cluster, self.args, &keys, set.value_bytes, self.data).await {
                Ok(store) => {
                    self.say(&format!("{} has {} keys of {} B", cluster.name(), keys.count, set.value_bytes));
                    stores.insert(cluster, store);
                }
                Err(error) => self.fail(format!("filling {}: {error}", cluster.name())),
            }
        }

        for workload in workloads {
            let plan = plan(workload, &keys, set.value_bytes);
            for (kind, turns) in self.run_rounds(workload, &plan, &mut stores).await {
                let figures = figures::of(&turns, &plan).into_iter();
                let series = figures.map(|(name, values)| Series::new(workload.name, kind, name, values));
                self.report(workload.name, kind, series.collect())?;
            }
        }
        Ok(())
    }

    /// Runs all rounds of a workload, and returns the per-round measurements of each system that completed every round.
    /// A cluster that fails is removed from `stores`.
    async fn run_rounds(
        &mut self,
        workload: &Workload,
        plan: &Plan,
        stores: &mut BTreeMap<Kind, Store>,
    ) -> BTreeMap<Kind, Vec<Turn>> {
        let mut kinds = self.chosen(workload.systems);
        let mut turns = BTreeMap::<_, Vec<_>>::new();
        for round in 0..self.rounds(workload) {
            for &kind in &kinds {
                let Some(store) = stores.get_mut(&kind.cluster()) else { continue };
                match self.run_turn(store, kind, workload, plan, round).await {
                    Ok(_) if round < workload.warm_up_rounds => {}
                    Ok(turn) => turns.entry(kind).or_default().push(turn),
                    Err(error) => {
                        self.fail(format!("{} on {}: {error}", workload.name, kind.name()));
                        stores.remove(&kind.cluster());
                    }
                }
            }

            // Start each round with a different system.
            if !kinds.is_empty() {
                kinds.rotate_left(1);
            }
        }

        turns.retain(|kind, _| stores.contains_key(&kind.cluster()));
        turns
    }

    async fn run_turn(
        &mut self,
        store: &mut Store,
        kind: Kind,
        workload: &Workload,
        plan: &Plan,
        round: usize,
    ) -> Result<Turn, String> {
        if round == 0 && workload.put_percent < 100 {
            store.read_data()?;
        }

        // Every etcd compaction scans all keys, so it would be unfair to run one after every turn or after a short
        // workload.
        let compacts_history = workload.name == OVERWRITE.name && round + 1 == self.rounds(workload);
        let secs = window_secs(workload, kind, self.args.steady.time_factor);
        let plan = Plan { seed: self.seeds.u64(..), ..plan.clone() };
        let turn = store.take_turn(kind, &plan, secs, compacts_history).await?;

        let name = format!("{} {}/{} on {}", workload.name, round + 1, self.rounds(workload), kind.name());
        self.say(&format!("  {name}: {:.0} per second, {:.1} us of CPU", turn.per_second(), turn.cpu_micros()));
        if !turn.failures.is_empty() {
            self.fail(format!("{name}: operations have failed: {:?}", turn.failures));
        }
        Ok(turn)
    }

    /// Runs the selected transaction workloads, on one new cluster per system.
    async fn measure_transactions(&mut self) -> Result<(), String> {
        let mut contenders = Vec::new();
        for &kind in self.kinds {
            if !self.args.steady.cases(contention::loads(), kind).is_empty() {
                match Contender::start(kind, self.args, self.data).await {
                    Ok(contender) => contenders.push((kind, contender)),
                    Err(error) => self.fail(format!("starting {}: {error}", kind.name())),
                }
            }
        }

        for loads in contention::GROUPS {
            for (kind, rounds) in self.run_transaction_rounds(loads, &mut contenders).await {
                let cases = self.args.steady.cases(loads.iter().copied(), kind);
                for (case, (load, callers)) in cases.into_iter().enumerate() {
                    let name = load.result_name(callers);
                    let values = |figure| rounds.iter().map(move |runs| runs[case][figure]);
                    let series = rounds[0][case].keys().map(|figure| Series::new(&name, kind, figure, values(*figure)));
                    self.report(&name, kind, series.collect())?;
                }
            }
        }
        Ok(())
    }

    /// Runs all rounds of a group of transaction workloads. For each system that completed every round, returns the
    /// metrics by round, and then by workload and level of concurrency. A cluster that fails is removed from
    /// `contenders`.
    async fn run_transaction_rounds(
        &mut self,
        loads: &[Load],
        contenders: &mut Vec<(Kind, Contender)>,
    ) -> BTreeMap<Kind, Vec<Vec<Figures>>> {
        let options = &self.args.steady;
        let mut rounds = BTreeMap::<_, Vec<_>>::new();
        for round in 1..=options.rounds {
            for (kind, mut contender) in std::mem::take(contenders) {
                let cases = options.cases(loads.iter().copied(), kind);
                if !cases.is_empty() {
                    let mut names: Vec<_> = cases.iter().map(|(load, _)| load.name).collect();
                    names.dedup();
                    let name = format!("{} {round}/{} on {}", names.join(","), options.rounds, kind.name());
                    self.say(&format!("  {name}"));
                    match contender.take_turn(&cases, options.time_factor).await {
                        Ok(runs) => rounds.entry(kind).or_default().push(runs),
                        Err(error) => {
                            self.fail(format!("{name}: {error}"));
                            rounds.remove(&kind);
                            continue;
                        }
                    }
                }
                contenders.push((kind, contender));
            }

            // Start each round with a different system.
            if !contenders.is_empty() {
                contenders.rotate_left(1);
            }
        }
        rounds
    }

    async fn measure_failover(&mut self) -> Result<(), String> {
        let kinds = self.chosen(&FAILOVER_SYSTEMS);
        for fault in Fault::ALL {
            let (series, failures) = bounds::run_failover(self.args, fault, &kinds, self.data).await;
            for failure in failures {
                self.fail(failure);
            }
            for &kind in &kinds {
                self.report(FAILOVER, kind, series.iter().filter(|series| series.system == kind).cloned().collect())?;
            }
        }
        Ok(())
    }

    /// Returns the subset of `systems` that was selected to run.
    fn chosen(&self, systems: &[Kind]) -> Vec<Kind> {
        systems.iter().copied().filter(|kind| self.kinds.contains(kind)).collect()
    }

    /// Returns the total number of rounds for a workload, including warm-up rounds.
    fn rounds(&self, workload: &Workload) -> usize {
        workload.warm_up_rounds + usize::from(self.args.steady.rounds)
    }

    /// Saves one system's results for a workload, and prints them except for the timelines.
    fn report(&mut self, load: &str, kind: Kind, series: Vec<Series>) -> Result<(), String> {
        let printed = series.iter().filter(|series| !series.is_timeline());
        let figures: Vec<_> =
            printed.map(|series| format!("{} {}", series.figure, median_with_range(&series.runs))).collect();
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

fn plan(workload: &Workload, keys: &Keys, value_bytes: usize) -> Plan {
    let choice = if workload.is_zipf { Choice::Zipf(ZIPF_SKEW) } else { Choice::Uniform };
    Plan {
        put_percent: workload.put_percent,
        pace: workload.per_second.map_or(Pace::Closed, |per_second| Pace::Open { per_second }),
        out: workload.callers,
        keys: Keys { choice, ..keys.clone() },
        value_bytes,
        ..Plan::default()
    }
}

fn window_secs(workload: &Workload, kind: Kind, factor: f64) -> u32 {
    let is_brief = kind == Kind::KvUnary && workload.per_second.is_none();
    let secs = if is_brief { workload.secs.min(SINGLE_CALLS_SECS_MAX) } else { workload.secs };
    (f64::from(secs) * factor).ceil() as u32
}
