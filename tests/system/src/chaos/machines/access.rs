//! How a chaos run connects to its nodes: in plaintext, or with TLS and authentication.
//!
//! With TLS, the nemeses use the certificate of the user `admin`, and the workloads use the token of the user `app`.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use kv_client::{
    Client, ClientBuilder, Tls,
    admin::Rights,
    transport::{self, pem::Pem},
};
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tonic::transport::Channel;

use super::tools;

/// Timeout for connecting to a node, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Deadline for the admin calls that set up authentication and users.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) enum Access {
    Plain,
    Secure { certificates: PathBuf, hosts: Vec<String>, admin: Arc<ClientConfig> },
}

impl Access {
    /// Sets up TLS access by generating certificates in the new directory `certificates`. All nodes share one
    /// certificate, which is valid for all of `hosts`.
    pub(crate) fn secure(server: &Path, certificates: PathBuf, hosts: Vec<String>) -> Result<Self, String> {
        let names = format!("localhost,{}", hosts.join(","));
        tools::run(Command::new(server).arg("certificates").arg(&certificates).args(["--host", &names]))?;

        let pem = |name| Pem::read(&certificates.join(name));
        let own = pem("user-admin.pem")?.with_key(&pem("user-admin.key")?)?;
        let admin = transport::client_config(pem("ca.pem")?.authorities()?, Some(own));
        Ok(Self::Secure { certificates, hosts, admin })
    }

    pub(crate) fn server_flags(&self) -> Vec<String> {
        let Self::Secure { certificates, .. } = self else { return vec!["--insecure".to_owned()] };
        let files = [("ca", "ca.pem"), ("cert", "node-localhost.pem"), ("key", "node-localhost.key")];
        files.map(|(flag, file)| format!("--tls-{flag}={}", certificates.join(file).display())).into()
    }

    /// Returns a builder for an admin client, with no endpoints set. With TLS, the client ignores `KV_TOKEN`, because
    /// any token in the user's environment is meant for a different cluster.
    pub(crate) fn admin(&self) -> ClientBuilder {
        let Self::Secure { certificates, .. } = self else { return Client::builder() };
        let file = |name| certificates.join(name);
        Client::builder()
            .token("")
            .tls(Tls::new(file("ca.pem")).certificate(file("user-admin.pem"), file("user-admin.key")))
    }

    /// Returns the TLS configuration with the certificate of the user `admin`, or `None` without TLS.
    pub(crate) fn admin_tls(&self) -> Option<&Arc<ClientConfig>> {
        if let Self::Secure { admin, .. } = self { Some(admin) } else { None }
    }

    /// Returns the URL with which a client connects to `endpoints` without a client certificate. With TLS, the URL
    /// includes the path of the CA certificate.
    pub(crate) fn url(&self, endpoints: &[String]) -> String {
        let Self::Secure { certificates, .. } = self else { return endpoints.join(",") };
        let authority = certificates.join("ca.pem").display().to_string();
        format!("{}?tls={}", endpoints.join(","), authority.replace('%', "%25").replace('&', "%26"))
    }

    /// Enables authentication, allows new nodes to join, creates the user `app`, and returns that user's token. Without
    /// TLS, does nothing and returns `None`.
    pub(crate) async fn add_users(&self, endpoints: &[String]) -> kv_client::Result<Option<String>> {
        let Self::Secure { hosts, .. } = self else { return Ok(None) };
        let admin = self.admin().endpoints(endpoints).deadline(ADMIN_TIMEOUT).connect().await?.admin();
        admin.enable_authentication("admin", &[]).await?;
        for host in hosts {
            admin.invite_standing(host).await?;
        }
        let added = admin.add_user("app", Rights::default().write_all().monitor().backup()).await?;
        Ok(Some(added.token.reveal().to_owned()))
    }

    /// Opens a gRPC channel to the node at `address`, with admin credentials.
    pub(crate) async fn channel(&self, address: SocketAddr) -> Result<Channel, String> {
        let connect = async {
            let endpoint = transport::endpoint(&address.to_string())?;
            match self {
                Self::Plain => transport::connect_plain(endpoint).await,
                Self::Secure { admin, .. } => transport::connect_tls(endpoint, admin.clone(), None).await,
            }
        };
        let connected = timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| format!("{address} does not answer"))?;
        connected.map_err(|error| format!("{address} does not answer: {error}"))
    }

    /// Returns a node's raw HTTP response to a GET of `path`, or `None` if the request fails.
    pub(crate) async fn get(&self, address: SocketAddr, path: &str) -> Option<Vec<u8>> {
        let Self::Secure { admin, .. } = self else {
            return get(TcpStream::connect(address).await.ok()?, path).await;
        };
        let mut without_http2 = ClientConfig::clone(admin);
        without_http2.alpn_protocols.clear();
        let endpoint = transport::endpoint(&address.to_string()).ok()?;
        get(transport::open_tls(&endpoint, Arc::new(without_http2), None).await.ok()?, path).await
    }
}

async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> Option<Vec<u8>> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: kv\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut text = Vec::new();
    stream.read_to_end(&mut text).await.ok()?;
    Some(text)
}
