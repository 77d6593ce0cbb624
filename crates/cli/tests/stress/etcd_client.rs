//! An etcd client for gRPC and the JSON gateway that lets the caller decide when to read.

use std::convert::Infallible;
use std::sync::LazyLock;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};

use crate::sockets;

/// A method's gRPC path and gateway path.
#[derive(Clone, Copy)]
pub(crate) struct Method(pub(crate) &'static str, pub(crate) &'static str);

/// An error response, as opposed to a connection failure.
#[derive(Debug, thiserror::Error)]
#[error("the request was rejected: {0}")]
pub(crate) struct Rejected(String);

impl Rejected {
    /// Whether this is etcd's "too many requests" error. gRPC percent-encodes the message.
    pub(crate) fn is_overload(&self) -> bool {
        self.0.replace("%20", " ").contains("too many requests")
    }
}

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

/// The encoding and connection handling of one client.
pub(crate) trait Transport: Sized + 'static {
    /// Whether concurrent calls share one connection.
    const IS_MULTIPLEXED: bool;

    async fn connect(address: &str) -> Result<Self>;

    fn encode<M: Name>(message: &M) -> Bytes;

    /// Removes the first message from `input`, if it is complete. The first `scanned` bytes are
    /// known to contain no complete message.
    fn split(input: &mut BytesMut, scanned: usize) -> Option<Bytes>;

    fn decode<M: Name + Default>(message: Bytes) -> Result<M>;

    async fn send(&self, method: Method, body: Body) -> Result<Response<Incoming>>;

    /// Starts a call with encoded messages, and waits for the response headers.
    async fn start(&self, method: Method, messages: Vec<Bytes>) -> Result<Responses> {
        // Like grpc-go, interleave the frames of concurrent calls.
        let chunks = messages.into_iter().flat_map(|message| {
            let (length, size) = (message.len(), 16 << 10);
            (0..length).step_by(size).map(move |at| message.slice(at..length.min(at + size)))
        });
        let frames = stream::iter(chunks).then(async |chunk| {
            tokio::task::yield_now().await;
            Ok(Frame::data(chunk))
        });
        let (head, body) = self.send(method, StreamBody::new(frames.boxed())).await?.into_parts();
        if !head.status.is_success() {
            let text = body.collect().await?.to_bytes();
            bail!(Rejected(format!("{}: {:.200}", head.status, String::from_utf8_lossy(&text))));
        }
        check_status(&head.headers)?;
        Ok(Responses { body, input: BytesMut::new(), split: Self::split })
    }

    /// Makes a unary call with an encoded request, and discards the response.
    async fn call_encoded(&self, method: Method, request: Bytes) -> Result<()> {
        let mut responses = self.start(method, vec![request]).await?;
        while responses.read().await?.is_some() {}
        Ok(())
    }

    /// Makes a unary call and discards the response.
    async fn call(&self, method: Method, request: &impl Name) -> Result<()> {
        self.call_encoded(method, Self::encode(request)).await
    }

    /// Makes a unary call and returns the response.
    async fn query<M: Name + Default>(&self, method: Method, request: &impl Name) -> Result<M> {
        Self::decode(self.start(method, vec![Self::encode(request)]).await?.next().await?)
    }
}

/// The response messages of one call. Dropping it cancels the call.
pub(crate) struct Responses {
    body: Incoming,
    input: BytesMut,
    split: fn(&mut BytesMut, usize) -> Option<Bytes>,
}

