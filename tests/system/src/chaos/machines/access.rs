//! How a run reaches its nodes: in plain text, or with TLS and users.
//!
//! With TLS, the nemeses use the certificate of the user `admin`. The workloads use the token of the user `app`.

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

/// Longest wait for a connection, with its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Deadline of a change of users.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) enum Access {
    Plain,
    Secure { certificates: PathBuf, hosts: Vec<String>, admin: Arc<ClientConfig> },
}

impl Access {
    /// Makes the certificates in this new directory. All nodes share one, which names all hosts.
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

    /// The builder of an administrator's client, without endpoints. It ignores `KV_TOKEN`, which is for another cluster.
    pub(crate) fn admin(&self) -> ClientBuilder {
        let Self::Secure { certificates, .. } = self else { return Client::builder() };
        let file = |name| certificates.join(name);
        Client::builder()
            .token("")
            .tls(Tls::new(file("ca.pem")).certificate(file("user-admin.pem"), file("user-admin.key")))
    }

    /// The cluster's address for a client without a certificate.
    pub(crate) fn url(&self, endpoints: &[String]) -> String {
        let Self::Secure { certificates, .. } = self else { return endpoints.join(",") };
        let authority = certificates.join("ca.pem").display().to_string();
        format!("{}?tls={}", endpoints.join(","), authority.replace('%', "%25").replace('&', "%26"))
    }

    /// With TLS: switches authentication on, lets new nodes join, and returns the token of `app`.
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

    /// An administrator's connection to one node.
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

    /// A node's answer to `GET /metrics`, if it gives one.
    pub(crate) async fn metrics(&self, address: SocketAddr) -> Option<Vec<u8>> {
        let Self::Secure { admin, .. } = self else {
            return get_metrics(TcpStream::connect(address).await.ok()?).await;
        };
        let mut without_http2 = ClientConfig::clone(admin);
        without_http2.alpn_protocols.clear();
        let endpoint = transport::endpoint(&address.to_string()).ok()?;
        get_metrics(transport::open_tls(&endpoint, Arc::new(without_http2), None).await.ok()?).await
    }
}

async fn get_metrics(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<Vec<u8>> {
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: kv\r\nConnection: close\r\n\r\n").await.ok()?;
    let mut text = Vec::new();
    stream.read_to_end(&mut text).await.ok()?;
    Some(text)
}
