//! Helpers for TLS tests: clients with all kinds of certificates, and raw calls.

use std::{fs, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_client::{
    Client,
    admin::{Admin, Rights},
    transport::{self, pem::Pem},
};
use kv_proto::v1::{self, kv_client::KvClient};
use kv_server::{testing::TestCluster, tls::Issued};
use prost::Message;
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::{ClientConfig, sign::CertifiedKey};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tonic::{Status, codegen::http::Request, transport::Channel};

/// Timeout for calls and waits. Only a failing test should reach it.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// Creates a client that presents both `token` and the administrator's certificate. The token takes precedence, so the
/// client acts as the administrator only if `token` is empty.
pub(crate) fn client(cluster: &TestCluster, token: &str) -> Client {
    Client::builder().url(&cluster.url()).unwrap().token(token).deadline(TIMEOUT).connect_lazy().unwrap()
}

pub(crate) fn admin(cluster: &TestCluster) -> Admin {
    client(cluster, "").admin()
}

/// Generates a certificate for `names`, and returns it with its key as one PEM text. The certificate is signed by the
/// CA in `directory`, or self-signed if that is `None`.
pub(crate) fn generate_certificate(
    directory: Option<&Path>,
    names: &[&str],
    change: impl FnOnce(&mut CertificateParams),
) -> String {
    let mut params = CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match directory {
        None => params.self_signed(&key),
        Some(directory) => {
            let read = |name| fs::read_to_string(directory.join(name)).unwrap();
            let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap());
            params.signed_by(&key, &issuer.unwrap())
        }
    };
    certificate.unwrap().pem() + &key.serialize_pem()
}

pub(crate) fn text_of(issued: &Issued) -> String {
    fs::read_to_string(&issued.certificate).unwrap() + &fs::read_to_string(&issued.key).unwrap()
}

pub(crate) fn certified(text: &str) -> Arc<CertifiedKey> {
    let pem = Pem::new("both", text.into());
    pem.with_key(&pem).unwrap()
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A low-level test client, consisting of an optional TLS configuration and an optional `authorization` header.
#[derive(Clone)]
pub(crate) struct Caller(Option<Arc<ClientConfig>>, Option<String>);

impl Caller {
    pub(crate) const PLAIN: Self = Self(None, None);

    /// Creates a TLS client that trusts the CA in `directory`, and presents the certificate `own` if given.
    pub(crate) fn new(directory: &Path, own: Option<Arc<CertifiedKey>>) -> Self {
        Self(
            Some(transport::client_config(Pem::read(&directory.join("ca.pem")).unwrap().authorities().unwrap(), own)),
            None,
        )
    }

    /// Creates a TLS client that trusts the CA in `directory`, and presents a certificate for `names` signed by that
    /// CA.
    pub(crate) fn named(directory: &Path, names: &[&str]) -> Self {
        Self::new(directory, Some(certified(&generate_certificate(Some(directory), names, |_| {}))))
    }

    /// Creates a TLS client that authenticates with a bearer token and has no certificate.
    pub(crate) fn with_token(cluster: &TestCluster, token: &str) -> Self {
        Self(Self::new(cluster.certificates().unwrap(), None).0, Some(format!("Bearer {token}")))
    }

    /// Adds a user to the cluster, and returns a client that authenticates with the new user's token.
    pub(crate) async fn add_user(cluster: &TestCluster, name: &str, rights: Rights) -> Self {
        Self::with_token(cluster, admin(cluster).add_user(name, rights).await.unwrap().token.reveal())
    }

    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(TIMEOUT);
        if let Some(header) = &self.1 {
            request.metadata_mut().insert("authorization", header.parse().unwrap());
        }
        request
    }

    pub(crate) async fn kv(&self, cluster: &TestCluster, node: u64) -> KvClient<Channel> {
        KvClient::new(self.channel(cluster.addresses(node).unwrap().client).await)
    }

    /// Checks whether `node` authenticates this client as a user.
    pub(crate) async fn is_known(&self, cluster: &TestCluster, node: u64) -> bool {
        let refusal = self.call(cluster.addresses(node).unwrap().client, "/kv.v1.Kv/Get").await;
        refusal.is_none_or(|status| status.code() != tonic::Code::Unauthenticated)
    }

    pub(crate) async fn channel(&self, address: SocketAddr) -> Channel {
        let endpoint = transport::endpoint(&address.to_string()).unwrap();
        match self.0.clone() {
            Some(config) => transport::connect_tls(endpoint, config, None).await.unwrap(),
            None => transport::connect_plain(endpoint).await.unwrap(),
        }
    }

    async fn stream(&self, address: SocketAddr, protocol: &str) -> Box<dyn Stream> {
        let socket = TcpStream::connect(address).await.unwrap();
        let Some(mut config) = self.0.clone() else { return Box::new(socket) };
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        Box::new(TlsConnector::from(config).connect(address.ip().into(), socket).await.unwrap())
    }

    /// Calls a gRPC method without sending a request message, so that the call has no effect. Returns the gRPC status
    /// if the server sends one in the response headers, and `None` otherwise.
    pub(crate) async fn call(&self, address: SocketAddr, path: &str) -> Option<Status> {
        let handshake = h2::client::Builder::new().handshake::<_, Bytes>(self.stream(address, "h2").await);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::post(format!("http://kv{path}")).header("content-type", "application/grpc");
        let request = self.1.iter().fold(request, |request, header| request.header("authorization", header));
        let (response, _) = sender.send_request(request.body(()).unwrap(), true).unwrap();
        Status::from_header_map(response.await.unwrap().headers())
    }

    /// Sends a peer handshake using the framed peer protocol, and returns all bytes received until the connection
    /// closes.
    pub(crate) async fn handshake_by_frames(&self, address: SocketAddr, hello: v1::PeerHello) -> Vec<u8> {
        let hello = v1::Envelope { content: Some(v1::envelope::Content::Hello(hello)) }.encode_to_vec();
        let mut stream = self.stream(address, "h2").await;
        let mut response = Vec::new();
        let sent = [&b"kv frames 1\n"[..], &(hello.len() as u32).to_be_bytes(), &hello].concat();
        if stream.write_all(&sent).await.is_ok() {
            let _may_break = stream.read_to_end(&mut response).await;
        }
        response
    }

    /// Sends an HTTP GET request, and returns everything received until the connection closes.
    pub(crate) async fn get(&self, address: SocketAddr, path: &str) -> String {
        let mut stream = self.stream(address, "http/1.1").await;
        let mut response = Vec::new();
        let token = self.1.as_ref().map_or_default(|header| format!("authorization: {header}\r\n"));
        if stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: kv\r\n{token}\r\n").as_bytes()).await.is_ok() {
            let _may_break = stream.read_to_end(&mut response).await;
        }
        String::from_utf8(response).unwrap()
    }

    /// Scrapes the metrics of `node`, and returns the sum of all samples whose line starts with `name`.
    pub(crate) async fn metric(&self, cluster: &TestCluster, node: u64, name: &str) -> f64 {
        let text = self.get(cluster.addresses(node).unwrap().http.unwrap(), "/metrics").await;
        let values = text.lines().filter(|line| line.starts_with(name)).map(|line| line.rsplit(' ').next().unwrap());
        values.map(|value| value.parse::<f64>().unwrap()).reduce(|sum, value| sum + value).expect(&text)
    }
}
