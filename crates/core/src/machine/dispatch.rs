//! Authorizes each command and dispatches it to the module that implements it.

use crate::access::Ids;
use crate::model::{ApplyContext, Outcome};
use crate::znodes::Caller;
use crate::{Command, Event, IdRef, Refusal, Reply, Revision, Stamp, StateMachine};

impl StateMachine {
    /// Applies one log command with the leader's timestamp `at`, and returns its reply.
    ///
    /// Events are appended to `events` in the order in which they occur. The cost is logarithmic in
    /// the size of the state, plus linear in the number of items that the command removes or
    /// grants.
    pub fn apply(&mut self, at: Stamp, command: &Command<'_>, events: &mut Vec<Event>) -> Reply {
        self.apply_with(at, command, events, true)
    }

    /// Like [`Self::apply`], for a command whose client is not connected to this replica. It has
    /// the same effects, but skips the reads that only the reply needs.
    pub fn apply_without_reply(
        &mut self,
        at: Stamp,
        command: &Command<'_>,
        events: &mut Vec<Event>,
    ) {
        self.apply_with(at, command, events, false);
    }

    fn apply_with(
        &mut self,
        at: Stamp,
        command: &Command<'_>,
        events: &mut Vec<Event>,
        wants_reply: bool,
    ) -> Reply {
        self.departed.clear();
        self.revision.0 += 1;
        self.timestamp = self.timestamp.max(at);
        let context = &mut ApplyContext::new(self.timestamp, at, events);
        context.wants_reply = wants_reply;
        let outcome = match command {
            Command::Checked { ids, .. } => match command.inner() {
                Some(inner) => self
                    .authorize(ids, &inner)
                    .and_then(|()| self.execute(&inner, Some(ids), context)),
                None => Err(Refusal::InvalidName),
            },
            _ => self.execute(command, None, context),
        };
        outcome.unwrap_or_else(Reply::Refused)
    }

    /// Executes a command. `ids` contains the client's identities if access rules apply to the
    /// command.
    fn execute(
        &mut self,
        command: &Command<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        // A table.
        match *command {
            Command::Request { session, number, floor, ref request } => {
                self.request(session, (number, floor), request, ids, context)
            }
            Command::OpenSession { session, ref secret, ttl_ms, ref owner } => {
                let ids = ids.map(Ids::new);
                self.open_session(session, secret, ttl_ms, owner, ids, context)
            }
            Command::OpenAndRequest { ref opening, number, ref request } => {
                self.open_and_request(opening, number, request, ids, context)
            }
            Command::AbandonOpening { session, ref secret, acquire } => {
                self.abandon_opening(session, secret, acquire, context)
            }
            Command::EndSession { session, reason } => self.end_session(session, reason, context),
            Command::ReleaseAndClose { session, acquire, ref end } => {
                self.release_and_close(session, acquire, end.as_ref(), context)
            }
            Command::RevokeSession { session } => self.revoke_session(session, context),
            Command::RevokeHold { lock, if_token, now } => {
                self.revoke_hold(lock, if_token, now, context)
            }
            Command::Revoke { revocation, .. } => self.execute(&revocation.into(), ids, context),
            Command::FoundCluster { cluster } => {
                self.cluster.get_or_insert(cluster);
                Ok(Reply::Done)
            }
            Command::EndSilence => {
                self.account_before_grace_ends(context.leader_time);
                self.end_restore_grace(context);
                Ok(Reply::Done)
            }
            Command::Tree { session, connection, ids: ref own, enforce_quota, ref ops } => {
                let caller = Caller::new(session, own, enforce_quota);
                self.change_tree(caller, connection, ops, ids, context)
            }
            Command::ResumeSession { session, ref secret, ttl_ms, connection } => {
                self.resume_session(session, secret, ttl_ms, connection, context)
            }
            Command::MoveSession { session, ref secret, from, to } => {
                self.move_session(session, secret, from, to, context)
            }
            Command::CollectNode { path } => {
                let collected = self.tree_writer(context).collect(path);
                collected.map_err(|error| Refusal::Tree { index: 0, error }).map(|()| Reply::Done)
            }
            Command::NoteSilence { passed_ms, left_ms } => {
                self.account_for_running_old_cluster(context.leader_time);
                self.record_grace_progress(passed_ms, left_ms, context.at);
                Ok(Reply::Done)
            }
            Command::Part(ref part) => self.apply_part(part, context),
            Command::RenewSilence { left_ms } => {
                self.renew_restore_grace(left_ms);
                self.account_for_running_old_cluster(context.leader_time);
                Ok(Reply::Done)
            }
            Command::GrantPending => {
                self.grant_pending(context);
                Ok(Reply::Done)
            }
            Command::PassTime { passed_ms } => {
                self.pass_time(passed_ms);
                Ok(Reply::Done)
            }
            Command::ForgetOnce { name, if_token } => self.forget_once(name, if_token),
            Command::ResolveOnce { name, if_token, resolution } => {
                self.resolve_once(name, if_token, resolution, ids, context)
            }
            Command::SetOnceLimit { bytes_max } => self.set_once_limit(bytes_max),
            Command::RewindTime => self.rewind_time(context.leader_time),
            Command::TrustOnce => {
                self.trust_once();
                Ok(Reply::Done)
            }
            Command::RaiseRevision { to } => {
                self.revision = self.revision.max(to.min(Revision::CLOCK_MAX));
                Ok(Reply::Done)
            }
            Command::RaiseFeatureLevel { to } => {
                let before = self.total_rule();
                self.raise_feature_level(to);
                self.defer_grants_blocked_by(before);
                Ok(Reply::Done)
            }
            Command::SetAccess { ref by, ref ops, if_version } => {
                self.authorize(by, command)?;
                let reply = self.set_access(context.at, by, ops, if_version)?;
                self.remove_all_refused_waiters(context);
                Ok(reply)
            }
            Command::Keys(_)
            | Command::CompactKeys { .. }
            | Command::GrantLease { .. }
            | Command::RevokeLease { .. }
            | Command::ChangeKeyUsers(_)
            | Command::SetKeyServer { .. }
            | Command::SetKeyAlarm { .. } => {
                self.judge_user(None, command).map_err(Refusal::KeyUser)?;
                self.execute_kv(command, ids, context)
            }
            Command::AsKeyUser { user, changed, .. } => {
                let inner = command.inner().ok_or(Refusal::InvalidName)?;
                self.judge_user(Some((user, changed)), &inner).map_err(Refusal::KeyUser)?;
                self.execute_kv(&inner, ids, context)
            }
            Command::SweepKeys => {
                self.sweep_keys();
                Ok(Reply::Done)
            }
            Command::Consul(ref command) => self.execute_consul(command, ids, context),
            // `Checked` commands cannot be nested.
            Command::Checked { .. } => Err(Refusal::InvalidName),
        }
    }
}
