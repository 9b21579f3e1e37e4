//! Serves the `Watch` method without the buffers that tonic allocates for each call.
//!
//! tonic allocates 8 KiB in each direction, and its response buffer stays as large as the largest response until the
//! call finishes. A node can have thousands of watches that stay open for days.
//!
//! Invariant: a stream that has sent all its responses holds no response buffer.

use std::{
    future::{Ready, ready},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use http_body::Frame;
use kv_proto::{limits::MESSAGE_BYTES_MAX, v1};
use prost::Message;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codec::CompressionEncoding,
    codegen::http,
    server::{Grpc, StreamingService},
};

use super::{
    kv::KvService,
    kv_watch::WatchStream,
    stream_codec::{CHUNK_BYTES, StreamCodec},
};
use crate::net::accept::call_accounting::{PREFIX_BYTES, Route};

pub(super) fn route(service: Arc<KvService>) -> Route {
    Arc::new(move |call| {
        let service = Arc::clone(&service);
        Box::pin(async move { serve(&service, call).await })
    })
}

/// Serves one `Watch` call. tonic decodes the requests and builds the response headers, but its response body is
/// replaced.
async fn serve(service: &KvService, call: http::Request<Body>) -> http::Response<Body> {
    let mut opened = None;
    let response = Grpc::new(StreamCodec::default())
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .streaming(WatchOpener { service, opened: &mut opened }, call)
        .await;
    match opened {
        Some(watches) => response.map(|_| Body::new(ResponseBody::Open(watches))),
        None => response,
    }
}

/// A tonic service that opens a watch stream and stores it in the `opened` field, while returning an empty stream to
/// tonic. The caller can then encode the responses itself, which avoids tonic's per-call buffers.
struct WatchOpener<'a> {
    service: &'a KvService,
    opened: &'a mut Option<WatchStream>,
}

impl StreamingService<v1::WatchRequest> for WatchOpener<'_> {
    type Response = v1::WatchResponse;
    type ResponseStream = stream::Empty<Result<v1::WatchResponse, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<v1::WatchRequest>>) -> Self::Future {
        ready(self.service.open_watches(request).map(|watches| {
            *self.opened = Some(watches);
            Response::new(stream::empty())
        }))
    }
}

/// The HTTP body of a `Watch` response: the encoded messages, followed by the gRPC status in the trailers.
enum ResponseBody<S> {
    Open(S),
    Ending(Status),
    Ended,
}

impl<S: Stream<Item = Result<v1::WatchResponse, Status>> + Unpin> http_body::Body for ResponseBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut piece = Vec::new();
        while let Self::Open(responses) = &mut *self
            && piece.len() < CHUNK_BYTES
            && let Poll::Ready(next) = responses.poll_next_unpin(context)
        {
            let next = next.unwrap_or_else(|| Err(Status::ok("")));
            if let Err(status) = next.and_then(|response| append(&response, &mut piece)) {
                *self = Self::Ending(status);
            }
        }

        if !piece.is_empty() {
            // The connection accounts only for the chunk's length as unread memory, so drop any spare capacity.
            return Poll::Ready(Some(Ok(Frame::data(piece.into_boxed_slice().into()))));
        }

        match &*self {
            Self::Open(_) => Poll::Pending,
            Self::Ending(status) => {
                let mut trailers = http::HeaderMap::new();
                let added = status.add_header(&mut trailers);
                *self = Self::Ended;
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
            }
            Self::Ended => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Ended)
    }
}

fn append(response: &v1::WatchResponse, piece: &mut Vec<u8>) -> Result<(), Status> {
    let bytes = response.encoded_len();
    if bytes > MESSAGE_BYTES_MAX {
        return Err(Status::out_of_range(format!(
            "a response has {bytes} bytes, but the limit is {MESSAGE_BYTES_MAX}; watch fewer keys"
        )));
    }
    piece.reserve(PREFIX_BYTES + bytes);
    piece.put_u8(0);
    piece.put_u32(bytes as u32);
    response.encode(piece).map_err(|error| Status::internal(format!("a response can't be encoded: {error}")))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    /// Encodes `items` as a response body and decodes it as a client would. Returns the response ids and the final
    /// status code.
    async fn received(items: Vec<Result<v1::WatchResponse, Status>>) -> (Vec<u64>, Code) {
        let decoder = StreamCodec::<v1::WatchRequest, v1::WatchResponse>::default();
        let body = ResponseBody::Open(stream::iter(items));
        let mut responses = Streaming::new_response(decoder, body, http::StatusCode::OK, None, Some(usize::MAX));
        let mut ids = Vec::new();
        loop {
            match responses.message().await {
                Ok(Some(response)) => ids.push(response.id),
                Ok(None) => return (ids, Code::Ok),
                Err(status) => return (ids, status.code()),
            }
        }
    }

    #[tokio::test]
    async fn all_responses_come_before_the_status() {
        let response = |id, bytes| Ok(v1::WatchResponse { id, token: vec![7; bytes].into(), ..Default::default() });
        let some = || vec![response(0, 0), response(1, 2 * CHUNK_BYTES), response(2, 10)];
        assert_eq!(received(some()).await, (vec![0, 1, 2], Code::Ok));
        for (last, code) in
            [(Err(Status::unavailable("stops")), Code::Unavailable), (response(3, MESSAGE_BYTES_MAX), Code::OutOfRange)]
        {
            let items = some().into_iter().chain([last, response(4, 1)]).collect();
            assert_eq!(received(items).await, (vec![0, 1, 2], code));
        }
    }
}
