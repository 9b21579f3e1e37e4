//! `peers --members`: measures the throughput of a single host with replication factor 1, for different numbers of
//! members (nodes in one process).
//!
//! kv-client uses more CPU per operation than a node does, so it cannot saturate an event loop on a small machine. This
//! load generator instead sends pre-encoded messages, and decodes responses only far enough to count results and detect
//! errors. Its own CPU time is reported separately.
//!
//! *Caveat*: these puts have no session, so they are cheaper for the node than kv-client's puts.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_bench::results::{Topology, quantile};
use kv_core::ring;
use kv_proto::{
    PROTOCOL,
    v1::{self, op::Operation},
};
use prost::Message;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Streaming, client::Grpc, transport::Endpoint};

use crate::{
    measure::Usage,
    options::Args,
    systems::{self, System},
};

/// Minimum number of client connections. This is enough to keep more operations in flight than a node can handle in one
/// iteration of its event loop.
const CONNECTIONS: usize = 8;
/// Number of operations per batch message. Each connection has at most `OUTSTANDING` operations in flight.
const BATCH_OPERATIONS: usize = 128;
const OUTSTANDING: usize = 1_024;
const VALUE_BYTES: usize = 128;
/// HTTP/2 flow-control window size, the same as in kv-client.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const WARM_UP: Duration = Duration::from_millis(500);

/// A wire-compatible version of `BatchRequestMessage` whose payload, either the handshake or a batch of operations, is
/// already encoded.
#[derive(Message)]
struct Prepared {
    #[prost(bytes = "bytes", optional, tag = "1")]
    hello: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    batch: Option<Bytes>,
}

/// A wire-compatible version of `BatchResponseMessage` that skips decoding the results, except for errors.
#[derive(Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    welcome: Option<v1::Welcome>,
    #[prost(message, optional, tag = "2")]
    batch: Option<Results>,
}

#[derive(Message)]
struct Results {
    #[prost(message, repeated, tag = "1")]
    results: Vec<Outcome>,
}

#[derive(Message)]
struct Outcome {
    #[prost(message, optional, boxed, tag = "2")]
    error: Option<Box<v1::ErrorDetail>>,
}

/// The throughput and CPU usage during one measurement window.
struct Run {
    per_second: f64,
    /// Average number of CPU cores used by the server and by the load generator, in that order.
    cores: [f64; 2],
}

impl Run {
    /// Returns the server's CPU time per operation, in microseconds.
    fn cpu_micros(&self) -> f64 {
        1e6 * self.cores[0] / self.per_second
    }
}

/// For each node count in `--members`, starts one server process that runs that many nodes. Benchmarks gets and puts on
/// each process in rotation, and prints the results as a Markdown table.
///
/// # Errors
/// Fails if a node does not start or an operation fails.
pub(crate) async fn run(args: &Args) -> Result<(), String> {
    if args.keys < BATCH_OPERATIONS as u64 {
        return Err(format!("--keys must be at least {BATCH_OPERATIONS}"));
    }

    let data = systems::data(args.data.clone())?;
    let mut nodes = Vec::new();
    for (number, members) in args.members.iter().enumerate() {
        nodes.push(start(args, *members, &data.path().join(number.to_string())).await?);
    }

    println!(
        "| operation | members | per second | to the first row | CPU us an operation | cores of the node | of the generator |"
    );
    println!("|---|---|---|---|---|---|---|");

    for (name, is_put) in [("get", false), ("put", true)] {
        let mut runs: Vec<Vec<Run>> = nodes.iter().map(|_| Vec::new()).collect();
        for _ in 0..args.repeat {
            for ((node, map), runs) in nodes.iter().zip(&mut runs) {
                runs.push(measure(node, map, is_put, args).await?);
            }
        }

        for (members, own) in args.members.iter().zip(&runs) {
            let of = |figure: &dyn Fn(&Run) -> f64| median(own.iter().map(figure));
            println!(
                "| {name} | {members} | {:.0} | {:.2} | {:.2} | {:.2} | {:.2} |",
                of(&|run| run.per_second),
                median(own.iter().zip(&runs[0]).map(|(own, first)| own.per_second / first.per_second)),
                of(&Run::cpu_micros),
                of(&|run| run.cores[0]),
                of(&|run| run.cores[1]),
            );
        }
    }
    Ok(())
}

/// Starts one server process that runs `members` nodes, and preloads the keys that the benchmark accesses. Returns the
/// running system and its shard map.
async fn start(args: &Args, members: usize, place: &Path) -> Result<(System, v1::ShardMap), String> {
    let shape = Topology { initial_members: 1, joiners: 0, members };
    let (host, _) = System::start_shaped(args.server.clone(), shape, &["--replication", "1"], place).await?;
    let (.., map) = connect(&host.addresses[0]).await?;
    for member in &map.nodes {
        let (requests, mut answers, _) = connect(&member.client_address).await?;
        for batch in messages(&map, member.node, args.keys, true) {
            send(&requests, batch)?;
            let mut answered = 0;
            while answered < BATCH_OPERATIONS {
                answered += receive(&mut answers).await?;
            }
        }
    }
    Ok((host, map))
}

