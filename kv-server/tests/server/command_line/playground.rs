//! Tests the playground: its scripts, its interactive prompt, and that the manual matches its real output.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

use super::{Running, SERVER, run};

#[test]
fn the_playground_prints_what_the_readme_shows() {
    let ran = run(&["playground", "--execute", "put hello world; get hello; status"]);
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let printed = shape(&String::from_utf8(ran.stdout).unwrap());

    let sample = readme_sample();
    let (first, last) = sample.split_once("  ...\n").expect("the README leaves out most shards");
    assert!(printed.starts_with(&shape(first)), "{printed:#?}");
    assert!(printed.ends_with(&shape(last)), "{printed:#?}");
}

#[test]
fn a_script_ends_with_the_status_of_what_failed() {
    let script = |script: &str| run(&["playground", "--nodes", "1", "--shards", "1", "--execute", script]);
    let ran = script("get nothing; put a b");
    assert_eq!(ran.status.code(), Some(3), "a key that is absent, as with `kv get`");
    assert!(!String::from_utf8_lossy(&ran.stdout).contains("OK"), "what comes after a failure is not run");
    assert_eq!(script("frobnicate").status.code(), Some(2));
    assert_eq!(script("put a b; get a; del a; del a").status.code(), Some(0));
    let ran = script("put a \"b; c\"; get a; \\partition 1 9");
    assert!(String::from_utf8_lossy(&ran.stdout).contains("\nb; c\n"), "{ran:?}");
    assert_eq!(ran.status.code(), Some(1), "there is no node 9");
    assert!(String::from_utf8_lossy(&ran.stderr).contains("there is no node 9"), "{ran:?}");
}

#[test]
fn a_program_gets_one_line_of_json_for_each_command() {
    let mut command = Command::new(SERVER);
    command.args(["playground", "--nodes", "1", "--shards", "1", "--json"]);
    let mut running = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    running.0.stdin.take().unwrap().write_all(b"put a b\nget a\n\\kill 9\n").unwrap();

    let lines = BufReader::new(running.0.stdout.take().unwrap()).lines();
    let answers: Vec<serde_json::Value> = lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    assert_eq!(answers.len(), 4, "{answers:?}");
    assert!(answers[0]["url"].as_str().unwrap().starts_with("kv://127.0.0.1:"), "{answers:?}");
    assert_eq!(answers[2], serde_json::json!({ "status": 0, "output": "b" }));
    assert_eq!(answers[3]["status"], 1);
    assert!(answers[3]["output"].as_str().unwrap().contains("there is no node 9"), "{answers:?}");
    assert!(running.0.wait().unwrap().success(), "it ends with its input");
}

#[test]
fn the_playground_does_ranges_expiry_transactions_and_locks() {
    let script = |script: &str| {
        let ran = run(&["playground", "--nodes", "1", "--shards", "1", "--execute", script]);
        (ran.status.code().unwrap(), String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap())
    };
    let (code, text) = script(
        "put a/1 x; put a/2 y z; scan a/ --reverse; del --prefix a/ --yes; incr n -5; ttl n; put n 1 --ttl 1h; ttl n; \
         txn; require-absent {t}a; put {t}a 1; get {t}b; commit; lock l; unlock l; lock l; lock l",
    );
    let parts = [
        "y z\na/1",
        "(2 keys)",
        "OK 2 keys deleted\n-5\nnone\n",
        "OK committed\nput  {t}a",
        "{t}b  absent",
        "released",
    ];
    assert_eq!(code, 4, "{text}");
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    assert_eq!(text.matches("none").count(), 1, "{text}");
    for (wrong, cause) in [("put a 1; del --prefix a", "would delete 1 key"), ("txn; put a 1", "has no `commit`")] {
        let (code, text) = script(wrong);
        assert_eq!(code, 2, "{text}");
        assert!(text.contains(cause), "{text}");
    }
}

