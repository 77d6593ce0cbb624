//! A gRPC connection to an etcd server.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::status::root_cause;
use crate::backends::credentials::Pem;
use crate::backends::error::UNUSABLE_FILES;
use crate::backends::failover::Target;

/// The interval and the timeout for HTTP/2 keep-alive pings. By default, etcd closes a connection
/// that pings more often than every 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The maximum response size.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A connection to one server. Clones share the connection.
#[derive(Clone)]
pub(super) struct Connection {
    grpc: Grpc<Channel>,
    pub(super) target: Target,
    pub(super) has_responded: Arc<AtomicBool>,
    /// The authentication token to send with each request.
    token: Option<AsciiMetadataValue>,
}

/// The responses of a streaming call. Dropping this value cancels the call.
pub(super) struct Responses<Q, A> {
    stream: Streaming<A>,
    /// hyper keeps a call and its connection open for as long as the request stream has not ended,
    /// even if the response stream is dropped.
    _requests: mpsc::Sender<Q>,
}

impl<Q, A> Responses<Q, A> {
    pub(super) async fn message(&mut self) -> Result<Option<A>, Status> {
        self.stream.message().await
    }
}

impl Connection {
    /// Connects to `server`, which has the form `host:port`.
    pub(super) async fn open(
        server: &str,
        target: Target,
        tls: Option<Pem>,
    ) -> Result<Self, String> {
        let failed = |error: tonic::transport::Error| root_cause(&error);
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{server}"))
            .map_err(failed)?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .tcp_nodelay(true);
        if let Some(Pem { authority, own }) = tls {
            let mut config =
                ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority));
            if let Some((certificate, key)) = own {
                config = config.identity(Identity::from_pem(certificate, key));
            }
            let unusable = |error| format!("{UNUSABLE_FILES}: {}", failed(error));
            endpoint = endpoint.tls_config(config).map_err(unusable)?;
        }
        let grpc = Grpc::new(endpoint.connect().await.map_err(failed)?);
        let grpc = grpc.max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(Self { grpc, target, has_responded: Arc::default(), token: None })
    }

    pub(super) fn with_token(self, token: Option<AsciiMetadataValue>) -> Self {
        Self { token, ..self }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // Make a server without a leader fail the request instead of blocking.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    pub(super) async fn unary<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let request = self.request(request);
        self.ready().await?;
        let codec = ProstCodec::default();
        let response = self.grpc.unary(request, PathAndQuery::from_static(path), codec);
        Ok(response.await?.into_inner())
    }

    /// Sends one request and returns the response stream. The request stream stays open until
    /// the responses are dropped.
    pub(super) async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
    ) -> Result<Responses<Q, A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (sender, receiver) = mpsc::channel(1);
        let requests = tokio_stream::once(request).chain(ReceiverStream::new(receiver));
        let request = self.request(requests);
        self.ready().await?;
        let codec = ProstCodec::default();
        let responses = self.grpc.streaming(request, PathAndQuery::from_static(path), codec);
        Ok(Responses { stream: responses.await?.into_inner(), _requests: sender })
    }

    fn ready(&mut self) -> impl Future<Output = Result<(), Status>> {
        let ready = self.grpc.ready();
        async { ready.await.map_err(|error| Status::unavailable(error.to_string())) }
    }
}
