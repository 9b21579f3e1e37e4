//! A minimal HTTP/1.1 client that sends requests verbatim, including malformed requests.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use kv_client::transport::{self, pem::Pem};
use kv_server::{Config, testing::TestCluster};
use rustls::ClientConfig;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

/// Timeout for calls and waits. Only a failing test should reach it.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);
pub(crate) const MIB: usize = 1024 * 1024;

/// Configures a test node to serve data over HTTP, with few shards and an election timeout long enough to avoid
/// spurious elections on a busy machine.
pub(crate) fn with_data(config: &mut Config) {
    config.http_data = true;
    config.shards = 3;
    config.settings.election_ticks = 30;
}

/// Starts a cluster that serves data over HTTP, and returns it with an HTTP client for node 1.
pub(crate) async fn start(nodes: u64) -> (TestCluster, Caller) {
    start_with(nodes, |_| {}).await
}

pub(crate) async fn start_with(nodes: u64, change: impl Fn(&mut Config)) -> (TestCluster, Caller) {
    let cluster = TestCluster::start_with(nodes, None, |config| {
        with_data(config);
        change(config);
    });
    let cluster = cluster.await.unwrap();
    let caller = Caller::of(&cluster, 1);
    (cluster, caller)
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An HTTP test client for one node, with a set of headers that it adds to every request.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    headers: Vec<String>,
}

impl Caller {
    /// Creates an HTTP client for `node`. The client uses TLS if the cluster does, and presents no client certificate.
    pub(crate) fn of(cluster: &TestCluster, node: u64) -> Self {
        let tls = cluster.certificates().map(|directory| {
            let authorities = Pem::read(&directory.join("ca.pem")).unwrap().authorities().unwrap();
            let mut config = transport::client_config(authorities, None);
            Arc::make_mut(&mut config).alpn_protocols = vec!["http/1.1".into()];
            config
        });
        Self { address: cluster.addresses(node).unwrap().http.unwrap(), tls, headers: Vec::new() }
    }

    pub(crate) fn with(&self, header: &str) -> Self {
        Self { headers: [&self.headers[..], &[header.to_owned()]].concat(), ..self.clone() }
    }

    pub(crate) fn without_tls(&self) -> Self {
        Self { tls: None, ..self.clone() }
    }

    pub(crate) async fn connect(&self) -> Connection {
        let socket = TcpStream::connect(self.address).await.unwrap();
        let stream: Box<dyn Stream> = match self.tls.clone() {
            Some(tls) => Box::new(TlsConnector::from(tls).connect(self.address.ip().into(), socket).await.unwrap()),
            None => Box::new(socket),
        };
        Connection { stream: BufReader::new(stream), caller: self.clone(), text: String::new() }
    }

    /// Sends a request such as `GET /health` on a new connection, and returns the connection without waiting for the
    /// response.
    pub(crate) async fn begin(&self, request: &str, body: impl AsRef<[u8]>) -> Connection {
        let mut connection = self.connect().await;
        connection.send(request, body.as_ref()).await;
        connection
    }

    pub(crate) async fn ask(&self, request: &str) -> Reply {
        self.send(request, "").await
    }

    pub(crate) async fn send(&self, request: &str, body: impl AsRef<[u8]>) -> Reply {
        self.begin(request, body).await.reply().await
    }

    /// Writes a key over HTTP, and returns its new revision.
    pub(crate) async fn put(&self, key: &str, value: impl AsRef<[u8]>) -> u64 {
        let reply = self.send(&format!("PUT /v1/keys?timeout=60s&key={key}"), value).await;
        reply.expect(200).json()["revision"].as_u64().unwrap()
    }

    /// Opens a watch with the given query string. Returns the connection and the id of the watch's `started` event.
    pub(crate) async fn watch(&self, query: &str) -> (Connection, String) {
        let mut watch = self.begin(&format!("GET /v1/watch?{query}"), "").await;
        assert_eq!(watch.reply().await.expect(200).header("content-type"), Some("text/event-stream"));
        let started = watch.event().await;
        assert_eq!(started.name, "started");
        (watch, started.id.unwrap())
    }

