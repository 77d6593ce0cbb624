//! Commands that acquire, release, cancel and revoke locks, and the granting of locks to waiters.

use super::pending_grants::GRANTS_MAX;
use super::{Hold, Lock, Ticket, TotalRule, Waiter};
use crate::model::{ApplyContext, Outcome};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::sessions::{Handle, QueueEntry};
use crate::{
    Event, FeatureLevel, HOLDS_PER_LOCK_MAX, Limit, LockName, LossReason, Mode, Number,
    PERMITS_MAX, PURPOSE_BYTES_MAX, Refusal, Reply, SessionId, StateMachine, Token,
    WAITERS_PER_LOCK_MAX, check_lock_name,
};

/// The arguments of an acquire request, with its session and request number.
pub(crate) struct Acquire<'a> {
    pub(crate) session: SessionId,
    pub(crate) number: Number,
    pub(crate) lock: &'a str,
    pub(crate) mode: Mode,
    pub(crate) wait: bool,
    pub(crate) purpose: &'a str,
}

impl StateMachine {
    /// Returns the rule for the totals of semaphores at the cluster's feature level.
    pub(crate) fn total_rule(&self) -> TotalRule {
        match self.feature_level >= FeatureLevel::SMALLEST_TOTAL {
            true => TotalRule::Smallest,
            false => TotalRule::Latest(None),
        }
    }

    pub(crate) fn acquire(
        &mut self,
        args: &Acquire<'_>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        check_lock_name(args.lock)?;
        check_mode(args.mode)?;
        if args.purpose.len() > PURPOSE_BYTES_MAX {
            return Err(Refusal::limit(Limit::PurposeBytes));
        }
        self.sessions.get(&args.session).ok_or(Refusal::UnknownSession)?.admit_item()?;

        let Some((name, lock)) = self.locks.get_key_value(args.lock) else {
            let name = LockName::from(args.lock);
            return match (self.is_silent(), args.wait) {
                (false, _) => Ok(self.enter(args, name, context)),
                (true, true) => Ok(self.queue(args, name, context)),
                (true, false) => Err(Refusal::Busy),
            };
        };
        let current = lock.current_mode().expect("a stored lock has a hold or a waiter");
        // Earlier releases reject a different permit total, so replicas must do the same until all
        // servers are upgraded.
        let may_differ = self.reads_new_entries() || current.has_same_total(args.mode);
        if !current.is_same_kind(args.mode) || !may_differ {
            return Err(Refusal::ModeConflict { current });
        }
        let rule = self.total_rule();
        let last = lock.last_mode().filter(|_| lock.waiter_count() < WAITERS_PER_LOCK_MAX);
        if rule != TotalRule::Smallest
            && args.wait
            && last.is_some_and(|last| !last.has_same_total(args.mode))
        {
            let name = name.clone();
            return Ok(self.resize(args, name, context));
        }
        // A new request queues even if the lock would admit it: requests are served in order.
        if lock.waiter_count() == 0 && lock.admits_under(args.mode, rule) && !self.is_silent() {
            if lock.hold_count() >= HOLDS_PER_LOCK_MAX {
                return Err(Refusal::limit(Limit::HoldsPerLock));
            }
            let name = name.clone();
            return Ok(self.enter(args, name, context));
        }
        if !args.wait {
            return Err(Refusal::Busy);
        }
        if lock.waiter_count() >= WAITERS_PER_LOCK_MAX {
            return Err(Refusal::limit(Limit::WaitersPerLock));
        }
        let name = name.clone();
        Ok(self.queue(args, name, context))
    }

    /// Handles an acquire request that changes a semaphore's total number of permits under
    /// [`TotalRule::Latest`]. Earlier waiters are served first, using the new total.
    fn resize(
        &mut self,
        args: &Acquire<'_>,
        name: LockName,
        context: &mut ApplyContext<'_>,
    ) -> Reply {
        self.grant_waiters_with(&name, TotalRule::Latest(Some(args.mode)), context);
        let fits = |lock: &Lock| {
            lock.waiter_count() == 0
                && lock.hold_count() < HOLDS_PER_LOCK_MAX
                && lock.admits(args.mode)
        };
        if !self.is_silent() && self.locks.get(&*name).is_none_or(fits) {
            self.enter(args, name, context)
        } else {
            self.queue(args, name, context)
        }
    }

    /// Grants an acquire request immediately.
    fn enter(
        &mut self,
        args: &Acquire<'_>,
        name: LockName,
        context: &mut ApplyContext<'_>,
    ) -> Reply {
        let token = context.next_token(&mut self.revision);
        #[cfg(feature = "mutations")]
        let token = match self.locks.get(&*name) {
            None if mutated(Mutation::ReuseTokens) => Token(1),
            _ => token,
        };
        let hold = Hold::new(args.session, args.number, token, args.mode, context.at);
        self.locks.update(&name, |lock| lock.enter(hold.with_purpose(args.purpose.into())));
        self.hold_count += 1;
        let handle = Handle { lock: name.clone(), token };
        self.client(args.session).handles.insert(args.number, handle);
        context.events.push(Event::Granted {
            lock: name,
            session: args.session,
            number: args.number,
            token,
            mode: args.mode,
            waited_ms: None,
        });
        Reply::Granted { token }
    }

