//! A node's settings as flags, environment variables and configuration file keys, and their conversion to the server's
//! configuration.
//!
//! To add a setting, follow the uses of `connections_max`:
//!
//! 1. Add a field to `Config`, with its default in `Config::new`. Reject invalid values in `Config::check`, which also
//!    runs for embedded nodes. Every node of a host gets the same value, unless `config/host.rs` divides or clears it.
//! 2. Add an `Option` to `Keys`, with the attributes of a field of the same kind. State the default in the doc comment,
//!    but give clap no default, because it would override the configuration file.
//! 3. List the field in `Keys::or`, and a text or path also in `Keys::normalized`. Copy it in `Keys::config`, and test
//!    that in `cli/tests.rs`: nothing else notices a flag that is accepted and ignored.
//! 4. Put its name into a group in `cli/help.rs`, and add a row to `docs/settings.md`.

mod tls;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::Args;
use kv_common::text::{pasted::check_path, shown_path};
use kv_core::{
    bootstrap::IDENTITY_PATH,
    types::{ClusterId, Durability, NodeId},
};
use kv_server::{Config, Failure, Trouble};
use serde::Deserialize;

use super::{flag_values, toml_values};

/// All settings of a node. They are all optional for clap, so that kv itself can report a missing setting with a
/// message that says what to do.
#[derive(Clone, Debug, Default, Args, Deserialize)]
pub(crate) struct Keys {
    /// This node's id, as listed in --cluster.
    #[arg(long, env = "KV_NODE", value_name = "ID", value_parser = flag_values::number::<u64>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    node: Option<u64>,
    /// The ids and peer addresses of all members: 1=host:port,2=host:port.
    ///
    /// `kv init` creates the cluster from these nodes. The list needs no updates after that.
    #[arg(long, env = "KV_CLUSTER", value_name = "LIST")]
    #[serde(default, deserialize_with = "toml_values::text_or_list")]
    cluster: Option<String>,
    /// Join an existing cluster through the peer addresses of any of its members: HOST:PORT,HOST:PORT.
    ///
    /// The cluster assigns the node id, so omit --node and --cluster. After joining, the node uses these addresses only
    /// while it can't reach some of its peers.
    #[arg(long, env = "KV_JOIN", value_name = "LIST")]
    #[serde(default, deserialize_with = "toml_values::text_or_list")]
    join: Option<String>,
    /// Peer addresses of the initial nodes, the same on every node: HOST:PORT,HOST:PORT. Requires --peer.
    ///
    /// `kv init` creates the cluster from the listed nodes, and other nodes join it. A node that starts with an empty data
    /// directory at the address of an unresponsive member replaces that member.
    ///
    /// `kv init` has no effect while a running cluster still lists an old node at the same address, so remove the old
    /// node from its cluster before you reuse its machine.
    #[arg(long, env = "KV_PEERS", value_name = "LIST")]
    #[serde(default, deserialize_with = "toml_values::text_or_list")]
    peers: Option<String>,
    /// The id of the only cluster that this node may belong to, as shown by `kv status`.
    #[arg(long, env = "KV_CLUSTER_ID", value_name = "ID")]
    cluster_id: Option<String>,
    /// The address that peers use to reach this node: HOST:PORT. Required with --peers and --join; otherwise it is
    /// taken from --cluster.
    #[arg(long, env = "KV_PEER", value_name = "HOST:PORT")]
    peer: Option<String>,
    /// The address to listen on for peers, if it differs from --peer.
    #[arg(long, env = "KV_PEER_LISTEN", value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// The address to listen on for clients [default: 127.0.0.1:7101].
    #[arg(long, env = "KV_CLIENT", value_name = "HOST:PORT")]
    client: Option<String>,
    /// The address advertised to clients, if it differs from --client.
    ///
    /// The default is the IP address that --client resolves to, or its host name if the node's certificate doesn't
    /// include that IP address. If --client is a wildcard address such as 0.0.0.0, the default is the host in --peer
    /// with the client port.
    #[arg(long, env = "KV_CLIENT_ADDRESS", value_name = "HOST:PORT")]
    client_address: Option<String>,
    /// The address to listen on for HTTP health checks and metrics. If omitted, the node serves neither.
    #[arg(long, env = "KV_HTTP", value_name = "HOST:PORT")]
    http: Option<String>,
    /// Also serve keys on the HTTP port, under /v1/. Requires --http.
    #[arg(long, env = "KV_HTTP_DATA", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    http_data: Option<bool>,
    /// Also serve the web UI on the HTTP port. Requires --http.
    #[arg(long, env = "KV_UI", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    ui: Option<bool>,
    /// Add a key editor to the web UI. Requires --ui and --http-data.
    ///
    /// The editor keeps a key's TTL, and doesn't change the keys of topics and blobs.
    #[arg(long, env = "KV_UI_WRITE", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    ui_write: Option<bool>,
    /// Send traces to this OpenTelemetry collector using OTLP over gRPC: `http://HOST:4317`. Requires a build with the
    /// `traces` feature.
    ///
    /// A node traces at most 100 requests per second, and none that arrive on a Batch stream. The variables
    /// `OTEL_SERVICE_NAME`, `OTEL_RESOURCE_ATTRIBUTES` and `OTEL_BSP_*` are supported.
    #[arg(long, env = "KV_TRACES", value_name = "URL")]
    traces: Option<String>,
    /// Additional host names that clients use to reach /v1/ and the web UI: NAME,NAME. IP addresses, localhost and the
    /// hosts in this node's own addresses are always allowed.
    #[arg(long, env = "KV_HTTP_HOSTS", value_name = "NAMES")]
    #[serde(default, deserialize_with = "toml_values::text_or_list")]
    http_hosts: Option<String>,
    /// Web origins that may call the HTTP API under /v1/ (CORS), as a comma-separated list:
    /// https://HOST,http://HOST:PORT [default: none].
    #[arg(long, env = "KV_HTTP_ORIGINS", value_name = "ORIGINS")]
    #[serde(default, deserialize_with = "toml_values::text_or_list")]
    http_origins: Option<String>,
    /// The data directory. Required.
    ///
    /// Don't keep other files in it. At startup, the node treats any file with one of kv's names as its own, and it may
    /// clear the subdirectory index at any time.
    ///
    /// If the subdirectory log or checkpoints is a symbolic link that dangles, a starting node exits with code 6, and a
    /// running node rejects writes until the link works again. If the link or its target is deleted, a running node
    /// creates a directory in its place and restores its open files there. Never link to the old target again after
    /// that, because it holds an older copy of the data.
    #[arg(long, env = "KV_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Number of shards in a new cluster [default: 12]. Must be the same on all nodes, and must not be changed later,
    /// even after splits.
    #[arg(long, env = "KV_SHARDS", value_name = "N", value_parser = flag_values::number::<u32>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    shards: Option<u32>,
    /// Number of replicas per shard in a new cluster [default: 3]. Must stay the same on all nodes; use
    /// `kv config set replication` to change a running cluster.
    #[arg(long, env = "KV_REPLICATION", value_name = "N", value_parser = flag_values::number::<u32>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    replication: Option<u32>,
    /// When writes are acknowledged by default: sync (once a majority has them on disk) or async (once the leader has
    /// them in memory) [default: sync]. Must be the same on all nodes and can't be changed later.
    #[arg(long, env = "KV_DURABILITY", value_name = "MODE")]
    durability: Option<String>,
    /// The node's failure domain, used for replica placement. If omitted, the node keeps its previous zone.
    ///
    /// A node without a zone is its own failure domain. To take a node out of its zone, give it a name that no other
    /// node uses. Names that differ in case or punctuation are different zones.
    #[arg(long, env = "KV_ZONE")]
    #[serde(default, deserialize_with = "toml_values::text_or_number")]
    zone: Option<String>,
    /// The node's share of replicas, relative to other nodes. If omitted, the node keeps its previous weight [default:
    /// 1].
    #[arg(long, env = "KV_WEIGHT", value_name = "N", value_parser = flag_values::number::<u32>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    weight: Option<u32>,
    /// Allow unencrypted connections on addresses that other machines can reach.
    #[arg(long, env = "KV_INSECURE", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    insecure: Option<bool>,
    /// This node's TLS certificate. Setting it enables TLS on all ports. The certificate, key and CA files are reloaded
    /// when they change.
    #[arg(long, env = "KV_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key for --tls-cert.
    #[arg(long, env = "KV_TLS_KEY", value_name = "FILE", hide_env_values = true)]
    tls_key: Option<PathBuf>,
    /// A file with the CA certificates that sign node and client certificates.
    #[arg(long, env = "KV_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// TLS mode: off, accept or require [default: require with --tls-cert]. With accept, the node also accepts and
    /// opens plaintext connections, so that a running cluster can migrate to TLS.
    #[arg(long, env = "KV_TLS_MODE", value_name = "MODE")]
    tls_mode: Option<String>,
    /// Whether clients need a certificate (mutual TLS): or-token (a certificate or a token), required, optional or off
    /// [default: or-token with --tls-cert].
    #[arg(long, env = "KV_CLIENT_CERTIFICATES", value_name = "MODE")]
    client_certificates: Option<String>,
    /// Write the audit log to this file, or to standard output if the value is stdout [default: none].
    #[arg(long, env = "KV_AUDIT_LOG", value_name = "FILE")]
    audit_log: Option<PathBuf>,
    /// What to audit: acts (administrative actions), writes or reads. Each level includes the previous ones. Denied
    /// requests are always logged [default: acts].
    #[arg(long, env = "KV_AUDIT", value_name = "LEVEL")]
    audit: Option<String>,
    /// After a shutdown signal, report not ready but keep serving for this long, so that load balancers can remove the
    /// node first [default: 0].
    #[arg(long, env = "KV_STOP_DELAY_MS", value_name = "MS", value_parser = flag_values::whole_millis::<u32>)]
    #[serde(default, deserialize_with = "toml_values::millis")]
    stop_delay_ms: Option<u32>,
    /// The log level: error, warn, info, debug, or a filter [default: info].
    #[arg(long, env = "KV_LOG_LEVEL", value_name = "LEVEL")]
    log_level: Option<String>,
    /// Length of a Raft tick in milliseconds [default: 50]. Should be the same on all nodes.
    #[arg(long, env = "KV_TICK_MS", value_name = "MS", value_parser = flag_values::whole_millis::<u64>)]
    #[serde(default, deserialize_with = "toml_values::millis")]
    tick_ms: Option<u64>,
    /// Interval between a leader's heartbeats, in ticks [default: 2]. Should be the same on all nodes.
    #[arg(long, env = "KV_HEARTBEAT_TICKS", value_name = "N", value_parser = flag_values::number::<u64>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    heartbeat_ticks: Option<u64>,
    /// Election timeout in ticks. A follower starts an election after a random time between one and two timeouts
    /// without a heartbeat [default: 10]. Should be the same on all nodes.
    #[arg(long, env = "KV_ELECTION_TICKS", value_name = "N", value_parser = flag_values::number::<u64>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    election_ticks: Option<u64>,
    /// Serve linearizable reads under a leader lease, without contacting the followers each time. Reads can then be
    /// stale if one node's clock runs 1.5 times as fast as another's, or stops while its virtual machine is paused. Set
    /// this option on all nodes.
    ///
    /// A restarted node stays out of elections for three quarters of the election timeout, until the leases that it may
    /// have granted expire. This also applies to the first start after you remove the option.
    #[arg(long, env = "KV_READ_LEASE", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    read_lease: Option<bool>,
    /// Number of ticks after which written data is flushed to a checkpoint [default: 1200].
    #[arg(long, env = "KV_CHECKPOINT_TICKS", value_name = "N", value_parser = flag_values::number::<u64>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    checkpoint_ticks: Option<u64>,
    /// Free disk space below which puts are rejected. Deletes are rejected below half of this value [default: 256MiB].
    #[arg(long, env = "KV_DISK_RESERVE_BYTES", value_name = "SIZE", value_parser = flag_values::size::<u64>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    disk_reserve_bytes: Option<u64>,
    /// Keep enough disk space free to compact the largest shard, in addition to --disk-reserve-bytes. Deleted keys only
    /// free their space after a compaction [default: true, unless --disk-reserve-bytes is below 256MiB].
    ///
    /// The node starts to enforce this once its disk has had that much free space, so enabling the option doesn't block
    /// puts on a nearly full disk. With false, the node may still keep up to 128MiB free for its write-ahead log.
    #[arg(long, env = "KV_MERGE_ROOM", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    merge_room: Option<bool>,
    /// Write new checkpoint files without compression. This uses less CPU but more disk space.
    #[arg(long, env = "KV_NO_COMPRESSION", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = flag_values::switch)]
    #[serde(default, deserialize_with = "toml_values::switch")]
    no_compression: Option<bool>,
    /// Rate limit for the data that this node sends to new replicas, in bytes per second; 0 for no limit
    /// [default: 32MiB].
    ///
    /// For a shard that is receiving writes, twice its write rate is added to the limit. A new replica verifies its
    /// files at four times the limit. Lost replicas are rebuilt at 128MiB per second or more, unless you set the limit
    /// below its default.
    #[arg(long, env = "KV_MOVE_BYTES_PER_SECOND", value_name = "SIZE", value_parser = flag_values::size::<u64>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    move_bytes_per_second: Option<u64>,
    /// Split a shard when its keys and values exceed this size; 0 for never [default: 4GiB]. Should be the same on all
    /// nodes.
    #[arg(long, env = "KV_SPLIT_BYTES", value_name = "SIZE", value_parser = flag_values::size::<u64>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    split_bytes: Option<u64>,
    /// When the cluster gains nodes, split shards until there are this many per node; 0 for never [default: 4]. Should
    /// be the same on all nodes.
    #[arg(long, env = "KV_SHARDS_PER_NODE", value_name = "N", value_parser = flag_values::number::<usize>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    shards_per_node: Option<usize>,
    /// Number of nodes to run in this process, from 1 to 64. Raise it only if a node's event loop saturates one core
    /// while others are idle [default: 1].
    ///
    /// The nodes use consecutive peer and client ports, get one subdirectory each, and share the memory budget.
    /// Each node needs at least 128MiB of that budget.
    ///
    /// Lowering the number doesn't remove any nodes. To remove the last node, run `kv node remove` with its id, restart
    /// with a lower number, and delete the node's subdirectory.
    ///
    /// To replace a node that has corrupt data, stop the process, move the node's member-K subdirectory away, and
    /// restart. Keep the subdirectory until the process is ready, because it may be needed to recover a shard. If the
    /// first node is corrupt, replace the whole host.
    #[arg(long, env = "KV_MEMBERS", value_name = "N", value_parser = flag_values::number::<u16>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    members: Option<u16>,
    /// Approximate memory budget of the process, for example 512MiB [default: half of the memory of the cgroup or the
    /// machine].
    ///
    /// A node throttles writes as it nears its memory limits, and rejects them as overloaded at the limits. With more
    /// memory, it writes checkpoints less often and caches more records.
    ///
    /// The allocator holds on to freed memory for a few seconds. With `MIMALLOC_PURGE_DELAY=0` in the environment, it
    /// returns the memory immediately, which costs CPU.
    #[arg(long, env = "KV_MEMORY_BYTES", value_name = "SIZE", value_parser = flag_values::size::<usize>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    memory_bytes: Option<usize>,
    /// Memory limit for open requests, and for responses that clients haven't read yet; 0 for the default [default:
    /// 256MiB, or less with little memory].
    ///
    /// Near the limit, reads wait. If the memory runs out, the node closes the stream or connection that holds the most
    /// among the clients that have stopped reading.
    #[arg(long, env = "KV_UNREAD_BYTES_MAX", value_name = "SIZE", value_parser = flag_values::size::<usize>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    unread_bytes_max: Option<usize>,
    /// Memory for the history of recent changes. A watch that falls further behind must read all its keys again
    /// [default: 64MiB, or less with little memory].
    #[arg(long, env = "KV_WATCH_HISTORY_BYTES", value_name = "SIZE", value_parser = flag_values::size::<usize>)]
    #[serde(default, deserialize_with = "toml_values::size")]
    watch_history_bytes: Option<usize>,
    /// Maximum number of client connections, capped at half of the process's open file limit. At the limit, idle
    /// connections are closed to admit new ones; if none are idle, new connections are refused [default: 10000].
    #[arg(long, env = "KV_CONNECTIONS_MAX", value_name = "N", value_parser = flag_values::number::<usize>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    connections_max: Option<usize>,
    /// Maximum number of connections to the HTTP port, capped by the process's open file limit [default: 256, or with
    /// --http-data 8 for each MiB of the memory budget, up to 10000].
    #[arg(long, env = "KV_HTTP_CONNECTIONS_MAX", value_name = "N", value_parser = flag_values::number::<usize>)]
    #[serde(default, deserialize_with = "toml_values::optionally_quoted")]
    http_connections_max: Option<usize>,
}