/// Builds encoded request batches for the node `member`, with one get or put for each key that it owns, in random
/// order. A final, partial batch is dropped.
fn messages(map: &v1::ShardMap, member: u64, keys: u64, is_put: bool) -> Vec<Bytes> {
    let operation = |id: u64| {
        let key = Bytes::from(format!("{id:016}"));
        let position = ring::position(&key).0;
        let row = map.shards.iter().find(|row| row.arc.is_some_and(|arc| (arc.first..=arc.last).contains(&position)));
        let operation = if is_put {
            // Use random bytes, so that no layer can compress the value.
            let mut value = vec![0; VALUE_BYTES];
            fastrand::Rng::with_seed(id).fill(&mut value);
            Operation::Put(v1::PutRequest { key, value: value.into(), ..Default::default() })
        } else {
            Operation::Get(v1::GetRequest { key, ..Default::default() })
        };
        let shard = row.filter(|row| row.replicas[0].node == member)?.shard;
        Some(v1::Op { id, shard, operation: Some(operation), ..Default::default() })
    };
    let mut all: Vec<_> = (0..keys).filter_map(operation).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut all);
    all.as_chunks::<BATCH_OPERATIONS>()
        .0
        .iter()
        .map(|ops| v1::BatchRequest { ops: ops.to_vec() }.encode_to_vec().into())
        .collect()
}

async fn measure(node: &System, map: &v1::ShardMap, is_put: bool, args: &Args) -> Result<Run, String> {
    let answered = Arc::new(AtomicU64::new(0));
    let mut load = JoinSet::new();
    let members: Vec<_> =
        map.nodes.iter().map(|it| (&it.client_address, messages(map, it.node, args.keys, is_put))).collect();
    for (number, (address, messages)) in members.iter().cycle().take(CONNECTIONS.max(members.len())).enumerate() {
        let (requests, mut answers, _) = connect(address).await?;
        let messages = messages.clone();
        let answered = Arc::clone(&answered);
        load.spawn(async move {
            let mut outstanding = 0;
            for batch in messages.iter().cycle().skip(number * messages.len() / CONNECTIONS) {
                while outstanding + BATCH_OPERATIONS > OUTSTANDING {
                    let count = receive(&mut answers).await?;
                    answered.fetch_add(count as u64, Ordering::Relaxed);
                    outstanding -= count;
                }
                send(&requests, batch.clone())?;
                outstanding += BATCH_OPERATIONS;
            }
            Ok::<_, String>(())
        });
    }

    let read = || {
        let used = [Usage::of(&node.processes())?, Usage::of(&[std::process::id()])?];
        Ok::<_, String>((Instant::now(), answered.load(Ordering::Relaxed), used))
    };
    sleep(WARM_UP).await;
    let (began, count, used) = read()?;
    sleep(Duration::from_secs(args.secs)).await;
    let (ended, count_now, used_now) = read()?;

    if let Some(failed) = load.try_join_next() {
        failed.map_err(|error| error.to_string())??;
    }
    load.shutdown().await;

    let seconds = (ended - began).as_secs_f64();
    let cores = [0, 1].map(|of| used_now[of].since(&used[of]).cpu.as_secs_f64() / seconds);
    Ok(Run { per_second: (count_now - count) as f64 / seconds, cores })
}

/// Opens a batch stream on a new connection. Returns the request sender, the response stream and the node's shard map.
async fn connect(
    address: &str,
) -> Result<(mpsc::UnboundedSender<Prepared>, Streaming<Response>, v1::ShardMap), String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
    let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
    let mut grpc = Grpc::new(endpoint.connect().await.map_err(|error| error.to_string())?);
    grpc.ready().await.map_err(|error| error.to_string())?;
    let (requests, sent) = mpsc::unbounded_channel();
    let hello = v1::Hello { protocol: PROTOCOL, ..Default::default() }.encode_to_vec().into();
    requests.send(Prepared { hello: Some(hello), batch: None }).map_err(|error| error.to_string())?;
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/kv.v1.Kv/Batch");
    let call = tonic::Request::new(UnboundedReceiverStream::new(sent));
    let opened = grpc.streaming(call, path, tonic_prost::ProstCodec::<Prepared, Response>::default()).await;
    let mut answers = opened.map_err(|status| status.to_string())?.into_inner();
    let first = answers.message().await.map_err(|status| status.to_string())?;
    let map = first.and_then(|response| response.welcome?.map).ok_or("the node's welcome has no map")?;
    Ok((requests, answers, map))
}

fn send(requests: &mpsc::UnboundedSender<Prepared>, batch: Bytes) -> Result<(), String> {
    requests.send(Prepared { hello: None, batch: Some(batch) }).map_err(|_| "the stream has ended".to_owned())
}

/// Waits for the next response message, and returns the number of results in it. Fails if any result is an error.
async fn receive(answers: &mut Streaming<Response>) -> Result<usize, String> {
    let response = answers.message().await.map_err(|status| status.to_string())?.ok_or("the stream has ended")?;
    let results = response.batch.unwrap_or_default().results;
    match results.iter().find_map(|result| result.error.as_ref()) {
        Some(error) => Err(format!("an operation has failed: {}", error.message)),
        None => Ok(results.len()),
    }
}

fn median(figures: impl Iterator<Item = f64>) -> f64 {
    quantile(&figures.collect::<Vec<_>>(), 0.5).unwrap_or(0.0)
}
