//! The state of one lock: its current holders and its queue of waiters.
//!
//! A [`Lock`] is a plain data structure that reads no clock and notifies no client. The caller
//! passes in fencing tokens and timestamps, and the lock returns the waiter to serve next.
//!
//! # Guarantees
//!
//! - **Mutual exclusion.** An exclusive hold is the only hold, and shared holds coexist only with
//!   other shared holds. A semaphore grants no more than its total number of permits. Requests
//!   may disagree on the total, as during a rolling deployment, and a [`TotalRule`] decides which
//!   one applies. Existing holders always keep their permits.
//! - **FIFO order.** All modes share one queue, and [`Lock::admit_head`] considers only its head. A
//!   waiting writer blocks later readers, and a request for many permits blocks later requests for
//!   fewer.
//!
//! A lock never grants itself to a waiter, because only the state machine knows the next fencing
//! token and whether grants are suspended. After removing a hold or a waiter, the caller must call
//! [`Lock::admit_head`] until it returns `None`.
//!
//! # Memory layout
//!
//! There may be millions of locks, most with one hold and no queue, so that case uses a single
//! small allocation. Waiters are indexed by ticket, so removing one from a queue of
//! [`WAITERS_PER_LOCK_MAX`](crate::WAITERS_PER_LOCK_MAX) entries needs no scan.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter;

#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{HOLDS_PER_LOCK_MAX, Mode, Number, Revision, SessionId, Stamp, Token};

/// Which total applies if the requests for a semaphore disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TotalRule {
    /// The smallest total among the holders and the request that is to be granted.
    Smallest,
    /// The total of the latest request, below feature level 5. That is the given request, which has
    /// not been queued yet, or else the last waiter.
    Latest(Option<Mode>),
}

/// The state of one lock: its current holds and its waiters. The default value is a free lock with
/// an empty queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lock {
    /// The oldest hold, or `None` if the lock has no holds.
    first: Option<Hold>,
    /// The other holds and the queue. This is allocated only while the lock has a second hold or a
    /// waiter.
    overflow: Option<Box<Overflow>>,
}

impl Lock {
    /// Returns whether the lock is neither held nor waited for. The caller removes such unused
    /// locks.
    pub(crate) fn is_unused(&self) -> bool {
        self.first.is_none() && self.overflow.is_none()
    }

    /// Returns whether the lock has exactly one handle, and no waiter.
    pub(crate) fn has_one_user(&self) -> bool {
        let has_one_handle = |hold: &Hold| hold.handles().nth(1).is_none();
        self.overflow.is_none() && self.first.as_ref().is_some_and(has_one_handle)
    }

    /// Returns the mode in which the lock is being used, which determines whether other modes
    /// conflict. This is the mode of the oldest hold or, if the lock is not held, of the first
    /// waiter. Returns `None` if the lock is unused.
    pub(crate) fn current_mode(&self) -> Option<Mode> {
        let first = self.first.as_ref().map(|hold| hold.mode);
        first.or_else(|| self.head().map(|(_, waiter)| waiter.mode))
    }

    /// Returns whether a request may be granted under `rule`, ignoring the queue.
    pub(crate) fn admits_under(&self, mode: Mode, rule: TotalRule) -> bool {
        let wanted = self.permits_taken() + u64::from(mode.permits());
        let fits = |total: u32| wanted <= u64::from(total);
        self.admits(mode) && (rule != TotalRule::Smallest || self.smallest_total().is_none_or(fits))
    }

    /// Returns the smallest total among the holds of a semaphore.
    fn smallest_total(&self) -> Option<u32> {
        let first = self.first.as_ref()?.mode.total()?;
        let later = self.overflow.as_ref().and_then(|overflow| overflow.totals.first_key_value());
        Some(later.map_or(first, |(total, _)| first.min(*total)))
    }

    /// Returns whether `mode` is compatible with the current holds under its own total, which every
    /// [`TotalRule`] requires.
    pub(crate) fn admits(&self, mode: Mode) -> bool {
        let Some(first) = &self.first else { return true };
        match (first.mode, mode) {
            (Mode::Shared, Mode::Shared) => true,
            (Mode::Permits { .. }, Mode::Permits { take, of }) => {
                self.permits_taken() + u64::from(take) <= u64::from(of)
            }
            (Mode::Exclusive | Mode::Shared | Mode::Permits { .. }, _) => false,
        }
    }

