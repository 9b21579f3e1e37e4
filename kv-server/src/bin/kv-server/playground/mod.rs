//! `kv-server playground`, which runs a whole cluster in this process, with a prompt to use it, break it and watch it
//! recover.
//!
//! However the playground exits (by a command, end of input or a signal), the nodes stop first, and the temporary data
//! is removed afterwards.

mod command;
mod data;
mod json;
mod run;
mod sockets;
mod status;
mod topics;

use std::{
    process::ExitCode,
    sync::mpsc as blocking,
    thread,
    time::{Duration, Instant},
};

use kv_client::{Secret, admin::Rights};
use kv_common::text::shown_path;
use kv_server::{Config, Failure, Trouble, testing::TestCluster};
use rustyline::{DefaultEditor, ExternalPrinter, error::ReadlineError};
use tokio::sync::mpsc;

use self::{command::split_script, run::Session, sockets::Sockets};
use crate::{
    cli, logging,
    output::{flushed, print_line},
    serve::{install_signal_handlers, new_runtime, raise_file_limit},
};

/// Runs the playground's cluster and its commands until they finish or a signal arrives.
pub(crate) fn run(arguments: cli::Playground) -> Result<ExitCode, Failure> {
    let logger = logging::init(&arguments.log_level)?;
    raise_file_limit();
    let runtime = new_runtime()?;
    runtime.block_on(async {
        // Install the signal handlers before the nodes start, so that a signal never leaves temporary data behind.
        let [mut terminate, mut interrupt, mut hangup] = install_signal_handlers()?;
        tokio::select! {
            played = run_playground(arguments, &logger) => played.map(ExitCode::from),
            _ = terminate.recv() => Ok(ExitCode::from(SIGNAL_EXIT_BASE + 15)),
            _ = interrupt.recv() => Ok(ExitCode::from(SIGNAL_EXIT_BASE + 2)),
            // The terminal was closed.
            _ = hangup.recv() => Ok(ExitCode::from(SIGNAL_EXIT_BASE + 1)),
        }
    })
}

async fn run_playground(arguments: cli::Playground, logger: &logging::Logger) -> Result<u8, Failure> {
    let began = Instant::now();
    let shards = arguments.shards;
    let keeps_data = arguments.data.is_some();
    let change = |config: &mut Config| {
        config.shards = shards;
        config.http_data = true;
        config.ui = true;
        config.ui_write = true;
    };
    let (cluster, scheme) = match arguments.secure {
        true => (TestCluster::start_secure_with(arguments.nodes, arguments.data, change).await?, "https"),
        false => (TestCluster::start_with(arguments.nodes, arguments.data, change).await?, "http"),
    };
    cluster.nodes().filter_map(|node| cluster.server(node)).for_each(|server| logger.follow(server));
    let mut session = Session::begin(cluster).await?;
    let sockets = if arguments.sockets { Some(Sockets::start(&session, arguments.origins).await?) } else { None };

    if let Some(script) = arguments.execute {
        if let Some(sockets) = &sockets {
            print_line(sockets.export_line());
        }
        let status = execute(&mut session, &script).await;
        session.open.close().await;
        return Ok(status);
    }
    if arguments.json {
        json::serve(&mut session, sockets.as_ref()).await;
        session.open.close().await;
        return Ok(0);
    }

    print_line(format_args!("{} playground", cli::version()));
    print_line(format_args!(
        "{} nodes, {shards} shards, data in {}{}, ready in {:.1} s",
        arguments.nodes,
        shown_path(session.cluster.directory()),
        if keeps_data { "" } else { " (removed at the end; keep it with --data DIR)" },
        began.elapsed().as_secs_f64()
    ));
    for node in session.cluster.nodes() {
        if let Some(addresses) = session.cluster.addresses(node) {
            let http = addresses.http.map_or_default(|http| format!("  metrics {scheme}://{http}/metrics"));
            print_line(format_args!("  node {node}  clients {}{http}", addresses.client));
        }
    }
    if arguments.secure {
        print_line(format_args!("  export KV_ENDPOINTS='{}'", session.cluster.url()));
        print_line(format_args!("  token for the web UI: {}", issue_ui_token(&session).await?.reveal()));
    }
    if let Some(sockets) = &sockets {
        print_line(format_args!("  {}", sockets.export_line()));
    }
    if let Some(http) = session.cluster.nodes().find_map(|node| session.cluster.addresses(node)?.http) {
        print_line(format_args!("open {scheme}://{http}/ in a browser, and watch the ring while you kill a node"));
    }
    print_line(
        "try  put hello world   get hello   status   \\kill 2   \\restart 2   \\partition 1 2,3   \\heal   \\help",
    );
    prompt(&mut session).await?;
    session.open.close().await;
    Ok(0)
}

