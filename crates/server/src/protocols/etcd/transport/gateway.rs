//! The JSON gateway, which serves the etcd API over HTTP/1 for shell scripts and clients without
//! gRPC. Messages use the standard protobuf JSON mapping.

use std::future::Future;
use std::io::{self, Write};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use axum::{Router, http::header};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, iter, try_unfold};
use lockkeeper_wire::etcd::RangeResponse;
use prost::{Message, Name};
use tonic::{Code, Status};

use super::call::{Call, Peer, RECEIVED_BYTES_MAX, Requests, Responses};
use super::codec::{self, Encoded, Format, Handler, Reply, SHORT_MESSAGE_BYTES};
use super::json::{from_json, parsing_bytes, to_json};
use super::methods;
use crate::http::messages::{JsonObjects, Messages, ReadError, Whole};
use crate::http::{Client, TimeoutExemptions, metered_body};
use crate::net::call_memory::CallMemory;
use crate::protocols::etcd::Etcd;
use crate::protocols::etcd::auth::permissions::Need;
use crate::scans::Size;

/// Maximum request body size. Base64 makes a JSON request a third larger than its gRPC form.
const BODY_BYTES_MAX: usize = RECEIVED_BYTES_MAX / 3 * 4;

/// Returns the gateway routes under each path prefix that etcd versions have used.
pub(crate) fn pages(etcd: &Arc<Etcd>) -> Router {
    let pages = methods::pages().with_state(Arc::clone(etcd));
    Router::new().nest("/v3", pages.clone()).nest("/v3beta", pages)
}

/// Builds the route for a unary method.
pub(crate) fn unary<Q, A, F>(need: Need<'static>, respond: fn(Call, Q) -> F) -> Page
where
    Q: Message + Name + Default + 'static,
    A: Reply,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    unary_page(need, Q::full_name, Arc::new(codec::handler(respond)))
}

fn unary_page(need: Need<'static>, type_name: fn() -> String, handler: Arc<Handler>) -> Page {
    post(
        async move |State(etcd),
                    client: Extension<Client>,
                    Extension(exemptions),
                    Extension(memory): Extension<CallMemory>,
                    head: Parts,
                    body| {
            let _waits = TimeoutExemptions::wait(&exemptions);
            let result = async {
                let call = Peer::new(etcd, client.identities()).call(memory.clone());
                let call = admit(call, need, &head).await?;
                let mut body = Messages::new(body, Whole(BODY_BYTES_MAX), &memory);
                let text = body.next().await.map_err(|error| read_error(&error))?;
                let _received = body.finish();
                // Many clients send nothing for a message without fields.
                let text = text.unwrap_or_else(|| Bytes::from_static(b"{}"));
                let message = to_protobuf(&call, type_name(), text).await?;
                codec::execute(&call, message, &handler, &format(to_json)).await
            };
            match result.await {
                Ok(Encoded::Streamed(parts)) => json(StatusCode::OK, Body::from_stream(parts)),
                Ok(Encoded::Whole(text)) => {
                    let length = text.len();
                    let mut response = json(StatusCode::OK, metered_body(iter([text]), memory));
                    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
                    response
                }
                Err(status) => failure(&status),
            }
        },
    )
}

/// Builds the route for a streaming method. Requests are concatenated JSON objects, and responses
/// are newline-delimited JSON.
pub(crate) fn stream<Q, A, F>(
    need: Need<'static>,
    serve: impl Fn(Call, Requests<Q>, Responses<A>) -> F + Clone + Send + Sync + 'static,
) -> Page
where
    Q: Message + Name + Default + 'static,
    A: Message + Name + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    post(
        async move |State(etcd),
                    client: Extension<Client>,
                    Extension(exemptions),
                    Extension(memory): Extension<CallMemory>,
                    head: Parts,
                    body: Body| {
            let call = Peer::new(etcd, client.identities()).call(memory.clone());
            let call = match admit(call, need, &head).await {
                Ok(call) => call,
                Err(status) => return failure(&status),
            };
            let requests = objects(call.clone(), body);
            let responses = call.begin(requests, &serve, format(to_line), false);
            let waits = TimeoutExemptions::wait(&exemptions);
            let lines = responses.map(move |response| {
                let _waits = &waits;
                response.unwrap_or_else(|status| {
                    format!("{{\"error\":{}}}\n", stream_error(&status)).into()
                })
            });
            json(StatusCode::OK, metered_body(lines, memory))
        },
    )
}