    /// Scrapes the node's metrics, and returns the sum of all samples whose line starts with `name`.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let text = self.ask("GET /metrics").await.expect(200).text();
        let values = text.lines().filter(|line| line.starts_with(name)).map(|line| line.rsplit(' ').next().unwrap());
        values.map(|value| value.parse::<f64>().unwrap()).reduce(|sum, value| sum + value).expect(name)
    }
}

pub(crate) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    caller: Caller,
    /// Event stream text that was read from the socket but not yet parsed into events.
    text: String,
}

/// A server-sent event.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) name: String,
    pub(crate) data: Value,
    pub(crate) id: Option<String>,
}

impl Connection {
    /// Sends an HTTP request with the test client's headers. Adds `host` unless it is already set, and adds
    /// `content-length` unless a length or transfer encoding is already set.
    pub(crate) async fn send(&mut self, request: &str, body: &[u8]) {
        let mut headers = self.caller.headers.clone();
        let has = |name: &str| self.caller.headers.iter().any(|header| header.starts_with(name));
        headers.extend((!has("host")).then(|| format!("host: {}", self.caller.address)));
        headers.extend((!has("content-length") && !has("transfer")).then(|| format!("content-length: {}", body.len())));
        self.write(&[format!("{request} HTTP/1.1\r\n{}\r\n\r\n", headers.join("\r\n")).as_bytes(), body].concat())
            .await;
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(TIMEOUT, self.stream.read_line(&mut line)).await.unwrap().unwrap();
        line.strip_suffix("\r\n").expect("the connection has ended").to_owned()
    }

    async fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        timeout(TIMEOUT, self.stream.read_exact(&mut bytes)).await.unwrap().unwrap();
        bytes
    }

    /// Reads the status line and headers of the next response, leaving its body unread.
    pub(crate) async fn head(&mut self) -> Reply {
        let status = self.line().await[9..12].parse().unwrap();
        let mut headers = Vec::new();
        while let Some((name, value)) = self.line().await.split_once(": ") {
            headers.push((name.to_owned(), value.to_owned()));
        }
        Reply { status, headers, body: Vec::new() }
    }

    /// Reads the next response, including its body if it has a `content-length`. A streamed body is left unread.
    pub(crate) async fn reply(&mut self) -> Reply {
        let head = self.head().await;
        let body = self.bytes(head.header("content-length").map_or(0, |count| count.parse().unwrap())).await;
        Reply { body, ..head }
    }

    /// Returns the next server-sent event, skipping `progress` events.
    pub(crate) async fn event(&mut self) -> Event {
        let next = async {
            loop {
                let event = self.any_event().await;
                if event.name != "progress" {
                    return event;
                }
            }
        };
        timeout(TIMEOUT, next).await.unwrap()
    }

    pub(crate) async fn any_event(&mut self) -> Event {
        while !self.text.contains("\n\n") {
            let count = usize::from_str_radix(&self.line().await, 16).unwrap();
            assert!(count > 0, "the stream has ended");
            let chunk = self.bytes(count + 2).await;
            self.text += str::from_utf8(&chunk[..count]).unwrap();
            // Skip SSE comments.
            if self.text == ":\n\n" {
                self.text.clear();
            }
        }
        let block: String = self.text.drain(..self.text.find("\n\n").unwrap() + 2).collect();
        let field = |name| block.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
        let data = serde_json::from_str(&field("data: ").unwrap()).unwrap();
        Event { name: field("event: ").unwrap(), data, id: field("id: ") }
    }

    /// Reads until the node closes the connection, and returns the remaining bytes.
    pub(crate) async fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let _may_be_reset = timeout(TIMEOUT, self.stream.read_to_end(&mut rest)).await.unwrap();
        rest
    }
}

pub(crate) struct Reply {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    /// Asserts that the response is a `problem+json` error with the given status. The error must contain `says` in its
    /// `detail` field, and must report that the request was not applied.
    #[track_caller]
    pub(crate) fn assert_refused(self, status: u16, says: &str) -> Self {
        assert_eq!(
            (self.status, self.header("content-type")),
            (status, Some("application/problem+json")),
            "{}",
            self.text()
        );
        let problem = self.json();
        assert!(problem["detail"].as_str().unwrap().contains(says), "{says} is not in {problem}");
        assert_eq!(problem["status"], status, "{problem}");
        assert_eq!(problem["outcome"], "OUTCOME_NOT_APPLIED", "{problem}");
        self
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}
