//! Explains denied etcd requests for the audit log.

use lockkeeper_core::{
    Command, EVERY_NAME, KeyOp, KeyRange, KeyTxn, LOCK_NAME_BYTES_MAX, Right, SessionId,
    StateMachine,
};

use crate::auth::denial::{compose, right_name, shorten};
use crate::auth::{Need, Principal, denial_message};

/// Returns the denial if the client lacks `right` on `range`.
pub(super) fn of_range(
    state: &StateMachine,
    client: &Principal,
    right: Right,
    range: KeyRange<'_>,
) -> Option<String> {
    if state.access().allows_keys(client.ids(), right, range) {
        return None;
    }
    let (verb, start) = (right_name(right), text(range.start));
    let (keys, name) = match range.is_one() {
        true => (format!("key {start:?}"), &*start),
        false => {
            // `0` is the byte after `/`, so such a range is the prefix `name/`.
            let is_prefix = |name: &&str| range.end.strip_suffix(b"0") == Some(name.as_bytes());
            let name = start.strip_suffix('/').filter(is_prefix).filter(|name| !name.is_empty());
            (format!("keys {start:?} to {:?}", text(range.end)), name.unwrap_or(EVERY_NAME))
        }
    };
    Some(compose(client.name().as_deref(), &format!("{verb} etcd {keys}"), right, name))
}

/// Returns the denial for the first part of a transaction that the access rules do not allow.
pub(super) fn of_txn(state: &StateMachine, client: &Principal, txn: &KeyTxn<'_>) -> Option<String> {
    if state.may_run(&client.ids(), txn) {
        return None;
    }
    let denial = |right, range| of_range(state, client, right, range);
    let of_op = |op: &KeyOp<'_>| match op {
        KeyOp::Select(select) => of_range(state, client, Right::Read, select.range),
        KeyOp::Put(put) => of_range(state, client, Right::Write, KeyRange::one(put.key)),
        KeyOp::Delete { range, .. } => of_range(state, client, Right::Write, *range),
        KeyOp::Txn(inner) => of_txn(state, client, inner),
    };
    // Operations come first, because their rule usually covers the conditions as well.
    let of_ops = txn.then.iter().chain(&txn.otherwise).find_map(of_op);
    let of_conditions = || txn.conditions.iter().find_map(|it| denial(Right::Read, it.range));
    // Deny even if no single part explains the denial.
    Some(
        of_ops
            .or_else(of_conditions)
            .unwrap_or_else(|| format!("{} may not run this etcd transaction", who(client))),
    )
}

/// Explains why a command was denied for lack of `right`.
pub(super) fn of_command(
    state: &StateMachine,
    client: &Principal,
    command: &Command<'_>,
    right: Right,
) -> String {
    let of_cluster = |need| denial_message(client.name().as_deref(), need);
    match command {
        Command::Keys(txn) => of_txn(state, client, txn).unwrap_or_else(|| {
            format!("{} may not attach this key to another client's etcd lease", who(client))
        }),
        Command::RevokeLease { lease } => of_lease(client, *lease),
        Command::GrantLease { .. } => of_cluster(Need::AnyRight),
        _ => of_cluster(Need::Everywhere(right)),
    }
}

pub(super) fn of_lease(client: &Principal, lease: SessionId) -> String {
    format!("{} may not use etcd lease {:x} or its keys", who(client), lease.0)
}

/// Explains a denial by etcd's own authentication.
pub(super) fn of_user(user: Option<&str>) -> String {
    match user {
        Some(user) => format!("etcd user {:?} has no permission for the request", shorten(user)),
        None => "etcd authentication is enabled, and the client has no valid auth token".to_owned(),
    }
}

fn who(client: &Principal) -> String {
    client.name().unwrap_or_else(|| "an anonymous client".to_owned())
}

/// Converts the start of a key to text.
fn text(key: &[u8]) -> String {
    let start = &key[..key.len().min(LOCK_NAME_BYTES_MAX + 1)];
    shorten(&String::from_utf8_lossy(start)).into_owned()
}
