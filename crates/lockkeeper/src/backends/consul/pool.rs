//! Connections to Consul agents.
//!
//! By default, an agent accepts 200 connections from one address, and all processes on a host share
//! them. An idle client therefore keeps exactly one connection, on which renewals have priority.
//! Blocking queries never use a pooled connection.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::backends::failover::{Lane, Target};

/// How long idle connections other than the last one stay open.
const SPARE_IDLE_MAX: Duration = Duration::from_millis(250);

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// The connections of one client.
#[derive(Default)]
pub(super) struct Pool {
    state: Mutex<State>,
    /// Notified when a request ends.
    finished: Notify,
}

#[derive(Default)]
struct State {
    /// Each connection with the index of its agent, in the order in which they are closed.
    idle: Vec<(usize, Sender)>,
    /// The target of each request in flight.
    in_flight: Vec<Target>,
    /// Whether the latest renewal found no connection and has not completed.
    is_renewal_waiting: bool,
    is_trim_scheduled: bool,
}

impl State {
    /// Takes an idle connection. While a renewal needs one, the last connection is reserved for it,
    /// because the agent may refuse new connections.
    fn take(&mut self, Target { server, lane, .. }: Target) -> Option<Sender> {
        self.idle.retain(|(_, sender)| !sender.is_closed());
        if lane == Lane::Requests && self.is_renewal_waiting && self.idle.len() == 1 {
            return None;
        }
        let at = self.idle.iter().rposition(|(of, _)| *of == server)?;
        Some(self.idle.remove(at).1)
    }
}

impl Pool {
    /// Runs a request, which returns its connection before it ends. It must not be cancelled.
    pub(super) async fn track<T>(&self, target: Target, request: impl Future<Output = T>) -> T {
        self.state.lock().in_flight.push(target);
        let result = request.await;
        let mut state = self.state.lock();
        if let Some(at) = state.in_flight.iter().position(|other| *other == target) {
            state.in_flight.swap_remove(at);
        }
        self.finished.notify_waiters();
        result
    }

    /// Takes an idle connection.
    pub(super) fn take(&self, target: Target) -> Option<Sender> {
        self.state.lock().take(target)
    }

    /// Waits for an idle connection, and takes it.
    pub(super) async fn take_next(&self, target: Target) -> Sender {
        loop {
            let finished = self.finished.notified();
            if let Some(sender) = self.take(target) {
                return sender;
            }
            finished.await;
        }
    }

    /// Takes an idle connection for a renewal. If there is none, reserves the next one, and waits
    /// for it while requests to `busy` are in flight.
    pub(super) async fn reserve(&self, target: Target, busy: Target) -> Option<Sender> {
        loop {
            let finished = self.finished.notified();
            {
                let mut state = self.state.lock();
                let sender = state.take(target);
                state.is_renewal_waiting |= sender.is_none();
                if sender.is_some() || !state.in_flight.contains(&busy) {
                    return sender;
                }
            }
            finished.await;
        }
    }

    /// Returns a connection that has received a response. A late response from another agent must
    /// not displace the connection to the `current` agent, which the next renewal needs.
    pub(super) fn put(self: &Arc<Self>, target: Target, sender: Sender, current: usize) {
        let mut state = self.state.lock();
        state.is_renewal_waiting &= target.lane != Lane::Renewals;
        let at = if target.server == current { state.idle.len() } else { 0 };
        state.idle.insert(at, (target.server, sender));
        if state.idle.len() > 1 && !std::mem::replace(&mut state.is_trim_scheduled, true) {
            let pool = Arc::clone(self);
            tokio::spawn(async move {
                sleep(SPARE_IDLE_MAX).await;
                let mut state = pool.state.lock();
                let spare = state.idle.len().saturating_sub(1);
                state.idle.drain(..spare);
                state.is_trim_scheduled = false;
            });
        }
    }
}