    /// Adds a hold, whose fencing token must be higher than all earlier tokens.
    ///
    /// Panics unless [`Lock::admits`] accepts the hold's mode, since the hold would violate mutual
    /// exclusion.
    pub(crate) fn enter(&mut self, hold: Hold) {
        assert!(self.admits(hold.mode), "the new hold conflicts with an existing hold");
        if self.first.is_none() {
            self.first = Some(hold);
            return;
        }
        let overflow = self.overflow.get_or_insert_default();
        overflow.permits_taken += u64::from(hold.mode.permits());
        if let Some(total) = hold.mode.total() {
            *overflow.totals.entry(total).or_default() += 1;
        }
        overflow.holds.insert(hold.token, hold);
    }

    /// Removes and returns the hold with the given fencing token.
    pub(crate) fn leave(&mut self, token: Token) -> Option<Hold> {
        let left = if self.first.as_ref().is_some_and(|hold| hold.token == token) {
            let next = self.overflow.as_mut().and_then(|overflow| overflow.take_hold(None));
            std::mem::replace(&mut self.first, next)
        } else {
            self.overflow.as_mut().and_then(|overflow| overflow.take_hold(Some(token)))
        };
        self.drop_empty();
        left
    }

    /// Appends a waiter to the queue. Its ticket must be higher than all earlier tickets.
    pub(crate) fn queue(&mut self, ticket: Ticket, waiter: Waiter) {
        let overflow = self.overflow.get_or_insert_default();
        overflow.queue.insert(ticket, waiter);
        if overflow.queue.len() == EXACT_POSITIONS_MAX + 1 {
            overflow.first_inexact = Some(ticket);
        }
    }

    /// Removes a waiter from any position in the queue.
    pub(crate) fn unqueue(&mut self, ticket: Ticket) -> Option<Waiter> {
        let Overflow { queue, first_inexact, .. } = &mut **self.overflow.as_mut()?;
        let left = queue.remove(&ticket)?;
        if let Some(first) = first_inexact.filter(|first| ticket <= *first) {
            *first_inexact = queue.range(first..).map(|(it, _)| *it).find(|it| *it > first);
        }
        self.drop_empty();
        Some(left)
    }

    /// Removes and returns the first waiter if the lock can be granted to it now. The caller must
    /// then add a hold for that waiter with [`Lock::enter`].
    pub(crate) fn admit_head(&mut self, rule: TotalRule) -> Option<Waiter> {
        let (ticket, waiter) = self.head()?;
        #[cfg(feature = "mutations")]
        let (ticket, waiter) = match self.waiters().nth(1) {
            Some(second) if mutated(Mutation::SkipWaiter) => second,
            _ => (ticket, waiter),
        };
        let mode = self.grantable_mode(waiter, rule)?;
        self.unqueue(ticket).map(|waiter| Waiter { mode, ..waiter })
    }

    /// Returns the mode of the waiter's hold, if the lock can be granted to it now.
    fn grantable_mode(&self, waiter: &Waiter, rule: TotalRule) -> Option<Mode> {
        let mode = match rule {
            TotalRule::Smallest => waiter.mode,
            TotalRule::Latest(newest) => self.with_latest_total(waiter.mode, newest),
        };
        (self.hold_count() < HOLDS_PER_LOCK_MAX && self.admits_under(mode, rule)).then_some(mode)
    }

    /// Returns the mode of the last waiter in the queue.
    pub(crate) fn last_mode(&self) -> Option<Mode> {
        let last = self.overflow.as_ref().and_then(|overflow| overflow.queue.last_key_value());
        last.map(|(_, waiter)| waiter.mode)
    }

    /// Returns `mode` with its total number of permits replaced by the total from the latest
    /// request. A waiter that needs more permits than the new total can acquire the semaphore only
    /// when no permits are held.
    fn with_latest_total(&self, mode: Mode, newest: Option<Mode>) -> Mode {
        match (mode, newest.or_else(|| self.last_mode())) {
            (Mode::Permits { take, .. }, Some(Mode::Permits { of, .. })) => {
                Mode::Permits { take, of: of.max(take) }
            }
            _ => mode,
        }
    }

    /// Returns whether the lock can be granted to the first waiter now.
    pub(crate) fn admits_head(&self, rule: TotalRule) -> bool {
        self.head().is_some_and(|(_, waiter)| self.grantable_mode(waiter, rule).is_some())
    }

