//! Option groups, examples and exit codes for the `--help` output.

use kv_client::console::help::Groups;

pub(super) const SERVE_EXAMPLES: &[&str] = &[
    "# A cluster of one node, which serves once you have run `kv init`",
    "kv-server serve --peers 127.0.0.1:7201 --peer 127.0.0.1:7201 --data data/1",
    "# The first of three nodes, in a trusted network",
    "kv-server serve --peers host1:7201,host2:7201,host3:7201 --peer host1:7201 \\",
    "  --client host1:7101 --data data/1 --insecure",
];

pub(super) const SERVE: Groups = &[
    ("Node", &["peers", "peer", "client", "data", "cluster_id", "zone", "weight", "members"]),
    ("Behind NAT or a proxy", &["peer_listen", "client_address"]),
    ("Instead of --peers", &["node", "cluster", "join"]),
    ("Bootstrap", &["shards", "replication", "durability"]),
    ("TLS", &["tls_cert", "tls_key", "tls_ca", "tls_mode", "client_certificates", "insecure"]),
    ("HTTP and web UI", &["http", "http_data", "ui", "ui_write", "http_hosts", "http_origins"]),
    ("Logs and traces", &["log_level", "audit_log", "audit", "traces"]),
    (
        "Memory and connections",
        &["memory_bytes", "unread_bytes_max", "watch_history_bytes", "connections_max", "http_connections_max"],
    ),
    ("Storage", &["disk_reserve_bytes", "merge_room", "no_compression", "checkpoint_ticks"]),
    ("Rebalancing", &["move_bytes_per_second", "split_bytes", "shards_per_node"]),
    ("Raft", &["tick_ms", "heartbeat_ticks", "election_ticks", "read_lease"]),
    ("Restarts", &["stop_delay_ms"]),
];

pub(super) const SOCKETS: Groups = &[
    ("TLS", &["tls_cert", "tls_key", "insecure"]),
    ("Server limits", &["sockets", "anonymous_sockets", "request_bytes", "feeds", "unshared_streams", "memory"]),
    ("Per-user limits", &["user_sockets", "user_calls_per_second", "user_bytes_per_second"]),
];

/// The help text that lists a node's exit codes. Scripts may rely on these codes.
pub(super) const NODE_EXIT_CODES: &str = "\
Exit codes of a node:
  0  stopped by a signal, after answering all accepted requests
  1  a bug, or killed by a second signal
  2  a configuration error, or a cluster bootstrapped without this node
  3  the data directory is in use, was wiped, is an older copy, has an unknown
     format, or belongs to another node, another cluster or a removed node
  4  the data is corrupt
  5  can't listen on an address
  6  the disk failed or is full";

pub(super) const PLAYGROUND_EXIT_CODES: &str = "\
With --execute, the exit code is that of the first command that fails:
  0  success
  1  failure
  2  usage error
  3  key not found
  5  the cluster is unavailable
  6  the deadline passed
  8  outcome unknown: a write may have happened";

pub(super) const SOCKETS_EXIT_CODES: &str = "\
Exit codes:
  0  drained after a signal
  1  a bug, or killed by a second signal
  2  a configuration error
  5  can't listen on an address";

pub(super) const RECOVER_EXIT_CODES: &str = "\
Exit codes:
  0  recovered; without --apply, the directories can be used
  1  not confirmed, or a bug
  2  invalid arguments
  3  a directory is in use, has an unknown format, or belongs to no member of
     this cluster
  4  a directory is corrupt
  6  a disk failed or is full";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use kv_client::console::help::flaws;

    use crate::cli::Cli;

    #[test]
    fn the_help_is_wrapped_and_grouped_and_its_examples_parse() {
        assert_eq!(flaws(Cli::command()), [""; 0]);
    }
}
