//! `kv-server sockets` runs a socket server. The first shutdown signal drains its connections, and the second makes it
//! exit immediately.

use std::process::ExitCode;

use kv_server::{
    Failure,
    sockets::{Settings, SocketServer},
};
use tokio_util::sync::CancellationToken;

use crate::{
    cli, logging,
    output::print_line,
    serve::{install_signal_handlers, new_runtime, raise_file_limit},
    supervisor,
};

pub(crate) fn run(arguments: cli::Sockets) -> Result<ExitCode, Failure> {
    logging::init(&arguments.log_level)?;
    for variable in cli::Sockets::unknown_variables() {
        tracing::warn!(
            variable,
            "ignoring an unknown environment variable; `kv-server sockets --help` lists the names"
        );
    }
    raise_file_limit();

    let runtime = new_runtime()?;
    let ended = runtime.block_on(serve(arguments.settings()));
    // A DNS lookup of a node's name may hang, and must not delay the exit.
    runtime.shutdown_background();
    ended
}

async fn serve(settings: Settings) -> Result<ExitCode, Failure> {
    // Certificate renewal tools send SIGHUP. The server detects changed files automatically, so it only needs to
    // survive the signal.
    let [mut terminate, mut interrupt, _hangup] = install_signal_handlers()?;

    let server = SocketServer::bind(settings)?;
    let http = server.http_address().map_or_else(|| "off".to_owned(), |address| address.to_string());
    print_line(cli::version());
    print_line(format_args!("sockets {}  http {http}", server.url()));

    let stop = CancellationToken::new();
    let second_signal = async {
        for _ in 0..2 {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            supervisor::report_stopping();
            stop.cancel();
        }
    };
    tokio::select! {
        drained = server.run(stop.clone()) => drained.map(|()| ExitCode::SUCCESS),
        () = second_signal => Ok(ExitCode::FAILURE),
        never = supervisor::report_running(Vec::new()) => match never {},
    }
}
