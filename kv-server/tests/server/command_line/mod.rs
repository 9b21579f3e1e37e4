//! Tests the kv-server binary: its error messages, signal handling and exit codes, and that the manual lists its
//! options.

mod check;
mod paths;
mod playground;

use std::{
    cell::RefCell,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use kv_server::Trouble;

pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_kv-server");

/// Runs kv-server with the given arguments, waits for it to exit, and returns its output.
fn run(arguments: &[&str]) -> Output {
    Command::new(SERVER).args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Runs kv-server with the given arguments, and asserts that it exits with `code` and that its stderr contains `says`.
pub(crate) fn assert_refused(arguments: &[&str], code: i32, says: &str) {
    let ran = run(arguments);
    let output = String::from_utf8_lossy(&ran.stderr);
    assert_eq!(ran.status.code(), Some(code), "{arguments:?}: {output}");
    assert!(output.contains(says), "{arguments:?}: {output}");
}

#[test]
fn the_name_of_a_file_is_escaped_in_errors() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("a\x1b[2J\nb");
    fs::write(&file, "").unwrap();
    let below_file = file.join("below");
    let path = below_file.to_str().unwrap();

    let serve = "serve --node 1 --cluster 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --client 127.0.0.1:0";
    for line in [
        "serve --config PATH".to_owned(),
        format!("{serve} --data PATH"),
        format!("{serve} --data PATH --tls-cert PATH --tls-key PATH --tls-ca PATH"),
        "recover PATH".to_owned(),
        "new-administrator --data PATH".to_owned(),
        "certificates PATH --host localhost".to_owned(),
    ] {
        let arguments: Vec<_> = line.split(' ').map(|word| if word == "PATH" { path } else { word }).collect();
        let output = String::from_utf8(run(&arguments).stderr).unwrap();
        assert!(output.contains(r"a\x1b[2J\nb"), "{line}: {output}");
        assert!(!output.contains('\x1b'), "{line}: {output}");
    }
    assert_refused(&["serve", "a\rb"], 2, r"a\rb");
}

#[test]
fn configuration_errors_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let file = directory.path().join("kv.toml");
    let file = file.to_str().unwrap();
    let one = ["serve", "--node", "1", "--cluster", "1=127.0.0.1:1", "--data", data];
    let with = |more: &[&'static str]| [&one[..], more].concat();

    fs::write(file, "node = 1\nreplicaton = 3\n").unwrap();
    assert_refused(&["serve", "--config", file], 2, "did you mean `replication`?");
    fs::write(file, "node = 1\nshards = \"many\"\n").unwrap();
    assert_refused(&["serve", "--config", file], 2, "line 2");
    assert_refused(&["serve", "--config", "/nowhere/kv.toml"], 2, "/nowhere/kv.toml");
    assert_refused(&["serve"], 2, "--node");
    assert_refused(&["serve", "--node", "1"], 2, "--cluster");
    assert_refused(
        &["serve", "--node", "4", "--cluster", "1=127.0.0.1:1", "--data", data],
        2,
        "node 4 is not in the cluster",
    );
    assert_refused(&["serve", "--node", "1", "--cluster", "1=localhost", "--data", data], 2, "ID=HOST:PORT");
    assert_refused(&with(&["--shards", "0"]), 2, "0 shards");
    assert_refused(&with(&["--durability", "perhaps"]), 2, "sync or async");
    assert_refused(&with(&["--peer-listen", "127.0.0.1:0", "--client", "0.0.0.0:0"]), 2, "--insecure");
    assert_refused(&with(&["--frobnicate"]), 2, "--frobnicate");
    assert_refused(&["serve", "--join", "1=127.0.0.1:1", "--data", data], 2, "HOST:PORT");
    assert_refused(&["serve", "--join", "127.0.0.1:1", "--peer", "127.0.0.1:2"], 2, "--data");
    assert_refused(&["serve", "--join", "127.0.0.1:1", "--data", data], 2, "--peer HOST:PORT");
    assert_refused(&with(&["--join", "127.0.0.1:2"]), 2, "only one of them");
    for level in ["verbose", "nonsense=", "info,kv_server=much", ""] {
        assert_refused(&with(&["--log-level", level]), 2, "error, warn, info or debug");
    }
    assert!(!PathBuf::from(data).exists(), "nothing was touched");

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let cluster = format!("1={address}");
    assert_refused(
        &["serve", "--node", "1", "--cluster", &cluster, "--data", data],
        5,
        "stop the process that uses it",
    );
}

#[test]
fn a_misspelt_variable_is_rejected_and_those_of_other_programs_are_not() {
    let errors_with = |variable: &str| {
        let ran = Command::new(SERVER).arg("serve").env_clear().env(variable, "1").output().unwrap();
        String::from_utf8(ran.stderr).unwrap()
    };
    for (variable, meant) in [
        ("KV_CLUSTERID", "KV_CLUSTER_ID"),
        ("KV_cluster_id", "KV_CLUSTER_ID"),
        ("KV_CLUTSER_ID", "KV_CLUSTER_ID"),
        ("KV_MEMORY_BYTE", "KV_MEMORY_BYTES"),
        ("KV_DURABILTY", "KV_DURABILITY"),
    ] {
        let errors = errors_with(variable);
        assert!(errors.contains(&format!("{variable} is not a setting; rename it to {meant},")), "{errors}");
    }
    for variable in ["KV_PORT", "KV_SERVICE_HOST", "KV_HTTP_PORT", "KV_ENDPOINTS", "KV_TOKEN", "KV_URI", "KV_NODE1"] {
        let errors = errors_with(variable);
        assert!(errors.contains("no cluster was given"), "{variable}: {errors}");
    }
}

#[test]
fn no_error_shows_a_token() {
    let directory = tempfile::tempdir().unwrap();
    let digits = "0123456789abcdef".repeat(4);
    let token = format!("kv_{digits}");
    let file = directory.path().join("kv.toml");
    fs::write(&file, format!("node = {token}\n")).unwrap();
    let from_variable = |argument| Command::new(SERVER).args(["serve", argument]).env("KV_NODE", &token).output();
    for ran in [
        run(&[&token]),
        run(&["serve", &token]),
        run(&["serve", &format!("--{token}")]),
        run(&["serve", "--shards", &token]),
        run(&["serve", "--node", "1", "--cluster", &token]),
        run(&["serve", "--config", &token]),
        run(&["serve", "--config", file.to_str().unwrap()]),
        run(&["playground", "--log-level", &token]),
        from_variable("--insecure").unwrap(),
        from_variable("--help").unwrap(),
    ] {
        let output = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
        assert_eq!(ran.status.code(), Some(2), "{output}");
        assert!(output.contains("kv_<hidden>"), "{output}");
        assert!(!output.contains(&digits[..16]), "{output}");
    }
}

#[test]
fn the_version_names_commit_and_data_format() {
    let ran = run(&["--version"]);
    let output = String::from_utf8(ran.stdout).unwrap();
    assert!(ran.status.success());
    assert!(output.starts_with(concat!("kv-server ", env!("CARGO_PKG_VERSION"))), "{output}");
    // The binary includes its commit hash only if it was built in a git checkout.
    let commit = option_env!("KV_COMMIT").unwrap_or("unknown");
    assert!(output.contains(&format!("(commit {commit}, data format 7)")), "{output}");
}

#[test]
fn the_help_lists_the_exit_codes() {
    let help = String::from_utf8(run(&["--help"]).stdout).unwrap();
    let ways = [
        (Trouble::Internal, "a bug"),
        (Trouble::Configuration, "a configuration error"),
        (Trouble::DataDirectory, "the data directory"),
        (Trouble::Damaged, "the data is corrupt"),
        (Trouble::Address, "can't listen on an address"),
        (Trouble::Disk, "the disk failed"),
    ];
    for (failure_kind, what) in ways {
        assert!(help.contains(&format!("\n  {}  {what}", failure_kind.exit_code())), "{what} is not in {help}");
    }
}

/// A child process that is killed when this handle is dropped.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.0.kill();
        let _status = self.0.wait();
    }
}

