//! The context of an etcd call: the caller's identity and access to the node.

use std::future::Future;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt, unfold};
use hyper::HeaderMap;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Keys, StateMachine};
use lockkeeper_node::{ClientConnection, Unavailable};
use lockkeeper_wire::etcd as wire;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::codec::{self, Format, Reply};
use crate::auth::Caller;
use crate::auth::identity::Identity;
use crate::net::call_memory::{CallMemory, Charge};
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::auth::tokens::{User, common_name};
use crate::protocols::etcd::writes::Turns;
use crate::protocols::etcd::{Etcd, errors};
use crate::scans::Size;
use crate::time_slices;

/// The maximum message size that the transport accepts. It is larger than the request size limit,
/// so that a slightly oversized request is rejected with etcd's error rather than a transport
/// error.
pub(crate) const RECEIVED_BYTES_MAX: usize = 4 << 20;

/// Maximum buffered responses per stream.
const RESPONSES_MAX: usize = 16;

/// How long a call waits for a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between retries while a call waits for the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The context of one unary or streaming etcd call.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) etcd: Arc<Etcd>,
    pub(crate) caller: Arc<Caller>,
    pub(crate) connection: Arc<ClientConnection>,
    pub(crate) memory: CallMemory,
    pub(crate) turns: Arc<Turns>,
    /// The etcd user that the client authenticated as.
    pub(crate) user: Option<User>,
    /// Whether the client sent an invalid auth token. This is reported only if a token is required.
    pub(crate) has_old_token: bool,
    /// The etcd user named by the client certificate, if certificates identify users.
    pub(crate) certified_user: Option<Arc<str>>,
}

/// The requests of a stream.
pub(crate) type Requests<Q> = BoxStream<'static, Q>;

/// The sending half of a response stream.
pub(crate) struct Responses<A> {
    call: Call,
    format: Format,
    sender: mpsc::Sender<Result<Bytes, Status>>,
    message: PhantomData<fn(A)>,
}

/// The response stream has ended.
pub(crate) struct Disconnected;

impl<A: Reply> Responses<A> {
    /// Sends a response, or an error that ends the stream. Waits while the client is behind or
    /// memory is short.
    pub(crate) async fn send(&self, response: Result<A, Status>) -> Result<(), Disconnected> {
        match response {
            Ok(response) => {
                self.call.memory.writable().await;
                let charge = self.call.memory.reserve(self.size(&response)).await;
                self.send_reserved(response, charge).await
            }
            Err(status) => self.sender.send(Err(status)).await.map_err(|_| Disconnected),
        }
    }

    /// Returns the memory to reserve for a response.
    pub(crate) fn size(&self, response: &A) -> usize {
        self.format.size(response)
    }

    /// Sends a response for which `charge` was reserved.
    pub(crate) async fn send_reserved(
        &self,
        response: A,
        charge: Charge,
    ) -> Result<(), Disconnected> {
        let encoded = self.format.encode(&self.call, Box::new(response), charge).await;
        // The stream must not continue after a response that is missing.
        let is_encoded = encoded.is_ok();
        let is_sent = self.sender.send(encoded).await.is_ok();
        if is_encoded && is_sent { Ok(()) } else { Err(Disconnected) }
    }

    /// Completes when the client has ended the call.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// The context that is shared by all calls on a connection.
pub(crate) struct Peer {
    etcd: Arc<Etcd>,
    caller: Arc<Caller>,
    connection: Arc<ClientConnection>,
    turns: Arc<Turns>,
    certified_user: Option<Arc<str>>,
}

impl Peer {
    /// `identities` are the client identities that were authenticated by the transport layer.
    pub(crate) fn new(etcd: Arc<Etcd>, identities: Vec<Identity>) -> Self {
        let certified = identities.iter().find_map(common_name);
        Self {
            certified_user: certified.filter(|_| etcd.certificates_are_users).map(Arc::from),
            caller: Arc::new(Caller::new(etcd.enforcement, &etcd.access_log, identities)),
            connection: Arc::new(ClientConnection::new(etcd.node.clone())),
            turns: Arc::default(),
            etcd,
        }
    }

    pub(crate) fn call(&self, memory: CallMemory) -> Call {
        Call {
            etcd: Arc::clone(&self.etcd),
            caller: Arc::clone(&self.caller),
            connection: Arc::clone(&self.connection),
            certified_user: self.certified_user.clone(),
            memory,
            turns: Arc::clone(&self.turns),
            user: None,
            has_old_token: false,
        }
    }
}

impl Call {
    /// Starts serving a streaming call. The call ends when the response stream is dropped or the
    /// client sends a malformed request.
    pub(crate) fn begin<Q, A, F>(
        self,
        requests: BoxStream<'static, Result<Q, Status>>,
        serve: impl Fn(Self, Requests<Q>, Responses<A>) -> F,
        format: Format,
        needs_leader: bool,
    ) -> BoxStream<'static, Result<Bytes, Status>>
    where
        Q: Send + 'static,
        A: Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(RESPONSES_MAX);
        let failed = sender.clone();
        let responses = Responses { call: self.clone(), format, sender, message: PhantomData };
        let (malformed, is_malformed) = mpsc::channel(1);
        let requests = requests.scan(malformed, |malformed, request| {
            std::future::ready(request.map_err(|status| malformed.try_send(status)).ok())
        });
        let served = serve(self.clone(), requests.boxed(), responses);
        time_slices::spawn(self.supervise(Box::pin(served), is_malformed, failed, needs_leader));
        let next = |mut receiver: mpsc::Receiver<_>| async move {
            receiver.recv().await.map(|response| (response, receiver))
        };
        unfold(receiver, next).boxed()
    }