#[test]
fn the_prompt_shows_events_and_commits_no_transaction_with_a_wrong_line() {
    let mut command = Command::new(SERVER);
    command.args(["playground", "--nodes", "1", "--shards", "1"]);
    let mut running =
        Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let typed = "watch\ntxn\nrequire a\nput a wrong\ncommit\nput a right --ttl 1ms\n";
    running.0.stdin.as_mut().unwrap().write_all(typed.as_bytes()).unwrap();
    let lines = BufReader::new(running.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let events: Vec<_> = lines.filter(|line| line.contains("watch: ")).take(2).collect();
    assert!(events[0].ends_with("right"), "{events:?}");
    assert!(events[1].contains("watch: expired  a"), "{events:?}");
    running.terminate();
    running.0.wait().unwrap();
}

#[test]
fn a_signal_ends_the_playground_and_its_data_goes_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(SERVER);
    command.args(["playground", "--nodes", "1", "--shards", "1"]).env("TMPDIR", directory.path());
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut running = Running(child);
    // Keep stdin open, because the prompt would exit on EOF.
    let _input = running.0.stdin.take();
    let mut lines = BufReader::new(running.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("try ")), "it greets");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    running.terminate();
    assert_eq!(running.0.wait().unwrap().code(), Some(128 + 15));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[test]
fn the_playground_prints_what_the_manual_shows() {
    let ran = run(&["playground", "--execute", "put hello world; get hello; status"]);
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let printed = shape(&String::from_utf8(ran.stdout).unwrap());
    let shown = shape(&sample("OK revision"));
    // The manual omits repeated lines.
    let left_out = shown.iter().position(|line| line.trim() == "...").expect("the page shows some of the shards");
    assert_eq!(printed[..left_out], shown[..left_out]);
    assert_eq!(printed.last(), shown.last());
    assert_eq!(printed.len(), 1 + 1 + 1 + 3 + 13);
}

#[test]
fn the_prompt_greets_as_the_manual_shows() {
    // With empty input, the prompt prints its banner and exits immediately.
    let ran = run(&["playground"]);
    let banner = String::from_utf8(ran.stdout).unwrap();
    assert!(ran.status.success(), "{banner}");
    assert!(banner.lines().count() > 3, "{banner}");
    let shown: Vec<_> = shape(&sample("kv-server ")).into_iter().take_while(|line| !line.starts_with("kv>")).collect();
    assert_eq!(shape(banner.trim_end_matches("kv> ").trim_end()), shown);
}

/// Returns the block of sample output in the manual's playground section that starts with `beginning`.
fn sample(beginning: &str) -> String {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/command-line.md")).unwrap();
    let (_, section) = page.split_once("## The playground").expect("there is such a section");
    let block = section.split("```text\n").find(|block| block.starts_with(beginning)).expect("there is such a block");
    block.split("```").next().unwrap().to_owned()
}

/// Returns the sample output that the README shows for its first command.
fn readme_sample() -> String {
    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
    let (_, block) = readme.split_once("```text\n").expect("the README shows output");
    block.split("```").next().unwrap().to_owned()
}

/// Splits `text` into lines, and replaces numbers, ids and paths with placeholders because they differ between runs.
fn shape(text: &str) -> Vec<String> {
    // Commit hashes and cluster ids are hexadecimal, but the commit may also be "unknown".
    let word = |word: &str| {
        if word == "unknown,"
            || word.len() >= 8 && word.trim_end_matches(',').bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return "ID".to_owned();
        }
        if word.starts_with('/') {
            return "PATH".to_owned();
        }
        let mut shape = String::new();
        for character in word.chars() {
            if !character.is_ascii_digit() {
                shape.push(character);
            } else if !shape.ends_with('N') {
                shape.push('N');
            }
        }
        shape
    };
    text.lines().map(|line| line.split(' ').map(word).collect::<Vec<_>>().join(" ")).collect()
}
