//! The configuration of a server. The binary reads it from a file, flags and the environment.

mod host;
pub(crate) mod memory_budget;
mod peer_list;
pub(crate) mod sites;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr, TcpListener},
    path::PathBuf,
};

use kv_client::transport::host_of;
use kv_core::{
    bootstrap::{BootstrapSettings, REPLICATION_DEFAULT, SHARDS_DEFAULT, WEIGHT_MAX},
    cluster_settings::MOVED_BYTES_MIN,
    settings::Settings,
    shard_map::ADDRESS_BYTES_MAX,
    types::{ClusterId, Durability, NodeId},
};

pub(crate) use self::{
    host::{BoundMember, bind_members},
    peer_list::resolve_peers,
    sites::Sites,
};
use crate::{
    config::memory_budget::MEMORY_BYTES_MIN,
    disk::Engine,
    net::{
        accept::listener,
        limits::memory::UNREAD_BYTES_MIN,
        port::{CONNECTIONS_MAX, http_connections_default},
        tls::{TlsConfig, TlsMode},
    },
    support::{
        faults::Faults,
        partitions::Links,
        stop::{Failure, Trouble},
    },
    telemetry::audit::AuditLog,
};

/// Longest election timeout in ticks. Raft itself accepts up to almost a million, which is too long to be useful.
const ELECTION_TICKS_MAX: u64 = 10_000;

/// Configuration of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of this node, which must be one of the members; 0 for a node that joins, which gets its id from the
    /// cluster.
    pub node: NodeId,
    /// All members of the cluster, with the address at which their peers reach them: `host:port`. Empty for a node that
    /// joins. Once the cluster is founded, this only says where nodes may be found.
    pub members: BTreeMap<NodeId, String>,
    /// For a node that joins a cluster: addresses for peers of some members. They are asked in turn. Once the node has
    /// joined, it asks there only while it misses peers.
    pub join: Vec<String>,
    /// In place of `node`, `members` and `join`: addresses for peers, the same at every node. The listed nodes found the
    /// cluster, all others join it, and an empty node replaces the silent member at its address.
    pub peers: Vec<String>,
    /// The only cluster to which the node may belong. It founds none.
    pub cluster_id: Option<ClusterId>,
    /// Whether an empty node with `members` waits up to 1.5 s before it founds a cluster, and fails if members of an
    /// existing one call it. Set this if other nodes may join.
    pub listens_before_founding: bool,
    /// Keeps the cluster's level where it is, until an administrator finishes the upgrade.
    pub hold_level: bool,
    /// The address at which peers reach this node. Defaults to that in `members`; a node that joins must have one.
    pub peer_address: Option<String>,
    /// Where to listen for peers. Defaults to the address at which they reach the node.
    pub peer_listen: Option<String>,
    /// Where to listen for clients.
    pub client_listen: String,
    /// The address that clients are told. Defaults to the address that the node listens on.
    pub client_address: Option<String>,
    /// Where to listen for health checks and metrics. If `None`, the node serves neither.
    pub http_listen: Option<String>,
    /// Whether the HTTP port also serves keys, under `/v1/`.
    pub http_data: bool,
    /// Whether the HTTP port also serves the page that shows the cluster, at `/`.
    pub ui: bool,
    /// Whether that page offers to change keys. It needs `http_data`.
    pub ui_write: bool,
    /// Further names under which callers reach keys and page, such as `kv.example.com`. IP addresses, `localhost` and the
    /// hosts of the node's own addresses need no entry.
    pub http_hosts: Vec<String>,
    /// Origins of web pages that may use those keys, such as `https://app.example.com`.
    pub http_origins: Vec<String>,
    /// The data directory. It is created if it does not exist.
    pub data: PathBuf,
    /// Number of shards of a new cluster.
    pub shards: u32,
    /// Number of replicas of each shard in a new cluster.
    pub replication: u32,
    /// Default durability of writes in a new cluster.
    pub durability: Durability,
    /// Failure domain of the node. With an empty one a member keeps the zone that the cluster has recorded, and a new
    /// node has a domain of its own.
    pub zone: String,
    /// Share of the load, relative to the other nodes.
    pub weight: u32,
    /// Whether a `weight` of 1, the default, replaces another that the cluster has recorded. Other weights always do.
    pub sets_weight: bool,
    /// Whether puts leave room for a merge of the largest replica, beside the reserve. With `None` they do, unless
    /// `settings.disk_reserve_bytes` is below its default.
    pub merge_room: Option<bool>,
    /// Switches that room off while `merge_room` is `None`. Prefer `merge_room`.
    pub sets_disk_reserve: bool,
    /// Whether `settings.watch_history_bytes` holds even with its default value, which otherwise shrinks with the
    /// memory budget.
    pub sets_watch_history: bool,
    /// Whether new checkpoint files are compressed. The node reads compressed files in any case.
    pub compression: bool,
    /// Allows listening on addresses that other machines can reach, although connections are not encrypted.
    pub insecure: bool,
    /// The certificates for all three ports. If `None`, no connection is encrypted.
    pub tls: Option<TlsConfig>,
    /// The audit log; `None` for none.
    pub audit_log: Option<AuditLog>,
    /// The OpenTelemetry collector for traces, as `http://HOST:PORT`. It needs the feature `traces`.
    pub traces: Option<String>,
    /// Approximate memory that the node may use, in bytes. All memory limits follow from it, except those that are set
    /// explicitly. Defaults to half of what the process may use.
    pub memory_bytes: Option<usize>,
    /// Limit of the responses that all clients together have not read, in bytes. Above it, the client with the most
    /// unread bytes loses its stream. 0 means that it follows from `memory_bytes`.
    pub unread_bytes_max: usize,
    /// Limit of client connections. At the limit, connections without an open call are closed to make room for new
    /// ones; if there are none, new ones are refused.
    pub connections_max: usize,
    /// Limit of connections to the HTTP port. `None` is 256, or with `http_data` one for each 128 KiB of the memory
    /// budget, up to 10,000.
    pub http_connections_max: Option<usize>,
    /// Has no effect: there is one engine.
    pub engine: Engine,
    /// Has no effect: the key index always reads the checkpoint files.
    pub index_on_files: bool,
    /// Has no effect: a node has one event loop. A [`Host`](crate::Host) uses more cores.
    pub loops: usize,
    /// Timing and limits of the core.
    pub settings: Settings,
    /// Which links to peers are allowed.
    pub links: Links,
    /// Injected faults.
    pub faults: Faults,
}

