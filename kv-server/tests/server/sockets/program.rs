//! Tests `kv-server sockets` as a separate process against a real cluster with users: its settings, TLS, signal
//! handling and log output.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    net::{SocketAddr, TcpListener},
    process::{Command, Stdio},
    sync::Arc,
};

use kv_client::{
    admin::Rights,
    topics::TopicOptions,
    transport::{client_config, pem::Pem},
};
use kv_server::{
    sockets::{Settings, SocketServer},
    testing::{TestCluster, until},
};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::{
    client::{ORIGIN, Socket, UPGRADE, summarize},
    support::{ADA, issue, key_of},
};
use crate::{
    command_line::{Running, SERVER, assert_refused},
    tls::support::{Caller, TIMEOUT, client, generate_certificate},
};

struct Program {
    process: Running,
    directory: TempDir,
    sockets: SocketAddr,
    http: SocketAddr,
}

impl Program {
    /// Starts a WebSocket server process (`kv-server sockets`), and waits until it is ready. `certificate` holds the
    /// server's certificate and private key in PEM format.
    async fn start(cluster: &TestCluster, token: &str, certificate: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("site.pem"), certificate).unwrap();
        let log = fs::File::create(directory.path().join("log")).unwrap();
        let url = cluster.url();
        let (without_certificate, _) = url.split_once('&').unwrap();

        let mut command = Command::new(SERVER);
        command
            .args("sockets --listen 127.0.0.1:0 --http 127.0.0.1:0 --tls-cert site.pem --tls-key site.pem".split(' '));
        command.args(["--endpoints", without_certificate, "--origins", ORIGIN, "--drain", "1ms"]);
        command.env("KV_TOKEN", token).env("KV_SOCKETS_REQUEST_BYTES", "8KiB").env("KV_LOG_LEVEL", "info");
        command.env("KV_SOCKETS_RAM", "1GiB");
        let mut process = Running(command.current_dir(&directory).stdout(Stdio::piped()).stderr(log).spawn().unwrap());

