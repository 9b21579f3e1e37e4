//! Callers with certificates of all kinds, and raw calls.

use std::{fs, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_client::transport::{self, pem::Pem};
use kv_server::{testing::TestCluster, tls::Issued};
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::{ClientConfig, sign::CertifiedKey};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::{Status, codegen::http::Request, transport::Channel};

/// Only a test that fails waits so long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let looks = async {
        while !holds().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, looks).await.unwrap();
}

/// A certificate with its key in one text, signed by the authority in a directory or else by itself.
pub(crate) fn made(directory: Option<&Path>, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> String {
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

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A caller, with TLS or without.
#[derive(Clone)]
pub(crate) struct Caller(Option<Arc<ClientConfig>>);

impl Caller {
    pub(crate) const PLAIN: Self = Self(None);

    /// It trusts the authority in a directory.
    pub(crate) fn new(directory: &Path, own: Option<Arc<CertifiedKey>>) -> Self {
        Self(Some(transport::client_config(Pem::read(&directory.join("ca.pem")).unwrap().authorities().unwrap(), own)))
    }

    /// It also has a valid certificate with these names.
    pub(crate) fn named(directory: &Path, names: &[&str]) -> Self {
        Self::new(directory, Some(certified(&made(Some(directory), names, |_| {}))))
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

    /// Calls a gRPC method without a message, so that it changes nothing. Returns the status of a call that ends at once.
    pub(crate) async fn call(&self, address: SocketAddr, path: &str) -> Option<Status> {
        let handshake = h2::client::Builder::new().handshake::<_, Bytes>(self.stream(address, "h2").await);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::post(format!("http://kv{path}")).header("content-type", "application/grpc");
        let (response, _) = sender.send_request(request.body(()).unwrap(), true).unwrap();
        Status::from_header_map(response.await.unwrap().headers())
    }

    /// All that comes back for an HTTP request.
    pub(crate) async fn get(&self, address: SocketAddr, path: &str) -> String {
        let (mut stream, mut response) = (self.stream(address, "http/1.1").await, Vec::new());
        if stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: kv\r\n\r\n").as_bytes()).await.is_ok() {
            let _may_break = stream.read_to_end(&mut response).await;
        }
        String::from_utf8(response).unwrap()
    }

    /// The sum of a node's samples that begin with this text.
    pub(crate) async fn metric(&self, cluster: &TestCluster, node: u64, name: &str) -> f64 {
        let text = self.get(cluster.addresses(node).unwrap().http.unwrap(), "/metrics").await;
        let values = text.lines().filter(|line| line.starts_with(name)).map(|line| line.rsplit(' ').next().unwrap());
        values.map(|value| value.parse::<f64>().unwrap()).reduce(|sum, value| sum + value).expect(&text)
    }
}
