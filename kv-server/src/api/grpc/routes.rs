//! Routes each gRPC call to its handler.
//!
//! tonic's generated servers instantiate all of its framing code for every method. Here tonic sees only boxed requests
//! and responses, so the framing code is compiled once, and each method adds only the code for its messages.
//!
//! The handlers are plain `async fn`s instead of implementations of the generated traits. `async_trait` gives each
//! method its own lifetime bounds, so rustc had to prove separately for each that all of the node's state is `Send`.
//! Those proofs accounted for a third of rustc's work in checking this crate.

use std::{any::Any, collections::HashMap, future::ready, sync::Arc};

use bytes::{Buf, Bytes};
use futures_util::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt,
    future::BoxFuture,
    stream::{BoxStream, Stream},
};
use kv_proto::{
    frame::{self, Frame},
    methods::Method,
};
use prost::Message;
use tonic::{
    Code, Request, Response, Status, Streaming,
    body::Body,
    codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::{
        self, HeaderValue, StatusCode,
        header::{ALLOW, CONTENT_TYPE},
    },
    server::Grpc,
    service::Routes,
};
use tower::{ServiceExt, service_fn};

use super::{stream_codec::StreamCodec, unary};
use crate::{convert::refused_call, net::accept::call_accounting::Route};

/// tonic's default maximum size of a request message, in bytes.
const REQUEST_BYTES_DEFAULT: usize = 4 * 1024 * 1024;

/// The future returned by a gRPC handler whose response type is `A`.
pub(super) trait ResponseFuture<A>: Future<Output = Result<Response<A>, Status>> + Send + 'static {}

impl<A, F: Future<Output = Result<Response<A>, Status>> + Send + 'static> ResponseFuture<A> for F {}

/// A type-erased handler for a gRPC method that takes a single request message.
type ErasedHandler<A> =
    Arc<dyn Fn(Request<AnyRequest>) -> BoxFuture<'static, Result<Response<A>, Status>> + Send + Sync>;

/// The gRPC routes of a port, keyed by method path.
#[derive(Default)]
pub(super) struct Router(HashMap<&'static str, Route>);

impl Router {
    /// Combines all routes into one. Unmatched paths fall through to `others`, which responds to unknown methods with
    /// `Unimplemented`.
    pub(super) fn or_else(self, others: Routes) -> Route {
        let others = others.prepare();
        Arc::new(move |call| match self.0.get(call.uri().path()) {
            Some(route) => match refuse_plain_http(&call) {
                Some(refusal) => ready(refusal).boxed(),
                None => route(call),
            },
            None => others.clone().oneshot(call).map(|Ok(response)| response).boxed(),
        })
    }
}

/// Returns an error response if the request is not a gRPC call. Proxies retry a GET freely, and a plain HTTP client
/// would mistake the 200 status of a failed gRPC call for success. The content type is required because any web page
/// can make a browser send a POST without one, along with the user's client certificate.
fn refuse_plain_http(call: &http::Request<Body>) -> Option<http::Response<Body>> {
    let content_type = call.headers().get(CONTENT_TYPE);
    let status = if call.method() != http::Method::POST {
        StatusCode::METHOD_NOT_ALLOWED
    } else if content_type.is_none_or(|name| !name.as_bytes().starts_with(b"application/grpc")) {
        StatusCode::UNSUPPORTED_MEDIA_TYPE
    } else {
        return None;
    };

    let advice = "a gRPC call is a POST of application/grpc; send other requests to the node's HTTP port";
    let mut refusal = refused_call(Code::InvalidArgument, advice).into_http();
    *refusal.status_mut() = status;
    refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
    Some(refusal)
}

/// Message size limits and compression settings of a gRPC service.
#[derive(Clone, Copy, Default)]
pub(super) struct Limits {
    /// Whether gzip-compressed requests are accepted. Responses are never compressed, because that would cost more CPU
    /// than the bandwidth is worth.
    pub(super) accepts_gzip: bool,
    /// Maximum size of a request message in bytes. `None` means tonic's default of 4 MiB.
    pub(super) request_bytes_max: Option<usize>,
    /// Maximum size of a response message in bytes. `None` means no limit.
    pub(super) response_bytes_max: Option<usize>,
}

impl Limits {
    fn apply_to<C: Codec>(self, codec: C) -> Grpc<C> {
        let grpc = Grpc::new(codec).apply_max_message_size_config(self.request_bytes_max, self.response_bytes_max);
        if self.accepts_gzip { grpc.accept_compressed(CompressionEncoding::Gzip) } else { grpc }
    }
}

/// A builder that adds the methods of one gRPC service to a router.
pub(super) struct ServiceRoutes<S> {
    router: Router,
    service: Arc<S>,
    limits: Limits,
}

impl<S: Send + Sync + 'static> ServiceRoutes<S> {
    pub(super) fn new(router: Router, service: Arc<S>, limits: Limits) -> Self {
        Self { router, service, limits }
    }

    /// Adds a unary method, which has one request and one response.
    pub(super) fn unary<Q, A, F>(self, method: Method, handler: fn(Arc<S>, Request<Q>) -> F) -> Self
    where
        Q: Frame,
        A: Message + 'static,
        F: ResponseFuture<A>,
    {
        let handler = self.erase(handler, erase_response);
        let route = unary_route(handler, AnyCodec::of::<Q>(), self.limits);
        self.route(method, route)
    }

    /// Adds a server-streaming method, which has one request and a stream of responses.
    pub(super) fn server_streaming<Q, A, F>(self, method: Method, handler: fn(Arc<S>, Request<Q>) -> F) -> Self
    where
        Q: Frame,
        A: Message + 'static,
        F: ResponseFuture<BoxStream<'static, Result<A, Status>>>,
    {
        let handler = self.erase(handler, |responses| responses.map_ok(erase_response).boxed());
        let route = server_streaming_route(handler, AnyCodec::of::<Q>(), self.limits);
        self.route(method, route)
    }

    /// Adds a bidirectional streaming method. Its handler reads the requests itself, so their type can't be erased.
    pub(super) fn streaming<Q, A, R, F>(self, method: Method, handler: fn(Arc<S>, Request<Streaming<Q>>) -> F) -> Self
    where
        Q: Frame,
        A: Message + 'static,
        R: Stream<Item = Result<A, Status>> + Send + 'static,
        F: ResponseFuture<R>,
    {
        let service = Arc::clone(&self.service);
        let limits = self.limits;
        let route: Route = Arc::new(move |call| {
            let service = Arc::clone(&service);
            Box::pin(async move {
                let method = service_fn(move |requests| handler(Arc::clone(&service), requests));
                limits.apply_to(StreamCodec::<A, Q>::default()).streaming(method, call).await
            })
        });
        self.route(method, route)
    }

    /// Adds a method whose route handles gRPC framing itself.
    pub(super) fn route(mut self, method: Method, route: Route) -> Self {
        self.router.0.insert(method.path().expect("only a method with a path gets a route"), route);
        self
    }

    pub(super) fn finish(self) -> Router {
        self.router
    }

    fn erase<Q: Frame, A: 'static, E: 'static, F: ResponseFuture<A>>(
        &self,
        handler: fn(Arc<S>, Request<Q>) -> F,
        erase: fn(A) -> E,
    ) -> ErasedHandler<E> {
        let service = Arc::clone(&self.service);
        Arc::new(move |request| {
            let request = request.map(|message| *message.0.downcast().expect("the route's codec makes this type"));
            // An async block would store the request, and then copy the handler's large future once more.
            handler(Arc::clone(&service), request).map_ok(move |response| response.map(erase)).boxed()
        })
    }
}

