//! etcd's client for `scripts/large`, which starts and watches the servers itself. Keys, values and the names in the
//! report are those of `kv bench`.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::load::{Load, Plan};
use serde_json::{Value, json};

use crate::{
    etcd::wire::{PutRequest, RequestOp, TxnRequest, kv_client::KvClient},
    options::Args,
    systems,
};

/// The most puts that etcd takes in a transaction. Single puts would take several times as long to fill it.
const BATCH_PUTS: u64 = 128;
/// Transactions that are outstanding.
const BATCHES_OUT: usize = 8;

/// Fills etcd or reads from it, and prints a report.
///
/// # Errors
/// If etcd does not answer, or refuses a write.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    let mut plan = Plan { put_percent: 0, out: 256, value_bytes: 1_024, ..Plan::default() };
    plan.keys.count = args.keys;
    let time = Duration::from_secs(args.secs);
    let report = if args.fill { fill(&args.etcd[0], &plan, time).await? } else { get(&args.etcd, plan, time).await? };
    println!("{report}");
    Ok(())
}

async fn fill(member: &str, plan: &Plan, time: Duration) -> Result<Value, String> {
    let endpoint = tonic::transport::Endpoint::from_shared(member.to_owned()).map_err(|error| error.to_string())?;
    let client = KvClient::new(endpoint.connect().await.map_err(|error| error.to_string())?);
    let value = plan.value();
    let began = Instant::now();
    let put = |number| PutRequest { key: plan.keys.key(number).into(), value: value.clone(), lease: 0 };
    let write = async |first: u64| {
        let end = plan.keys.count.min(first + BATCH_PUTS);
        let success = (first..end).map(|number| RequestOp { request_put: Some(put(number)) });
        let request = TxnRequest { success: success.collect(), ..Default::default() };
        client.clone().txn(request).await.map(|_| end - first).map_err(|status| status.to_string())
    };
    let firsts = (0..plan.keys.count).step_by(BATCH_PUTS as usize).take_while(|_| began.elapsed() < time);
    let written: Vec<u64> = stream::iter(firsts).map(write).buffered(BATCHES_OUT).try_collect().await?;
    Ok(json!({ "operations": written.iter().sum::<u64>(), "elapsed_seconds": began.elapsed().as_secs_f64() }))
}

async fn get(members: &[String], plan: Plan, time: Duration) -> Result<Value, String> {
    let load = Load::start(systems::etcd::drivers(members).await?, plan)?;
    let window = load.window(time).await;
    load.stop().await;
    let gets = &window.record.gets;
    let latency = json!({ "p50": gets.latency.value_at_quantile(0.5), "p99": gets.latency.value_at_quantile(0.99) });
    Ok(json!({
        "operations": window.operations(),
        "operations_per_second": window.per_second(),
        "get": { "count": gets.latency.len(), "found": gets.found, "latency_micros": latency },
        "errors": window.record.errors,
    }))
}