    /// Appends an acquire request to the lock's queue.
    fn queue(
        &mut self,
        args: &Acquire<'_>,
        name: LockName,
        context: &mut ApplyContext<'_>,
    ) -> Reply {
        let ticket = Ticket::from(self.revision);
        let Acquire { session, number, mode, purpose, .. } = *args;
        let waiter = Waiter { session, number, mode, since: context.at, purpose: purpose.into() };
        let position = self.locks.update(&name, |lock| {
            lock.queue(ticket, waiter);
            u32::try_from(lock.waiter_count()).expect("the queue length limit fits in u32")
        });
        self.waiter_count += 1;
        self.client(args.session)
            .waits
            .insert(args.number, QueueEntry { lock: name.clone(), ticket });
        context.events.push(Event::Queued {
            lock: name,
            session: args.session,
            number: args.number,
            place: position,
        });
        Reply::Queued { place: position }
    }

    /// Adds a handle to a hold that the session already has.
    pub(crate) fn reenter(
        &mut self,
        session: SessionId,
        number: Number,
        name: &str,
        token: Token,
    ) -> Outcome {
        self.client(session).admit_item()?;
        let held = self.locks.get_key_value(name);
        let (name, lock) = held.ok_or(Refusal::StaleToken { current: None })?;
        let hold = lock.hold(token).ok_or_else(|| stale_token(lock))?;
        if hold.session != session {
            return Err(Refusal::NotHeld);
        }
        let name = name.clone();
        self.hold_mut(&name, token).add_handle(number);
        self.client(session).handles.insert(number, Handle { lock: name, token });
        Ok(Reply::Granted { token })
    }

    /// Releases one handle on a hold. The hold ends when its last handle is released.
    pub(crate) fn release(
        &mut self,
        session: SessionId,
        acquire: Number,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.client(session);
        let handle = client.handles.remove(&acquire).ok_or(Refusal::NotHeld)?;
        client.replies.settle(acquire, Refusal::NotHeld);
        let Handle { lock: name, token } = handle;

        let released =
            |lock, held_ms| Event::Released { lock, session, number: acquire, token, held_ms };
        // An uncontended lock ends with its only handle, which takes one lookup.
        if let Some(lock) = self.locks.remove_if(&name, Lock::has_one_user) {
            let hold = lock.hold(token).expect("a handle's hold exists");
            self.account_for_end(&name, hold);
            context.push(released(name, context.ms_since(hold.since)));
            return Ok(Reply::Released { token, remaining: 0 });
        }
        let remaining = self.hold_mut(&name, token).drop_handle(acquire);
        if remaining == 0 {
            let hold = self.take_hold(&name, token);
            context.push(released(name.clone(), context.ms_since(hold.since)));
            self.grant_waiters(&name, context);
        }
        let remaining =
            u32::try_from(remaining).expect("the limit on handles per session fits in u32");
        Ok(Reply::Released { token, remaining })
    }

    /// Cancels an acquire request, whether it is granted, queued, finished or not yet received.
    pub(crate) fn cancel(
        &mut self,
        session: SessionId,
        acquire: Number,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.client(session);
        if client.handles.contains_key(&acquire) {
            let released = self.release(session, acquire, context)?;
            self.client(session).replies.settle(acquire, Refusal::AlreadyCancelled);
            return Ok(released);
        }
        if let Some(queued) = client.waits.remove(&acquire) {
            client.replies.settle(acquire, Refusal::AlreadyCancelled);
            let waiter = self.leave_queue(&queued);
            context.events.push(Event::Cancelled {
                lock: queued.lock.clone(),
                session,
                number: acquire,
                waited_ms: context.ms_since(waiter.since),
                ended: None,
            });
            #[cfg(feature = "mutations")]
            if mutated(Mutation::LoseWakeUp) {
                return Ok(Reply::Done);
            }
            self.grant_waiters(&queued.lock, context);
            return Ok(Reply::Done);
        }
        // The request has finished or has not arrived. In the latter case, reject it on arrival.
        match client.replies.admit(acquire) {
            Ok(()) if client.replies.get(acquire).is_none() => {
                client.replies.settle(acquire, Refusal::AlreadyCancelled);
            }
            Ok(()) | Err(Refusal::TooOld) => {}
            Err(refusal) => return Err(refusal),
        }
        Ok(Reply::Done)
    }

    pub(crate) fn revoke_hold(
        &mut self,
        name: &str,
        token: Token,
        now: bool,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let held = self.locks.get_key_value(name);
        let (name, lock) = held.ok_or(Refusal::StaleToken { current: None })?;
        let name = name.clone();
        let hold = lock.hold(token).ok_or_else(|| stale_token(lock))?;
        let (session, number) = (hold.session, hold.number());
        if now {
            let handles: Vec<Number> = hold.handles().collect();
            let client = self.client(session);
            for handle in handles {
                client.handles.remove(&handle);
                client.replies.settle(handle, Refusal::NotHeld);
            }
            let handle = Handle { lock: name, token };
            self.lose_hold(session, number, &handle, LossReason::Forced, context);
            self.grant_waiters(&handle.lock, context);
        } else if !hold.is_revoked {
            self.hold_mut(&name, token).is_revoked = true;
            self.client(session).revoked_hold_count += 1;
            context.events.push(Event::Revoked { lock: name, session, number, token });
        }
        Ok(Reply::Done)
    }

