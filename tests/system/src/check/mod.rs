//! `check` verifies saved histories: it decides whether the responses that clients received are consistent with the
//! store's guarantees.
//!
//! `check FILE --cluster ADDRESSES` first records the history on a running cluster. `--data` adds the workloads in
//! [`crate::workloads::data`]. Their results are included in the verdict and the HTML report, but not in the file.
//!
//! `check FILE` reads a history and prints a verdict. The history can be in JSON Lines
//! (`tests/judge/src/history/json/mod.rs` describes the format, which other programs may also write), in the
//! simulator's text format, or in one of Jepsen's formats. A violation is reported with the smallest set of operations
//! that demonstrates it. A guarantee that can't be decided doesn't count as passed.
//!
//! Exit status: 0 all guarantees held, 1 one was violated, 2 undecided, 3 the file could not be read, the command line
//! was invalid, or the run was incomplete.

mod cluster;
mod faults;
mod input;
mod target;

use std::{
    fs::File,
    io::{BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Instant,
};

use input::Input;
use kv_judge::{
    checkers::{
        self, CheckResults, Verdict, generate,
        outcome::{Kind, Outcome},
        register, text,
    },
    history::{
        Name, edn,
        jepsen::{self, JepsenHistory},
        run::Run,
    },
    report,
};

/// Check a saved history, or record one on your cluster and check it.
///
/// Reads JSON Lines histories as written by `chaos`, simulator histories, and Jepsen register or list-append histories
/// in EDN, JSON or log format, up to 1 GiB. Registers (:read, :write and :cas) are checked for linearizability, and
/// transactions (:append and :r) for strict serializability.
///
/// Lines must be in real-time order. If their :time fields disagree, the history is rejected unless you pass --by-time
/// or --by-line. If they are not numbers, it needs --by-line. A missing :value counts as nil, but a history in which
/// every read or every write has none is rejected. If no operation succeeded, or all reads and compare-and-sets failed,
/// the result is undecided.
///
/// Exit status: 0 all guarantees held, 1 one was violated, 2 undecided (not a pass), 3 the check could not be
/// completed.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("live").multiple(true))]
pub(crate) struct Arguments {
    /// The history file to check. With --cluster, --context or --generate, it must be a new or empty file.
    file: PathBuf,
    /// The initial value of each register, such as 0, nil or '"none"'. Defaults to nil. If you omit this option and the
    /// history would only be valid with an initial value of 0, the result is undecided.
    #[arg(long, value_name = "VALUE", value_parser = initial, allow_hyphen_values = true)]
    initial: Option<register::InitialValue>,
    /// Order the entries by their :time, for example if the file concatenates the logs of several processes. All
    /// processes must have used the same clock.
    #[arg(long)]
    by_time: bool,
    /// Order the entries by their position in the file, even if their :time fields disagree or are not numbers. Use
    /// this if each process has its own clock, for example.
    #[arg(long, conflicts_with = "by_time")]
    by_line: bool,
    /// Write a report with diagrams to this HTML file.
    #[arg(long, value_name = "OUT.html")]
    page: Option<PathBuf>,
    /// Export the history to this file in EDN, the format that Jepsen's checkers read. For Knossos, add --key. For
    /// Elle, keep only the lines that contain :txn.
    #[arg(long, value_name = "OUT")]
    edn: Option<PathBuf>,
    /// With --edn: export only this key, in the format of Knossos's cas-register model.
    #[arg(long, requires = "edn")]
    key: Option<String>,
    /// Run workloads on this cluster, and record their history in FILE before checking it. Give the addresses as you
    /// would for the kv command, with ?tls=ca.pem for TLS and a token in KV_TOKEN. If you omit the addresses,
    /// KV_ENDPOINTS or KV_CONTEXT must be set. The workloads only write and delete new keys, which start with the
    /// workload's name and a slash.
    #[arg(long, num_args = 0..=1, value_name = "ADDRESSES", group = "live", conflicts_with = "generate")]
    cluster: Option<Vec<String>>,
    /// Like --cluster, but take the addresses and the token from this kv context.
    #[arg(long, value_name = "NAME", group = "live", conflicts_with = "generate")]
    context: Option<String>,
    /// With --cluster: two shell commands that start and end a fault, each with a timeout of 60 s. If you give several
    /// faults, they are injected in turn. END runs even if BEGIN fails, and after Ctrl-C. Neither command can prompt
    /// for a password.
    #[arg(long, num_args = 2, value_names = ["BEGIN", "END"], requires = "live")]
    fault: Vec<String>,
    /// With --fault: how long each fault lasts, and how long to wait before it, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    fault_secs: u64,
    /// With --cluster: how long to run the workloads, in seconds.
    #[arg(long, default_value_t = 30)]
    secs: u64,
    /// With --cluster: comma-separated workloads: register, append, counter, mix, sessions, async, or mixed for these
    /// six. You can also add transactions, which checks transactions and snapshots for strict serializability. The
    /// sessions workload uses very short timeouts, so some writes have an unknown outcome even without faults.
    #[arg(long, default_value = "mixed")]
    workload: String,
    /// With --cluster: also check bank transfers and counters, sales with bounded increments, transactions that read
    /// one key or scan a range, watches, locks with fencing, and key expiry.
    ///
    /// These seven workloads check invariants rather than linearizability. Their calls are not saved in FILE, so they
    /// can't be checked again later. Their keys start with kv-check/ and are deleted afterwards.
    #[arg(long, requires = "live", conflicts_with = "generate")]
    data: bool,
    /// With --cluster: also check publishing, subscribing and consuming. This creates two topics named kv-check.*, and
    /// deletes them afterwards.
    #[arg(long, requires = "live", conflicts_with = "generate")]
    topics: bool,
    /// Generate a synthetic, fault-free history with this many operations, write it to FILE, and check it.
    #[arg(long, value_name = "OPERATIONS")]
    generate: Option<u64>,
    /// With --generate or --cluster: seed for all random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// With --generate: number of clients, each with one operation in flight.
    #[arg(long, default_value_t = 64)]
    clients: u64,
    /// With --generate: number of distinct keys.
    #[arg(long, default_value_t = 2_000)]
    keys: u64,
    /// With --generate: percentage of writes that have an unknown outcome.
    #[arg(long, default_value_t = 2)]
    unknown: u64,
}

fn initial(text: &str) -> Result<register::InitialValue, String> {
    jepsen::read_value(text).map(register::InitialValue::Given).map_err(|fault| fault.what)
}

pub(crate) fn main(arguments: &Arguments) -> ExitCode {
    match run(arguments) {
        Ok(outcome) => ExitCode::from(match outcome.worst() {
            None => 0,
            Some(Kind::Violation | Kind::Application) => 1,
            Some(Kind::NotTested | Kind::Undecided | Kind::Slow) => 2,
            Some(Kind::Incomplete) => 3,
        }),
        Err(fault) => {
            print_progress(&format!("check: {fault}"));
            ExitCode::from(3)
        }
    }
}

fn run(arguments: &Arguments) -> Result<Outcome, String> {
    let shown = arguments.file.display();
    let is_live = arguments.cluster.is_some() || arguments.context.is_some();
    if (is_live || arguments.generate.is_some()) && arguments.file.metadata().is_ok_and(|file| file.len() > 0) {
        return Err(format!(
            "{shown} already exists; name a new file, or leave out --cluster, --context and --generate to check it"
        ));
    }

    if let Some(operations) = arguments.generate {
        let Arguments { seed, clients, keys, unknown: unknown_percent, .. } = *arguments;
        let made_up = generate::run(generate::RunParams { operations, clients, keys, unknown_percent, seed });
        let file = File::create(&arguments.file).map_err(|fault| format!("{shown}: {fault}"))?;
        made_up.write(BufWriter::new(file)).map_err(|fault| format!("{shown}: {fault}"))?;
    }

    let mut outcome = if is_live { record(arguments)? } else { Outcome::default() };

    let began = Instant::now();
    let read_jepsen = match (arguments.by_time, arguments.by_line) {
        (true, _) => jepsen::read_by_time,
        (_, true) => jepsen::read_by_line,
        _ => jepsen::read,
    };
    let input = input::read(&arguments.file, read_jepsen).map_err(|fault| format!("{shown}: {fault}"))?;
    let read_secs = began.elapsed().as_secs_f64();
    let has_registers = matches!(&input, Input::Jepsen(history) if !history.registers.is_empty());
    match input {
        _ if arguments.initial.is_some() && !has_registers => {
            return Err("--initial is only for Jepsen register histories; leave it out".to_owned());
        }
        Input::Run(_) if arguments.by_time || arguments.by_line => {
            return Err("--by-time and --by-line are only for Jepsen histories; leave them out".to_owned());
        }
        Input::Run(run) => judge_run(&run, arguments, &mut outcome)?,
        Input::Jepsen(history) => judge_jepsen(history, arguments, &mut outcome)?,
    }
    print_progress(&format!("read in {read_secs:.2} s, checked in {:.2} s", began.elapsed().as_secs_f64() - read_secs));
    Ok(outcome)
}

/// Records a history on a live cluster. Returns the problems that were found outside the history, such as the results
/// of the `--data` workloads.
fn record(arguments: &Arguments) -> Result<Outcome, String> {
    let ran = cluster::record(arguments)?;
    let mut outcome = Outcome::default();
    for finding in &ran.findings {
        print(&format!("{finding}\n"));
        finding.add_to(&mut outcome);
        if let Some(why) = finding.unread() {
            outcome.add(Kind::Undecided, why);
        }
    }
    for why in ran.cut_short {
        print_progress(&format!("check: {why}"));
        outcome.add(Kind::Incomplete, why);
    }
    outcome.problems.iter().for_each(|problem| print(&format!("{problem}\n")));
    Ok(outcome)
}

fn judge_run(run: &Run, arguments: &Arguments, outcome: &mut Outcome) -> Result<(), String> {
    let has_other_problems = outcome.worst().is_some();
    let judged = checkers::judge(run);
    outcome.add_history(&judged);

    let report = text::report(run, &judged);
    if has_other_problems {
        print_parts(&[("History", report)], outcome);
    } else {
        print(&report);
    }
    write_files(run, &judged, outcome, arguments)
}

fn write_files(run: &Run, judged: &CheckResults, outcome: &Outcome, arguments: &Arguments) -> Result<(), String> {
    if let Some(out) = &arguments.page {
        let page = report::html(run, judged, outcome, &format!("kv-test check {}", arguments.file.display()));
        std::fs::write(out, page).map_err(|fault| format!("{}: {fault}", out.display()))?;
    }
    if let Some(out) = &arguments.edn {
        write_edn(run, out, arguments.key.as_deref())?;
    }
    Ok(())
}

fn judge_jepsen(history: JepsenHistory, arguments: &Arguments, outcome: &mut Outcome) -> Result<(), String> {
    let JepsenHistory { registers, transactions, ignored_entries, missing_values } = history;
    if !registers.is_empty() && (arguments.page.is_some() || arguments.edn.is_some()) {
        return Err("Jepsen register histories only get a text report; leave out --page and --edn".into());
    }
    if ignored_entries > 0 {
        print(&format!("ignored  {ignored_entries} nemesis entries or unrelated lines\n"));
    }
    if missing_values > 0 {
        print(&format!("assumed  nil for {missing_values} entries without a :value\n"));
    }

    let lists = Run { transactions, ..Run::default() };
    if registers.is_empty() {
        return judge_run(&lists, arguments, outcome);
    }

    let (verdict, report) = register::judge_all(&registers, &arguments.initial.clone().unwrap_or_default());
    match verdict {
        Verdict::Ok => {}
        Verdict::Violated => outcome.add(Kind::Violation, "the registers are not linearizable".to_owned()),
        Verdict::Undecided => outcome.add(Kind::Undecided, "the registers could not be checked".to_owned()),
    }
    if lists.transactions.is_empty() {
        print(&report);
        return Ok(());
    }

    let judged = checkers::judge(&lists);
    outcome.add_history(&judged);
    print_parts(&[("Registers", report), ("Transactions", text::report(&lists, &judged))], outcome);
    Ok(())
}

/// Prints the report for each part of a history, followed by the overall verdict. Only the overall verdict is labelled
/// `verdict`, so that one part's "ok" can't be mistaken for the final result.
fn print_parts(parts: &[(&str, String)], outcome: &Outcome) {
    for (part, report) in parts {
        print(&format!("{part}\n{}\n\n", report.replacen("\nverdict", "\nresult ", 1).trim_end()));
    }
    print(&match outcome.worst() {
        None => "verdict  ok: both the registers and the transactions have passed\n".to_owned(),
        Some(Kind::Violation) => "verdict  VIOLATED: see the results above\n".to_owned(),
        Some(kind) => format!("verdict  {}, which is no pass: see the results above\n", kind.label()),
    });
}

/// Writes `text` to stdout. Write errors are ignored, because a closed pipe shouldn't affect the verdict.
fn print(text: &str) {
    let _ = std::io::stdout().write_all(printable(text).as_bytes());
}

/// Writes a progress or diagnostic message to stderr, separate from the verdict on stdout.
fn print_progress(line: &str) {
    let _ = writeln!(std::io::stderr(), "{}", printable(line));
}

/// Replaces all control characters except newlines, so that text from a history can't inject terminal escape sequences.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "\u{fffd}")
}

fn write_edn(run: &Run, out: &Path, key: Option<&str>) -> Result<(), String> {
    let error = |fault| format!("{}: {fault}", out.display());
    let file = File::create(out).map_err(error)?;
    edn::write(run, key.map(Name::from).as_ref(), BufWriter::new(file)).map_err(error)
}
