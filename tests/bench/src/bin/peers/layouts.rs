//! `peers --layouts`: compares the cost of a put in clusters of three and twelve members, depending on how the cluster
//! was formed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kv_bench::{
    kind::Kind,
    results::{CPU, ERRORS, LAYOUTS, PER_SECOND, quantile},
};
use kv_client::{
    admin::{Layout, Shard},
    load::{Load, Plan, fill},
};

use crate::{
    drivers::Driver,
    measure::Usage,
    options::Args,
    systems::{self, System},
};

/// How long the workload runs before each measurement window.
const WARM_UP: Duration = Duration::from_millis(500);

/// Runs a put workload on each cluster layout in rotation, and prints the results as a Markdown table.
///
/// # Errors
/// Fails if a cluster does not start or does not finish rebalancing.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let mut plan = Plan { put_percent: 100, out: 4_096, value_bytes: 128, ..Plan::default() };
    plan.keys.count = args.keys;

    let data = systems::data(args.data.clone())?;
    let mut clusters = Vec::new();
    for (name, shape) in LAYOUTS {
        let place = data.path().join(clusters.len().to_string());
        let (system, layout) = System::start_shaped(args.server.clone(), shape, &["--shards", "48"], &place).await?;
        let drivers = system.drivers(Kind::Kv, plan.out).await?;
        fill(&drivers, &Plan { out: 256, ..plan.clone() }).await?;
        clusters.push((name, drivers, system, partners(&layout), Vec::new()));
    }

    for _ in 0..args.repeat {
        for (_, drivers, system, _, runs) in &mut clusters {
            runs.push(measure(system, drivers.clone(), plan.clone(), args.secs).await?);
        }
    }

    println!("| members | partners | per second | CPU us | errors |\n|---|---|---|---|---|");
    for (name, _, _, partners, runs) in clusters {
        let medians = [PER_SECOND, CPU, ERRORS].map(|figure| {
            let values: Vec<_> = runs.iter().map(|run| run[figure]).collect();
            format!("{:.1}", quantile(&values, 0.5).unwrap_or(0.0))
        });
        println!("| {name} | {partners:.1} | {} |", medians.join(" | "));
    }
    Ok(())
}

/// Runs the workload once, and returns its throughput, CPU time per operation and error count, keyed by metric name.
async fn measure(
    system: &System,
    drivers: Vec<Driver>,
    plan: Plan,
    secs: u64,
) -> Result<BTreeMap<&'static str, f64>, String> {
    let load = Load::start(drivers, plan)?;
    tokio::time::sleep(WARM_UP).await;
    let before = Usage::of(&system.processes())?;
    let window = load.window(Duration::from_secs(secs)).await;
    let used = Usage::of(&system.processes())?.since(&before);
    load.stop().await;

    let cpu_micros = used.cpu.as_secs_f64() * 1e6 / window.operations().max(1) as f64;
    Ok([(PER_SECOND, window.per_second()), (CPU, cpu_micros), (ERRORS, window.record.failures() as f64)].into())
}

/// Returns the average number of other nodes with which a node has at least one data shard in common.
fn partners(layout: &Layout) -> f64 {
    let mut pairs = BTreeSet::new();
    for nodes in layout.shards.iter().filter(|shard| shard.arc.is_some()).map(Shard::nodes) {
        pairs.extend(nodes.iter().flat_map(|one| nodes.iter().map(|other| (*one, *other))));
    }
    pairs.iter().filter(|(one, other)| one != other).count() as f64 / layout.nodes.len() as f64
}