impl Running {
    /// Starts a node and waits until it is listening. Returns the process, its client address, and an iterator over its
    /// stderr lines.
    fn serve(arguments: &[&str]) -> (Self, String, impl Iterator<Item = String> + use<>) {
        let (mut running, addresses) = Self::serve_into(arguments, Stdio::piped());
        let errors = BufReader::new(running.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        (running, addresses[0].clone(), errors)
    }

    /// Starts a node with its stderr redirected to `log`, and waits until it is listening. Returns the process and its
    /// client, peer and HTTP addresses.
    fn serve_into(arguments: &[&str], log: impl Into<Stdio>) -> (Self, Vec<String>) {
        let mut command = Command::new(SERVER);
        command.arg("serve").args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let mut running = Self(command.spawn().unwrap());
        // `command` holds a copy of the pipe's write end, which would keep the pipe open.
        drop(command);
        let mut lines = BufReader::new(running.0.stdout.take().unwrap()).lines().map(Result::unwrap);
        let addresses = lines.find(|line| line.starts_with("clients ")).expect("it says where it listens");
        // Stdout is closed when this function returns. Read the last line first, or the server would count it as lost.
        lines.next().expect("it says how it is protected");
        (running, addresses.split_whitespace().skip(1).step_by(2).map(str::to_owned).collect())
    }

    pub(crate) fn terminate(&self) {
        self.signal("-TERM");
    }

    pub(crate) fn signal(&self, signal: &str) {
        let kill_status = Command::new("kill").args([signal, &self.0.id().to_string()]).status().unwrap();
        assert!(kill_status.success());
    }

    /// Waits for the process to exit without blocking other tasks, and returns its exit code.
    pub(crate) async fn wait_for_exit(&mut self) -> Option<i32> {
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status.code();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

const TIMEOUT: Duration = Duration::from_mins(1);

/// Creates the cluster of the waiting node at `address`, and connects to it.
async fn init(address: &str) -> kv_client::Client {
    assert!(kv_client::Client::builder().endpoints([address]).deadline(TIMEOUT).init().await.unwrap());
    connect(address).await
}

async fn connect(address: &str) -> kv_client::Client {
    kv_client::Client::builder().endpoints([address.to_owned()]).deadline(TIMEOUT).connect().await.unwrap()
}

#[tokio::test]
async fn a_shutdown_under_load_answers_all_accepted_requests_and_loses_none() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let arguments = |client: &str| {
        let fixed = ["--node", "1", "--cluster", "1=127.0.0.1:1", "--peer-listen", "127.0.0.1:0", "--shards", "2"];
        let rest = ["--client", client, "--data", data.to_str().unwrap()];
        fixed.iter().chain(&rest).map(|&text| text.to_owned()).collect::<Vec<_>>()
    };
    let serve = |client: &str| Running::serve(&arguments(client).iter().map(String::as_str).collect::<Vec<_>>());
    let (mut running, address, _errors) = serve("127.0.0.1:0");
    let client = init(&address).await;

    // Async writes are acknowledged before they reach the disk, so at any moment some are not yet committed.
    let acknowledged = RefCell::new(Vec::new());
    let write = |task: u64| {
        let client = client.clone();
        let acknowledged = &acknowledged;
        async move {
            for number in 0..u64::MAX {
                let key = format!("{task}-{number}");
                client.put(&key, "v").durability(kv_client::Durability::Async).await.unwrap();
                acknowledged.borrow_mut().push(key);
            }
        }
    };

    let stop = async {
        while acknowledged.borrow().len() < 500 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        running.terminate();
        running.wait_for_exit().await
    };
    let code = tokio::select! {
        _ = futures_util::future::join_all((0..16).map(write)) => panic!("the load has no end"),
        code = tokio::time::timeout(TIMEOUT, stop) => code.unwrap(),
    };
    assert_eq!(code, Some(0));

    let (_running, address, _errors) = serve("127.0.0.1:0");
    let client = connect(&address).await;
    for part in acknowledged.into_inner().chunks(256) {
        for (key, entry) in part.iter().zip(client.get_many(part).await) {
            assert!(entry.unwrap().is_some(), "{key} was acknowledged and is lost");
        }
    }
}

/// Returns the `serve` arguments for a single-node cluster that stores its data in `data` and logs at trace level.
fn single_node_args(data: &Path) -> Vec<&str> {
    let words =
        "--node 1 --cluster 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --client 127.0.0.1:0 --http 127.0.0.1:0 --shards 1";
    words.split(' ').chain(["--log-level", "trace", "--data", data.to_str().unwrap()]).collect()
}

#[tokio::test]
async fn a_node_runs_on_when_nobody_reads_its_log_any_more_and_when_its_terminal_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    let (mut running, addresses) = Running::serve_into(&single_node_args(directory.path()), writer);
    // Stdout is already closed. Close the reading end of stderr too.
    drop(reader);
    running.signal("-HUP");
    let client = init(&addresses[0]).await;
    for number in 0..20 {
        client.put("hello", number.to_string()).await.unwrap();
    }
    running.terminate();
    assert_eq!(tokio::time::timeout(TIMEOUT, running.wait_for_exit()).await.unwrap(), Some(0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stalled_reader_of_the_log_delays_nobody_and_lost_lines_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    let (mut running, addresses) = Running::serve_into(&single_node_args(directory.path()), writer);
    let client = init(&addresses[0]).await;

    // The node logs at trace level and nothing reads the pipe, so it eventually drops log lines.
    while lines_lost(&addresses[2]) == 0 {
        client.put("hello", "v".repeat(1_000)).await.unwrap();
    }

    let (read, mut lines) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || BufReader::new(reader).lines().try_for_each(|line| read.send(line.unwrap())));
    let mut until = async |text: &str| {
        while let Some(line) = tokio::time::timeout(TIMEOUT, lines.recv()).await.expect(text) {
            assert!(line.starts_with('{'), "it is not whole: {line}");
            assert!(line.ends_with('}'), "it is not whole: {line}");
            if line.contains(text) {
                return true;
            }
        }
        false
    };
    assert!(until("lines were dropped here").await);

    client.put("hello", "world").await.unwrap();
    running.terminate();
    assert!(until("transferring leaderships and shutting down").await, "the last of it gets out");
    assert_eq!(tokio::time::timeout(TIMEOUT, running.wait_for_exit()).await.unwrap(), Some(0));
}

/// Returns the value of the `kv_log_lines_lost_total` metric from the node at the given HTTP address.
fn lines_lost(http: &str) -> u64 {
    let mut stream = TcpStream::connect(http).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: kv\r\nconnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let line = answer.lines().find_map(|line| line.strip_prefix("kv_log_lines_lost_total "));
    line.expect("it is there from the start").parse().unwrap()
}

#[tokio::test]
async fn a_node_without_a_bootstrapped_cluster_stops_immediately() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = "1=127.0.0.1:1,2=127.0.0.1:2";
    let fixed = ["--node", "1", "--cluster", cluster, "--peer-listen", "127.0.0.1:0", "--client", "127.0.0.1:0"];
    let data = directory.path().join("data");
    let (mut running, _, errors) = Running::serve(&[&fixed[..], &["--data", data.to_str().unwrap()]].concat());
    running.terminate();
    assert_eq!(tokio::time::timeout(TIMEOUT, running.wait_for_exit()).await.unwrap(), Some(0));
    let output: Vec<_> = errors.collect();
    assert!(output.iter().any(|line| line.contains("its cluster is not bootstrapped yet")), "{output:?}");
    assert!(!output.iter().any(|line| line.contains("in time")), "it has waited: {output:?}");
}

/// Returns two loopback addresses whose ports were free at the time of the call.
fn two_addresses() -> [String; 2] {
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    ports.map(|port| port.local_addr().unwrap().to_string())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_joins_and_the_same_command_starts_it_again() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = two_addresses();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let one = path("one");
    let lost = path("lost");
    let cluster = format!("1={first}");
    let bootstrap_args =
        ["--node", "1", "--cluster", &cluster, "--client", "127.0.0.1:0", "--shards", "2", "--data", &one];
    let (_first, addresses) = Running::serve_into(&bootstrap_args, Stdio::null());
    init(&addresses[0]).await.put("key", "first").await.unwrap();
    let joins = ["--join", &first, "--peer", &second, "--client", "127.0.0.1:0", "--data"];
    let data = path("two");
    for value in ["a", "b"] {
        let (mut joined, addresses) = Running::serve_into(&[&joins[..], &[&data]].concat(), Stdio::null());
        // Until the node has joined, it rejects client requests and reports why.
        let client = connect(&addresses[0]).await;
        client.put("key", value).await.unwrap();
        let status = client.status().await.unwrap();
        assert_eq!(status.nodes.iter().map(|node| node.node.0).collect::<Vec<_>>(), [1, 2]);
        joined.terminate();
        assert_eq!(tokio::time::timeout(TIMEOUT, joined.wait_for_exit()).await.unwrap(), Some(0));
    }
    // Restart at the same address with an empty data directory, as if the machine had lost its disk.
    let (mut wiped, _, mut errors) = Running::serve(&[&joins[..], &[&lost]].concat());
    assert_eq!(tokio::time::timeout(TIMEOUT, wiped.wait_for_exit()).await.unwrap(), Some(3));
    assert!(errors.any(|line| line.contains("is its disk mounted?")), "it says why");
}

#[tokio::test]
async fn a_second_signal_exits_immediately() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = two_addresses();
    let cluster = format!("1={},2={}", addresses[0], addresses[1]);
    let serve = |node: &str| {
        let data = directory.path().join(node);
        let fixed = ["--node", node, "--cluster", &cluster, "--client", "127.0.0.1:0", "--shards", "2"];
        // With this long election timeout, a leader that loses its peer stays leader, but has no target for a
        // leadership transfer.
        let rest = ["--election-ticks", "10000", "--data", data.to_str().unwrap()];
        Running::serve(&[&fixed[..], &rest].concat())
    };

