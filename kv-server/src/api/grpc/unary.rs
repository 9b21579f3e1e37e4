//! A fast path for framing the common unary call: one uncompressed message that arrives in a single data frame.
//!
//! tonic treats such a call as two streams, each with an 8 KiB buffer. All other requests are still passed to tonic
//! unchanged, so tonic alone handles compression, large messages and malformed bodies.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use prost::Message;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONTENT_TYPE},
    metadata::GRPC_CONTENT_TYPE,
};

use crate::net::accept::call_accounting::PREFIX_BYTES;

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

type NextFrame = Option<Result<Frame<Bytes>, Status>>;

/// Reads and decodes a request body that consists of one uncompressed message in a single data frame. Otherwise returns
/// `None`, and restores the body so that it can be read again from the start.
pub(super) async fn read<Q>(
    request: &mut Request<Body>,
    bytes_max: usize,
    decode: fn(Bytes) -> Result<Q, Status>,
) -> Result<Option<Q>, Status> {
    if request.headers().get(&ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Ok(None);
    }

    let mut body = std::mem::take(request.body_mut());
    let first = next_frame(&mut body).await;
    let Some(framed) = data_of(&first).filter(|data| is_one_message(data, bytes_max)) else {
        *request.body_mut() = Body::new(PrefixedBody { frames: [first, None], rest: body });
        return Ok(None);
    };

    // Copy the data. A slice would keep the connection's whole read buffer alive, which no limit accounts for.
    let framed = Bytes::copy_from_slice(framed);
    drop(first);
    // Decode before reading the end of the body, because a call that fails after that is reported as possibly applied.
    let message = decode(framed.slice(PREFIX_BYTES..))?;

    let second = next_frame(&mut body).await;
    if second.is_none() {
        return Ok(Some(message));
    }
    *request.body_mut() = Body::new(PrefixedBody { frames: [Some(Ok(Frame::data(framed))), second], rest: body });
    Ok(None)
}

/// Returns the body's next frame. Skips empty data frames, which some libraries send to end a request.
fn next_frame(body: &mut Body) -> impl Future<Output = NextFrame> {
    poll_fn(|context| {
        loop {
            match Pin::new(&mut *body).poll_frame(context) {
                Poll::Ready(frame) if data_of(&frame).is_some_and(Bytes::is_empty) => {}
                polled => return polled,
            }
        }
    })
}

fn data_of(frame: &NextFrame) -> Option<&Bytes> {
    frame.as_ref()?.as_ref().ok()?.data_ref()
}

fn is_one_message(data: &[u8], bytes_max: usize) -> bool {
    let Some((&[0, ref length @ ..], message)) = data.split_first_chunk::<PREFIX_BYTES>() else { return false };
    message.len() == u32::from_be_bytes(*length) as usize && message.len() <= bytes_max
}

/// Encodes a message with its gRPC length prefix. Fails if the message is larger than `bytes_max`.
pub(super) fn frame(message: &impl Message, bytes_max: usize) -> Result<Bytes, Status> {
    let bytes = message.encoded_len();
    let Some(length) = u32::try_from(bytes).ok().filter(|_| bytes <= bytes_max) else {
        // Use tonic's exact wording, so that the error doesn't depend on how the request arrived.
        return Err(Status::out_of_range(format!(
            "Error, encoded message length too large: found {bytes} bytes, the limit is: {bytes_max} bytes"
        )));
    };

    let mut framed = Vec::with_capacity(PREFIX_BYTES + bytes);
    framed.push(0);
    framed.extend(length.to_be_bytes());
    message.encode(&mut framed).expect("a vector grows");
    Ok(framed.into())
}

/// Builds the HTTP response for a successful unary call from its framed message.
pub(super) fn respond(mut headers: HeaderMap, framed: Bytes) -> Response<Body> {
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));

    let frames = [Some(Ok(Frame::data(framed))), Some(Ok(Frame::trailers(trailers)))];
    let mut response = Response::new(Body::new(PrefixedBody { frames, rest: Body::empty() }));
    *response.headers_mut() = headers;
    response
}

/// An HTTP body that yields up to two buffered frames, followed by the frames of `rest`.
struct PrefixedBody {
    frames: [NextFrame; 2],
    rest: Body,
}

impl http_body::Body for PrefixedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        match self.frames.iter_mut().find_map(Option::take) {
            Some(frame) => Poll::Ready(Some(frame)),
            None => Pin::new(&mut self.rest).poll_frame(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn request(pieces: &[&'static [u8]]) -> Request<Body> {
        Request::new(pieces.iter().rfold(Body::empty(), |rest, piece| {
            Body::new(PrefixedBody { frames: [Some(Ok(Frame::data(Bytes::from_static(piece)))), None], rest })
        }))
    }

    #[tokio::test]
    async fn a_single_complete_message_is_decoded_unless_it_is_compressed() {
        for (encoding, expected) in [("identity", Some(Bytes::from_static(&[7, 8]))), ("gzip", None)] {
            let mut request = request(&[&[0, 0, 0, 0, 2, 7, 8], &[]]);
            request.headers_mut().insert(&ENCODING, HeaderValue::from_static(encoding));
            assert_eq!(read(&mut request, 2, Ok).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn any_other_body_keeps_all_its_bytes() {
        let cases: [(&str, &[&[u8]]); 7] = [
            ("empty", &[]),
            ("cut in the prefix", &[&[0, 0], &[0, 0, 1, 7]]),
            ("cut in the message", &[&[0, 0, 0, 0, 2, 7], &[8]]),
            ("compressed", &[&[1, 0, 0, 0, 1, 7]]),
            ("too long", &[&[0, 0, 0, 0, 3, 7, 8, 9]]),
            ("more in the same piece", &[&[0, 0, 0, 0, 1, 7, 0]]),
            ("more in later pieces", &[&[0, 0, 0, 0, 1, 7], &[], &[8], &[9]]),
        ];
        for (case, pieces) in cases {
            let mut request = request(pieces);
            assert_eq!(read(&mut request, 2, Ok).await.unwrap(), None, "{case}");

            let mut left = Vec::new();
            while let Some(data) = data_of(&next_frame(request.body_mut()).await) {
                left.extend_from_slice(data);
            }
            assert_eq!(left, pieces.concat(), "{case}");
        }
    }

    #[test]
    fn a_response_above_the_limit_is_an_error() {
        assert_eq!(frame(&7_u32, 2).unwrap()[..], [0, 0, 0, 0, 2, 8, 7]);
        assert_eq!(frame(&7_u32, 1).unwrap_err().code(), Code::OutOfRange);
    }
}
