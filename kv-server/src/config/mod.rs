//! Server configuration. The `kv-server` binary builds it from a configuration file, flags and environment variables.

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
use kv_common::text::pasted::check_path;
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
    net::{
        accept::listener,
        admission::UNREAD_BYTES_MIN,
        port::{CONNECTIONS_MAX, http_connections_default},
        tls::{TlsConfig, TlsMode},
    },
    support::{
        faults::Faults,
        partitions::Links,
        stop::{Failure, config_error},
    },
    telemetry::audit::AuditLog,
};

/// Maximum configurable election timeout, in ticks. The Raft implementation would accept almost a million ticks, but
/// such a timeout is too long to be useful.
const ELECTION_TICKS_MAX: u64 = 10_000;

/// Configuration of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id, which must be a key of `members`. Use 0 for a joining node, which is assigned its id by the
    /// cluster.
    pub node: NodeId,
    /// The cluster's initial members, each with the `host:port` address at which its peers reach it. Empty for a
    /// joining node. After bootstrap, these addresses are only used as hints for finding other nodes.
    pub members: BTreeMap<NodeId, String>,
    /// For a node that joins a cluster, the peer addresses of some existing members, which are tried in order. After
    /// joining, the node uses these addresses only while it can't reach some of its peers.
    pub join: Vec<String>,
    /// Peer addresses of the initial nodes, as an alternative to setting `node`, `members` and `join`. Every node gets
    /// the same list. `init` creates the cluster from the listed nodes, and all others join it. A node that starts with an
    /// empty data directory at the address of an unresponsive member replaces that member.
    pub peers: Vec<String>,
    /// The id of the only cluster that this node may belong to. If set, the node never bootstraps a new cluster.
    pub cluster_id: Option<ClusterId>,
    /// Whether a node that has `members` and an empty data directory waits up to 1.5 s after its start before it accepts
    /// `init`, so that the members of an existing cluster have time to connect to it. Set this if other nodes may join
    /// the cluster later.
    pub listens_before_founding: bool,
    /// The address at which peers reach this node. Defaults to the node's entry in `members`, and is required for a
    /// joining node.
    pub peer_address: Option<String>,
    /// The address to listen on for peer connections. Defaults to the address at which peers reach this node.
    pub peer_listen: Option<String>,
    /// The address to listen on for client connections.
    pub client_listen: String,
    /// The address that is advertised to clients. Defaults to the address that the node listens on.
    pub client_address: Option<String>,
    /// The address to listen on for HTTP health checks and metrics. If `None`, the node serves neither.
    pub http_listen: Option<String>,
    /// Whether the HTTP port also serves the key-value API, under `/v1/`.
    pub http_data: bool,
    /// Whether the HTTP port also serves the cluster's web UI, at `/`.
    pub ui: bool,
    /// Whether the web UI allows editing keys. Requires `http_data`.
    pub ui_write: bool,
    /// Additional host names under which clients may reach the HTTP API and the web UI, such as `kv.example.com`. IP
    /// addresses, `localhost` and the host names in the node's own addresses are always allowed.
    pub http_hosts: Vec<String>,
    /// Origins of the web pages that may use the HTTP key-value API, such as `https://app.example.com`.
    pub http_origins: Vec<String>,
    /// The data directory. It is created if it does not exist.
    pub data: PathBuf,
    /// Number of shards that a newly bootstrapped cluster starts with.
    pub shards: u32,
    /// Number of replicas per shard in a newly bootstrapped cluster.
    pub replication: u32,
    /// Default write durability in a newly bootstrapped cluster.
    pub durability: Durability,
    /// The node's failure domain. If empty, an existing member keeps the zone that the cluster has on record, and a new
    /// node is treated as a failure domain of its own.
    pub zone: String,
    /// This node's share of the cluster's load, relative to the weights of the other nodes.
    pub weight: u32,
    /// Whether `weight` was set explicitly. If this is false and `weight` has its default value of 1, the node keeps
    /// the weight that the cluster has on record for it.
    pub sets_weight: bool,
    /// Whether to reserve enough disk space to compact the largest replica, in addition to
    /// `settings.disk_reserve_bytes`. Puts can't use the reserved space. If `None`, this is enabled unless
    /// `settings.disk_reserve_bytes` is below its default.
    pub merge_room: Option<bool>,
    /// Whether `settings.watch_history_bytes` was set explicitly, and so must be used as is. Without this flag, a value
    /// equal to the default is scaled down to fit a small memory budget.
    pub sets_watch_history: bool,
    /// Whether new checkpoint files are compressed. The node can read compressed files regardless of this setting.
    pub compression: bool,
    /// Whether the node may listen on addresses that are reachable from other machines even though connections are not
    /// encrypted.
    pub insecure: bool,
    /// TLS configuration for the peer, client and HTTP ports. If `None`, no connection is encrypted.
    pub tls: Option<TlsConfig>,
    /// Audit log configuration, or `None` to disable the audit log.
    pub audit_log: Option<AuditLog>,
    /// The OpenTelemetry collector to send traces to, as `http://HOST:PORT`. Requires the `traces` feature.
    pub traces: Option<String>,
    /// The node's approximate memory budget, in bytes. All memory limits that are not set explicitly are derived from
    /// it. Defaults to half of the memory available to the process.
    pub memory_bytes: Option<usize>,
    /// Maximum total size of unread responses across all clients, in bytes. When it is exceeded, the node closes a
    /// connection that has stopped reading. If 0, the limit is derived from `memory_bytes`.
    pub unread_bytes_max: usize,
    /// Maximum number of client connections. At the limit, connections without an in-flight call are closed to admit
    /// new ones, and then those of an address that holds more than half of all connections. If there are none of either
    /// kind, new connections are rejected.
    pub connections_max: usize,
    /// Maximum number of connections to the HTTP port. `None` means 256 or, with `http_data`, one per 128 KiB of the
    /// memory budget, up to 10,000.
    pub http_connections_max: Option<usize>,
    /// Timeouts, intervals and limits for the node's core.
    ///
    /// Applications may set the fields that `kv-server serve` has options for: `tick_micros`, `heartbeat_ticks`,
    /// `election_ticks`, `checkpoint_ticks`, `read_lease`, `disk_reserve_bytes`, `move_bytes_per_second`,
    /// `split_bytes`, `shards_per_node` and `watch_history_bytes`. The other fields are internal, and can change in any
    /// release.
    pub settings: Settings,
    /// Controls which nodes can communicate with each other, for simulating network partitions.
    pub links: Links,
    /// Faults to inject into the node, for testing.
    pub faults: Faults,
}

