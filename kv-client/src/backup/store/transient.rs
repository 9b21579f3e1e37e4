//! Has `object_store` repeat a request whose refusal is transient, although its status blames the client.
//!
//! S3 answers `400 RequestTimeout` if a body stalls on its way. `object_store` goes by the status alone, and would give up.
//! Only here, below it, can one part of an upload be repeated without the others.

use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
};
use reqwest::StatusCode;
use tonic::async_trait;

/// The codes for a request that stalled or was damaged on its way, that met another one, or that came too soon.
const CODES: [&str; 11] = [
    "RequestTimeout",
    "RequestTimeoutException",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "OperationAborted",
    "ConditionalRequestConflict",
    "PriorRequestNotComplete",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        if !matches!(response.status(), StatusCode::BAD_REQUEST | StatusCode::CONFLICT) {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body);
        if let Some(code) = CODES.iter().find(|code| text.contains(&format!("<Code>{code}</Code>"))) {
            // This kind says that the request had no effect, so it is repeated whatever its method.
            let cause = format!("it answers {} ({code})", head.status);
            return Err(HttpError::new_boxed(HttpErrorKind::Request, cause.into()));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}
