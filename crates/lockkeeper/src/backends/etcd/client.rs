//! Calls to an etcd cluster: connections, authentication and failover.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockkeeper_wire::etcd::{AuthenticateRequest, AuthenticateResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use super::rpc::Connection;
use super::status::{is_token_stale, is_transient, rejection, root_cause};
use crate::backends::BackendError;
use crate::backends::address::{Address, User};
use crate::backends::credentials::{Pem, Reloading};
use crate::backends::failover::{Call, Failover, Lane, Target};

/// The maximum number of calls in flight, not counting renewals and established watches.
const CALLS_MAX: usize = 32;

/// A client for one etcd cluster.
pub(super) struct Client {
    pub(super) failover: Failover,
    /// The connections to each server, indexed by lane.
    slots: Vec<[Mutex<Slot>; 2]>,
    tls: Option<Reloading<Pem>>,
    user: Option<User>,
    /// The authentication token, which all servers accept. It is locked during authentication.
    token: tokio::sync::Mutex<Option<AsciiMetadataValue>>,
    calls: Semaphore,
}

#[derive(Default)]
struct Slot {
    epoch: u64,
    connection: Arc<OnceCell<Connection>>,
}

impl Client {
    pub(super) fn new(address: &Address, ttl: Duration) -> Result<Self, String> {
        let tls = address.tls().map(ToOwned::to_owned);
        Ok(Self {
            failover: Failover::new(address.servers.clone(), ttl),
            slots: address.servers.iter().map(|_| Default::default()).collect(),
            tls: tls.map(|path| Reloading::new(move || Pem::read(&path))).transpose()?,
            user: address.user()?,
            token: tokio::sync::Mutex::default(),
            calls: Semaphore::new(CALLS_MAX),
        })
    }

    pub(super) async fn unary<Q, A>(
        &self,
        call: Call,
        path: &'static str,
        request: Q,
    ) -> Result<A, BackendError>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.call(call, |mut connection: Connection| {
            let request = request.clone();
            async move { connection.unary(path, request).await }
        })
        .await
    }

    /// Makes a call. Authenticates first if there is no valid token.
    pub(super) async fn call<T, F>(
        &self,
        call: Call,
        request: impl Fn(Connection) -> F,
    ) -> Result<T, BackendError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (lane, _permit) = match call {
            Call::Renewal => (Lane::Renewals, None),
            Call::Read | Call::Write | Call::Poll => {
                (Lane::Requests, self.calls.acquire().await.ok())
            }
        };
        let mut stale = None;
        loop {
            let token = self.token(lane, stale.as_ref()).await?;
            let request = |connection| request(Connection::with_token(connection, token.clone()));
            let response = match call {
                Call::Write | Call::Poll => self.send_once(lane, request).await?,
                Call::Read | Call::Renewal => {
                    self.failover.hedged(lane, |target| self.send(target, &request)).await?
                }
            };
            match response {
                Err(status) if is_token_stale(&status) && token.is_some() && stale.is_none() => {
                    stale = token;
                }
                response => return response.map_err(|status| rejection(&status)),
            }
        }
    }

    /// Returns a token other than `stale`, or `None` if the URL has no user.
    async fn token(
        &self,
        lane: Lane,
        stale: Option<&AsciiMetadataValue>,
    ) -> Result<Option<AsciiMetadataValue>, BackendError> {
        let Some(User { name, password }) = &self.user else { return Ok(None) };
        let mut token = self.token.lock().await;
        if token.is_none() || token.as_ref() == stale {
            let request = AuthenticateRequest { name: name.clone(), password: password.reload() };
            // Checking a password is expensive for etcd, so the request is not hedged.
            let response = self.send_once(lane, |mut connection: Connection| {
                let request = request.clone();
                async move { connection.unary("/etcdserverpb.Auth/Authenticate", request).await }
            });
            let response: AuthenticateResponse = response.await?.map_err(|it| rejection(&it))?;
            let invalid = |_| BackendError::Refused("etcd returned an invalid token".to_owned());
            *token = Some(response.token.parse().map_err(invalid)?);
        }
        Ok(token.clone())
    }

    /// Connects to any server, and sends the request exactly once.
    async fn send_once<T, F>(
        &self,
        lane: Lane,
        request: impl Fn(Connection) -> F,
    ) -> Result<Result<T, Status>, BackendError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let connection = self.failover.hedged(lane, |target| self.connection(target)).await?;
        let target = self.keep(&connection).target;
        self.failover.once(target, self.send(target, &request)).await
    }

    /// Sends a request to one server. The inner error is the response of a working server.
    async fn send<T, F>(
        &self,
        target: Target,
        request: &impl Fn(Connection) -> F,
    ) -> Result<Result<T, Status>, BackendError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let connection = self.connection(target).await?;
        let sent = Instant::now();
        match request(connection.clone()).await {
            Err(status) if is_transient(&status) => {
                let has_responded = connection.has_responded.load(Ordering::Relaxed);
                Err(match self.error(target, &root_cause(&status)) {
                    // tonic has reconnected with the old certificates. A retry reloads them.
                    BackendError::Untrusted(why) if has_responded => BackendError::Unreachable(why),
                    error => error,
                })
            }
            response => {
                connection.has_responded.store(true, Ordering::Relaxed);
                self.failover.timing.observe(sent.elapsed());
                self.keep(&connection);
                Ok(response)
            }
        }
    }

    /// Returns the target's connection. Opens a new one if the server has failed since.
    async fn connection(&self, target: Target) -> Result<Connection, BackendError> {
        let cell = {
            let mut slot = self.slots[target.server][target.lane as usize].lock();
            if slot.epoch < target.epoch {
                *slot = Slot { epoch: target.epoch, connection: Arc::default() };
            }
            Arc::clone(&slot.connection)
        };
        let server = &self.failover.servers[target.server];
        let open = || Connection::open(server, target, self.tls.as_ref().map(Reloading::reload));
        cell.get_or_try_init(open).await.cloned().map_err(|cause| self.error(target, &cause))
    }

    /// Reinstates a connection that was replaced for being slow, unless its replacement is ready.
    fn keep(&self, connection: &Connection) -> Connection {
        let target = self.failover.target(connection.target.server, connection.target.lane);
        let mut slot = self.slots[target.server][target.lane as usize].lock();
        if let Some(current) = slot.connection.get().filter(|_| slot.epoch == target.epoch) {
            return current.clone();
        }
        let mut kept = connection.clone();
        kept.target = target;
        *slot = Slot { epoch: target.epoch, connection: Arc::new(kept.clone().into()) };
        kept
    }

    fn error(&self, target: Target, cause: &str) -> BackendError {
        let hint = self.tls.as_ref().map_or("", |tls| tls.last().hint());
        let server = &self.failover.servers[target.server];
        BackendError::from_connection(format!("{server}: {cause}{hint}"))
    }
}