impl Config {
    /// A configuration with defaults: clients connect to a free port of this machine, and there is no HTTP port.
    #[must_use]
    pub fn new(node: NodeId, members: BTreeMap<NodeId, String>, data: impl Into<PathBuf>) -> Self {
        Self {
            node,
            members,
            join: Vec::new(),
            peers: Vec::new(),
            cluster_id: None,
            listens_before_founding: false,
            hold_level: false,
            peer_address: None,
            peer_listen: None,
            client_listen: "127.0.0.1:0".to_owned(),
            client_address: None,
            http_listen: None,
            http_data: false,
            ui: false,
            ui_write: false,
            http_hosts: Vec::new(),
            http_origins: Vec::new(),
            data: data.into(),
            shards: SHARDS_DEFAULT,
            replication: REPLICATION_DEFAULT,
            durability: Durability::Sync,
            zone: String::new(),
            weight: 1,
            sets_weight: false,
            merge_room: None,
            sets_disk_reserve: false,
            sets_watch_history: false,
            compression: true,
            insecure: false,
            tls: None,
            audit_log: None,
            traces: None,
            memory_bytes: None,
            unread_bytes_max: 0,
            connections_max: CONNECTIONS_MAX,
            http_connections_max: None,
            engine: Engine::default(),
            index_on_files: false,
            loops: 1,
            settings: Settings::default(),
            links: Links::default(),
            faults: Faults::default(),
        }
    }

    /// A configuration with defaults for a node that joins a cluster: `join` are addresses for peers of some members,
    /// and `peer_address` is the one at which they will reach this node.
    #[must_use]
    pub fn joining(join: Vec<String>, peer_address: impl Into<String>, data: impl Into<PathBuf>) -> Self {
        Self { join, peer_address: Some(peer_address.into()), ..Self::new(NodeId(0), BTreeMap::new(), data) }
    }

    /// The address at which peers reach this node.
    pub(crate) fn own_address(&self) -> Option<&str> {
        self.peer_address.as_ref().or_else(|| self.members.get(&self.node)).map(String::as_str)
    }

    fn peer_listen_address(&self) -> &str {
        self.peer_listen.as_deref().or_else(|| self.own_address()).unwrap_or_default()
    }

    /// Says what to do if the node's name has put its port for peers on loopback. The addresses are those of its listeners.
    pub(crate) fn loopback_advice(&self, peer: SocketAddr, client: SocketAddr) -> Option<String> {
        let address = self.peer_listen_address();
        if !is_unexpected_loopback(address, peer) {
            return None;
        }

        let mut flags = format!("--peer-listen 0.0.0.0:{}", peer.port());
        if is_unexpected_loopback(&self.client_listen, client) {
            flags += &format!(" --client 0.0.0.0:{}", client.port());
        }
        Some(format!(
            "{} resolves to the loopback address {} on its own machine, so other machines can't connect; correct \
             /etc/hosts there, or pass `{flags}`",
            host_of(address),
            peer.ip()
        ))
    }

