//! Handling of the client's authentication token.
//!
//! Invariant: the token is only sent over TLS or to a loopback address, and never appears in an error or in `Debug`
//! output.

use std::net::IpAddr;

use kv_common::text::pasted;
use kv_proto::{AUTHORIZATION, USER};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::settings::Settings;
use crate::{
    model::error::{Error, ErrorKind, Result},
    net::transport::host_of,
};

/// The environment variable from which the token is read if the client uses TLS and no token is configured.
pub const TOKEN_VARIABLE: &str = "KV_TOKEN";
/// Maximum accepted token length in bytes, far longer than any real token.
const TOKEN_BYTES_MAX: usize = 256;

/// Builds the gRPC metadata that authenticates each of the client's calls. It is empty if the client has no token.
pub(crate) fn metadata(settings: &Settings) -> Result<MetadataMap> {
    let invalid = |message| Error::not_applied(ErrorKind::Invalid, message);
    let token = match (&settings.token, &settings.tls) {
        (Some(token), _) => token.0.clone(),
        // Only read the variable when TLS is on, so that a token in the environment is never sent in plain text by
        // accident.
        (None, Some(_)) => std::env::var_os(TOKEN_VARIABLE).unwrap_or_default().to_string_lossy().into_owned(),
        (None, None) => String::new(),
    };
    let token = pasted::bare(&token);
    let mut metadata = MetadataMap::new();
    if token.is_empty() {
        return Ok(metadata);
    }

    if settings.tls.is_none() && !settings.endpoints.iter().all(|address| is_loopback(address)) {
        return Err(invalid(NEEDS_TLS));
    }

    let is_word = token.len() <= TOKEN_BYTES_MAX && token.bytes().all(|byte| byte.is_ascii_graphic());
    let bearer = format!("Bearer {token}").parse::<AsciiMetadataValue>().ok().filter(|_| is_word);
    let mut bearer = bearer.ok_or_else(|| invalid("this is not a token; a token is one word that begins with kv_"))?;
    bearer.set_sensitive(true);
    metadata.insert(AUTHORIZATION, bearer);
    if let Some(user) = &settings.user {
        metadata.insert(USER, user.parse().map_err(|_| invalid("the address has no valid user name"))?);
    }
    Ok(metadata)
}

/// The error message for an attempt to send a token to a remote address without TLS.
pub(crate) const NEEDS_TLS: &str = "a token is sent to another machine only over TLS; add ?tls=ca.pem to the address";

/// Returns whether `address` is `localhost` or a loopback IP address.
pub(crate) fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