    /// Returns the queue position of `ticket`, starting at 1.
    ///
    /// The position is exact for the first [`EXACT_POSITIONS_MAX`] waiters. For later waiters, the
    /// queue length is returned as an upper bound, to avoid a long scan.
    pub(crate) fn position(&self, ticket: Ticket) -> u32 {
        let Some(overflow) = &self.overflow else { return 0 };
        let position = match overflow.first_inexact {
            Some(first) if ticket >= first => overflow.queue.len(),
            _ => overflow.queue.range(..ticket).count() + 1,
        };
        u32::try_from(position).expect("the queue length limit fits in u32")
    }

    pub(crate) fn hold(&self, token: Token) -> Option<&Hold> {
        let first = self.first.as_ref().filter(|hold| hold.token == token);
        first.or_else(|| self.overflow.as_ref()?.holds.get(&token))
    }

    pub(crate) fn hold_mut(&mut self, token: Token) -> Option<&mut Hold> {
        let first = self.first.as_mut().filter(|hold| hold.token == token);
        first.or_else(|| self.overflow.as_mut()?.holds.get_mut(&token))
    }

    pub(crate) fn waiter(&self, ticket: Ticket) -> Option<&Waiter> {
        self.overflow.as_ref()?.queue.get(&ticket)
    }

    /// Iterates over the holds in fencing token order, oldest first.
    pub(crate) fn holds(&self) -> impl DoubleEndedIterator<Item = &Hold> {
        let later = self.overflow.iter().flat_map(|overflow| overflow.holds.values());
        self.first.iter().chain(later)
    }

    /// Iterates over the waiters in queue order.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = (Ticket, &Waiter)> {
        let waiters = self.overflow.iter().flat_map(|overflow| overflow.queue.iter());
        waiters.map(|(&ticket, waiter)| (ticket, waiter))
    }

    pub(crate) fn hold_count(&self) -> usize {
        let later = self.overflow.as_ref().map_or(0, |overflow| overflow.holds.len());
        usize::from(self.first.is_some()) + later
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.overflow.as_ref().map_or(0, |overflow| overflow.queue.len())
    }

    /// Returns the number of permits in use, in constant time. Returns 0 for a read-write lock.
    pub(crate) fn permits_taken(&self) -> u64 {
        let first = self.first.as_ref().map_or(0, |hold| u64::from(hold.mode.permits()));
        first + self.overflow.as_ref().map_or(0, |overflow| overflow.permits_taken)
    }

    fn head(&self) -> Option<(Ticket, &Waiter)> {
        self.waiters().next()
    }

    fn drop_empty(&mut self) {
        if self
            .overflow
            .as_ref()
            .is_some_and(|overflow| overflow.holds.is_empty() && overflow.queue.is_empty())
        {
            self.overflow = None;
        }
    }
}

/// The part of a lock that is allocated on demand: its queue, and every hold except the oldest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Overflow {
    /// All holds except the oldest.
    holds: BTreeMap<Token, Hold>,
    /// The total number of permits used by `holds`.
    permits_taken: u64,
    /// How many of `holds` have each total number of permits.
    totals: BTreeMap<u32, usize>,
    /// The waiters, in ticket order.
    queue: BTreeMap<Ticket, Waiter>,
    /// The waiter that has [`EXACT_POSITIONS_MAX`] others ahead of it.
    first_inexact: Option<Ticket>,
}

impl Overflow {
    /// Removes the hold with `token`, or the oldest hold if `token` is `None`.
    fn take_hold(&mut self, token: Option<Token>) -> Option<Hold> {
        let hold = match token {
            Some(token) => self.holds.remove(&token),
            None => self.holds.pop_first().map(|(_, hold)| hold),
        }?;
        self.permits_taken -= u64::from(hold.mode.permits());
        if let Some(total) = hold.mode.total()
            && let Entry::Occupied(mut count) = self.totals.entry(total)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(hold)
    }
}

/// A session's hold on a lock. The hold ends when its last handle is released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) session: SessionId,
    pub(crate) token: Token,
    pub(crate) mode: Mode,
    pub(crate) since: Stamp,
    /// Whether an operator has revoked the hold.
    pub(crate) is_revoked: bool,
    /// The lowest request number among the hold's handles.
    number: Number,
    /// The hold's purpose and its additional handles. They are boxed because most holds have
    /// neither.
    extra: Option<Box<HoldExtra>>,
}

