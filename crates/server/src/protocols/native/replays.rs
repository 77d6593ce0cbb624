//! Replays completed one-time keys with a linearizable read, without a lock or a log entry.
//!
//! The local state only decides whether a read is worth trying, so a first run pays for none. If
//! the read does not confirm the replay, the request is proposed like any other.

use lockkeeper_core::{Begun, Mode, Right, StateMachine};
use lockkeeper_node::ROUNDS_MAX;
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

/// The replays of one connection. The requests that find no free reader share the next read.
#[derive(Default)]
pub(super) struct Replays {
    waiting: Vec<Replay>,
    readers: usize,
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
        check_job(&acquire)?;
        self.bound_session()?;
        let is_likely = self.node.query(|state, _| is_replay(state, &acquire))
            && self.replays.lock().waiting.len() < WAITING_MAX;
        let bytes = size_of::<Replay>() + acquire.lock.len() + acquire.purpose.len();
        let Some(memory) = is_likely.then(|| self.outbox.reserve(bytes)).flatten() else {
            return self.propose_acquire(id, floor, &acquire);
        };
        let mut replays = self.replays.lock();
        // A reader that has not started yet will take the requests that already wait.
        if replays.readers == 0 || (replays.waiting.is_empty() && replays.readers < ROUNDS_MAX) {
            let this = self.clone();
            let spawned = self.spawn_responder(id, async move {
                this.serve_replays().await;
                Ok(())
            });
            match spawned {
                Ok(()) => replays.readers += 1,
                Err(error) if replays.readers == 0 => return Err(error),
                Err(_) => {}
            }
        }
        replays.waiting.push(Replay { id, floor, acquire, _memory: memory });
        Ok(())
    }

    /// Replays a completed key for a client that has no session, or tells it to acquire the lock.
    pub(super) fn replay_without_session(
        &self,
        id: u64,
        acquire: wire::Acquire,
    ) -> Result<(), ErrorBody> {
        check_job(&acquire)?;
        let this = self.clone();
        self.spawn_responder(id, async move {
            let is_likely = this.node.query(|state, _| this.may_replay(state, &acquire));
            let is_current = is_likely && this.node.read_index().await.is_ok();
            if is_current && !this.outbox.has_capacity(RESPONSE_BACKLOG_BYTES_MAX).await {
                return Ok(());
            }

            let record = is_current.then(|| this.replayed_record(&acquire)).flatten();
            this.outbox.respond(id, record.map_or(Body::Done(wire::Done {}), Body::Once));
            Ok(())
        })
    }

    fn may_replay(&self, state: &StateMachine, acquire: &wire::Acquire) -> bool {
        let need = Need::On(Right::Write, &acquire.lock);
        self.outbox.caller().check(state, need).is_ok() && is_replay(state, acquire)
    }

    fn replayed_record(&self, acquire: &wire::Acquire) -> Option<wire::Once> {
        self.node.query(|state, newest| {
            let (now, caller) = (self.queries.now(newest), self.outbox.caller());
            self.may_replay(state, acquire)
                .then(|| jobs::with_output(state, &acquire.lock, now, caller))?
        })
    }

    /// Serves the waiting replays until none is left.
    async fn serve_replays(&self) {
        loop {
            let batch = {
                let mut replays = self.replays.lock();
                replays.readers -= usize::from(replays.waiting.is_empty());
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
        let Some(record) = self.replayed_record(acquire) else {
            return self.propose_acquire(*id, *floor, acquire);
        };
        let may_be_large = are_few && self.outbox.has_shared_capacity();
        let fits = |body: &Body| may_be_large || body.encoded_len() <= RECORD_BYTES_MAX;
        let body = Some(Body::Once(record)).filter(fits);
        self.outbox
            .respond(*id, body.unwrap_or_else(|| Body::Begun(conversions::begun(&Begun::Done))));
        Ok(())
    }
}

/// Checks the job that an acquire request starts, if there is one.
pub(super) fn check_job(acquire: &wire::Acquire) -> Result<(), ErrorBody> {
    let Some(begin) = &acquire.begin else { return Ok(()) };
    let is_one_time = begin.every_ms == 0 && begin.schedule.is_none() && !begin.extra;
    if !is_one_time || messages::mode(acquire.mode.as_ref()) != Mode::Exclusive {
        return Err(error::bad_request("`begin` requires the exclusive mode and a one-time job"));
    }
    Ok(())
}

fn is_replay(state: &StateMachine, acquire: &wire::Acquire) -> bool {
    acquire
        .begin
        .as_ref()
        .is_some_and(|it| state.is_replay(&acquire.lock, &conversions::parameters(it)))
}
