//! Runs the commands from `docs/tutorial.md` in a single shell, using free ports, and compares their output with what
//! the page shows.
//!
//! The page's Rust program is compiled as a doctest. The commands that create a Cargo project for it are skipped,
//! because they would rebuild every dependency.

use std::{env, process::Command};

use kv_tests::harness::free_ports;

use super::read;
use crate::programs;

/// The ports used in the tutorial, which the test replaces with free ones.
const PORTS: [u16; 8] = [7101, 7102, 7103, 7104, 7201, 7202, 7203, 7204];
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

#[test]
fn the_commands_print_what_the_page_shows() {
    let mut page = read("docs/tutorial.md");
    // Initial members are assigned ids in address order, so the free ports must be in the same order as the tutorial's
    // ports.
    let mut ports = free_ports::<8>().unwrap();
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

    let mut script = "exec 2>&1; set -e; trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT\n".to_owned();
    script.extend(steps.iter().map(|step| format!("{}echo '{STEP_END}'\n", step.commands)));
    let directory = tempfile::tempdir().unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(directory.path()).env_clear().env("HOME", directory.path());
    shell.env("PATH", format!("{}:{}", programs::directory().display(), env::var("PATH").unwrap()));
    // Print tables as on a terminal, and use a timeout that is long enough for a busy machine.
    let ran = shell.env("KV_OUTPUT", "table").env("KV_TIMEOUT", "60s").output().unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{output}");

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
