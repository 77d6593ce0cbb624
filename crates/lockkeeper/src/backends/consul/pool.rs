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
use tokio::time::{Instant, sleep};

use crate::backends::failover::{Lane, Target};

/// How long idle connections other than the most recent one stay open.
const SPARE_IDLE_MAX: Duration = Duration::from_millis(250);

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// The connections of one client.
#[derive(Default)]
pub(super) struct Pool {
    state: Mutex<State>,
    /// Notified when a connection becomes idle.
    returned: Notify,
}

#[derive(Default)]
struct State {
    /// Each connection with the index of its agent, least recently used first.
    idle: Vec<(usize, Sender)>,
    /// The agent and lane of each request in flight.
    in_flight: Vec<(usize, Lane)>,
    /// The durations of the latest requests.
    durations: [Duration; 3],
    /// Whether the latest renewal found no connection and has not completed.
    is_renewal_waiting: bool,
    is_trim_scheduled: bool,
}

impl State {
    /// Finds an idle connection. While a renewal needs one, the last connection is reserved for it,
    /// because the agent may refuse new connections.
    fn find(&mut self, Target { server, lane, .. }: Target) -> Option<usize> {
        self.idle.retain(|(_, sender)| !sender.is_closed());
        if lane == Lane::Requests && self.is_renewal_waiting && self.idle.len() == 1 {
            return None;
        }
        self.idle.iter().rposition(|(of, _)| *of == server)
    }
}

impl Pool {
    /// Runs a request, and records it. The future must not be cancelled.
    pub(super) async fn track<T>(&self, target: Target, request: impl Future<Output = T>) -> T {
        let (entry, started) = ((target.server, target.lane), Instant::now());
        self.state.lock().in_flight.push(entry);
        let result = request.await;
        let mut state = self.state.lock();
        if let Some(at) = state.in_flight.iter().position(|other| *other == entry) {
            state.in_flight.swap_remove(at);
        }
        state.durations.rotate_right(1);
        state.durations[0] = started.elapsed();
        result
    }

    pub(super) fn in_flight(&self, server: usize, lane: Lane) -> usize {
        self.state.lock().in_flight.iter().filter(|entry| **entry == (server, lane)).count()
    }

    /// Returns the shortest duration of the latest requests, which one slow response cannot raise.
    pub(super) fn sustained_latency(&self) -> Duration {
        self.state.lock().durations.into_iter().min().unwrap_or_default()
    }

    /// Takes an idle connection. If a renewal finds none, it reserves the next one.
    pub(super) fn take(&self, target: Target) -> Option<Sender> {
        let mut state = self.state.lock();
        let at = state.find(target);
        state.is_renewal_waiting |= target.lane == Lane::Renewals && at.is_none();
        Some(state.idle.remove(at?).1)
    }

    /// Waits for an idle connection, and takes it.
    pub(super) async fn take_next(&self, target: Target) -> Sender {
        loop {
            self.wait_for_idle(target).await;
            if let Some(sender) = self.take(target) {
                return sender;
            }
        }
    }

    /// Waits until [`Self::take`] would succeed.
    pub(super) async fn wait_for_idle(&self, target: Target) {
        loop {
            let returned = self.returned.notified();
            if self.state.lock().find(target).is_some() {
                return;
            }
            returned.await;
        }
    }

    /// Returns a connection that has received a response.
    pub(super) fn put(self: &Arc<Self>, Target { server, lane, .. }: Target, sender: Sender) {
        let mut state = self.state.lock();
        state.is_renewal_waiting &= lane != Lane::Renewals;
        state.idle.push((server, sender));
        self.returned.notify_waiters();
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
