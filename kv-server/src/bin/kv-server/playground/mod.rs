//! `kv-server playground` runs a whole cluster in this process, with a prompt to use it, break it and watch it recover.
//!
//! Whatever ends it (a command, the end of input or a signal), the nodes end first, and the temporary data is removed
//! after them.

mod command;
mod run;

use std::{process::ExitCode, sync::mpsc as blocking, thread, time::Instant};

use kv_server::{Config, Failure, Trouble, testing::TestCluster};
use rustyline::{DefaultEditor, error::ReadlineError};
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use self::{
    command::{Command, HELP, split_script},
    run::Session,
};
use crate::{
    cli, logging,
    output::{flushed, print_error, print_line},
};

/// Runs the cluster and the commands, until a signal ends them.
pub(crate) fn run(arguments: cli::Playground) -> Result<ExitCode, Failure> {
    logging::begin(&arguments.log_level)?;
    let system = |error: std::io::Error| Failure::new(Trouble::Internal, error.to_string());
    let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
    runtime.block_on(async {
        // Signals are handled before the nodes start, so that none leaves data behind.
        let mut terminate = signal(SignalKind::terminate()).map_err(system)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(system)?;
        let mut hangup = signal(SignalKind::hangup()).map_err(system)?;
        tokio::select! {
            played = play(arguments) => played.map(ExitCode::from),
            _ = terminate.recv() => Ok(ExitCode::from(SIGNALLED + 15)),
            _ = interrupt.recv() => Ok(ExitCode::from(SIGNALLED + 2)),
            // The terminal was closed.
            _ = hangup.recv() => Ok(ExitCode::from(SIGNALLED + 1)),
        }
    })
}

async fn play(arguments: cli::Playground) -> Result<u8, Failure> {
    let began = Instant::now();
    let shards = arguments.shards;
    let keeps_data = arguments.data.is_some();
    let change = |config: &mut Config| (config.shards, config.http_data) = (shards, true);
    let (cluster, scheme) = match arguments.secure {
        true => (TestCluster::start_secure_with(arguments.nodes, arguments.data, change).await?, "https"),
        false => (TestCluster::start_with(arguments.nodes, arguments.data, change).await?, "http"),
    };
    let mut session = Session::begin(cluster).await?;
    if let Some(script) = arguments.execute {
        return Ok(execute(&mut session, &script).await);
    }
    print_line(format_args!("{} playground", cli::version()));
    print_line(format_args!(
        "{} nodes, {shards} shards, data in {}{}, ready in {:.1} s",
        arguments.nodes,
        session.cluster.directory().display(),
        if keeps_data { "" } else { " (removed at the end; keep it with --data DIR)" },
        began.elapsed().as_secs_f64()
    ));
    for node in session.cluster.nodes() {
        if let Some(addresses) = session.cluster.addresses(node) {
            let http = addresses.http.map(|http| format!("  metrics {scheme}://{http}/metrics")).unwrap_or_default();
            print_line(format_args!("  node {node}  clients {}{http}", addresses.client));
        }
    }
    if arguments.secure {
        print_line(format_args!("  export KV_ENDPOINTS='{}'", session.cluster.url()));
    }
    print_line(
        "try  put hello world   get hello   status   \\kill 2   \\restart 2   \\partition 1 2,3   \\heal   \\help",
    );
    prompt(&mut session).await?;
    Ok(0)
}

/// Runs commands separated by `;` until one fails. Returns the status of the last one.
async fn execute(session: &mut Session, script: &str) -> u8 {
    for line in split_script(script) {
        let status = match Command::parse(line) {
            Ok(Command::Quit) => return 0,
            Ok(command) => session.run(command).await,
            Err(message) => {
                print_error(message);
                USAGE
            }
        };
        flushed().await;
        if status != 0 {
            return status;
        }
    }
    0
}

async fn prompt(session: &mut Session) -> Result<(), Failure> {
    let terminal =
        |error: ReadlineError| Failure::new(Trouble::Internal, format!("the terminal can't be used: {error}"));
    let (ask, mut typed) = lines(DefaultEditor::new().map_err(terminal)?);
    loop {
        // Everything printed so far must appear before the prompt.
        flushed().await;
        // The reading thread ends when this channel is closed.
        if ask.send(()).is_err() {
            break;
        }
        let line = match typed.recv().await {
            Some(Ok(line)) => line,
            None | Some(Err(ReadlineError::Eof | ReadlineError::Interrupted)) => break,
            Some(Err(error)) => return Err(terminal(error)),
        };
        match Command::parse(line.trim()) {
            _ if line.trim().is_empty() => {}
            Ok(Command::Quit) => break,
            Ok(Command::Help) => print_line(HELP),
            Ok(command) => {
                session.run(command).await;
            }
            Err(message) => print_error(message),
        }
    }
    Ok(())
}

type Typed = Result<String, ReadlineError>;

/// Starts a thread that reads a line on request. Reading blocks, and signals must not wait for it.
fn lines(mut editor: DefaultEditor) -> (blocking::Sender<()>, mpsc::Receiver<Typed>) {
    let (ask, asked) = blocking::channel();
    let (lines, typed) = mpsc::channel(1);
    thread::spawn(move || {
        while asked.recv().is_ok() {
            let line = editor.readline("kv> ");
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

/// Status of an invalid command.
const USAGE: u8 = 2;
/// Shells add this to the number of the signal that ended a program.
const SIGNALLED: u8 = 128;