impl Responses {
    /// Returns the next encoded message.
    pub(crate) async fn next(&mut self) -> Result<Bytes> {
        let mut scanned = 0;
        loop {
            if let Some(message) = (self.split)(&mut self.input, scanned) {
                return Ok(message);
            }
            scanned = self.input.len();
            match self.read().await? {
                Some(data) => self.input.extend_from_slice(&data),
                // The gateway does not terminate a unary response with a newline.
                None if scanned > 0 => return Ok(self.input.split().freeze()),
                None => bail!("the response stream ended early"),
            }
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>> {
        let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
        if let Some(trailers) = frame.trailers_ref() {
            check_status(trailers)?;
        }
        Ok(frame.into_data().ok())
    }
}

fn check_status(headers: &HeaderMap) -> Result<()> {
    if let Some(code) = headers.get("grpc-status").filter(|code| *code != "0") {
        bail!(Rejected(format!("status {code:?}: {:?}", headers.get("grpc-message"))));
    }
    Ok(())
}

/// gRPC on a single connection, which is never re-established.
pub(crate) struct Grpc {
    address: String,
    sender: http2::SendRequest<Body>,
}

impl Transport for Grpc {
    const IS_MULTIPLEXED: bool = true;

    async fn connect(address: &str) -> Result<Self> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            // As in grpc-go, an unread stream stalls after 64 KiB and blocks no other stream.
            .initial_stream_window_size(64 << 10)
            .initial_connection_window_size(1 << 30)
            // Tolerate late responses to any number of cancelled calls.
            .max_concurrent_reset_streams(usize::MAX)
            .handshake(TokioIo::new(sockets::connect(address).await?))
            .await?;
        tokio::spawn(connection);
        Ok(Self { address: address.to_owned(), sender })
    }

    fn encode<M: Name>(message: &M) -> Bytes {
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(message.encoded_len() as u32);
        message.encode(&mut frame).unwrap();
        frame.freeze()
    }

    fn split(input: &mut BytesMut, _scanned: usize) -> Option<Bytes> {
        let length = input.get(1..5)?.get_u32() as usize;
        (input.len() >= 5 + length).then(|| input.split_to(5 + length).freeze().slice(5..))
    }

    fn decode<M: Name + Default>(message: Bytes) -> Result<M> {
        Ok(M::decode(message)?)
    }

    async fn send(&self, method: Method, body: Body) -> Result<Response<Incoming>> {
        let request = Request::post(format!("http://{}{}", self.address, method.0))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        Ok(self.sender.clone().send_request(request.body(body)?).await?)
    }
}

/// JSON over HTTP/1.1, with a new connection for each call.
pub(crate) struct Json {
    address: String,
}

impl Transport for Json {
    const IS_MULTIPLEXED: bool = false;

    async fn connect(address: &str) -> Result<Self> {
        Ok(Self { address: address.to_owned() })
    }

    fn encode<M: Name>(message: &M) -> Bytes {
        let mut dynamic = DynamicMessage::new(descriptor::<M>());
        dynamic.transcode_from(message).unwrap();
        serde_json::to_vec(&dynamic).unwrap().into()
    }

    fn split(input: &mut BytesMut, scanned: usize) -> Option<Bytes> {
        let end = scanned + input[scanned..].iter().position(|&byte| byte == b'\n')?;
        Some(input.split_to(end + 1).freeze())
    }

    fn decode<M: Name + Default>(message: Bytes) -> Result<M> {
        let mut json: serde_json::Value = serde_json::from_slice(&message)?;
        ensure!(json.get("error").is_none(), Rejected(json.to_string()));
        // The gateway wraps each message of a stream in an object.
        let json = json.get_mut("result").map(serde_json::Value::take).unwrap_or(json);
        let dynamic = DynamicMessage::deserialize(descriptor::<M>(), json);
        Ok(dynamic.context("invalid JSON response")?.transcode_to()?)
    }

    async fn send(&self, method: Method, body: Body) -> Result<Response<Incoming>> {
        let socket = TokioIo::new(sockets::connect(&self.address).await?);
        let (mut sender, connection) = http1::handshake(socket).await?;
        tokio::spawn(connection);
        let request = Request::post(method.1).header("host", &self.address);
        Ok(sender.send_request(request.body(body)?).await?)
    }
}

fn descriptor<M: Name>() -> MessageDescriptor {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(lockkeeper_wire::etcd::DESCRIPTOR).unwrap());
    POOL.get_message_by_name(&M::full_name()).unwrap()
}
