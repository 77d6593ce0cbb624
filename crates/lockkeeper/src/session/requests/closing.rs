//! The operations on a session's requests and locks that a shutdown needs.

use std::collections::BTreeSet;

use lockkeeper_wire::native::end_once::End;
use lockkeeper_wire::native::request::Body;
use lockkeeper_wire::native::{Cancel, EndOnce, Request};

use super::window::Open;
use super::{Delivery, Requests};
use crate::clock::Boottime;
use crate::error::{Error, LossReason};
use crate::session::lease::State;
use crate::session::shutdown::Worker;

impl Requests {
    /// Records what runs work under a lock, or `None` if its guard is a plain one.
    pub(crate) fn set_worker(&mut self, acquire: u64, worker: Option<Worker>) {
        if let Some(hold) = self.holds.get_mut(&acquire) {
            // A worker takes over the duty to undo an attempt that it does not run.
            (hold.worker, hold.is_unclaimed) = (worker, false);
        }
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = Worker> {
        self.holds.values().filter_map(|hold| hold.worker)
    }

    pub(crate) fn plain_guards(&self) -> usize {
        self.holds.values().filter(|hold| hold.worker.is_none()).count()
    }

    /// Cancels all pending and queued acquire requests. Their callers receive [`Error::Closed`].
    pub(crate) fn cancel_acquires(&mut self, now: Boottime, out: &mut Vec<Delivery>) {
        let is_acquire = |open: &&mut Open| matches!(open.request.body, Some(Body::Acquire(_)));
        let pending = self.window.iter_mut().filter(is_acquire);
        let pending = pending.map(|open| (open.request.id, open.reply.take()));
        let queued = self.waits.iter_mut().map(|(number, wait)| (*number, wait.reply.take()));
        for (acquire, reply) in pending.chain(queued).collect::<Vec<_>>() {
            out.extend(reply.map(|to| Delivery { to, response: Err(Error::Closed) }));
            self.abandon(acquire, None, now);
        }
    }

    /// Releases the locks that have no worker.
    pub(crate) fn release_unused(&mut self, now: Boottime) {
        let unused = self.holds.iter().filter(|(_, hold)| hold.worker.is_none());
        let unused: Vec<_> = unused.map(|(number, hold)| (*number, hold.lost)).collect();
        for (acquire, lost) in unused {
            match lost {
                Some(reason) => _ = self.forget(acquire, reason),
                None => self.release(acquire, None, now),
            }
        }
    }

    /// Reports all locks as lost to their guards, without releasing them on the servers.
    pub(crate) fn stop_work(&mut self, lease: State) {
        self.is_stopping = true;
        self.publish(lease);
    }

    /// Checks that the session holds a lock on the servers, even if its work was told to stop.
    pub(crate) fn check_owned(&self, acquire: u64, lease: State) -> Result<(), LossReason> {
        let is_kept = || self.holds.get(&acquire).is_some_and(|hold| hold.lost.is_none());
        let is_owned = || lease.is_held() && is_kept();
        match self.state_of(acquire, lease) {
            State::Lost(reason) if !is_owned() => Err(reason),
            State::Lost(_) | State::Held | State::Suspended { .. } => Ok(()),
        }
    }

    pub(crate) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether ending the session could interrupt an attempt that has an outcome or did no work.
    pub(crate) fn has_pending_outcomes(&self) -> bool {
        let affects_job = |open: &Open| match open.request.body {
            Some(Body::EndOnce(_) | Body::Cancel(Cancel { undo: true, .. })) => true,
            _ => open.begins_job(),
        };
        self.window.iter().any(affects_job) || self.holds.values().any(|hold| hold.is_unclaimed)
    }

    /// Returns the requests that undo the attempts that may have started but have done no work. The
    /// session must send no other request afterwards.
    pub(crate) fn late_undos(&self) -> Vec<Request> {
        let undone_by = |request: &Request| match request.body {
            Some(
                Body::Cancel(Cancel { acquire, undo: true })
                | Body::EndOnce(EndOnce { acquire, end: Some(End::Undone(_)), .. }),
            ) => Some(acquire),
            _ => None,
        };
        let unused = |open: &Open| match &open.request.body {
            Some(Body::BeginOnce(it) | Body::BeginRun(it) | Body::CatchUp(it)) => Some(it.acquire),
            _ if open.begins_job() && open.copies > 0 => Some(open.request.id),
            _ => undone_by(&open.request),
        };
        let backlog = self.backlog.iter().filter_map(|next| undone_by(&next.request));
        let acquires: BTreeSet<_> = self.window.iter().filter_map(unused).chain(backlog).collect();
        let cancel = |(id, acquire)| {
            let body = Some(Body::Cancel(Cancel { acquire, undo: true }));
            Request { id, floor: self.window.floor(), body }
        };
        (self.window.end()..).zip(acquires).map(cancel).collect()
    }

    /// Whether the session has no held locks, no queued requests and no requests in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let has_response = self.window.len() == 0 && self.backlog.is_empty();
        has_response && self.holds.is_empty() && self.waits.is_empty()
    }

    /// Returns the sequence number that a new request would receive.
    pub(crate) fn next_number(&self) -> u64 {
        self.window.end() + self.backlog.len() as u64
    }

    /// Whether a release or cancellation with a sequence number below `before` is still
    /// unconfirmed. Takes O(window size) time.
    pub(crate) fn has_pending_releases(&self, before: u64) -> bool {
        let is_backlogged = !self.backlog.is_empty() && self.window.end() < before;
        let mut earlier = self.window.iter().take_while(|open| open.request.id < before);
        let releases = |open: &Open| match &open.request.body {
            Some(Body::EndOnce(end)) => end.release,
            body => matches!(body, Some(Body::Release(_) | Body::Cancel(_))),
        };
        is_backlogged || earlier.any(releases)
    }
}
