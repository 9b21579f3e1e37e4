//! Corrects which error responses `object_store` retries. It only considers the status, and retries nearly every 5xx.
//!
//! S3 responds with `400 RequestTimeout` if a request body stalls in transit, which is transient. A full MinIO responds
//! with 507, which lasts until the store is pruned. Both are handled in the HTTP layer beneath `object_store`, because
//! only there can one part of a multipart upload be retried on its own.

use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
};
use reqwest::StatusCode;
use tonic::async_trait;

use super::failure::STATUS_PREFIX;

/// S3 error codes for transient failures: the request stalled or was corrupted in transit, conflicted with another
/// request, or was throttled.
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
        if !matches!(
            response.status(),
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT | StatusCode::INSUFFICIENT_STORAGE
        ) {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body);
        if head.status == StatusCode::INSUFFICIENT_STORAGE {
            // This error kind is never retried.
            let cause = format!("{STATUS_PREFIX}{}: {text}", head.status);
            return Err(HttpError::new_boxed(HttpErrorKind::Unknown, cause.into()));
        }
        if let Some(code) = CODES.iter().find(|code| text.contains(&format!("<Code>{code}</Code>"))) {
            // This error kind means that the request had no effect, so it is retried regardless of its HTTP method.
            let cause = format!("it answers {} ({code})", head.status);
            return Err(HttpError::new_boxed(HttpErrorKind::Request, cause.into()));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}