    /// Addresses for peers at which the cluster may be found.
    pub(crate) fn seed_addresses(&self) -> Vec<String> {
        let mut contacts: Vec<_> = self.join.iter().chain(self.members.values()).cloned().collect();
        contacts.retain(|address| Some(address.as_str()) != self.own_address());
        contacts
    }

    /// Whether puts leave room for a merge. An operator who lowers the reserve wants to use more of a small disk.
    pub(crate) fn reserves_compaction_headroom(&self) -> bool {
        let is_lowered = self.settings.disk_reserve_bytes < Settings::default().disk_reserve_bytes;
        self.merge_room.unwrap_or(!is_lowered && !self.sets_disk_reserve)
    }

    /// The memory limits that follow from these settings.
    pub(crate) fn memory_budget(&self) -> memory_budget::MemoryBudget {
        let mut budget = memory_budget::MemoryBudget::new(self.memory_bytes, self.unread_bytes_max, &self.settings);
        if self.sets_watch_history {
            budget.settings.watch_history_bytes = self.settings.watch_history_bytes;
        }
        budget
    }

    /// The limit of connections to the HTTP port, if the process may open enough files.
    pub(crate) fn http_connections(&self) -> usize {
        let default = || http_connections_default(self.http_data, self.memory_budget().budget_bytes);
        self.http_connections_max.unwrap_or_else(default)
    }

    /// Settings that all members must agree on to found a cluster.
    pub(crate) fn bootstrap_settings(&self) -> BootstrapSettings {
        BootstrapSettings {
            members: self.members.clone(),
            shards: self.shards,
            replication: self.replication,
            durability: self.durability,
        }
    }

    /// Checks the configuration, before anything is opened or changed.
    ///
    /// # Errors
    /// `Configuration`, with what to change.
    pub fn check(&self) -> Result<(), Failure> {
        let config_error = |message: String| Err(Failure::new(Trouble::Configuration, message));
        if !self.peers.is_empty() {
            peer_list::check(self)?;
        } else if !self.join.is_empty() {
            self.check_join()?;
        } else if !self.members.contains_key(&self.node) {
            let members: Vec<_> = self.members.keys().map(ToString::to_string).collect();
            return config_error(format!(
                "node {} is not in the cluster, which has {}; add it to `cluster`, or change `node`",
                self.node,
                members.join(", ")
            ));
        }

        if !self.members.is_empty()
            && let Err(error) = self.bootstrap_settings().check()
        {
            return config_error(error.message().to_owned());
        }
        if let Some(address) = &self.peer_address {
            check_peer_address(address)?;
        }

        if self.weight == 0 || self.weight > WEIGHT_MAX {
            return config_error(format!("the weight is {}; it can be 1 to {WEIGHT_MAX}", self.weight));
        }
        if self.zone.len() > ADDRESS_BYTES_MAX {
            return config_error(format!("the zone's name is longer than {ADDRESS_BYTES_MAX} bytes"));
        }

        if self.connections_max == 0 {
            return config_error("0 connections can't work; it can be 1 at least".to_owned());
        }
        if let Some(connections) = self.http_connections_max.filter(|connections| *connections < 8) {
            return config_error(format!(
                "{connections} HTTP connections leave no room for health checks; allow 8 or more"
            ));
        }
        if let Some(bytes) = self.memory_bytes.filter(|bytes| *bytes < MEMORY_BYTES_MIN) {
            return config_error(format!("{bytes} bytes of memory can't work; it can be {MEMORY_BYTES_MIN} at least"));
        }
        if (1..UNREAD_BYTES_MIN).contains(&self.unread_bytes_max) {
            return config_error(format!(
                "{} bytes of unread answers can't work; it can be {UNREAD_BYTES_MIN} at least",
                self.unread_bytes_max
            ));
        }

        Sites::check(self).or_else(config_error)?;
        self.traces.as_deref().map_or(Ok(()), check_collector).or_else(config_error)?;
        self.check_settings()
    }