impl Config {
    /// Creates a configuration with default settings. The node listens for clients on a free loopback port and has no
    /// HTTP port.
    #[must_use]
    pub fn new(node: NodeId, members: BTreeMap<NodeId, String>, data: impl Into<PathBuf>) -> Self {
        Self {
            node,
            members,
            join: Vec::new(),
            peers: Vec::new(),
            cluster_id: None,
            listens_before_founding: false,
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
            settings: Settings::default(),
            links: Links::default(),
            faults: Faults::default(),
        }
    }

    /// Creates a default configuration for a node that joins an existing cluster. `join` lists the peer addresses of
    /// some members, and `peer_address` is the address at which they will reach this node.
    #[must_use]
    pub fn joining(join: Vec<String>, peer_address: impl Into<String>, data: impl Into<PathBuf>) -> Self {
        Self { join, peer_address: Some(peer_address.into()), ..Self::new(NodeId(0), BTreeMap::new(), data) }
    }

    /// Returns the address at which peers reach this node.
    pub(crate) fn own_address(&self) -> Option<&str> {
        self.peer_address.as_ref().or_else(|| self.members.get(&self.node)).map(String::as_str)
    }

    fn peer_listen_address(&self) -> &str {
        self.peer_listen.as_deref().or_else(|| self.own_address()).unwrap_or_default()
    }

    /// Returns advice for the operator if the node's host name resolved to a loopback address, which leaves its peer
    /// port unreachable from other machines. `peer` and `client` are the local addresses of the node's listeners.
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

    /// Returns the configured peer addresses, other than the node's own, through which it can find the cluster.
    pub(crate) fn seed_addresses(&self) -> Vec<String> {
        let mut contacts: Vec<_> = self.join.iter().chain(self.members.values()).cloned().collect();
        contacts.retain(|address| Some(address.as_str()) != self.own_address());
        contacts
    }

    /// Returns whether puts must leave enough free disk space for a compaction. This defaults to false if the operator
    /// lowered `disk_reserve_bytes`, since they evidently want to use more of a small disk.
    pub(crate) fn reserves_compaction_headroom(&self) -> bool {
        let is_lowered = self.settings.disk_reserve_bytes < Settings::default().disk_reserve_bytes;
        self.merge_room.unwrap_or(!is_lowered)
    }

    /// Computes the node's memory limits from this configuration.
    pub(crate) fn memory_budget(&self) -> memory_budget::MemoryBudget {
        let mut budget = memory_budget::MemoryBudget::new(self.memory_bytes, self.unread_bytes_max, &self.settings);
        if self.sets_watch_history {
            budget.settings.watch_history_bytes = self.settings.watch_history_bytes;
        }
        budget
    }