    let (one, address, errors) = serve("1");
    let (two, _, other_errors) = serve("2");
    let client = init(&address).await;
    client.put("hello", "world").await.unwrap();

    let leader = loop {
        let status = client.status().await.unwrap();
        if let Some(leader) = status.shards[0].leader {
            break leader;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let (mut leading, mut errors, other): (_, Box<dyn Iterator<Item = String>>, _) = match leader.0 {
        1 => (one, Box::new(errors), two),
        _ => (two, Box::new(other_errors), one),
    };

    drop(other);
    leading.terminate();
    assert!(errors.any(|line| line.contains("transferring leaderships and shutting down")), "it says what it does");
    leading.terminate();
    let code = tokio::time::timeout(TIMEOUT, leading.wait_for_exit()).await.unwrap();
    assert_eq!(code, Some(1), "not in order");
}

#[test]
fn the_manual_lists_exactly_the_options_of_serve() {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/settings.md")).unwrap();
    let first_cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    let mut listed: Vec<_> = first_cells.flat_map(|cell| cell.split('`')).filter(|it| it.starts_with("--")).collect();
    let help = String::from_utf8(run(&["serve", "--help"]).stdout).unwrap();
    let mut options: Vec<_> = help
        .lines()
        .filter(|line| line.starts_with("      --"))
        .filter_map(|it| it.split_whitespace().next())
        .collect();

    listed.sort_unstable();
    options.sort_unstable();
    assert!(options.len() > 40, "{help}");
    assert_eq!(listed, options);
}