        let line = BufReader::new(process.0.stdout.as_mut().unwrap()).lines().nth(1).unwrap().unwrap();
        let (sockets, http) = line.strip_prefix("sockets wss://").unwrap().split_once("  http ").unwrap();
        let program = Self { process, directory, sockets: sockets.parse().unwrap(), http: http.parse().unwrap() };
        program.until_page("/ready", "200 OK").await;
        program
    }

    async fn until_page(&self, path: &str, text: &str) {
        until(async || Caller::PLAIN.get(self.http, path).await.contains(text)).await;
    }

    /// Connects over TLS, trusting only `certificate`, and authenticates with `ticket`. Retries until it succeeds,
    /// because a busy machine can miss the deadline for `hello`.
    async fn login(&self, certificate: &str, ticket: &str) -> Socket {
        let mut config = client_config(Pem::new("site", certificate.into()).authorities().unwrap(), None);
        Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        let connector = TlsConnector::from(config);

        until(async || {
            let stream = TcpStream::connect(self.sockets).await?;
            let mut socket = Socket::new(Box::new(connector.connect(self.sockets.ip().into(), stream).await?));
            socket.http(&format!("{UPGRADE}Origin: {ORIGIN}\r\n\r\n")).await;
            socket.send(&format!(r#"hello {{"ticket":"{ticket}"}}"#)).await;
            socket.read_until(TIMEOUT, |socket| !socket.answers.is_empty()).await;
            match socket.answers.pop_front() {
                Some(answer) if answer["result"]["limits"]["request_bytes"] == 8192 => Ok(socket),
                other => Err(io::Error::other(format!("{other:?}"))),
            }
        })
        .await
    }
}

/// Starts a cluster and creates the topic `room.7`. Returns the cluster and the token of a user who may read `tickets/`
/// and `profile/`, and write `topics/`.
async fn start_cluster() -> (TestCluster, String) {
    let cluster = TestCluster::start_secure(1).await.unwrap();
    let client = client(&cluster, "");
    client.topic("room.7").create(TopicOptions::default()).await.unwrap();
    let rights = Rights::default().read("tickets/").read("profile/").write("topics/");
    let user = client.admin().add_user("sockets", rights).await.unwrap();
    (cluster, user.token.reveal().to_owned())
}

fn new_certificate() -> String {
    generate_certificate(None, &["127.0.0.1"], |_| {})
}

#[tokio::test]
async fn a_server_works_within_its_users_rights_follows_its_certificate_and_drains() {
    let (cluster, token) = start_cluster().await;
    let client = client(&cluster, "");
    let [old, new] = [new_certificate(), new_certificate()];
    let mut program = Program::start(&cluster, &token, &old).await;
    let tickets = [issue(&client, ADA).await, issue(&client, ADA).await];
    let mut reader = program.login(&old, &tickets[0]).await;
    reader.script(r#"put {"key":"profile/ada/a","value":"1","timeout":"60s"} -> Unavailable"#).await;
    reader.call(r#"subscribe {"topic":"room.7","timeout":"60s"}"#).await;

    fs::write(program.directory.path().join("site.pem"), &new).unwrap();
    program.process.signal("-HUP");
    let mut writer = program.login(&new, &tickets[1]).await;
    for number in 0..10 {
        writer
            .send(&format!(r#"publish {{"topic":"room.7","value":"{number}","id":"{number}","timeout":"60s"}}"#))
            .await;
    }
    reader.read_until(TIMEOUT, |reader| reader.events.iter().any(|event| event["offset"] == "9")).await;
    reader.events.retain(|event| event["event"] != "trouble");
    reader.expect_messages(0..10).await;
    assert_eq!(summarize(&writer.answer().await), "ok");

    client.delete(key_of(&tickets[1])).await.unwrap();
    assert_eq!(writer.closed().await, 1008);
    program.until_page("/metrics", "\nkv_sockets_feeds 1\n").await;

    program.process.terminate();
    reader.read_until(TIMEOUT, |reader| reader.count("leave") > 0).await;
    assert_eq!(reader.count("leave"), 1);
    drop(reader);
    assert_eq!(program.process.wait_for_exit().await, Some(0));

    let log = fs::read_to_string(program.directory.path().join("log")).unwrap();
    assert!(log.contains(r#""ada""#), "{log}");
    assert!(log.contains("KV_SOCKETS_RAM"), "{log}");
    assert!(!log.contains("KV_SOCKETS_REQUEST_BYTES"), "{log}");
    for secret in [&token, &tickets[0], &tickets[1]] {
        assert!(!log.contains(secret), "{log}");
    }
}

#[tokio::test]
async fn a_server_whose_user_is_revoked_is_alive_but_not_ready() {
    let (cluster, token) = start_cluster().await;
    let program = Program::start(&cluster, &token, &new_certificate()).await;
    client(&cluster, "").admin().revoke_user("sockets").await.unwrap();
    program.until_page("/ready", "503 Service Unavailable").await;
    program.until_page("/health", "200 OK").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_whose_cluster_is_replaced_is_not_healthy() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let mut settings = Settings::new(cluster.url());
    settings.listen = "127.0.0.1:0".to_owned();
    settings.http = Some(settings.listen.clone());
    let server = SocketServer::bind(settings).unwrap();
    let http = server.http_address().unwrap();
    let started = server.started();

    let replace = async {
        started.await;
        cluster.kill(1).unwrap();
        fs::remove_dir_all(cluster.data(1)).unwrap();
        cluster.restart(1).unwrap();
        cluster.ready().await.unwrap();
        until(async || Caller::PLAIN.get(http, "/health").await.contains("503 Service Unavailable")).await;
    };
    tokio::select! {
        ended = server.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = replace => {}
    }
}

#[test]
fn wrong_settings_are_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    for (flags, code, advice) in [
        ("0.0.0.0:0", 2, "--insecure"),
        ("127.0.0.1:0 --origins *", 2, "--origins"),
        ("127.0.0.1:0 --origins wss://a.example", 2, "--origins"),
        ("127.0.0.1:0 --tls-cert site.pem", 2, "--tls-key"),
        ("127.0.0.1:0 --tls-cert /nowhere/site.pem --tls-key /nowhere/site.pem", 2, "/nowhere/site.pem"),
        ("127.0.0.1:0 --user-calls-per-second 0", 2, "--user-calls-per-second"),
        ("127.0.0.1:0 --memory 1", 2, "--memory"),
        ("127.0.0.1:0 --drain 2h", 2, "--drain"),
        (&taken.to_string(), 5, "stop the process that uses it"),
    ] {
        let line = format!("sockets --endpoints {taken} --listen {flags}");
        assert_refused(&line.split(' ').collect::<Vec<_>>(), code, advice);
    }
}
