//! `kv`, the command-line client. It reads, writes and watches keys, shows a cluster's status, manages its nodes and
//! users, and runs benchmarks.
//!
//! Results go to standard output, and everything else to standard error. See [`output::exit`] for the exit codes.

mod args;
mod commands;
mod input;
mod options;
mod output;
mod signals;

use clap::{ArgMatches, CommandFactory, FromArgMatches};
use kv_client::console::variables;
// This crate has no code. It only gives the dependencies the features that all of kv's builds share.
use kv_features as _;

use args::{Args, Command};
use commands::{
    bench,
    cluster::{config, doctor, maintenance, nodes, shards, status, tickets, users},
    context,
    data::{blob, count, export, import, keys, lock, scan, txn, watch},
    topics::{consume, manage, publish, subscribe},
};
use kv_common::text::arguments_have_controls;
use output::{Output, exit::Exit};

fn main() -> std::process::ExitCode {
    let command = Args::command();
    let arguments = args::dashed_values::normalize_arguments(&command, std::env::args_os());
    let matches = match variables::parse(&command, arguments, context::ignores_variable) {
        Ok(matches) => matches,
        Err(error) if context::shows_token(&error.to_string()) => return context::token_as_argument().report(),
        Err(error) if error.use_stderr() && arguments_have_controls() => {
            return Exit::Usage(error.to_string().trim_end().to_owned()).report();
        }
        Err(error) => error.exit(),
    };

    if let Err(error) = signals::emulate_default_handlers() {
        return Exit::Failure(format!("can't install signal handlers: {error}")).report();
    }
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Exit::Failure(format!("the runtime could not be started: {error}")).report(),
    };

    let ended = runtime.block_on(run(&matches));
    // Don't let a write to a stalled pipe delay the exit.
    runtime.shutdown_background();
    match ended {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(exit) => exit.report(),
    }
}

async fn run(matches: &ArgMatches) -> Result<(), Exit> {
    args::dashed_values::check_dash(matches, &Vec::from_iter(std::env::args_os())).map_err(Exit::Usage)?;

    let mut args = Args::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    if context::needs_cluster(matches) {
        context::resolve(&mut args.common, matches).map_err(|exit| {
            Exit::Status(exit.code(), exit.message().map(|text| variables::explain(&text, &Args::command(), matches)))
        })?;
    }
    args::patterns::check(&args.common, matches).await?;

    let output = Output::new(args.common.output);
    match args.command {
        Command::Get(get) => keys::get(args.common.connect().await?, get, &output).await,
        // Read the value first, so that input errors are reported without waiting to connect to the cluster.
        Command::Put(put) => {
            let value = input::value(put.value.as_deref(), put.file.as_deref())?;
            keys::put(args.common.connect().await?, put, value, &output).await
        }
        Command::Del(del) => match &del.key {
            Some(key) => keys::del(args.common.connect().await?, key.as_encoded_bytes(), &del, &output).await,
            None => {
                let prefix = del.prefix.as_ref().map(|prefix| prefix.as_encoded_bytes());
                scan::check_delete(prefix, del.yes)?;
                scan::delete(args.common.connect().await?, prefix.unwrap_or_default(), del.yes, &output).await
            }
        },
        Command::Scan(wanted) => scan::scan(args.common.connect().await?, wanted, &output).await,
        Command::Count(wanted) => count::run(args.common.connect().await?, wanted, &output).await,
        Command::Ttl(ttl) => keys::ttl(args.common.connect().await?, ttl, &output).await,
        Command::Incr(incr) => keys::incr(args.common.connect().await?, incr, &output).await,
        Command::Txn { file } => {
            let script = txn::read(file.as_deref())?;
            txn::run(args.common.connect().await?, script, &output).await
        }
        Command::Watch(wanted) => watch::run(args.common.connect().await?, wanted, &output).await,
        Command::Lock(wanted) => lock::run(args.common.connect().await?, wanted).await,

        Command::Topic(wanted) => manage::run(args.common.connect().await?, wanted, &output).await,
        Command::Publish(wanted) => publish::run(args.common.connect().await?, wanted, &output).await,
        Command::Subscribe(wanted) => subscribe::run(args.common.connect().await?, wanted, &output).await,
        Command::Consume(wanted) => consume::run(args.common.connect().await?, wanted, &output).await,

        Command::Export(wanted) => export::export(&args.common, wanted).await,
        Command::Import(wanted) => {
            let source = import::open(&wanted)?;
            import::run(args.common.connect().await?, wanted, source, &output).await
        }
        Command::Blob(command) => blob::run(&args.common, command, &output).await,
        Command::Backup(command) => commands::backup::run(&args.common, command, &output).await,
        Command::Undo(wanted) => commands::backup::undo::run(&args.common, wanted, &output).await,
        Command::Restore(wanted) => commands::backup::restore::run(&args.common, wanted, &output).await,

        Command::Init(wanted) => commands::cluster::init::run(&args.common, wanted, &output).await,
        Command::Status(wanted) => status::run(&args.common, wanted, &output).await,
        Command::Doctor(wanted) => doctor::run(&args.common, wanted, &output).await,
        Command::Config(command) => config::run(&args.common, command, &output).await,
        Command::Node(command) => nodes::run(&args.common, command, &output).await,
        Command::Shard(command) => shards::run(&args.common, command, &output).await,
        Command::Upgrade(command) => maintenance::upgrade(&args.common, command, &output).await,

        Command::Auth(command) => users::auth(&args.common, command, &output).await,
        Command::User(command) => users::run(&args.common, command, &output).await,
        Command::Ticket(command) => tickets::run(&args.common, command, &output).await,
        Command::Audit => users::audit(&args.common, &output).await,

        Command::Context(command) => context::run(command, &args.common, &output).await,
        Command::Bench(bench) => bench::run(&args.common, *bench, &output).await,
        Command::Man { directory } => std::fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(Args::command(), &directory))
            .map_err(|error| Exit::Failure(format!("the pages can't be written: {error}"))),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Args::command(), "kv", &mut script);
            output.bytes(&script)
        }
    }
}