/// Returns a new token of the user `ui`, who may monitor the cluster and edit all keys.
async fn issue_ui_token(session: &Session) -> Result<Secret, Failure> {
    let admin = session.client.admin();
    let issued = match admin.add_user("ui", Rights::default().monitor().write_all()).await {
        // With `--data`, an earlier run may have added the user.
        Err(_) => admin.rotate_token("ui", Duration::ZERO).await,
        added => added,
    };
    issued.map(|issued| issued.token).map_err(|error| Failure::new(Trouble::Internal, error.to_string()))
}

/// Runs commands separated by `;` until one fails. Returns the exit status of the last command that ran.
async fn execute(session: &mut Session, script: &str) -> u8 {
    for line in split_script(script) {
        let Some(status) = session.run_line(line).await else { break };
        flushed().await;
        if status != 0 {
            return status;
        }
    }
    if session.open.is_in_transaction() {
        return data::refuse("the transaction has no `commit`, so it changed nothing");
    }
    0
}

async fn prompt(session: &mut Session) -> Result<(), Failure> {
    let terminal =
        |error: ReadlineError| Failure::new(Trouble::Internal, format!("the terminal can't be used: {error}"));
    let mut editor = DefaultEditor::new().map_err(terminal)?;
    let above = spawn_printer(&mut editor);
    let (ask, mut typed) = spawn_line_reader(editor);

    loop {
        // Everything printed so far must appear before the prompt.
        flushed().await;
        // The reader thread exits when this channel is closed.
        if ask.send(if session.open.is_in_transaction() { "txn> " } else { "kv> " }).is_err() {
            break;
        }

        let line = loop {
            tokio::select! {
                biased;
                line = typed.recv() => break line,
                () = show_next_event(session, &above) => {}
            }
        };
        let line = match line {
            Some(Ok(line)) => line,
            None | Some(Err(ReadlineError::Eof | ReadlineError::Interrupted)) => break,
            Some(Err(error)) => return Err(terminal(error)),
        };

        // A terminal delivers a pasted block as a single multi-line string.
        for line in line.lines().map(str::trim).filter(|line| !line.is_empty()) {
            if session.run_line(line).await.is_none() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Waits for the next event while the prompt is waiting for input, and prints it above the prompt.
async fn show_next_event(session: &mut Session, above: &mpsc::Sender<String>) {
    match above.reserve().await {
        Ok(room) => room.send(session.open.next_event().await),
        Err(_no_terminal) => {
            print_line(session.open.next_event().await);
            flushed().await;
        }
    }
}

/// Spawns a thread that prints each line sent to the returned channel above the prompt. It needs its own thread because
/// printing may block until the next prompt. If there is no terminal, the returned channel is closed.
fn spawn_printer(editor: &mut DefaultEditor) -> mpsc::Sender<String> {
    let (above, mut lines) = mpsc::channel::<String>(1);
    if let Ok(mut printer) = editor.create_external_printer() {
        thread::spawn(move || while lines.blocking_recv().is_some_and(|line| printer.print(line + "\n").is_ok()) {});
    }
    above
}

type InputLine = Result<String, ReadlineError>;

/// Spawns a thread that reads one line for each prompt sent to it. Reading blocks, and must not delay signal handling.
fn spawn_line_reader(mut editor: DefaultEditor) -> (blocking::Sender<&'static str>, mpsc::Receiver<InputLine>) {
    let (ask, asked) = blocking::channel();
    let (lines, typed) = mpsc::channel(1);
    thread::spawn(move || {
        while let Ok(prompt) = asked.recv() {
            let line = editor.readline(prompt);
            if let Ok(line) = &line
                && !line.trim().is_empty()
            {
                // If this fails, the line is only missing from the history.
                let _kept = editor.add_history_entry(line);
            }
            if lines.blocking_send(line).is_err() {
                return;
            }
        }
    });
    (ask, typed)
}

/// Shells report a process killed by a signal with this exit code plus the signal number.
const SIGNAL_EXIT_BASE: u8 = 128;