    fn check_settings(&self) -> Result<(), Failure> {
        let config_error = |message: String| Err(Failure::new(Trouble::Configuration, message));
        let settings = &self.settings;

        if settings.election_ticks > ELECTION_TICKS_MAX {
            return config_error(format!(
                "an election of {} ticks; it can be {ELECTION_TICKS_MAX} at most, so that a cluster whose leader is \
                 gone does not wait for hours",
                settings.election_ticks
            ));
        }
        if settings.heartbeat_ticks == 0 || settings.election_ticks / 2 < settings.heartbeat_ticks {
            return config_error(format!(
                "an election of {} ticks and a heartbeat of {} can't work; a heartbeat takes at least one tick, an \
                 election at least two heartbeats",
                settings.election_ticks, settings.heartbeat_ticks
            ));
        }

        for (name, bytes) in
            [("move_bytes_per_second", settings.move_bytes_per_second), ("split_bytes", settings.split_bytes)]
        {
            if (1..MOVED_BYTES_MIN).contains(&bytes) {
                return config_error(format!(
                    "`{name}` is {bytes} bytes; it is {MOVED_BYTES_MIN} at least, or 0 for no limit"
                ));
            }
        }

        if settings.checkpoint_ticks == 0 {
            return config_error("a checkpoint after 0 ticks; it can be 1 at least".to_owned());
        }
        if !(1_000..=10_000_000).contains(&settings.tick_micros) {
            return config_error(format!("a tick of {} us; it can be 1 ms to 10 s", settings.tick_micros));
        }
        Ok(())
    }

    fn check_join(&self) -> Result<(), Failure> {
        let config_error = |message: &str| Err(Failure::new(Trouble::Configuration, message));
        if !self.members.is_empty() {
            return config_error(
                "`cluster` founds a new cluster and `join` joins one that exists; give only one of them",
            );
        }
        let Some(own) = &self.peer_address else {
            return config_error(
                "a node that joins needs an address at which its peers reach it; pass --peer HOST:PORT",
            );
        };
        if self.join.iter().all(|address| address == own) {
            return config_error("`join` names only this node itself; name some members of the cluster");
        }
        Ok(())
    }
}

fn check_collector(url: &str) -> Result<(), String> {
    if !url
        .parse::<axum::http::Uri>()
        .is_ok_and(|url| url.scheme_str() == Some("http") && url.port().is_some() && url.path() == "/")
    {
        return Err(format!(
            "`traces` is {url:?}; it is a collector's port for gRPC, without TLS: http://127.0.0.1:4317"
        ));
    }
    if cfg!(feature = "traces") {
        Ok(())
    } else {
        Err("this build has no traces; build it with `--features traces`".to_owned())
    }
}

/// Checks the address that other nodes will be told.
fn check_peer_address(address: &str) -> Result<(), Failure> {
    let config_error = |message: String| Err(Failure::new(Trouble::Configuration, message));
    let host = address.rsplit_once(':').filter(|(_, port)| port.parse().is_ok_and(|port: u16| port > 0));
    let Some((host, port)) = host.filter(|(host, _)| !host.is_empty()) else {
        return config_error(format!("the address for peers is `{address}`; it is HOST:PORT, such as 127.0.0.1:7204"));
    };
    if address.len() > ADDRESS_BYTES_MAX {
        return config_error(format!("the address for peers is longer than {ADDRESS_BYTES_MAX} bytes"));
    }
    let ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    if ip.is_some_and(|ip| ip.is_unspecified()) {
        return config_error(format!(
            "other nodes can't connect to {address}; give them an address of this machine, such as HOST:{port}, and \
             listen on all of its addresses with --peer-listen {address}"
        ));
    }
    Ok(())
}

/// The sockets of a server, bound in advance so that their ports are known.
#[derive(Debug)]
pub struct Listeners {
    /// For peers.
    pub peer: TcpListener,
    /// For clients.
    pub client: TcpListener,
    /// For health checks and metrics.
    pub http: Option<TcpListener>,
}

impl Listeners {
    /// Binds the configured addresses.
    ///
    /// # Errors
    /// If an address is in use or invalid, or if other machines could reach it without TLS and `insecure` is not set.
    pub fn bind(config: &Config) -> Result<Self, Failure> {
        let may_be_public = config.insecure || config.tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Require);
        let bind = |port: &str, address: &str| {
            let listener = listener::bind(port, address, may_be_public)?;
            if let Some(local) = listener.local_addr().ok().filter(|local| is_unexpected_loopback(address, *local)) {
                tracing::warn!(
                    port, address, %local,
                    "this name resolves to a loopback address here, so other machines can't connect; correct /etc/hosts, \
                     or listen on 0.0.0.0 with --peer-listen, --client and --http"
                );
            }
            Ok::<_, Failure>(listener)
        };
        Ok(Self {
            peer: bind("peers", config.peer_listen_address())?,
            client: bind("clients", &config.client_listen)?,
            http: config.http_listen.as_deref().map(|address| bind("HTTP", address)).transpose()?,
        })
    }
}