fn unary_route(handler: ErasedHandler<AnyResponse>, codec: AnyCodec, limits: Limits) -> Route {
    Arc::new(move |mut call| {
        let handler = Arc::clone(&handler);
        let answer = async move {
            let bytes_max = limits.request_bytes_max.unwrap_or(REQUEST_BYTES_DEFAULT);
            let Some(message) = unary::read(&mut call, bytes_max, codec.decode).await? else {
                // Box this rare path to keep the future small in the common case.
                return Ok(Box::pin(limits.apply_to(codec).unary(service_fn(&*handler), call)).await);
            };

            let (metadata, response, _) = handler(Request::from_http(call.map(|_| message))).await?.into_parts();
            let framed = response.frame(limits.response_bytes_max.unwrap_or(usize::MAX))?;
            Ok(unary::respond(metadata.into_headers(), framed))
        };
        answer.map(|answer| answer.unwrap_or_else(Status::into_http)).boxed()
    })
}

fn server_streaming_route(
    handler: ErasedHandler<BoxStream<'static, Result<AnyResponse, Status>>>,
    codec: AnyCodec,
    limits: Limits,
) -> Route {
    Arc::new(move |call| {
        let handler = Arc::clone(&handler);
        Box::pin(async move { limits.apply_to(codec).server_streaming(service_fn(&*handler), call).await })
    })
}

/// A type-erased request message. This is a struct rather than a type alias, because rustc can't prove that a future is
/// `Send` if it passes the bare trait object to a closure.
struct AnyRequest(Box<dyn Any + Send>);

type AnyResponse = Box<dyn Encode>;

/// An object-safe version of [`Message::encode`].
trait Encode: Send {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);

    fn frame(&self, bytes_max: usize) -> Result<Bytes, Status>;
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows as needed");
    }

    fn frame(&self, bytes_max: usize) -> Result<Bytes, Status> {
        unary::frame(self, bytes_max)
    }
}

fn erase_response<A: Message + 'static>(response: A) -> AnyResponse {
    Box::new(response)
}

/// A type-erased codec that decodes the requests of one method and encodes responses of any type.
///
/// Requests are decoded here rather than in the handler, so that a malformed request is reported as not applied. By the
/// time the handler runs, tonic has read the whole body, and any failure is reported to the client as possibly applied.
#[derive(Clone, Copy)]
struct AnyCodec {
    decode: fn(Bytes) -> Result<AnyRequest, Status>,
}

impl AnyCodec {
    fn of<Q: Frame>() -> Self {
        Self { decode: |bytes| Ok(AnyRequest(Box::new(frame::decode::<Q>(bytes)?))) }
    }
}

impl Codec for AnyCodec {
    type Encode = AnyResponse;
    type Decode = AnyRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyResponse;
    type Error = Status;

    fn encode(&mut self, response: AnyResponse, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        response.encode_into(buffer);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = AnyRequest;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyRequest>, Status> {
        (self.decode)(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}