    /// Runs a streaming call until it ends, and sends the reason for an early end to `failed`.
    async fn supervise(
        self,
        served: BoxFuture<'static, ()>,
        mut is_malformed: mpsc::Receiver<Status>,
        failed: mpsc::Sender<Result<Bytes, Status>>,
        needs_leader: bool,
    ) {
        let failure = tokio::select! {
            () = served => is_malformed.try_recv().ok(),
            Some(status) = is_malformed.recv() => Some(status),
            () = failed.closed() => None,
            () = self.stopping() => Some(errors::stopped()),
            () = self.leader_lost(), if needs_leader => Some(errors::no_leader()),
        };
        if let Some(status) = failure {
            let _ = failed.send(Err(status)).await;
        }
    }

    /// Applies the memory allowance of the call's credentials to an HTTP route that performs its
    /// own authorization.
    pub(crate) fn limit_page(&self, headers: &HeaderMap) -> Result<(), Status> {
        let mut call = Self { caller: Arc::new(self.caller.fork()), ..self.clone() };
        // The route reports an invalid token.
        let _ = call.caller.is_checked().then(|| call.identify(headers));
        call.limit_if_anonymous()
    }

    /// Restricts the call to a small memory allowance if access rules are enforced and its client
    /// has neither credentials nor a permission.
    pub(crate) fn limit_if_anonymous(&self) -> Result<(), Status> {
        if !self.caller.is_checked() {
            return Ok(());
        }
        let principal = self.caller.principal();
        let is_known = principal.name().is_some()
            || self.etcd.node.query(|state, _| state.access().knows(principal.ids()));
        self.memory.set_anonymous(!is_known).map_err(|error| codec::exhausted(&error))
    }

    pub(crate) async fn stopping(&self) {
        // The sender lives as long as the front end.
        let _ = self.etcd.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Completes once the cluster has had no leader for the configured timeout.
    async fn leader_lost(&self) {
        let mut readiness = self.etcd.node.readiness();
        loop {
            if readiness.wait_for(|now| !now.is_ready).await.is_err() {
                return;
            }
            if timeout(self.etcd.leader_loss_timeout, readiness.wait_for(|now| now.is_ready))
                .await
                .is_err()
            {
                return;
            }
        }
    }

    pub(crate) fn header(&self, revision: i64) -> Option<wire::ResponseHeader> {
        let raft_term = self.etcd.node.term();
        Some(wire::ResponseHeader { revision, raft_term, ..self.etcd.header() })
    }

    /// Builds a response header with the current revision, for calls that do not access keys.
    pub(crate) fn header_now(&self) -> Option<wire::ResponseHeader> {
        self.header(self.etcd.node.query(|state, _| state.keys().revision()))
    }

    /// Waits until this server can serve key-value requests. During the restore grace period, the
    /// server behaves as if it had no quorum.
    pub(crate) async fn ready(&self) -> Result<(), Status> {
        let node = &self.etcd.node;
        if let Some(why) = node.silence() {
            return Err(errors::unavailable(&why));
        }
        let mut key_state = node.key_news();
        if key_state.borrow().is_open {
            return Ok(());
        }
        match timeout(RETRY_TIMEOUT, key_state.wait_for(|key_state| key_state.is_open)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(errors::no_leader()),
        }
    }

    /// Waits before retrying a request that failed because there was no leader. Like etcd, it gives
    /// up after a timeout.
    pub(crate) async fn try_again(&self, why: Unavailable, since: Instant) -> Result<(), Status> {
        // These errors guarantee that the request was not executed.
        let may_pass = matches!(why, Unavailable::NoQuorum { .. } | Unavailable::Overloaded { .. });
        if !may_pass || since.elapsed() > RETRY_TIMEOUT {
            return Err(errors::unavailable(&why));
        }
        let _ = timeout(RETRY_DELAY, self.etcd.node.readiness().changed()).await;
        Ok(())
    }

    pub(crate) async fn read_index(&self) -> Result<(), Status> {
        let since = Instant::now();
        while let Err(why) = self.etcd.node.read_index().await {
            self.try_again(why, since).await?;
        }
        Ok(())
    }

    /// Returns a local copy of the key space. The client must already be authorized.
    pub(crate) fn local_keys(&self) -> Keys {
        self.etcd.node.query(|state, _| state.keys().clone())
    }

    /// Returns a copy of the key space. If `is_local` is true, no linearizable read is performed,
    /// so the copy may be stale.
    pub(crate) async fn keys(&self, is_local: bool, need: Need<'_>) -> Result<Keys, Status> {
        self.ready().await?;
        #[cfg(feature = "mutations")]
        let is_local = is_local || mutated(Mutation::ReadKeysLocally);
        if !is_local {
            self.read_index().await?;
        }
        self.etcd.node.query(|state, _| {
            need.authorize(self, state)?;
            Ok(state.keys().clone())
        })
    }

    /// Runs a query on the state machine after a linearizable read.
    pub(crate) async fn query<T>(
        &self,
        need: Need<'_>,
        query: impl FnOnce(&StateMachine) -> T,
    ) -> Result<T, Status> {
        self.ready().await?;
        self.read_index().await?;
        self.etcd.node.query(|state, _| {
            need.authorize(self, state)?;
            Ok(query(state))
        })
    }

    /// Like [`Self::query`], but authorizes and runs the query on a blocking thread.
    pub(crate) async fn query_long<T: Send + 'static>(
        &self,
        need: Need<'static>,
        size: Size,
        query: impl FnOnce(&Self, &StateMachine) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.ready().await?;
        self.read_index().await?;
        let call = self.clone();
        let read = move || {
            let state = call.etcd.node.query(|state, _| state.clone());
            need.authorize(&call, &state).map(|()| query(&call, &state))
        };
        self.read_in_turn(size, read).await?
    }
}

pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}
