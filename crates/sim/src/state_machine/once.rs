//! Generates commands for run-once jobs, and checks the replies against a reference model.
//!
//! The model checks when a client may start an attempt, and which interrupted attempts must be
//! reported to it. It is less strict than the model in `crates/core/tests/it/reference/once.rs`,
//! but also covers retried and delayed requests, batched entries and restores.

use std::collections::BTreeMap;

use lockkeeper_core::{
    Again, Begin, Begun, Command, End, FeatureLevel, Number, Output, Reply, Request, Schedule,
    Stamp, StateMachine, Token,
};

use crate::Rng;

/// Generates a `BeginOnce` or `EndOnce` request. `acquire` identifies the request with which the
/// client acquired the job's lock.
pub(super) fn request(
    ends: bool,
    acquire: Number,
    rng: &mut Rng,
    state: &StateMachine,
) -> Request<'static> {
    if ends {
        let output = Output { result: b"receipt", errors: b"" };
        let failed = End::Failed { code: 1, output };
        let end = *rng.pick(&[End::Done(output), End::Done(output), End::Undone, failed]);
        return Request::EndOnce { acquire, end };
    }
    let now = Stamp(state.stamp().0 + rng.below(120));
    let schedule = Schedule {
        asked: Stamp(now.0.saturating_sub(*rng.pick(&[0, 0, 300]))),
        now,
        every_ms: *rng.pick(&[0, 0, 0, 1_000, 2_000]),
    };
    let input = *rng.pick(&[&b""[..], b"", b"", b"10 EUR", b"99 EUR"]);
    let begin = Begin {
        input,
        schedule,
        keep_ms: *rng.pick(&[0, 0, DAY_MS / 2, 20 * DAY_MS]),
        again: *rng.pick(&[Again::Ask, Again::Ask, Again::Repeat, Again::Settled]),
    };
    Request::BeginOnce { acquire, begin }
}

/// Generates a command that deletes a job's record or marks a restored backup as complete.
pub(super) fn forget(name: &'static str, rng: &mut Rng, state: &StateMachine) -> Command<'static> {
    let newest = state.once(name).and_then(|view| view.attempts.last().copied());
    match newest {
        Some(if_token) if !rng.one_in(6) => Command::ForgetOnce { name, if_token },
        _ if rng.one_in(3) => Command::TrustOnce,
        _ => Command::ForgetOnce { name, if_token: Token(rng.below(20)) },
    }
}

pub(super) fn pass_time(rng: &mut Rng) -> Command<'static> {
    Command::PassTime { passed_ms: *rng.pick(&[1, 60_000, DAY_MS / 2, DAY_MS, 15 * DAY_MS]) }
}

/// A reference model of run-once jobs, built from the replies to clients.
#[derive(Default)]
pub(super) struct Model {
    keys: BTreeMap<String, Key>,
    /// The total time that `PassTime` commands have reported.
    counted_ms: u64,
}

#[derive(Clone, Default)]
struct Key {
    /// The attempts that have started and whose outcome is unknown, oldest first.
    open: Vec<Token>,
    /// Whether the latest attempt failed.
    is_failed: bool,
    /// When the latest run was requested, if known.
    requested_at: Option<Stamp>,
    keep_ms: u64,
    /// The value of `counted_ms` when the run completed.
    done_ms: Option<u64>,
    /// The retention period of the completed run. A later run may have another one.
    done_keep_ms: u64,
    /// The state to return to if the latest attempt is undone.
    before: Option<Box<Self>>,
}

impl Model {
    /// Checks a newly executed command and its reply, and updates the model. `state` is the state
    /// after the command.
    pub(super) fn check(
        &mut self,
        command: &Command<'_>,
        reply: &Reply,
        state: &StateMachine,
    ) -> Result<(), String> {
        match *command {
            Command::PassTime { passed_ms } => {
                self.counted_ms += passed_ms;
                self.expire(state)
            }
            Command::ForgetOnce { name, .. } if *reply == Reply::Done => {
                self.keys.remove(name);
                Ok(())
            }
            Command::Request { session, ref request, .. } => {
                let (Request::BeginOnce { acquire, .. } | Request::EndOnce { acquire, .. }) =
                    *request
                else {
                    return Ok(());
                };
                let held = state.lock_of(session, acquire).zip(state.token(session, acquire));
                match (held, request, reply) {
                    (_, _, Reply::Refused(_)) => Ok(()),
                    (None, ..) => {
                        Err("the request was accepted, but the session does not hold the lock"
                            .to_owned())
                    }
                    (Some((key, token)), Request::BeginOnce { begin, .. }, Reply::Begun(begun)) => {
                        let is_doubted = state.once_doubt().is_some();
                        self.begin(&key, token, begin, begun, is_doubted)
                    }
                    (Some((key, token)), Request::EndOnce { end, .. }, Reply::Done) => {
                        self.end(&key, token, end)
                    }
                    (Some(_), ..) => Err("the reply type does not match the request".to_owned()),
                }
            }
            _ => Ok(()),
        }
    }

