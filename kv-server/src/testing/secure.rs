//! A [`TestCluster`] with TLS and authentication, so that an application can be tested the way it will run in
//! production.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_client::{Client, ClientBuilder};

use super::cluster::{Certificates, TestCluster};
use crate::{
    config::Config,
    net::tls::{Authority, TlsConfig},
    support::stop::{Failure, Trouble},
};

/// Timeout for enabling authentication on a new cluster.
const ENABLE_TIMEOUT: Duration = Duration::from_mins(2);

impl TestCluster {
    /// Starts a cluster of `nodes` nodes that require TLS and have authentication enabled, with its own certificate
    /// authority. [`TestCluster::client`] and [`TestCluster::url`] use the certificate of the user `admin`, who has all
    /// permissions and can add other users. [`TestCluster::join`] invites the new node automatically.
    ///
    /// To test another user's permissions, add the user with `client.admin().add_user(..)` and connect with that user's
    /// token.
    ///
    /// # Errors
    /// Fails if a node can't be started.
    pub async fn start_secure(nodes: u64) -> Result<Self, Failure> {
        Self::start_secure_with(nodes, None, |_| {}).await
    }

    /// Starts a cluster with TLS and authentication like [`TestCluster::start_secure`], taking the same arguments as
    /// [`TestCluster::start_with`].
    ///
    /// # Errors
    /// Fails if a node can't be started, or fails before it is ready.
    pub async fn start_secure_with(
        nodes: u64,
        data: Option<PathBuf>,
        change: impl FnMut(&mut Config),
    ) -> Result<Self, Failure> {
        let cluster = Self::start_encrypted_with(nodes, data, change).await?;
        let enabling = async {
            let admin = cluster.administrator()?.admin();
            if !admin.users().await?.is_enabled {
                admin.enable_authentication("admin", &[]).await?;
            }
            Ok(())
        };
        enabling.await.map_err(|error: kv_client::Error| {
            Failure::new(Trouble::Internal, format!("authentication can't be switched on: {error}"))
        })?;
        Ok(cluster)
    }

    fn administrator(&self) -> kv_client::Result<Client> {
        self.builder()?.deadline(ENABLE_TIMEOUT).connect_lazy()
    }

    /// Returns a client builder for this cluster. It ignores `KV_TOKEN`, since that token belongs to some other
    /// cluster.
    pub(super) fn builder(&self) -> kv_client::Result<ClientBuilder> {
        Ok(Client::builder().url(&self.url())?.token(""))
    }

    /// Starts a cluster whose nodes require TLS and client certificates, with authentication still disabled.
    ///
    /// # Errors
    /// Fails if a node can't be started, or fails before it is ready.
    pub async fn start_encrypted_with(
        nodes: u64,
        data: Option<PathBuf>,
        mut change: impl FnMut(&mut Config),
    ) -> Result<Self, Failure> {
        let directory = tempfile::Builder::new().prefix("kv-certificates-").tempdir();
        let directory = directory.map_err(|error| Failure::new(Trouble::Disk, error.to_string()))?;
        let authority = Authority::open(directory.path())?;
        let node = authority.node(&["localhost"])?;
        let user = authority.user("admin")?;
        let tls = TlsConfig::new(node.certificate, node.key, authority.files().certificate);
        let secure = |config: &mut Config| {
            config.tls = Some(tls.clone());
            change(config);
        };
        let mut cluster = Self::start_with(nodes, data, secure).await?;
        cluster.certificates = Some(Certificates { authority: tls.authorities, user, directory });
        Ok(cluster)
    }

    /// Returns the directory with the cluster's certificates, or `None` if it doesn't use TLS. Pass the directory to
    /// [`Authority::open`] to issue more certificates.
    #[must_use]
    pub fn certificates(&self) -> Option<&Path> {
        self.certificates.as_ref().map(|certificates| certificates.directory.path())
    }

    /// Returns the cluster's URL for `Client::connect` and `kv --endpoints`. It includes the certificate paths if the
    /// cluster uses TLS.
    #[must_use]
    pub fn url(&self) -> String {
        let addresses: Vec<_> = self.nodes.values().map(|slot| slot.addresses.client.to_string()).collect();
        let query = self.certificates.as_ref().map(|Certificates { authority, user, .. }| {
            let [tls, cert, key] = [authority, &user.certificate, &user.key]
                .map(|path| path.display().to_string().replace('%', "%25").replace('&', "%26"));
            format!("?tls={tls}&cert={cert}&key={key}")
        });
        format!("kv://{}{}", addresses.join(","), query.unwrap_or_default())
    }
}
