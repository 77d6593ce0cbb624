//! An authenticated gRPC connection to an etcd server.

use std::future::Future;
use std::time::Duration;

use lockkeeper_wire::etcd::{AuthenticateRequest, AuthenticateResponse};
use prost::Message;
use tokio_stream::StreamExt;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// The interval and the timeout for HTTP/2 keep-alive pings.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3));

/// A connection to one server.
#[derive(Clone)]
pub(super) struct Connection {
    grpc: Grpc<Channel>,
    /// The authentication token that etcd issued for this connection.
    token: Option<AsciiMetadataValue>,
}

/// The TLS settings and credentials for new connections.
pub(super) struct Login {
    pub(super) tls: Option<ClientTlsConfig>,
    /// A hint to append to connection errors. See
    /// [`Pem::hint`](crate::backends::address::Pem::hint).
    pub(super) hint: &'static str,
    /// The user name and password.
    pub(super) user: Option<(String, String)>,
}

impl Connection {
    /// Connects, and authenticates if a user is configured.
    pub(super) async fn open(url: &str, login: &Login) -> Result<Self, Status> {
        let failed = |error: tonic::transport::Error| {
            // Report the root cause, such as a certificate error or a refused connection.
            let mut cause: &(dyn std::error::Error + 'static) = &error;
            while let Some(next) = cause.source() {
                cause = next;
            }
            #[cfg(feature = "tls")]
            if let Some(why) = cause.downcast_ref().and_then(lockkeeper_tls::explain_algorithm) {
                return Status::unavailable(why);
            }
            Status::unavailable(cause.to_string())
        };
        let endpoint = Endpoint::from_shared(url.to_owned()).map_err(failed)?;
        let mut endpoint = endpoint
            .http2_keep_alive_interval(KEEP_ALIVE.0)
            .keep_alive_timeout(KEEP_ALIVE.1)
            .tcp_nodelay(true);
        if let Some(tls) = &login.tls {
            endpoint = endpoint.tls_config(tls.clone()).map_err(failed)?;
        }
        let channel = endpoint.connect().await.map_err(failed)?;
        let mut connection = Self { grpc: Grpc::new(channel), token: None };
        if let Some((name, password)) = &login.user {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            let response: AuthenticateResponse =
                connection.unary("/etcdserverpb.Auth/Authenticate", request).await?;
            let token = response
                .token
                .parse()
                .map_err(|_| Status::internal("etcd returned an invalid authentication token"))?;
            connection.token = Some(token);
        }
        Ok(connection)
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

    /// Sends one request and returns the response stream. The request stream stays open.
    pub(super) async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
    ) -> Result<Streaming<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let request = self.request(requests);
        self.ready().await?;
        let codec = ProstCodec::default();
        let responses = self.grpc.streaming(request, PathAndQuery::from_static(path), codec);
        Ok(responses.await?.into_inner())
    }

    fn ready(&mut self) -> impl Future<Output = Result<(), Status>> {
        let ready = self.grpc.ready();
        async { ready.await.map_err(|error| Status::unavailable(error.to_string())) }
    }
}