/// Merges two sets of node settings (`Keys`), field by field. For each listed field, a value in the first set takes
/// precedence over one in the second.
macro_rules! first_of {
    ($one:ident, $other:ident; $($key:ident),*) => {
        Keys { $($key: $one.$key.or($other.$key)),* }
    };
}

impl Keys {
    /// Fills in every setting that is unset in `self` from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        first_of!(self, other;
            peers, cluster_id, stop_delay_ms,
            node, cluster, join, peer, peer_listen, client, client_address, http, data, shards, replication, durability, zone, weight,
            tls_cert, tls_key, tls_ca, tls_mode, client_certificates, audit_log, audit,
            http_data, ui, ui_write, traces, http_hosts, http_origins, http_connections_max, watch_history_bytes,
            insecure, log_level, tick_ms, heartbeat_ticks, election_ticks, read_lease, checkpoint_ticks, disk_reserve_bytes, merge_room, no_compression,
            move_bytes_per_second, split_bytes, shards_per_node, members, memory_bytes, unread_bytes_max, connections_max)
    }

    /// Normalizes the text, keyword and path settings, removing artefacts of typing and pasting such as stray quotes
    /// and whitespace.
    pub(super) fn normalized(mut self) -> Self {
        let texts = [
            &mut self.peers,
            &mut self.cluster_id,
            &mut self.cluster,
            &mut self.join,
            &mut self.zone,
            &mut self.log_level,
        ];
        let addresses = [&mut self.peer, &mut self.peer_listen, &mut self.client, &mut self.client_address];
        let http = [&mut self.http, &mut self.http_hosts, &mut self.http_origins];
        for key in texts.into_iter().chain(addresses).chain(http) {
            *key = key.as_deref().map(flag_values::text);
        }

        let tls = [&mut self.tls_mode, &mut self.client_certificates];
        for key in [&mut self.durability, &mut self.audit].into_iter().chain(tls) {
            *key = key.as_deref().map(flag_values::word);
        }

        for key in [&mut self.data, &mut self.tls_cert, &mut self.tls_key, &mut self.tls_ca, &mut self.audit_log] {
            *key = key.take().map(flag_values::path);
        }

        // An empty flag, as from `--zone "$ZONE"`, must not override the file.
        self.zone = self.zone.filter(|zone| !zone.is_empty());
        self.cluster_id = self.cluster_id.filter(|id| !id.is_empty());
        self
    }

    /// Returns the log level or filter, which defaults to `info`.
    pub(crate) fn log_level(&self) -> &str {
        self.log_level.as_deref().unwrap_or("info")
    }

    /// Returns the minimum number of nodes to run in this process (`--members`), which defaults to 1.
    pub(crate) fn members(&self) -> u16 {
        self.members.unwrap_or(1)
    }

    /// Returns the delay between a shutdown signal and the start of the shutdown.
    pub(crate) fn stop_delay(&self) -> Duration {
        Duration::from_millis(self.stop_delay_ms.unwrap_or(0).into())
    }

    /// Checks the data directory from a configuration file, unless `flags` override it. A relative path must already
    /// hold a node, because a start from another working directory would otherwise create an empty one.
    pub(super) fn check_data_in_file(&self, flags: &Self) -> Result<(), Failure> {
        let Some(data) = self.data.as_ref().filter(|_| flags.data.is_none()) else { return Ok(()) };
        check_path(data).map_err(config_error)?;
        if data.is_relative() && !data.join(IDENTITY_PATH).exists() {
            return Err(config_error(format!(
                "`data` in the file is {}, which holds no node when seen from this working directory; write an \
                 absolute path. If the node has run before, use the path of its existing data",
                shown_path(data)
            )));
        }
        Ok(())
    }

    /// Builds a configuration with only the node's id, the cluster that it belongs to, and its data directory.
    fn base_config(&self) -> Result<Config, Failure> {
        let join = parse_addresses("join", self.join.as_deref())?;
        let peers = parse_addresses("peers", self.peers.as_deref())?;
        let has_no_id = !join.is_empty() || !peers.is_empty();
        let node = match self.node {
            Some(node) => NodeId(node),
            None if has_no_id => NodeId(0),
            None if self.cluster.is_some() => {
                return Err(config_error("no node id was given; pass --node ID, or set `node` in the file"));
            }
            None => {
                return Err(config_error(
                    "no cluster was given; pass `--peers HOST:PORT --peer HOST:PORT --data DIR`, with the same list \
                     in --peers at every node. To choose ids yourself, pass --node ID and --cluster, or later --join",
                ));
            }
        };

        let members = match &self.cluster {
            Some(cluster) => parse_cluster(cluster)?,
            None if has_no_id => BTreeMap::new(),
            None => {
                return Err(config_error("no cluster was given; pass --cluster 1=HOST:PORT,2=HOST:PORT,3=HOST:PORT"));
            }
        };

        // A default would depend on the working directory. If started from a different one, the node would be empty,
        // and would replace the real member.
        let Some(data) = self.data.clone() else {
            return Err(config_error(
                "no data directory was given; pass `--data DIR`. If this node has run with --node ID and without \
                 --data, its directory is data/ID below the working directory of that run",
            ));
        };

        let cluster_id = self.cluster_id.as_deref().map(parse_cluster_id).transpose()?;
        Ok(Config { join, peers, cluster_id, listens_before_founding: true, ..Config::new(node, members, data) })
    }

    /// Converts the settings to the server's configuration, filling in defaults.
    pub(crate) fn config(self) -> Result<Config, Failure> {
        let mut config = self.base_config()?;
        config.tls = self.tls()?;
        config.audit_log = self.audit_log()?;

        config.peer_address = self.peer;
        config.peer_listen = self.peer_listen;
        config.client_listen = self.client.unwrap_or_else(|| "127.0.0.1:7101".to_owned());
        config.client_address = self.client_address;
        config.http_listen = self.http;
        config.http_data = self.http_data.unwrap_or(false);
        config.ui = self.ui.unwrap_or(false);
        config.ui_write = self.ui_write.unwrap_or(false);
        config.traces = self.traces.as_deref().map(flag_values::text).filter(|url| !url.is_empty());
        config.http_hosts = parse_list(self.http_hosts.as_deref());
        config.http_origins = parse_list(self.http_origins.as_deref());

        config.shards = self.shards.unwrap_or(config.shards);
        config.replication = self.replication.unwrap_or(config.replication);
        config.durability = match self.durability.as_deref() {
            None | Some("sync") => Durability::Sync,
            Some("async") => Durability::Async,
            Some(other) => return Err(config_error(format!("durability is `{other}`; it must be sync or async"))),
        };

        config.zone = self.zone.unwrap_or_default();
        config.weight = self.weight.unwrap_or(config.weight);
        config.sets_weight = self.weight.is_some();
        config.merge_room = self.merge_room;
        config.sets_watch_history = self.watch_history_bytes.is_some();
        config.compression = !self.no_compression.unwrap_or(false);
        config.insecure = self.insecure.unwrap_or(false);
        config.connections_max = self.connections_max.unwrap_or(config.connections_max);
        config.http_connections_max = self.http_connections_max;
        config.memory_bytes = self.memory_bytes;
        config.unread_bytes_max = self.unread_bytes_max.unwrap_or(config.unread_bytes_max);

        let settings = &mut config.settings;
        settings.tick_micros = self.tick_ms.map_or(settings.tick_micros, |ms| ms.saturating_mul(1_000));
        settings.heartbeat_ticks = self.heartbeat_ticks.unwrap_or(settings.heartbeat_ticks);
        settings.election_ticks = self.election_ticks.unwrap_or(settings.election_ticks);
        settings.read_lease = self.read_lease.unwrap_or(settings.read_lease);
        settings.checkpoint_ticks = self.checkpoint_ticks.unwrap_or(settings.checkpoint_ticks);
        settings.disk_reserve_bytes = self.disk_reserve_bytes.unwrap_or(settings.disk_reserve_bytes);
        settings.move_bytes_per_second = self.move_bytes_per_second.unwrap_or(settings.move_bytes_per_second);
        settings.split_bytes = self.split_bytes.unwrap_or(settings.split_bytes);
        settings.shards_per_node = self.shards_per_node.unwrap_or(settings.shards_per_node);
        settings.watch_history_bytes = self.watch_history_bytes.unwrap_or(settings.watch_history_bytes);
        Ok(config)
    }
}

