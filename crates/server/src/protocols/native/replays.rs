//! Replays completed one-time keys with a linearizable read, without a lock or a log entry.
//!
//! The local state only decides whether a read is worth trying, so a first run pays for none. If
//! the read does not confirm the replay, the request is proposed like any other.

use lockkeeper_core::{Begun, Mode, Right, StateMachine};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::{self as wire, response::Body};

use super::error::{self, ErrorBody};
use super::messages;
use super::requests::Requests;
use crate::auth::Need;
use crate::net::client_memory::QueryReservation;
use crate::net::limits::RESPONSE_BACKLOG_BYTES_MAX;
use crate::status::jobs;

/// The maximum number of a connection's replays that wait for the next read. Further requests go
/// through the log, as do those for which the server has no memory.
const WAITING_MAX: usize = 4_096;

/// The client must request a larger record separately. It limits its concurrent queries, so that
/// heartbeats do not wait behind their responses.
const RECORD_BYTES_MAX: usize = 2 << 10;

/// If no more replays than this share a read, their records may have any size.
const FEW_REPLAYS: usize = 4;

/// The replays of one connection. All requests that arrive during a read share the next one.
#[derive(Default)]
pub(super) struct Replays {
    waiting: Vec<Replay>,
    is_reading: bool,
}

struct Replay {
    id: u64,
    floor: u64,
    acquire: wire::Acquire,
    _memory: QueryReservation,
}

impl Requests {
    /// Handles an acquire request that also starts a job.
    pub(super) fn acquire_for_job(
        &self,
        id: u64,
        floor: u64,
        acquire: wire::Acquire,
    ) -> Result<(), ErrorBody> {
        let is_one_time =
            |it: &wire::BeginOnce| it.every_ms == 0 && it.schedule.is_none() && !it.extra;
        if messages::mode(acquire.mode.as_ref()) != Mode::Exclusive
            || !acquire.begin.as_ref().is_some_and(is_one_time)
        {
            return Err(error::bad_request(
                "`begin` requires the exclusive mode and a one-time job",
            ));
        }
        self.bound_session()?;
        let is_likely = self.node.query(|state, _| is_replay(state, &acquire))
            && self.replays.lock().waiting.len() < WAITING_MAX;
        let bytes = size_of::<Replay>() + acquire.lock.len() + acquire.purpose.len();
        let Some(memory) = is_likely.then(|| self.outbox.reserve(bytes)).flatten() else {
            return self.propose_acquire(id, floor, &acquire);
        };
        let mut replays = self.replays.lock();
        if !replays.is_reading {
            let this = self.clone();
            self.spawn_responder(id, async move {
                this.serve_replays().await;
                Ok(())
            })?;
            replays.is_reading = true;
        }
        replays.waiting.push(Replay { id, floor, acquire, _memory: memory });
        Ok(())
    }

    /// Serves the waiting replays until none is left.
    async fn serve_replays(&self) {
        loop {
            let batch = {
                let mut replays = self.replays.lock();
                replays.is_reading = !replays.waiting.is_empty();
                std::mem::take(&mut replays.waiting)
            };
            if batch.is_empty() {
                return;
            }
            let read = self.node.read_index().await;
            let are_few = batch.len() <= FEW_REPLAYS;
            for replay in batch {
                if !self.outbox.has_capacity(RESPONSE_BACKLOG_BYTES_MAX).await {
                    return;
                }
                let read = read.as_ref().map_err(error::unavailable);
                if let Err(error) = read.and_then(|_| self.replay(&replay, are_few)) {
                    self.outbox.respond(replay.id, *error);
                }
            }
        }
    }

    /// Responds to a request after a linearizable read, or proposes it.
    fn replay(&self, replay: &Replay, are_few: bool) -> Result<(), ErrorBody> {
        let Replay { id, floor, acquire, .. } = replay;
        let (caller, name) = (self.outbox.caller(), &acquire.lock);
        let record = self.node.query(|state, newest| {
            let is_allowed = caller.check(state, Need::On(Right::Write, name)).is_ok();
            let is_confirmed = is_allowed && is_replay(state, acquire);
            is_confirmed
                .then(|| jobs::with_output(state, name, self.queries.now(newest), caller))?
        });
        let Some(record) = record else { return self.propose_acquire(*id, *floor, acquire) };
        let may_be_large = are_few && self.outbox.has_shared_capacity();
        let fits = |body: &Body| may_be_large || body.encoded_len() <= RECORD_BYTES_MAX;
        let body = Some(Body::Once(record)).filter(fits);
        self.outbox
            .respond(*id, body.unwrap_or_else(|| Body::Begun(conversions::begun(&Begun::Done))));
        Ok(())
    }
}

fn is_replay(state: &StateMachine, acquire: &wire::Acquire) -> bool {
    acquire
        .begin
        .as_ref()
        .is_some_and(|it| state.is_replay(&acquire.lock, &conversions::parameters(it)))
}
