//! Adapts the etcd service handlers to gRPC.

use std::convert::Infallible;
use std::future::Future;
use std::io::{self, Read, Write};
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use futures_util::stream::{Stream, StreamExt, TryStreamExt, iter, try_unfold, unfold};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request, Response};
use lockkeeper_wire::etcd::RangeResponse;
use prost::Message;
use tonic::{Code, Status};

use super::call::{Call, RECEIVED_BYTES_MAX, Requests, Responses, needs_leader};
use super::codec::{self, Encoded, Format, Handler, Reply};
use super::methods::Method;
use crate::http::messages::{GRPC_PREFIX_BYTES, GrpcFrames, Messages, ReadError};
use crate::net::call_memory::Charge;
use crate::scans::Size;

/// Serves a unary gRPC call.
pub(crate) fn unary<Q, A, F>(
    call: Call,
    method: Method,
    request: Request<Body>,
    respond: fn(Call, Q) -> F,
) -> impl Future<Output = Response<Body>>
where
    Q: Message + Default + 'static,
    A: Reply,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    serve_unary(call, method, request, codec::handler(respond))
}

async fn serve_unary(
    call: Call,
    method: Method,
    request: Request<Body>,
    handler: Handler,
) -> Response<Body> {
    let etcd = Arc::clone(&call.etcd);
    let (head, body) = request.into_parts();
    let result = async {
        let call = call.admit(method.need, &head.headers).await?;
        let mut requests = Reader::new(&call, &head.headers, body)?;
        let message = requests.next(&call).await?;
        let message = message.ok_or_else(|| Status::internal("the request has no message"))?;
        codec::execute(&call, message, &handler, &FORMAT).await
    };
    let result = result.await;
    let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
    etcd.response_counts.count(method.path, code);
    match result {
        Ok(Encoded::Whole(message)) => response(iter([Ok(message)])),
        Ok(Encoded::Streamed(parts)) => {
            response(parts.map_err(|error| Status::unavailable(error.to_string())))
        }
        Err(status) => status.into_http(),
    }
}

/// Serves a streaming gRPC call. `serve` runs in a separate task until it returns or the client
/// disconnects.
pub(crate) async fn stream<Q, A, F>(
    call: Call,
    method: Method,
    request: Request<Body>,
    serve: impl Fn(Call, Requests<Q>, Responses<A>) -> F + Sync,
) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let (head, body) = request.into_parts();
    let result = async {
        let call = call.admit(method.need, &head.headers).await?;
        let reader = Reader::new(&call, &head.headers, body)?;
        let next = |(call, mut reader): (Call, Reader)| async move {
            let Some(message) = reader.next(&call).await? else { return Ok(None) };
            let (request, _) = codec::decode::<Q>(&call, message).await?;
            Ok(Some((request, (call, reader))))
        };
        let requests = try_unfold((call.clone(), reader), next).boxed();
        Ok(call.begin(requests, &serve, FORMAT, needs_leader(&head.headers)))
    };
    result.await.map_or_else(Status::into_http, response)
}

/// Reads the messages of a request and decompresses them.
struct Reader {
    messages: Messages<GrpcFrames>,
    is_gzip: bool,
    /// Covers the last decompressed message.
    decompressed: Charge,
}

impl Reader {
    fn new(call: &Call, headers: &HeaderMap, body: Body) -> Result<Self, Status> {
        let is_gzip = match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
            None | Some(b"identity") => false,
            Some(b"gzip") => true,
            Some(_) => return Err(Status::unimplemented("the only supported compression is gzip")),
        };
        let messages = Messages::new(body, GrpcFrames(RECEIVED_BYTES_MAX), &call.memory);
        Ok(Self { messages, is_gzip, decompressed: call.memory.charge() })
    }

    async fn next(&mut self, call: &Call) -> Result<Option<Bytes>, Status> {
        let failed = |error: ReadError| codec::read_error(&error, Code::Internal);
        self.decompressed = call.memory.charge();
        let Some(frame) = self.messages.next().await.map_err(failed)? else { return Ok(None) };
        let message = frame.slice(GRPC_PREFIX_BYTES..);
        if frame[0] == 0 {
            return Ok(Some(message));
        }
        if !self.is_gzip {
            return Err(Status::internal("a message is compressed, but grpc-encoding is not set"));
        }
        let decompress = move || gunzip(&message, RECEIVED_BYTES_MAX).map_err(failed);
        let message = codec::convert(call, Size::Medium, decompress).await?;
        self.decompressed.resize(message.len()).map_err(|error| codec::exhausted(&error))?;
        Ok(Some(message.into()))
    }
}

/// Decompresses a message of at most `bytes_max` bytes.
pub(crate) fn gunzip(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, ReadError> {
    let mut message = Vec::new();
    match MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message) {
        Ok(length) if length > bytes_max => Err(ReadError::TooLarge(bytes_max)),
        Ok(_) => Ok(message),
        Err(_) => Err(ReadError::Malformed("a compressed message is not valid gzip data")),
    }
}

const FORMAT: Format = Format { encode, write_range, expansion: 1, short_bytes: 2 << 20 };

fn encode(response: &dyn Reply) -> Result<Vec<u8>, Status> {
    let length = response.encoded_len();
    let prefix = u32::try_from(length)
        .map_err(|_| Status::resource_exhausted("the response is larger than 4 GiB"))?;
    let mut frame = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    frame.push(0);
    frame.extend(prefix.to_be_bytes());
    response.append_to(&mut frame).map_err(|error| Status::internal(error.to_string()))?;
    Ok(frame)
}

/// Writes one gRPC message in pieces. Protobuf decoders merge concatenated messages.
fn write_range(mut range: RangeResponse, out: &mut dyn Write) -> io::Result<()> {
    let length = u32::try_from(range.encoded_len()).map_err(io::Error::other)?;
    out.write_all(&[0])?;
    out.write_all(&length.to_be_bytes())?;
    let mut piece = RangeResponse { header: range.header.take(), ..RangeResponse::default() };
    out.write_all(&piece.encode_to_vec())?;
    for key in std::mem::take(&mut range.kvs) {
        piece.clear();
        piece.kvs.push(key);
        out.write_all(&piece.encode_to_vec())?;
    }
    out.write_all(&range.encode_to_vec())
}

/// Builds a response that consists of `messages`, up to the first error, and the status trailers.
fn response(
    messages: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
) -> Response<Body> {
    let frames = unfold(Some(messages), |messages| async move {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Frame::data(message), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        // The message is percent-encoded, so it is always a valid header value.
        let _ = status.add_header(&mut trailers);
        Some((Frame::trailers(trailers), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
