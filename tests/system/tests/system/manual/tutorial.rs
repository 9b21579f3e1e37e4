//! Runs the commands from `docs/tutorial.md` in a single shell, using free ports, and compares their output with what
//! the page shows.
//!
//! The page's Rust program is compiled as a doctest. The commands that create a Cargo project for it are skipped,
//! because they would rebuild every dependency.
//!
//! The cluster is aged before a node is killed, as if the reader had used it for months in between.

use std::{
    env,
    io::{BufRead, BufReader, Read, Write},
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use kv_client::Client;
use kv_tests::harness::{AGING_FLAGS, age, free_ports};

use super::read;
use crate::programs;

/// The client, peer and HTTP ports of the tutorial's nodes, which the test replaces with free ones.
const PORTS: [u16; 12] = [7101, 7102, 7103, 7104, 7201, 7202, 7203, 7204, 7301, 7302, 7303, 7304];
/// Line that the test script prints before it waits for the cluster to be aged.
const AGE_NOW: &str = "-- age the cluster --\n";
/// Delimiter line that the test script prints after each tutorial step.
const STEP_END: &str = "-- end of step --";

/// One step of the tutorial: a block of shell commands and the output that the page shows for it.
struct Step {
    commands: String,
    shown: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => steps.push(Step { commands: commands.to_owned(), shown: String::new() }),
            ("text", shown) => shown.clone_into(&mut steps.last_mut().unwrap().shown),
            _ => {}
        }
    }
    steps
}

/// Checks whether an output `line` matches the expected line `shown`, in which `...` matches any text. Differences in
/// column padding are ignored.
fn is_shown_as(line: &str, shown: &str) -> bool {
    let narrow = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (line, shown) = (narrow(line), narrow(shown));
    let mut parts = shown.split("...");
    let rest = line.strip_prefix(parts.next().unwrap());
    let rest = rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)));
    rest.is_some_and(|rest| rest.is_empty() || shown.ends_with("..."))
}

/// Ages the cluster of the first three nodes. `ports` are the replacements for [`PORTS`].
async fn age_cluster(ports: [u16; 12]) -> Result<(), String> {
    let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
    let client = Client::builder().endpoints([address(&ports[0]).to_string()]).deadline(Duration::from_mins(1));
    let client = client.connect().await.map_err(|error| error.to_string())?;
    age(&client, &ports[8..11].iter().map(address).collect::<Vec<_>>(), None).await
}

#[tokio::test]
async fn the_commands_print_what_the_page_shows() {
    let mut page = read("docs/tutorial.md");
    for node in 1..=4 {
        let data = format!("--data data/{node}");
        page = page.replace(&data, &format!("{data} --http 127.0.0.1:730{node} {}", AGING_FLAGS.join(" ")));
    }
    // Initial members are assigned ids in address order, so the free ports must be in the same order as the tutorial's
    // ports.
    let mut ports = free_ports::<12>().unwrap();
    ports.sort_unstable();
    for (shown, free) in PORTS.into_iter().zip(ports) {
        page = page.replace(&format!(":{shown}"), &format!(":{free}"));
    }
    let mut steps = steps(&page);
    assert_eq!(steps.remove(0).commands.lines().next(), Some(programs::BUILD));
    steps.retain(|step| !step.commands.starts_with("cargo "));
    assert!(steps.iter().filter(|step| !step.shown.is_empty()).count() >= 6);
    // On a busy machine, a node could legitimately be reported as slow where the tutorial shows it as ready.
    steps[0].commands.push_str("kv config set slow-ms 0\n");
    let kill = steps.iter_mut().find(|step| step.commands.starts_with("kill -9")).unwrap();
    kill.commands.insert_str(0, &format!("echo '{}'; read -r\n", AGE_NOW.trim_end()));

    let mut script = "exec 2>&1; set -e; trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT\n".to_owned();
    script.extend(steps.iter().map(|step| format!("{}echo '{STEP_END}'\n", step.commands)));
    let directory = tempfile::tempdir().unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(directory.path()).env_clear().env("HOME", directory.path());
    shell.env("PATH", format!("{}:{}", programs::directory().display(), env::var("PATH").unwrap()));
    // Print tables as on a terminal, and use a timeout that is long enough for a busy machine.
    shell.env("KV_OUTPUT", "table").env("KV_TIMEOUT", "60s");
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    let (mut stdin, mut stdout) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()));
    let mut output = String::new();
    while !output.ends_with(AGE_NOW) && stdout.read_line(&mut output).unwrap() > 0 {}
    let aged = if output.ends_with(AGE_NOW) { age_cluster(ports).await } else { Err("a command failed".to_owned()) };
    // Without a line to read, the script exits and kills the nodes.
    if aged.is_ok() {
        writeln!(stdin).unwrap();
    }
    drop(stdin);
    stdout.read_to_string(&mut output).unwrap();
    let status = shell.wait().unwrap();
    assert_eq!(aged, Ok(()), "{output}");
    assert!(status.success(), "{output}");

    for (step, printed) in steps.iter().zip(output.split(STEP_END)) {
        let mut lines = printed.lines();
        for shown in step.shown.lines().filter(|line| !["", "..."].contains(line)) {
            assert!(lines.any(|line| is_shown_as(line, shown)), "{}printed no `{shown}`:{printed}", step.commands);
        }
    }
}

#[test]
fn only_dots_and_widths_may_differ() {
    assert!(is_shown_as("a   12 b", "a ... b") && is_shown_as("a b c", "a  ..."));
    assert!(!is_shown_as("a 12 c", "a ... b") && !is_shown_as("a b c", "a b") && !is_shown_as("b a", "a ..."));
}
