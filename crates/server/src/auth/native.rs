//! Maps each native protocol request to the permission that it requires. The `match` has no
//! wildcard arm, so a new request type does not compile until it is listed.

use lockkeeper_api::text::rfc3339;
use lockkeeper_core::Resolution::Marked;
use lockkeeper_core::{Mark, PauseChange, Right, SessionId};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::ResolveOnce;
use lockkeeper_wire::native::request::Body;
use lockkeeper_wire::native::resolve_once::Resolution;

use super::Need;

/// The point at which a request is authorized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuthorizationPoint {
    /// The state machine authorizes the command when applying it.
    InLog,
    /// This server authorizes the request after a linearizable read.
    AfterRead,
    /// This server authorizes the request from its local state, which works without a quorum.
    Now,
}

/// Describes an operator request in command-line syntax. Returns `None` for other requests.
pub(crate) fn operator_action(body: &Body) -> Option<String> {
    Some(match body {
        Body::Revoke(revoke) => format!("unlock {:?}", revoke.lock),
        Body::ForgetOnce(forget) => format!("once forget {:?}", forget.name),
        Body::RevokeSession(revoke) => format!("session end {}", SessionId(revoke.session)),
        // Log only the first batch.
        Body::RevokeSessionsOf(revoke) if !revoke.dry_run && revoke.after.is_none() => {
            format!("session end --identity {:?}", revoke.id)
        }
        Body::ResolveOnce(resolve) => resolution_action(resolve),
        Body::SetOnceLimit(limit) => format!("cluster once-limit {}", limit.bytes_max),
        Body::TrustOnces(_) => "once trust".to_owned(),
        Body::EndSilence(_) => "cluster end-silence".to_owned(),
        Body::AddMember(_) | Body::AddMembers(_) => "cluster add".to_owned(),
        Body::RemoveMember(remove) => format!("cluster remove {}", remove.node),
        Body::TransferLeadership(_) => "cluster transfer".to_owned(),
        Body::TakeBackup(_) => "cluster snapshot".to_owned(),
        _ => return None,
    })
}

fn resolution_action(resolve: &ResolveOnce) -> String {
    let name = &resolve.name;
    match (conversions::pause_change(resolve), mark_options(resolve)) {
        (Some(PauseChange::Add { from, until, .. }), _) => {
            let from = from.map_or_else(String::new, |from| format!(" --from {}", rfc3339(from.0)));
            format!("once pause {name:?}{from} --until {}", rfc3339(until.0))
        }
        (Some(PauseChange::Resume(_)), _) => format!("once resume {name:?}"),
        (None, Some(options)) => format!("once mark-completed {name:?}{options}"),
        (None, None) => format!("once forget {name:?}"),
    }
}

/// Returns the options of `once mark-completed`, or `None` if the request marks nothing.
fn mark_options(resolve: &ResolveOnce) -> Option<String> {
    if let Some(Resolution::AcknowledgedStampMs(ms)) = resolve.resolution {
        return Some(format!(" --until {}", rfc3339(ms)));
    }
    Some(match conversions::mark(resolve)?.0 {
        Mark::Latest(_) | Mark::LostInterval(_) => String::new(),
        Mark::At(time, _) => format!(" --at {}", rfc3339(time.times.at.0)),
        Mark::Until(until, _) => format!(" --until {}", rfc3339(until.0)),
        Mark::MarkedResult(_) => " --result …".to_owned(),
        Mark::RealResult(token) => format!(" --result … --if-token {token}"),
    })
}

/// Returns the permission that a request requires and the point at which it is checked.
pub(crate) fn need(body: &Body) -> (Need<'_>, AuthorizationPoint) {
    use AuthorizationPoint::{AfterRead, InLog, Now};
    match body {
        // A client needs no permission to authenticate or to operate on its own session.
        Body::Authenticate(_)
        | Body::ResumeSession(_)
        | Body::Heartbeat(_)
        | Body::EndSession(_)
        | Body::Release(_)
        | Body::Cancel(_)
        | Body::Confirm(_)
        | Body::EndOnce(_)
        | Body::ReleaseAndClose(_)
        | Body::StopWatch(_) => (Need::Nothing, Now),
        // Without the permission, these return nothing.
        Body::GetOpening(_) | Body::Replay(_) => (Need::Nothing, Now),
        Body::AbandonOpening(_) => (Need::AnyRight, Now),
        // Only the state machine knows which lock the request refers to.
        Body::BeginOnce(_) | Body::BeginRun(_) | Body::CatchUp(_) | Body::SetSchedule(_) => {
            (Need::Nothing, InLog)
        }
        Body::OpenSession(_) | Body::OpenAndAcquire(_) => (Need::AnyRight, InLog),
        Body::Acquire(acquire) => (Need::On(Right::Write, &acquire.lock), InLog),
        Body::Reenter(reenter) => (Need::On(Right::Write, &reenter.lock), InLog),

        Body::GetLock(get) => (Need::On(Right::Read, &get.lock), AfterRead),
        Body::GetOnce(get) => (Need::On(Right::Read, &get.name), AfterRead),
        Body::ListLocks(_) | Body::ListOnces(_) | Body::Watch(_) => (Need::AnyRight, AfterRead),
        Body::GetSession(_) | Body::ListSessions(_) => (Need::Everywhere(Right::Read), AfterRead),
        // Clients use this to check that their servers form one cluster. Other details are hidden.
        Body::ClusterStatus(_) => (Need::AnyRight, Now),
        // Each route authorizes itself.
        Body::Http(_) => (Need::Nothing, Now),

        Body::Revoke(revoke) => (Need::On(Right::Operate, &revoke.lock), InLog),
        Body::ForgetOnce(forget) => (Need::On(Right::Operate, &forget.name), InLog),
        Body::ResolveOnce(resolve) => {
            let right =
                conversions::mark(resolve).map(|(mark, output)| Marked(mark, output).right());
            (Need::On(right.unwrap_or(Right::Operate), &resolve.name), InLog)
        }
        Body::RevokeSession(_) | Body::TrustOnces(_) => (Need::Everywhere(Right::Operate), InLog),
        Body::RevokeSessionsOf(_) => (Need::Everywhere(Right::Operate), AfterRead),
        Body::EndSilence(_) | Body::SetAccess(_) | Body::SetOnceLimit(_) => {
            (Need::Everywhere(Right::Admin), InLog)
        }
        Body::AddMember(_)
        | Body::AddMembers(_)
        | Body::RemoveMember(_)
        | Body::TransferLeadership(_)
        | Body::TakeBackup(_)
        | Body::GetAccess(_) => (Need::Everywhere(Right::Admin), AfterRead),
    }
}