    fn begin(
        &mut self,
        name: &str,
        token: Token,
        begin: &Begin<'_>,
        begun: &Begun,
        is_doubted: bool,
    ) -> Result<(), String> {
        let known = self.keys.get(name).cloned().unwrap_or_default();
        let newest = known.open.last().copied();
        match begun {
            Begun::Done if newest.is_none() && known.done_ms.is_some() => Ok(()),
            Begun::Done => {
                Err(format!("the job is incorrectly reported as done; latest attempt: {newest:?}"))
            }
            Begun::Interrupted { attempts, .. } => match attempts.last() {
                None if is_doubted => Ok(()),
                Some(last) if newest == Some(*last) => Ok(()),
                _ => Err(format!(
                    "the reported interruption does not match the latest attempt {newest:?}"
                )),
            },
            // A retry of the same attempt.
            Begun::Now { .. } if newest == Some(token) && !known.is_failed => Ok(()),
            Begun::Now { interrupted } => {
                let next = known.begin(token, begin, interrupted)?;
                self.keys.insert(name.to_owned(), next);
                Ok(())
            }
        }
    }

    fn end(&mut self, name: &str, token: Token, end: &End<'_>) -> Result<(), String> {
        let is_current = |key: &&mut Key| key.open.last() == Some(&token) && !key.is_failed;
        let key = self.keys.get_mut(name).filter(is_current);
        let key = key.ok_or("the attempt ended without having started")?;
        match end {
            End::Done(_) | End::Marked(_) => {
                let (done_ms, done_keep_ms) = (Some(self.counted_ms), key.keep_ms);
                *key = Key { open: Vec::new(), before: None, done_ms, done_keep_ms, ..key.clone() };
            }
            End::Undone => *key = key.before.take().map_or_else(Key::default, |before| *before),
            End::Failed { .. } => key.is_failed = true,
        }
        Ok(())
    }

    /// Checks that a record expires only if its run has completed and its retention period has
    /// ended.
    fn expire(&mut self, state: &StateMachine) -> Result<(), String> {
        let now_ms = self.counted_ms;
        let is_gone = |name: &String, _: &mut Key| state.once(name).is_none();
        for (name, key) in self.keys.extract_if(.., is_gone) {
            let keep_ms = match key.done_keep_ms {
                0 if state.feature_level() >= FeatureLevel::LASTING_RECORDS => u64::MAX,
                0 => 15 * DAY_MS,
                keep_ms => keep_ms,
            };
            let is_over = key.done_ms.is_none_or(|done_ms| now_ms - done_ms >= keep_ms);
            if !key.open.is_empty() || !is_over {
                return Err(format!("the record of {name:?} expired too early"));
            }
        }
        Ok(())
    }
}

impl Key {
    /// Returns the job's state after the server allowed a new attempt to start.
    fn begin(self, token: Token, begin: &Begin<'_>, interrupted: &[Token]) -> Result<Self, String> {
        let Schedule { asked: requested_at, now, every_ms } = begin.schedule;
        let requested_at = requested_at.min(now);
        let is_due =
            |last: Stamp| every_ms > 0 && requested_at.0 >= last.0 + every_ms - every_ms / 10;
        let is_known = self.done_ms.is_some() || !self.open.is_empty();
        let is_new = !is_known || self.requested_at.is_none_or(is_due);
        let newest = self.open.last();
        if newest.is_none() && !is_new {
            return Err("an attempt started, but the job is done and no new run is due".to_owned());
        }
        let is_reported = newest.is_none_or(|newest| interrupted.contains(newest));
        if !is_reported && begin.again != Again::Settled {
            return Err(format!("interrupted attempt {newest:?} was not reported"));
        }
        let before = if is_reported {
            Self { before: None, ..self.clone() }
        } else {
            // The server discards attempts that the client has declared settled.
            let open = interrupted.to_vec();
            Self { open, is_failed: false, requested_at: None, before: None, ..self.clone() }
        };
        Ok(Self {
            open: interrupted.iter().copied().chain([token]).collect(),
            is_failed: false,
            requested_at: if is_new && (self.requested_at.is_some() || !is_known) {
                Some(requested_at)
            } else {
                self.requested_at
            },
            keep_ms: if is_new || begin.keep_ms > 0 { begin.keep_ms } else { self.keep_ms },
            done_ms: self.done_ms,
            done_keep_ms: self.done_keep_ms,
            before: Some(Box::new(before)),
        })
    }
}

const DAY_MS: u64 = 86_400_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_run_keeps_its_retention_if_a_later_run_is_discarded() {
        let may_expire_after_two_days = |completed_keep_ms, discarded_keep_ms| {
            let mut model = Model::default();
            let done = End::Done(Output { result: b"", errors: b"" });
            // The third attempt discards the interrupted second one, and is then undone.
            for (number, keep_ms, again, end) in [
                (1, completed_keep_ms, Again::Ask, Some(done)),
                (2, discarded_keep_ms, Again::Ask, None),
                (3, discarded_keep_ms, Again::Settled, Some(End::Undone)),
            ] {
                let (token, now) = (Token(number), Stamp(number * 1_000));
                let schedule = Schedule { asked: now, now, every_ms: 1_000 };
                let begin = Begin { input: b"", schedule, keep_ms, again };
                let begun = Begun::Now { interrupted: Default::default() };
                model.begin("job", token, &begin, &begun, false).unwrap();
                if let Some(end) = end {
                    model.end("job", token, &end).unwrap();
                }
            }
            let two_days = Command::PassTime { passed_ms: 2 * DAY_MS };
            model.check(&two_days, &Reply::Done, &StateMachine::default()).is_ok()
        };
        assert!(may_expire_after_two_days(DAY_MS / 2, 0));
        assert!(!may_expire_after_two_days(0, DAY_MS / 2));
    }
}