    /// Grants the lock to as many waiters as can hold it now, and removes the lock if it is unused.
    /// Any grants that exceed [`GRANTS_MAX`] are deferred to a later command.
    ///
    /// Every log entry that removes a hold or a waiter must also call this function.
    pub(crate) fn grant_waiters(&mut self, name: &str, context: &mut ApplyContext<'_>) {
        self.grant_waiters_with(name, self.total_rule(), context);
    }

    /// Like [`Self::grant_waiters`], with the given rule for a semaphore's total.
    fn grant_waiters_with(&mut self, name: &str, rule: TotalRule, context: &mut ApplyContext<'_>) {
        let reads_new_entries = self.reads_new_entries();
        let Some(lock) = self.locks.get_mut(name) else { return };
        while self.restore_grace.is_none() {
            if reads_new_entries && context.granted >= GRANTS_MAX && lock.admits_head(rule) {
                self.pending_grants.insert(name.into());
                return;
            }
            let Some(waiter) = lock.admit_head(rule) else { break };
            context.granted += 1;
            let token = context.next_token(&mut self.revision);
            let Waiter { session, number, mode, since, purpose } = waiter;
            let hold = Hold::new(session, number, token, mode, context.at).with_purpose(purpose);
            lock.enter(hold);
            self.waiter_count -= 1;
            self.hold_count += 1;

            let client = self.sessions.get_mut(&session);
            let client = client.expect("a waiter's session exists");
            let queued = client.waits.remove(&number).expect("a session tracks its waiters");
            client.handles.insert(number, Handle { lock: queued.lock.clone(), token });
            context.events.push(Event::Granted {
                lock: queued.lock,
                session,
                number,
                token,
                mode,
                waited_ms: Some(context.ms_since(since)),
            });
        }
        if lock.is_unused() {
            self.locks.remove(name);
        }
    }

    /// Removes a hold and emits [`Event::Lost`]. The caller must have removed the session's
    /// handles.
    pub(crate) fn lose_hold(
        &mut self,
        session: SessionId,
        number: Number,
        handle: &Handle,
        reason: LossReason,
        context: &mut ApplyContext<'_>,
    ) {
        let hold = self.take_hold(&handle.lock, handle.token);
        context.events.push(Event::Lost {
            lock: handle.lock.clone(),
            session,
            number,
            token: handle.token,
            held_ms: context.ms_since(hold.since),
            reason,
        });
    }

    /// Removes a hold from its lock. The caller must then call [`Self::grant_waiters`].
    fn take_hold(&mut self, name: &str, token: Token) -> Hold {
        let lock = self.locks.get_mut(name).expect("a handle's lock exists");
        let hold = lock.leave(token).expect("a handle's hold exists");
        self.account_for_end(name, &hold);
        hold
    }

    /// Updates everything that refers to a hold that has left its lock.
    fn account_for_end(&mut self, name: &str, hold: &Hold) {
        let token = hold.token;
        self.hold_count -= 1;
        self.once.end_hold(name, token, Some((hold.session, hold.number())));
        if !hold.purpose().is_empty() {
            self.departed.holds.insert(token, hold.purpose().into());
        }
        if hold.is_revoked
            && let Some(client) = self.sessions.get_mut(&hold.session)
        {
            client.revoked_hold_count -= 1;
        }
    }

    /// Removes a waiter from its queue. The caller must then call [`Self::grant_waiters`].
    pub(crate) fn leave_queue(&mut self, queued: &QueueEntry) -> Waiter {
        let lock = self.locks.get_mut(&*queued.lock).expect("a queued request's lock exists");
        let waiter = lock.unqueue(queued.ticket).expect("a queued request has a waiter");
        self.waiter_count -= 1;
        if !waiter.purpose.is_empty() {
            self.departed.waiters.insert((waiter.session, waiter.number), waiter.purpose.clone());
        }
        waiter
    }

    fn hold_mut(&mut self, name: &str, token: Token) -> &mut Hold {
        let lock = self.locks.get_mut(name).expect("a handle's lock exists");
        lock.hold_mut(token).expect("a handle's hold exists")
    }
}

fn check_mode(mode: Mode) -> Result<(), Refusal> {
    match mode {
        Mode::Permits { of, .. } if of > PERMITS_MAX => Err(Refusal::limit(Limit::Permits)),
        Mode::Permits { take, of } if take == 0 || take > of => Err(Refusal::BadPermits),
        Mode::Exclusive | Mode::Shared | Mode::Permits { .. } => Ok(()),
    }
}

fn stale_token(lock: &Lock) -> Refusal {
    Refusal::StaleToken { current: lock.holds().next_back().map(|hold| hold.token) }
}
