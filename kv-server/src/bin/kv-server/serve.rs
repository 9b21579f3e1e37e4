//! `kv-server serve` runs a host (a process with one or more nodes) until it receives a shutdown signal or fails.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use kv_common::text::shown_path;
use kv_server::{
    Config, Ending, Failure, Host, Server, Trouble,
    tls::{ClientCertificates, TlsMode},
};
use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tokio::{
    runtime::{self, Runtime},
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep_until},
};

use crate::{cli, logging, output::print_line, supervisor};

/// Recommended minimum for the open file limit. A busy node may run out of file descriptors below this.
const OPEN_FILES_RECOMMENDED: u64 = 16_384;
/// The open file limit to request first on systems that report no hard limit.
const FILES_WITHOUT_HARD_LIMIT: u64 = 1 << 20;

const AUTHENTICATION_SUMMARY: &str =
    "TLS required, authentication on: peers need certificates, and each user has only its rights";

/// Runs the `serve` command: starts the host's nodes and blocks until they exit.
pub(crate) fn run(serve: cli::Serve) -> Result<ExitCode, Failure> {
    let is_check = serve.check;
    let keys = serve.keys()?;
    let logger = logging::init(keys.log_level())?;
    let stop_delay = keys.stop_delay();
    let members = keys.members();
    let config = keys.config()?;
    if is_check {
        Host::check(config, members)?;
        print_line("OK  the configuration is valid; nothing was started");
        return Ok(ExitCode::SUCCESS);
    }

    raise_file_limit();

    let runtime = new_runtime()?;
    let ending = runtime.block_on(async {
        // Install the signal handlers before starting the node, so that no signal is missed.
        let mut signals = install_signal_handlers()?;

        let host = Host::start(config.clone(), members)?;
        logger.follow(host.first());
        print_banner(&host, &config);
        tokio::select! {
            ending = wait_for_exit(&host, stop_delay, &mut signals) => Ok::<_, Failure>(ending),
            never = supervisor::report_running(host.members().collect()) => match never {},
        }
    })?;

    match ending {
        Ending::Shutdown => Ok(ExitCode::SUCCESS),
        Ending::Kill => Ok(ExitCode::FAILURE),
        Ending::Failed(failure) => Err(failure),
    }
}

/// Prints the startup banner: the version, the node's cluster, data directory and addresses, and a security summary.
fn print_banner(host: &Host, config: &Config) {
    let first = host.first();
    let data = shown_path(&config.data);
    let addresses = first.addresses();
    let join = config.join.join(",");
    let peers = config.peers.join(",");

    print_line(cli::version());
    match first.node() {
        _ if !peers.is_empty() => print_line(format_args!("a node of the cluster at {peers}, data in {data}")),
        Some(node) if join.is_empty() => {
            print_line(format_args!("node {node} of {}, data in {data}", list(&config.members)))
        }
        Some(node) => print_line(format_args!("node {node}, data in {data}")),
        None => print_line(format_args!("a new node, which joins its cluster through {join}, data in {data}")),
    }

    let http = addresses.http.map_or_else(|| "off".to_owned(), |http| http.to_string());
    let keys = if config.http_data { "  with keys under /v1/" } else { "" };
    print_line(format_args!("clients {}  peers {}  http {http}{keys}", addresses.client, addresses.peer));
    for member_addresses in host.members().skip(1).map(Server::addresses) {
        print_line(format_args!(
            "clients {}  peers {}  of an additional member",
            member_addresses.client, member_addresses.peer
        ));
    }
    if config.ui {
        print_line(format_args!("page {}://{http}/", if config.tls.is_some() { "https" } else { "http" }));
    }
    print_line(if first.has_users() { AUTHENTICATION_SUMMARY } else { security_summary(config) });
}