type Page = MethodRouter<Arc<Etcd>>;

/// Authorizes a call, and checks the host name unless the client is an etcd user.
async fn admit(call: Call, need: Need<'static>, head: &Parts) -> Result<Call, Status> {
    let call = call.admit(need, &head.headers).await?;
    if call.user.is_none() {
        call.etcd
            .host_names
            .check_browser(head, &call.caller)
            .map_err(Status::permission_denied)?;
    }
    Ok(call)
}

/// Parses a request body as a stream of JSON objects.
fn objects<Q: Message + Name + Default + 'static>(
    call: Call,
    body: Body,
) -> BoxStream<'static, Result<Q, Status>> {
    let objects = Messages::new(body, JsonObjects::new(BODY_BYTES_MAX), &call.memory);
    let next = |(call, mut objects): (Call, Messages<JsonObjects>)| async move {
        let text = objects.next().await.map_err(|error| read_error(&error))?;
        let Some(text) = text else { return Ok(None) };
        let message = to_protobuf(&call, Q::full_name(), text).await?;
        let (request, _) = codec::decode::<Q>(&call, message).await?;
        Ok(Some((request, (call, objects))))
    };
    try_unfold((call, objects), next).boxed()
}

fn read_error(error: &ReadError) -> Status {
    codec::read_error(error, Code::InvalidArgument)
}

/// Converts a JSON request to its protobuf encoding.
async fn to_protobuf(call: &Call, type_name: String, text: Bytes) -> Result<Bytes, Status> {
    let mut charge = call.memory.charge();
    charge.resize(parsing_bytes(&text)).map_err(|error| codec::exhausted(&error))?;
    let size = Size::of(text.len(), SHORT_MESSAGE_BYTES);
    codec::convert(call, size, move || (from_json(&type_name, &text), drop(charge)).0).await
}

fn format(encode: fn(&dyn Reply) -> Result<Vec<u8>, Status>) -> Format {
    Format { encode, write_range, expansion: 2, short_bytes: SHORT_MESSAGE_BYTES }
}

/// Writes the other fields of a response, which always include its header, and then its keys.
fn write_range(mut range: RangeResponse, out: &mut dyn Write) -> io::Result<()> {
    let keys = std::mem::take(&mut range.kvs);
    let others = to_json(&range).map_err(io::Error::other)?;
    out.write_all(others.strip_suffix(b"}").ok_or(io::ErrorKind::InvalidData)?)?;
    out.write_all(b",\"kvs\":[")?;
    for (position, key) in keys.into_iter().enumerate() {
        out.write_all(if position == 0 { b"" } else { b"," })?;
        out.write_all(&to_json(&key).map_err(io::Error::other)?)?;
    }
    out.write_all(b"]}")
}

/// Encodes one response of a stream.
fn to_line(response: &dyn Reply) -> Result<Vec<u8>, Status> {
    Ok([b"{\"result\":", &*to_json(response)?, b"}\n"].concat())
}

fn json(code: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let kind = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Builds an error response. Different etcd versions use different field names, so the response
/// includes all of them.
pub(crate) fn failure(status: &Status) -> Response {
    let (text, code) = (status.message(), i32::from(status.code()));
    let body = serde_json::json!({ "error": text, "message": text, "code": code });
    json(http_code(status.code()), Body::from(body.to_string()))
}

fn stream_error(status: &Status) -> serde_json::Value {
    let http = http_code(status.code());
    serde_json::json!({
        "code": i32::from(status.code()),
        "grpc_code": i32::from(status.code()),
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    })
}

fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