/// Whether a name that others may know has led to loopback. Debian maps a machine's own name to 127.0.1.1.
fn is_unexpected_loopback(address: &str, local: SocketAddr) -> bool {
    local.ip().is_loopback() && has_machine_name(address)
}

/// Whether the host of an address is a name that each machine may resolve in its own way.
pub(crate) fn has_machine_name(address: &str) -> bool {
    let host = host_of(address).to_ascii_lowercase();
    host.parse::<IpAddr>().is_err() && !host.contains("localhost") && !host.contains("loopback")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        let members = (1..=3).map(|id| (NodeId(id), format!("127.0.0.1:720{id}"))).collect();
        Config::new(NodeId(1), members, "data")
    }

    #[test]
    fn only_a_name_that_hides_a_loopback_address_is_a_surprise() {
        let is_surprise = |address, local: &str| is_unexpected_loopback(address, local.parse().unwrap());
        assert!(is_surprise("host1:1", "127.0.1.1:1"));
        assert!(is_surprise("host1.example.com:1", "[::1]:1"));
        assert!(!is_surprise("host1:1", "10.0.0.1:1"));
        for meant in ["127.0.1.1:1", "[::1]:1", "LocalHost:1", "a.localhost:1"] {
            assert!(!is_surprise(meant, "127.0.1.1:1"), "{meant}");
        }
    }

    #[test]
    fn invalid_settings_are_reported() {
        assert_eq!(config().check(), Ok(()));
        let message = |config: Config| config.check().unwrap_err().message;

        assert!(message(Config { node: NodeId(4), ..config() }).contains("node 4 is not in the cluster"));
        assert!(message(Config { shards: 0, ..config() }).contains("0 shards"));
        assert!(message(Config { weight: 0, ..config() }).contains("weight is 0"));
        assert!(message(Config { ui: true, ..config() }).contains("--ui needs the HTTP port"));
        assert!(message(Config { ui_write: true, ..config() }).contains("--http-data"));
        let traced = |url: &str| Config { traces: Some(url.to_owned()), ..config() };
        assert!(message(traced("localhost:4317")).contains("http://"));
        assert_eq!(traced("http://localhost:4317").check().is_ok(), cfg!(feature = "traces"));
        assert!(message(Config { unread_bytes_max: 1_000, ..config() }).contains("1000 bytes of unread answers"));
        assert!(message(Config { memory_bytes: Some(1_000), ..config() }).contains("1000 bytes of memory"));

        let settings = Settings { election_ticks: 2, ..Settings::default() };
        assert!(message(Config { settings, ..config() }).contains("election of 2 ticks"));
        for election_ticks in [ELECTION_TICKS_MAX + 1, 1_000_000, u64::MAX] {
            let settings = Settings { election_ticks, heartbeat_ticks: u64::MAX, ..Settings::default() };
            assert!(message(Config { settings, ..config() }).contains("10000 at most"));
        }
        let settings = Settings { heartbeat_ticks: u64::MAX, ..Settings::default() };
        assert!(message(Config { settings, ..config() }).contains("at least two heartbeats"));
        let settings = Settings { checkpoint_ticks: 0, ..Settings::default() };
        assert!(message(Config { settings, ..config() }).contains("0 ticks"));

        let joining = || Config::joining(vec!["127.0.0.1:7201".to_owned()], "127.0.0.1:7204", "data");
        assert_eq!(joining().check(), Ok(()));
        assert!(message(Config { join: joining().join, ..config() }).contains("only one of them"));
        assert!(message(Config { peer_address: None, ..joining() }).contains("--peer HOST:PORT"));
        for bad in ["127.0.0.1", ":7204", "here:0", "here:port"] {
            assert!(message(Config { peer_address: Some(bad.to_owned()), ..joining() }).contains("HOST:PORT"), "{bad}");
        }
        for all in ["0.0.0.0:7204", "[::]:7204"] {
            assert!(
                message(Config { peer_address: Some(all.to_owned()), ..joining() }).contains("--peer-listen"),
                "{all}"
            );
        }
        let own = Config { join: vec!["127.0.0.1:7204".to_owned()], ..joining() };
        assert!(message(own).contains("only this node itself"));

        let settings = Settings {
            election_ticks: ELECTION_TICKS_MAX,
            heartbeat_ticks: ELECTION_TICKS_MAX / 2,
            ..Settings::default()
        };
        assert_eq!(Config { settings, ..config() }.check(), Ok(()));
    }
}
