//! Logs events of ZooKeeper locks, under the target `lockkeeper::zookeeper::lock`.
//!
//! Only the leader logs them. `session_expired` is logged at `info` and the other events at
//! `debug`.

use lockkeeper_core::{SessionId, sequence_number};
use lockkeeper_wire::native::lock::Kind;

use crate::lock_view::event::{LockEvent, Step};
use crate::lock_view::znodes::parent;

macro_rules! line {
    ($level:ident, $event:literal, $path:expr, $session:expr) => {
        tracing::$level!(
            target: "lockkeeper::zookeeper::lock",
            idempotency_key = %key(&$path).escape_debug(),
            znode_path = %$path.escape_debug(),
            session_id = format_args!("0x{:x}", $session.0),
            event = $event,
        )
    };
}

/// Returns the last component of a lock's path, which serves as the lock's name.
fn key(path: &str) -> &str {
    parent(path).and_then(|parent| parent.rsplit('/').next()).unwrap_or("")
}

/// Logs that `session` was notified of a lock znode's deletion.
pub(crate) fn watch_fired(path: &str, session: SessionId) {
    if sequence_number(path).is_some() {
        line!(debug, "watch_fired", path, session);
    }
}

/// Logs an event if it belongs to a ZooKeeper lock.
pub(crate) fn log(event: &LockEvent<'_>) {
    let LockEvent { kind: Kind::Zookeeper, znode, session, .. } = event else { return };
    if event.is_first {
        line!(debug, "created", znode, session);
    }
    match (event.step, event.reason) {
        (Step::Granted, _) => line!(debug, "acquired", znode, session),
        (Step::Queued | Step::Revoked, _) => {}
        (_, "" | "closed") => line!(debug, "released", znode, session),
        _ => line!(info, "session_expired", znode, session),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_name_is_the_last_component_of_the_parent_path() {
        assert_eq!(key("/locks/job/x-0000000001"), "job");
        assert_eq!(key("/x-0000000001"), "");
    }
}
