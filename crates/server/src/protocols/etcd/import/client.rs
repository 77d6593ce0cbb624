//! A gRPC client for the etcd cluster that is being imported.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use lockkeeper_wire::etcd as wire;
use prost::Message;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::EtcdImportError as Error;
use crate::config::etcd::url::Url;

/// The timeout for connecting to one member, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// The address of an etcd cluster, and the credentials for it.
#[derive(Clone, Default)]
pub struct EtcdSource {
    /// The members, each as `host:port` or as a URL. The first reachable member is used.
    pub endpoints: Vec<String>,
    /// A PEM file with the CA certificates that issue the members' certificates.
    pub authorities: Option<PathBuf>,
    /// The PEM files of a client certificate and of its private key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The name and password of a user with the `root` role.
    pub user: Option<(String, String)>,
}

impl fmt::Debug for EtcdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdSource").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl EtcdSource {
    fn tls(&self) -> Result<Option<ClientTlsConfig>, Error> {
        let read = |path: &Path| {
            fs::read(path).map_err(|error| Error::Invalid(format!("{}: {error}", path.display())))
        };
        let Some(authorities) = &self.authorities else { return Ok(None) };
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(authorities)?));
        let Some((certificate, key)) = &self.certificate else { return Ok(Some(tls)) };
        let (chain, secret) = (read(certificate)?, read(key)?);
        lockkeeper_tls::check_pem_key_algorithm(&chain)
            .map_err(|why| Error::Invalid(format!("{}: {why}", certificate.display())))?;
        Ok(Some(tls.identity(Identity::from_pem(chain, secret))))
    }

    fn endpoint(text: &str, tls: Option<&ClientTlsConfig>) -> Result<Endpoint, Error> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = if text.contains("://") { text.to_owned() } else { format!("{scheme}://{text}") };
        let url = Url::parse(url.trim_end_matches('/')).map_err(Error::Invalid)?;
        let invalid = |error| Error::Invalid(format!("{url}: {}", root_cause(&error)));
        let endpoint = Endpoint::from_shared(url.to_string()).map_err(invalid)?.tcp_nodelay(true);
        match (url.has_tls, tls) {
            (true, Some(tls)) => endpoint.tls_config(tls.clone()).map_err(invalid),
            (true, None) => Err(Error::Invalid(format!("{url} requires --cacert"))),
            (false, Some(_)) => Err(Error::Invalid(format!("{url} cannot be used with --cacert"))),
            (false, None) => Ok(endpoint),
        }
    }
}

/// A connection to one etcd member.
pub(super) struct Client<'a> {
    grpc: Grpc<Channel>,
    source: &'a EtcdSource,
    token: Option<AsciiMetadataValue>,
}

impl<'a> Client<'a> {
    /// Connects to the first reachable member, and logs in if the source has a user.
    pub(super) async fn connect(source: &'a EtcdSource) -> Result<Self, Error> {
        let tls = source.tls()?;
        let endpoints =
            source.endpoints.iter().map(|text| EtcdSource::endpoint(text, tls.as_ref()));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        let mut failures = Vec::new();
        for (endpoint, text) in endpoints.iter().zip(&source.endpoints) {
            let why = match timeout(CONNECT_TIMEOUT, endpoint.connect()).await {
                Ok(Ok(channel)) => {
                    let grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
                    let mut client = Self { grpc, source, token: None };
                    client.log_in().await?;
                    return Ok(client);
                }
                Ok(Err(error)) => root_cause(&error),
                Err(_) => "the connection timed out".to_owned(),
            };
            failures.push(format!("{text}: {why}"));
        }
        Err(Error::Unreachable(failures.join("; ")))
    }

    async fn log_in(&mut self) -> Result<(), Status> {
        let Some((name, password)) = &self.source.user else { return Ok(()) };
        self.token = None;
        if let Some(token) = self.authenticate(name, password).await? {
            let invalid = |_| Status::internal("etcd returned an invalid auth token");
            self.token = Some(token.parse().map_err(invalid)?);
        }
        Ok(())
    }

    /// Returns an auth token for the user, or `None` if authentication is disabled.
    pub(super) async fn authenticate(
        &mut self,
        name: &str,
        password: &str,
    ) -> Result<Option<String>, Status> {
        let request = wire::AuthenticateRequest { name: name.into(), password: password.into() };
        match self.send::<_, wire::AuthenticateResponse>(AUTHENTICATE, request).await {
            Ok(response) => Ok(Some(response.token)),
            Err(status) if status.message().contains("authentication is not enabled") => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Makes a call. If the auth token has expired, logs in again and repeats the call once.
    pub(super) async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        match self.send(path, request.clone()).await {
            Err(status) if status.code() == Code::Unauthenticated && self.token.is_some() => {
                self.log_in().await?;
                self.send(path, request).await
            }
            response => response,
        }
    }

    async fn send<Q, A>(&mut self, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut request = Request::new(message);
        // Make a member without a leader fail the call instead of blocking.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = self.token.clone().filter(|_| path != AUTHENTICATE) {
            request.metadata_mut().insert("token", token);
        }
        let call = async {
            self.grpc.ready().await.map_err(|error| Status::unavailable(root_cause(&error)))?;
            self.grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        };
        let response = timeout(CALL_TIMEOUT, call).await;
        Ok(response.map_err(|_| Status::unavailable("the request timed out"))??.into_inner())
    }
}

/// Returns whether etcd rejected a user name and password.
pub(super) fn is_login_failure(status: &Status) -> bool {
    status.message().contains("authentication failed")
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let text = status.message();
        let is_denied = matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
        if is_denied || is_login_failure(&status) || text.contains("user name is empty") {
            return Self::Denied(text.to_owned());
        }
        if text.contains("required revision has been compacted") {
            return Self::Changed("its history was compacted".to_owned());
        }
        let cause = std::error::Error::source(&status).map(root_cause);
        Self::Unreachable(cause.unwrap_or_else(|| text.to_owned()))
    }
}

fn root_cause(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(next) = error.source() {
        error = next;
    }
    let algorithm = error.downcast_ref::<io::Error>().and_then(lockkeeper_tls::explain_algorithm);
    algorithm.unwrap_or_else(|| error.to_string())
}