    /// Returns the connection limit for the HTTP port, assuming that the open file limit is high enough.
    pub(crate) fn http_connections(&self) -> usize {
        let default = || http_connections_default(self.http_data, self.memory_budget().budget_bytes);
        self.http_connections_max.unwrap_or_else(default)
    }

    /// Returns the settings that all initial members must agree on to bootstrap a cluster.
    pub(crate) fn bootstrap_settings(&self) -> BootstrapSettings {
        BootstrapSettings {
            members: self.members.clone(),
            shards: self.shards,
            replication: self.replication,
            durability: self.durability,
        }
    }

    /// Validates the configuration without opening or modifying anything.
    ///
    /// # Errors
    /// Returns a `Configuration` failure whose message says what to change.
    pub fn check(&self) -> Result<(), Failure> {
        self.check_node().and_then(|()| self.check_settings()).map_err(config_error)
    }

    fn check_node(&self) -> Result<(), String> {
        if !self.peers.is_empty() {
            peer_list::check(self)?;
        } else if !self.join.is_empty() {
            self.check_join()?;
        } else if !self.members.contains_key(&self.node) {
            let members: Vec<_> = self.members.keys().map(ToString::to_string).collect();
            return Err(format!(
                "node {} is not in the cluster, which has {}; add it to `cluster`, or change `node`",
                self.node,
                members.join(", ")
            ));
        }

        if !self.members.is_empty()
            && let Err(error) = self.bootstrap_settings().check()
        {
            return Err(error.message().to_owned());
        }
        if let Some(address) = &self.peer_address {
            check_peer_address(address)?;
        }

        if self.weight == 0 || self.weight > WEIGHT_MAX {
            return Err(format!("the weight is {}; it must be 1 to {WEIGHT_MAX}", self.weight));
        }
        if self.zone.len() > ADDRESS_BYTES_MAX {
            return Err(format!("the zone's name is longer than {ADDRESS_BYTES_MAX} bytes"));
        }

        if self.connections_max == 0 {
            return Err("the connection limit is 0; it must be at least 1".to_owned());
        }
        if let Some(connections) = self.http_connections_max.filter(|connections| *connections < 8) {
            return Err(format!("{connections} HTTP connections leave no room for health checks; allow 8 or more"));
        }
        if let Some(bytes) = self.memory_bytes.filter(|bytes| *bytes < MEMORY_BYTES_MIN) {
            return Err(format!("the memory budget is {bytes} bytes; it must be at least {MEMORY_BYTES_MIN}"));
        }
        if (1..UNREAD_BYTES_MIN).contains(&self.unread_bytes_max) {
            return Err(format!(
                "the limit on unread responses is {} bytes; it must be at least {UNREAD_BYTES_MIN}",
                self.unread_bytes_max
            ));
        }

        let audit_file = self.audit_log.as_ref().and_then(|log| log.file.as_ref());
        audit_file.into_iter().chain([&self.data]).try_for_each(check_path)?;

        Sites::check(self)?;
        self.traces.as_deref().map_or(Ok(()), check_collector)
    }

    fn check_settings(&self) -> Result<(), String> {
        let settings = &self.settings;

        if settings.election_ticks > ELECTION_TICKS_MAX {
            return Err(format!(
                "the election timeout is {} ticks; it must be at most {ELECTION_TICKS_MAX}, so that a cluster that \
                 loses a leader does not wait for hours",
                settings.election_ticks
            ));
        }
        if settings.heartbeat_ticks == 0 || settings.election_ticks / 2 < settings.heartbeat_ticks {
            return Err(format!(
                "an election timeout of {} ticks and a heartbeat interval of {} are invalid; the interval must be at \
                 least one tick, and the timeout at least two heartbeats",
                settings.election_ticks, settings.heartbeat_ticks
            ));
        }

        for (name, bytes) in
            [("move_bytes_per_second", settings.move_bytes_per_second), ("split_bytes", settings.split_bytes)]
        {
            if (1..MOVED_BYTES_MIN).contains(&bytes) {
                return Err(format!(
                    "`{name}` is {bytes} bytes; it must be at least {MOVED_BYTES_MIN}, or 0 for no limit"
                ));
            }
        }

        if settings.checkpoint_ticks == 0 {
            return Err("the checkpoint interval is 0 ticks; it must be at least 1".to_owned());
        }
        if !(1_000..=10_000_000).contains(&settings.tick_micros) {
            return Err(format!("the tick is {} us; it must be 1 ms to 10 s", settings.tick_micros));
        }
        Ok(())
    }

