//! The sliding window of requests that have no response yet.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

use bytes::BytesMut;
use lockkeeper_wire::native::{Request, request};

use super::combined::with_close;
use super::{PositionSender, ReplyTo};
use crate::clock::Boottime;
use crate::error::Error;
use crate::transport::socket::write_frame;

/// The pending requests, indexed by sequence number. A completed request leaves an empty slot until
/// all earlier requests have completed too.
pub(super) struct Window {
    /// The low watermark, which is the sequence number of the first slot. The first slot is never
    /// empty.
    floor: u64,
    slots: VecDeque<Option<Open>>,
}

impl Default for Window {
    fn default() -> Self {
        Self { floor: 1, slots: VecDeque::new() }
    }
}

impl Window {
    /// Appends a request and returns its sequence number.
    pub(super) fn push(
        &mut self,
        mut request: Box<Request>,
        reply: Option<ReplyTo>,
        position_updates: Option<PositionSender>,
        since: Boottime,
        closes: bool,
    ) -> u64 {
        let id = self.end();
        request.id = id;
        self.slots.push_back(Some(Open {
            request,
            reply,
            position_updates,
            since,
            unavailable: None,
            copies: 0,
            is_abandoned: false,
            is_revoked: false,
            closes,
        }));
        id
    }

    /// Returns the sequence number of the oldest request that has no response.
    pub(super) const fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns the sequence number that the next request will receive.
    pub(super) fn end(&self) -> u64 {
        self.floor + self.slots.len() as u64
    }

    /// Returns the number of slots, including those of completed requests.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Open> {
        self.slots.iter().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Open> {
        self.slots.iter_mut().flatten()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Open> {
        self.slots.drain(..).flatten()
    }

    fn slot(&mut self, number: u64) -> Option<&mut Option<Open>> {
        let index = usize::try_from(number.checked_sub(self.floor)?).ok()?;
        self.slots.get_mut(index)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Open> {
        self.slot(number)?.as_mut()
    }

    /// Removes a completed request and advances the low watermark.
    pub(super) fn take(&mut self, number: u64) -> Option<Open> {
        let open = self.slot(number)?.take();
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.floor += 1;
        }
        open
    }

    /// Encodes a request with the current low watermark, if the request is still pending.
    pub(super) fn write(&mut self, number: u64, out: &mut BytesMut) {
        let floor = self.floor;
        if let Some(open) = self.get_mut(number) {
            open.request.floor = floor;
            open.copies = open.copies.saturating_add(1);
            match open.request.body.as_ref().filter(|_| open.closes).and_then(with_close) {
                Some(body) => write_frame(&Request { id: number, floor, body: Some(body) }, out),
                None => write_frame(&open.request, out),
            }
        }
    }
}

/// A request that has no response yet.
pub(super) struct Open {
    /// The request, boxed because it is large and is moved several times.
    pub(super) request: Box<Request>,
    pub(super) reply: Option<ReplyTo>,
    pub(super) position_updates: Option<PositionSender>,
    /// When the request was submitted. Its timeout starts at this time.
    pub(super) since: Boottime,
    /// The most recent temporary error that a server returned for this request.
    pub(super) unavailable: Option<Box<Error>>,
    /// How many times the request has been sent.
    pub(super) copies: u8,
    /// Whether the caller has abandoned the request. If so, a cancellation is sent after the
    /// request.
    pub(super) is_abandoned: bool,
    /// Whether an operator has revoked the lock that an earlier copy of the request acquired.
    pub(super) is_revoked: bool,
    /// Whether the request also ends the session.
    pub(super) closes: bool,
}

impl Open {
    /// Whether this is an acquire request that also starts a run-once job.
    pub(super) fn begins_job(&self) -> bool {
        matches!(&self.request.body, Some(request::Body::Acquire(it)) if it.begin.is_some())
    }

    /// Consumes the request body and returns its lock name. The request cannot be sent afterwards.
    pub(super) fn take_lock(&mut self) -> String {
        match self.request.body.take() {
            Some(request::Body::Acquire(acquire)) => acquire.lock,
            Some(request::Body::Reenter(reenter)) => reenter.lock,
            _ => String::new(),
        }
    }
}

pub(super) type NumberMap<T> = HashMap<u64, T, BuildHasherDefault<NumberHasher>>;

/// A fast hasher for request sequence numbers. The client generates these numbers itself, so hash
/// flooding is not a concern.
#[derive(Default)]
pub(super) struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(self.0 ^ u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        // An odd multiplier (2⁶⁴ divided by the golden ratio) keeps the low bits distinct and mixes
        // the high bits. The table selects a bucket by the low bits and compares entries by the
        // high bits.
        self.0 = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
