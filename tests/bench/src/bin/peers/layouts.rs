//! `peers --layouts`: the cost of a put on three members and on twelve, by how these have come together.

use std::collections::BTreeSet;

use kv_bench::{
    kind::Kind,
    results::{CPU, ERRORS, LAYOUTS, PARTNERS, PER_SECOND, Series, quantile},
    workload::{SATURATING, Workload},
};
use kv_client::admin::{Layout, Shard};

use crate::{
    compare::{fill, measure, plan},
    options::Args,
    systems::{self, System},
};

const PUTS: &Workload = &SATURATING[0];

/// Loads the clusters in turn, and prints a table in Markdown.
///
/// # Errors
/// If a cluster does not start or settle.
pub(crate) async fn run(args: &Args) -> Result<Vec<Series>, String> {
    let data = systems::data(args.data.clone())?;
    let mut clusters = Vec::new();
    for (name, shape) in LAYOUTS {
        let place = data.path().join(clusters.len().to_string());
        let (system, layout) = System::start_shaped(args.server.clone(), shape, &["--shards", "48"], &place).await?;
        fill(&system, PUTS, args.keys).await?;
        clusters.push((name, system.drivers(PUTS.out).await?, system, partners(&layout), Vec::new()));
    }
    for run in 0..args.repeat {
        for (_, drivers, system, _, cells) in &mut clusters {
            cells.push(measure(system, drivers.clone(), plan(PUTS, args.keys, run), args.secs).await?);
        }
    }
    println!("| members | partners | per second | CPU us | errors |\n|---|---|---|---|---|");
    let mut all = Vec::new();
    for (name, _, _, partners, cells) in clusters {
        let of = |figure| Series::new(name, Kind::Kv, figure, cells.iter().filter_map(|cell| cell.figure(figure)));
        let series = [Series::new(name, Kind::Kv, PARTNERS, [partners]), of(PER_SECOND), of(CPU), of(ERRORS)];
        let medians = series.each_ref().map(|series| format!("{:.1}", quantile(&series.runs, 0.5).unwrap_or(0.0)));
        println!("| {name} | {} |", medians.join(" | "));
        all.extend(series);
    }
    Ok(all)
}

/// The mean number of members with which one shares a shard of keys.
fn partners(layout: &Layout) -> f64 {
    let mut pairs = BTreeSet::new();
    for nodes in layout.shards.iter().filter(|shard| shard.arc.is_some()).map(Shard::nodes) {
        pairs.extend(nodes.iter().flat_map(|one| nodes.iter().map(|other| (*one, *other))));
    }
    pairs.iter().filter(|(one, other)| one != other).count() as f64 / layout.nodes.len() as f64
}