fn parse_list(text: Option<&str>) -> Vec<String> {
    text.unwrap_or_default().split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn parse_cluster_id(text: &str) -> Result<ClusterId, Failure> {
    let id = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    id.map(ClusterId)
        .ok_or_else(|| config_error("`cluster_id` is not the 32 hexadecimal digits that `kv status` shows"))
}

fn parse_addresses(key: &str, text: Option<&str>) -> Result<Vec<String>, Failure> {
    let addresses = parse_list(text);
    for part in &addresses {
        let (host, port) = part.rsplit_once(':').unwrap_or_default();
        if host.is_empty() || host.contains('=') || !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err(config_error(format!(
                "`{part}` in `{key}` is not HOST:PORT, such as 127.0.0.1:7201; don't prefix it with an id"
            )));
        }
    }
    if text.is_some() && addresses.is_empty() {
        return Err(config_error(format!("`{key}` is empty; pass --{key} HOST:PORT, the peer address of any member")));
    }
    Ok(addresses)
}

fn parse_cluster(text: &str) -> Result<BTreeMap<NodeId, String>, Failure> {
    let mut members = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let member = part.split_once('=').and_then(|(id, address)| {
            let (host, port) = address.trim().rsplit_once(':')?;
            let is_address = !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0);
            is_address.then_some((NodeId(id.trim().parse().ok()?), address.trim().to_owned()))
        });
        let Some((id, address)) = member else {
            return Err(config_error(format!("`{part}` in the cluster is not ID=HOST:PORT, such as 1=127.0.0.1:7201")));
        };
        if members.insert(id, address).is_some() {
            return Err(config_error(format!("the cluster names node {id} twice")));
        }
    }
    Ok(members)
}

/// Creates a failure for an invalid setting or argument. The message should say what to change.
pub(crate) fn config_error(message: impl Into<String>) -> Failure {
    Failure::new(Trouble::Configuration, message)
}
