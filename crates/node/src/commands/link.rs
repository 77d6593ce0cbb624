//! Routes requests to the leader, either locally or over the follower's forwarding connection.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::BoxFuture;
use crate::commands::Proposer;
use crate::raft::pair::Witness;
use crate::raft::peer::frame;
use crate::raft::peer::message::{LeaderRequest, LeaderResponse, ToLeader};

/// The request ID of a ping, which only tests the connection. Other request IDs start at 1.
pub(crate) const PING: u64 = 0;

/// How this node reaches the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// No leader is known, or it can't be reached.
    Unknown,
    /// This node is the leader of this term.
    Local(u64),
    /// This node has a forwarding connection to the leader of this term.
    Remote(u64),
}

/// Handles a leader request locally. Returns `None` once the node has been dropped.
pub(crate) type LocalLeader =
    Box<dyn Fn(LeaderRequest) -> Option<BoxFuture<'static, LeaderResponse>> + Send + Sync>;

/// The follower's end of the connection to the leader.
#[derive(Default)]
pub(crate) struct Link {
    state: Mutex<LinkState>,
    /// Notified when there is output to write.
    pub(crate) filled: Notify,
    /// Whether a connection has timed out, and the leader has not responded on a later one. If
    /// large packets are dropped, each new connection stalls on the same batch.
    pub(crate) has_timed_out: AtomicBool,
}

#[derive(Default)]
struct LinkState {
    is_up: bool,
    output: Vec<u8>,
    /// The response channels of pending requests, by request ID.
    requests: BTreeMap<u64, oneshot::Sender<LeaderResponse>>,
    last_request: u64,
}

impl Link {
    pub(crate) fn open(&self) {
        self.state.lock().is_up = true;
    }

    /// Marks the connection as down, which fails all pending requests.
    pub(crate) fn close(&self) {
        *self.state.lock() = LinkState::default();
    }

    /// Sends a message to the leader if the forwarding connection is up.
    pub(crate) fn send(&self, message: &ToLeader<'_>) {
        let mut state = self.state.lock();
        if state.is_up {
            frame::put_message(&mut state.output, message);
            self.filled.notify_one();
        }
    }

    /// Sends a request to the leader. Returns `None` if the connection is down or breaks.
    async fn request(&self, request: LeaderRequest) -> Option<LeaderResponse> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if !state.is_up {
                return None;
            }
            state.last_request += 1;
            let id = state.last_request;
            state.requests.insert(id, sender);
            frame::put_message(&mut state.output, &ToLeader::Ask { id, request });
            self.filled.notify_one();
        }
        receiver.await.ok()
    }

    pub(crate) fn complete(&self, id: u64, response: LeaderResponse) {
        if let Some(waiting) = self.state.lock().requests.remove(&id) {
            // The receiver may have been dropped.
            let _ = waiting.send(response);
        }
    }

    pub(crate) fn take_output(&self) -> Vec<u8> {
        std::mem::take(&mut self.state.lock().output)
    }
}

/// Describes this node if it follows a leader with which it could confirm a request.
pub(crate) fn witness(proposer: &Proposer) -> Option<Witness> {
    let is_follower = matches!(*proposer.route.borrow(), Route::Remote(_));
    is_follower.then(|| proposer.consensus.witness())?
}

/// Sends a request to the leader, which may be this node. Returns `None` if no leader is currently
/// reachable.
pub(crate) async fn request_leader(
    proposer: &Proposer,
    request: LeaderRequest,
) -> Option<LeaderResponse> {
    let route = *proposer.route.borrow();
    match route {
        Route::Unknown => None,
        Route::Local(_) => Some(proposer.local_leader.get()?(request)?.await),
        Route::Remote(_) => proposer.link.request(request).await,
    }
}