    fn check_join(&self) -> Result<(), String> {
        if !self.members.is_empty() {
            return Err(
                "`cluster` bootstraps a new cluster and `join` joins an existing one; give only one of them".to_owned()
            );
        }
        let Some(own) = &self.peer_address else {
            return Err(
                "a node that joins needs an address at which its peers reach it; pass --peer HOST:PORT".to_owned()
            );
        };
        if self.join.iter().all(|address| address == own) {
            return Err("`join` names only this node itself; name some members of the cluster".to_owned());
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
            "`traces` is {url:?}; it must be a collector's gRPC endpoint, without TLS: http://127.0.0.1:4317"
        ));
    }
    cfg!(feature = "traces")
        .ok_or_else(|| "this build does not support tracing; build it with `--features traces`".to_owned())
}

/// Validates a peer address that will be advertised to other nodes.
fn check_peer_address(address: &str) -> Result<(), String> {
    let host = address.rsplit_once(':').filter(|(_, port)| port.parse().is_ok_and(|port: u16| port > 0));
    let Some((host, port)) = host.filter(|(host, _)| !host.is_empty()) else {
        return Err(format!("the peer address is `{address}`; it must be HOST:PORT, such as 127.0.0.1:7204"));
    };
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(format!("the peer address is longer than {ADDRESS_BYTES_MAX} bytes"));
    }
    let ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    if ip.is_some_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "other nodes can't connect to {address}; give them an address of this machine, such as HOST:{port}, and \
             listen on all of its addresses with --peer-listen {address}"
        ));
    }
    Ok(())
}

/// A server's listening sockets. They are bound before the server starts, so that their ports are known in advance.
#[derive(Debug)]
pub struct Listeners {
    /// The listener for connections from other nodes.
    pub peer: TcpListener,
    /// The listener for client connections.
    pub client: TcpListener,
    /// The listener for HTTP health checks and metrics, if the HTTP port is enabled.
    pub http: Option<TcpListener>,
}

impl Listeners {
    /// Binds the configured peer, client and HTTP addresses.
    ///
    /// # Errors
    /// Fails if an address is invalid or in use, or if other machines could reach it without TLS and `insecure` is not
    /// set.
    pub fn bind(config: &Config) -> Result<Self, Failure> {
        Self::bind_or_check(config, false)
    }

    /// Binds the configured addresses, or with `is_check` any free ports of their hosts, because a running node
    /// may be using the configured ports.
    fn bind_or_check(config: &Config, is_check: bool) -> Result<Self, Failure> {
        let may_be_public = config.insecure || config.tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Require);
        let bind = |port: &str, address: &str| {
            let host = address.rsplit_once(':').filter(|(_, number)| is_check && number.parse::<u16>().is_ok());
            let target = host.map_or_else(|| address.to_owned(), |(host, _)| format!("{host}:0"));
            let listener = listener::bind(port, &target, may_be_public)
                .map_err(|failure| Failure { message: failure.message.replace(&target, address), ..failure })?;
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

/// Checks whether binding `address` produced a loopback address (`local`), even though `address` has a host name that
/// other machines may use. This happens on Debian, for example, which maps a machine's own name to 127.0.1.1.
fn is_unexpected_loopback(address: &str, local: SocketAddr) -> bool {
    local.ip().is_loopback() && has_machine_name(address)
}

/// Checks whether the host part of `address` is a name that may resolve differently on each machine, as opposed to an
/// IP address or a name such as `localhost`.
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
    fn only_a_host_name_that_resolves_to_loopback_is_unexpected() {
        let is_unexpected = |address, local: &str| is_unexpected_loopback(address, local.parse().unwrap());
        assert!(is_unexpected("host1:1", "127.0.1.1:1"));
        assert!(is_unexpected("host1.example.com:1", "[::1]:1"));
        assert!(!is_unexpected("host1:1", "10.0.0.1:1"));
        for intentional in ["127.0.1.1:1", "[::1]:1", "LocalHost:1", "a.localhost:1"] {
            assert!(!is_unexpected(intentional, "127.0.1.1:1"), "{intentional}");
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
        assert!(message(Config { unread_bytes_max: 1_000, ..config() }).contains("responses is 1000 bytes"));
        assert!(message(Config { memory_bytes: Some(1_000), ..config() }).contains("budget is 1000 bytes"));

        let settings = Settings { election_ticks: 2, ..Settings::default() };
        assert!(message(Config { settings, ..config() }).contains("election timeout of 2 ticks"));
        for election_ticks in [ELECTION_TICKS_MAX + 1, 1_000_000, u64::MAX] {
            let settings = Settings { election_ticks, heartbeat_ticks: u64::MAX, ..Settings::default() };
            assert!(message(Config { settings, ..config() }).contains("at most 10000"));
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
