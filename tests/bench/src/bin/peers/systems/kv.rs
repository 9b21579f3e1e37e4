//! Runs kv clusters with `kv-server serve` and the default settings.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use kv_bench::results::Topology;
use kv_client::{
    Client, Consistency, Durability,
    admin::{Layout, Standing},
    load::Kv,
};
use kv_proto::v1::kv_client::KvClient;
use kv_tests::harness::{Addresses, LocalCluster, until};
use tonic::transport::Endpoint;

use super::{Kind, NODES, System, UNARY_CONNECTIONS, version};
use crate::drivers::Driver;

pub(super) const PACKAGE: &str = "this workspace: cargo build --release -p kv-server";
/// Timeout for a new cluster to finish rebalancing its replicas and leaders.
const SETTLE_WAIT: Duration = Duration::from_mins(3);
/// Number of concurrent benchmark tasks that share one kv client. This equals the client's limit on in-flight
/// operations to a single node, so that the limit isn't exceeded even if one node leads every shard.
const CALLERS_OF_A_CLIENT: u32 = 1_024;

/// Returns the path of the kv-server binary: `given` if set, or else the kv-server in the same directory as this
/// executable.
pub(crate) fn program(given: Option<PathBuf>) -> Result<String, String> {
    let server = match given {
        Some(server) => server,
        None => std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("kv-server"),
    };
    Ok(server.to_string_lossy().into_owned())
}

/// Bootstraps a kv cluster of `founders` initial nodes, and then starts `joiners` more nodes that join the cluster.
/// `settings` are extra kv-server flags. Clients are given only the initial nodes' addresses.
pub(super) async fn start(
    kind: Kind,
    founders: usize,
    joiners: usize,
    server: Option<PathBuf>,
    settings: &[&str],
    place: &Path,
) -> Result<System, String> {
    let server = program(server)?;
    let version = version(&server, PACKAGE)?;
    let of_kind: &[&str] = match kind {
        Kind::KvLease => &["--read-lease"],
        Kind::Kv2Gib => &["--memory-bytes", "2147483648"],
        _ => &[],
    };

    let mut cluster = LocalCluster::start(Path::new(&server), place, founders, &[settings, of_kind].concat()).await?;
    let addresses = cluster.endpoints();
    let metrics = (1..=founders).map(|node| cluster.addresses(node).http).collect();
    for _ in 0..joiners {
        let node = cluster.add(Addresses::free()?)?;
        cluster.make_joiner(node, &[1]);
        cluster.spawn_with(node, Command::new(&server))?;
    }
    Ok(System {
        kind,
        version,
        addresses,
        metrics,
        first_directory: cluster.data(1),
        processes: cluster.into_processes(),
    })
}

/// Bootstraps a kv cluster with the topology `shape`, adds the nodes that join later, and waits until replicas and
/// leaders are balanced across all nodes.
pub(super) async fn start_shaped(
    server: Option<PathBuf>,
    shape: Topology,
    settings: &[&str],
    place: &Path,
) -> Result<(System, Layout), String> {
    let members = shape.members.to_string();
    let settings = [settings, &["--members", &members]].concat();
    let system = start(Kind::Kv, shape.initial_members, shape.joiners, server, &settings, place).await?;
    let client =
        Client::builder().endpoints(system.addresses.clone()).connect().await.map_err(|error| error.to_string())?;
    let layout = async || client.admin().layout().await.map_err(|error| error.to_string());

    let members = system.processes.len() * shape.members;
    let has_its_members = async || {
        let layout = layout().await?;
        let active = layout.nodes.iter().filter(|node| node.standing == Standing::Active).count();
        let is_placed = active == members && layout.shards.iter().all(|shard| shard.plan.is_none());
        if is_placed { Ok(()) } else { Err(format!("{shape:?} does not settle")) }
    };
    until(SETTLE_WAIT, has_its_members).await?;

    let layout = place_leaders(&system).await?;
    Ok((system, layout))
}

/// Configures the cluster to place all shard leaders on one node if `system.kind` requires it. Then waits until every
/// shard is led by its preferred leader.
pub(super) async fn place_leaders(system: &System) -> Result<Layout, String> {
    let admin = client(system).await?.admin();
    if system.kind == Kind::KvGathered {
        until(SETTLE_WAIT, async || admin.set("leaders", "gathered").await).await.map_err(|error| error.to_string())?;
    }

    let is_planned = async || {
        let layout = admin.layout().await.map_err(|error| error.to_string())?;
        let is_at_rest = layout.outlook.as_ref().is_some_and(|outlook| !outlook.is_reordering);
        let is_current = layout.gathers_leaders() == (system.kind == Kind::KvGathered);
        if is_at_rest && is_current { Ok(layout) } else { Err("the planner still places leaders".to_owned()) }
    };
    let planned = until(SETTLE_WAIT, is_planned).await?;

    // Leadership would be transferred automatically, but only after ten seconds.
    for shard in planned.shards.iter().filter(|shard| shard.leader != Some(shard.replicas[0].node)) {
        let transfer = async || admin.transfer_leadership(shard.shard, shard.replicas[0].node).wait(SETTLE_WAIT).await;
        until(SETTLE_WAIT, transfer).await.map_err(|error| error.to_string())?;
    }
    admin.layout().await.map_err(|error| error.to_string())
}

async fn client(system: &System) -> Result<Client, String> {
    let builder = Client::builder().endpoints(system.addresses.clone()).deadline(Duration::from_secs(5));
    builder.connect().await.map_err(|error| error.to_string())
}

/// Creates the minimum number of kv clients needed for `callers` concurrent tasks. Each client has one connection to
/// each node.
pub(super) async fn drivers(system: &System, callers: u32) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for _ in 0..callers.div_ceil(CALLERS_OF_A_CLIENT) {
        let client = client(system).await?;
        drivers.push(Driver::Kv(Kv {
            client,
            consistency: Consistency::Linearizable,
            durability: Some(Durability::Sync),
        }));
    }
    Ok(drivers)
}

/// Opens several connections to each kv node for unary calls, as is done for etcd. Client tasks are assigned to them
/// round-robin, regardless of where the leaders are.
pub(super) async fn unary_drivers(system: &System) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for address in system.addresses.iter().cycle().take(UNARY_CONNECTIONS * NODES) {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
        drivers.push(Driver::KvUnary(KvClient::new(endpoint.connect().await.map_err(|error| error.to_string())?)));
    }
    Ok(drivers)
}