impl Hold {
    pub(crate) fn new(
        session: SessionId,
        number: Number,
        token: Token,
        mode: Mode,
        since: Stamp,
    ) -> Self {
        Self { session, token, mode, since, is_revoked: false, number, extra: None }
    }

    pub(crate) fn with_purpose(mut self, purpose: Box<str>) -> Self {
        if !purpose.is_empty() {
            self.extra.get_or_insert_default().purpose = purpose;
        }
        self
    }

    /// Returns the request number that identifies the hold. This is the lowest request number among
    /// the hold's handles.
    pub(crate) fn number(&self) -> Number {
        self.number
    }

    /// Returns the purpose of the hold, which may be empty.
    pub(crate) fn purpose(&self) -> &str {
        self.extra.as_ref().map_or("", |extra| &extra.purpose)
    }

    /// Iterates over the request numbers of the hold's handles in ascending order.
    pub(crate) fn handles(&self) -> impl Iterator<Item = Number> {
        let further = self.extra.iter().flat_map(|extra| extra.further_handles.iter().copied());
        iter::once(self.number).chain(further)
    }

    pub(crate) fn has_handle(&self, number: Number) -> bool {
        let further = self.extra.as_ref().map(|extra| &extra.further_handles);
        self.number == number || further.is_some_and(|list| list.binary_search(&number).is_ok())
    }

    /// Adds a handle for a re-entry request.
    pub(crate) fn add_handle(&mut self, number: Number) {
        // Request numbers usually increase, but concurrent requests can arrive in any order.
        let other = self.number.max(number);
        self.number = self.number.min(number);
        let further = &mut self.extra.get_or_insert_default().further_handles;
        let at = further.partition_point(|&handle| handle < other);
        further.insert(at, other);
    }

    /// Removes a handle and returns the number of remaining handles. If none remain, the caller
    /// ends the hold.
    pub(crate) fn drop_handle(&mut self, number: Number) -> usize {
        let Some(extra) = &mut self.extra else { return 0 };
        let further = &mut extra.further_handles;
        if further.is_empty() {
            return 0;
        }
        if number == self.number {
            self.number = further.remove(0);
        } else if let Ok(at) = further.binary_search(&number) {
            further.remove(at);
        }
        let remaining = 1 + further.len();
        if extra.further_handles.is_empty() && extra.purpose.is_empty() {
            self.extra = None;
        }
        remaining
    }
}

/// The rarely used fields of a [`Hold`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct HoldExtra {
    purpose: Box<str>,
    /// The request numbers of all handles except the lowest, in ascending order.
    further_handles: Vec<Number>,
}

/// An acquire request in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiter {
    pub(crate) session: SessionId,
    pub(crate) number: Number,
    pub(crate) mode: Mode,
    pub(crate) since: Stamp,
    /// The purpose given by the client, which may be empty.
    pub(crate) purpose: Box<str>,
}

/// The sort key of a waiter in its queue: the revision of its acquire request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(pub(crate) u64);

impl From<Revision> for Ticket {
    fn from(revision: Revision) -> Self {
        Self(revision.0)
    }
}

impl Mode {
    /// Returns whether two modes apply to the same kind of lock. The exclusive and shared modes
    /// apply to read-write locks, and the permit modes apply to semaphores.
    pub(crate) fn is_same_kind(self, other: Self) -> bool {
        matches!(self, Self::Permits { .. }) == matches!(other, Self::Permits { .. })
    }

    /// Returns `true` unless both modes are semaphore modes and their total numbers of permits
    /// differ.
    pub(crate) fn has_same_total(self, other: Self) -> bool {
        match (self, other) {
            (Self::Permits { of, .. }, Self::Permits { of: others, .. }) => of == others,
            _ => true,
        }
    }

    /// Returns the total number of permits of a semaphore mode.
    fn total(self) -> Option<u32> {
        match self {
            Self::Exclusive | Self::Shared => None,
            Self::Permits { of, .. } => Some(of),
        }
    }

    /// Returns the number of permits that a hold in this mode uses, or 0 for read-write lock modes.
    pub(crate) fn permits(self) -> u32 {
        match self {
            Self::Exclusive | Self::Shared => 0,
            Self::Permits { take, .. } => take,
        }
    }
}

/// The number of waiters at the front of a queue for which exact positions are computed. Counting
/// this many waiters takes a few microseconds.
const EXACT_POSITIONS_MAX: usize = 1_000;