/// Handles signals until the host exits. The first SIGTERM or SIGINT starts a graceful shutdown after `delay`, and the
/// second kills the nodes. SIGHUP reloads the certificates.
async fn wait_for_exit(host: &Host, delay: Duration, [terminate, interrupt, hangup]: &mut [Signal; 3]) -> Ending {
    let mut is_stopping = false;
    let mut shutdown_at = None;
    loop {
        tokio::select! {
            ending = host.ended() => return ending,
            () = sleep_until(shutdown_at.unwrap_or_else(Instant::now)), if shutdown_at.is_some() => {
                host.members().for_each(Server::shutdown);
                shutdown_at = None;
                continue;
            }
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = hangup.recv() => {
                host.members().for_each(reload);
                continue;
            }
        }

        if is_stopping {
            host.members().for_each(Server::kill);
        } else {
            host.members().for_each(Server::announce_shutdown);
            supervisor::report_stopping();
            shutdown_at = Some(Instant::now() + delay);
        }
        is_stopping = true;
    }
}

/// Returns a one-line summary of the configuration's TLS and access settings, for the startup banner.
fn security_summary(config: &Config) -> &'static str {
    match config.tls.as_ref().map(|tls| (tls.mode, tls.client_certificates)) {
        Some((TlsMode::Require, ClientCertificates::Required | ClientCertificates::OrToken)) => {
            "TLS required: peers and clients need certificates; until authentication is on, each client may do everything"
        }
        Some((TlsMode::Require, _)) => {
            "TLS required: peers need certificates; until authentication is on, any client may do everything"
        }
        Some((TlsMode::Accept, _)) => "TLS accepted, not required: anyone who can reach the ports may do everything",
        None if config.insecure => {
            "insecure: connections are not encrypted, and anyone who can reach the ports may read and write"
        }
        None => "no TLS: only programs on this machine can reach the ports, and they may do everything",
    }
}

/// Handles SIGHUP by reloading the TLS certificates. The signal means either a reload request or a closed terminal, and
/// neither should stop the node.
fn reload(server: &Server) {
    match server.reload_certificates() {
        Ok(true) => tracing::info!("SIGHUP: reloaded the certificate files"),
        Ok(false) => {
            tracing::info!("SIGHUP: no certificate file has changed; other settings need a restart, or `kv config`")
        }
        Err(reason) => tracing::warn!(%reason, "SIGHUP: keeping the previous certificate files"),
    }
}

pub(crate) fn raise_file_limit() {
    match raise_to_hard_limit() {
        Ok(files) if files < OPEN_FILES_RECOMMENDED => {
            tracing::warn!(files, wanted = OPEN_FILES_RECOMMENDED, "the open file limit is low; raise it (ulimit -n)");
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "the open file limit can't be raised"),
    }
}

/// Raises the soft limit on open files as far as the system allows, and returns the resulting limit.
fn raise_to_hard_limit() -> rustix::io::Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    let Some(soft) = limit.current else { return Ok(u64::MAX) };
    // macOS reports no hard limit but still rejects values above the kernel's per-process maximum, so retry with lower
    // values until one is accepted.
    let mut files = limit.maximum.unwrap_or(FILES_WITHOUT_HARD_LIMIT);
    while files > soft {
        match setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit }) {
            Ok(()) => return Ok(files),
            Err(Errno::INVAL) => files -= files.div_ceil(8),
            Err(error) => return Err(error),
        }
    }
    Ok(soft)
}

fn list(members: &BTreeMap<kv_core::types::NodeId, String>) -> String {
    let members: Vec<_> = members.iter().map(|(node, address)| format!("{node}={address}")).collect();
    members.join(",")
}

/// Creates a single-threaded runtime with timers, networking and signals.
pub(crate) fn new_runtime() -> Result<Runtime, Failure> {
    runtime::Builder::new_current_thread().enable_all().build().map_err(system_error)
}

/// Installs the handlers for SIGTERM, SIGINT and SIGHUP, and returns their listeners in that order. Must be called
/// within a runtime.
pub(crate) fn install_signal_handlers() -> Result<[Signal; 3], Failure> {
    let listen = |kind| signal(kind).map_err(system_error);
    Ok([listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?, listen(SignalKind::hangup())?])
}

fn system_error(error: std::io::Error) -> Failure {
    Failure::new(Trouble::Internal, error.to_string())
}
