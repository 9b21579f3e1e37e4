//! Connection settings: the seed nodes that a client contacts first, and the credentials it authenticates with.

use std::time::Duration;

use kv_core::types::ClusterId;

use super::tls::Tls;
use crate::model::types::Secret;

/// Default timeout for connecting to a node.
pub const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// The settings for a client's connections.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The seed addresses supplied by the application.
    pub(crate) endpoints: Vec<String>,
    /// The id of the cluster that the endpoints must belong to, if specified.
    pub(crate) cluster: Option<ClusterId>,
    /// The zone whose nodes are preferred for reads that any replica can serve.
    pub(crate) zone: Option<String>,
    pub(crate) connect_timeout: Duration,
    pub(crate) tls: Option<Tls>,
    pub(crate) token: Option<Secret>,
    /// The user that the token must belong to, if specified.
    pub(crate) user: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            cluster: None,
            zone: None,
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            tls: None,
            token: None,
            user: None,
        }
    }
}
