//! A [`TestCluster`] with TLS and users, so that an application is tested as it will run.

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

/// Time for a new cluster to switch authentication on.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(120);

impl TestCluster {
    /// Starts `nodes` nodes that require TLS and have authentication on. They have an authority of their own.
    /// [`TestCluster::client`] and [`TestCluster::url`] bring the certificate of the user `admin`, who has all rights
    /// and adds other users. [`TestCluster::join`] brings an invitation.
    ///
    /// To test another user's rights, add that user with `client.admin().add_user(..)`, and connect with the user's
    /// token.
    ///
    /// # Errors
    /// If a node can't be started.
    pub async fn start_secure(nodes: u64) -> Result<Self, Failure> {
        Self::start_secure_with(nodes, None, |_| {}).await
    }

    /// The same, with the arguments of [`TestCluster::start_with`].
    ///
    /// # Errors
    /// If a node can't be started, or ends before it is ready.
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

    /// A builder that ignores `KV_TOKEN`, which is that of another cluster.
    pub(super) fn builder(&self) -> kv_client::Result<ClientBuilder> {
        Ok(Client::builder().url(&self.url())?.token(""))
    }

    /// Starts nodes that require TLS and certificates of clients, with authentication still off.
    ///
    /// # Errors
    /// If a node can't be started, or ends before it is ready.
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

    /// The directory of a secure cluster's certificates. [`Authority::open`] makes further ones there.
    #[must_use]
    pub fn certificates(&self) -> Option<&Path> {
        self.certificates.as_ref().map(|certificates| certificates.directory.path())
    }

    /// The address of the cluster for `Client::connect` and `kv --endpoints`, with certificates if it is secure.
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
