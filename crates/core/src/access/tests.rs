//! Tests for access rules, including a comparison with a reference implementation.

use super::*;
use crate::{ACCESS_RULES_MAX, ACCESS_TOKENS_MAX, Limit, Refusal, Stamp};

const CI: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "ci" };
const BATCH: IdRef<'_> = IdRef { scheme: "uri", id: "spiffe://acme/batch" };
const ADMIN: IdRef<'_> = IdRef { scheme: SUPER_SCHEME, id: "" };
const RIGHTS: [Right; 4] = [Right::Read, Right::Write, Right::Operate, Right::Admin];

fn change(access: &mut Access, op: AccessOp<'_>) -> Result<(), Refusal> {
    access.change(Stamp(1), &[ADMIN], &[op], None)
}

fn allow(access: &mut Access, id: IdRef<'_>, right: Right, name: &str) {
    change(access, AccessOp::Allow { id, right, name }).unwrap();
}

/// Test names. Some are descendants of others, and some only look similar to others.
const NAMES: [&str; 20] = [
    "deploy",
    "deploy/prod",
    "deploy/prod/eu",
    "deploy2",
    "deploy 2",
    "deplo",
    "Deploy",
    "deploy%2fprod",
    "deploy\u{ff0f}prod",
    "caf\u{e9}",
    "cafe\u{301}",
    "caf\u{e9}/x",
    "cafe\u{301}/x",
    "\u{202e}deploy",
    "/",
    "/deploy",
    "/deploy/prod",
    "/deploy2",
    "/deploy/prod/lock-0000000001",
    "a,CN=b",
];

/// A reference implementation of rule matching that compares names segment by segment.
fn reference_allows(
    rules: &[(IdRef<'_>, Right, &str)],
    ids: &[IdRef<'_>],
    right: Right,
    name: &str,
) -> bool {
    let segments = |name: &str| -> Vec<String> {
        let name = if name == "/" { "" } else { name };
        name.split('/').map(str::to_owned).collect()
    };
    rules.iter().any(|(id, allowed, of)| {
        let is_below = *of == EVERY_NAME || segments(name).starts_with(&segments(of));
        (*id == ANYONE || ids.contains(id)) && *allowed >= right && is_below
    })
}

#[test]
fn rule_matching_agrees_with_reference_implementation() {
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut pick = |count: usize| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        usize::try_from(random % count as u64).unwrap()
    };
    for _ in 0..300 {
        let mut access = Access::default();
        let mut rules: Vec<(IdRef<'_>, Right, &str)> = Vec::new();
        for _ in 0..pick(6) {
            let name = if pick(8) == 0 { EVERY_NAME } else { NAMES[pick(NAMES.len())] };
            let right = RIGHTS[pick(if name == EVERY_NAME { 4 } else { 3 })];
            let id = [CI, BATCH, ANYONE][pick(3)];
            allow(&mut access, id, right, name);
            rules.retain(|(other, _, of)| (*other, *of) != (id, name));
            rules.push((id, right, name));
        }
        assert_eq!(access.rules().count(), rules.len());
        for ids in [&[][..], &[CI], &[BATCH], &[CI, BATCH]] {
            for name in NAMES {
                for right in RIGHTS {
                    let is_allowed = access.allows(ids.iter().copied(), right, name);
                    let what = format!("{ids:?} {right:?} {name:?} by {rules:?}");
                    assert_eq!(is_allowed, reference_allows(&rules, ids, right, name), "{what}");
                }
            }
        }
    }
}

#[test]
fn access_check_returns_the_most_specific_matching_rule() {
    let mut access = Access::default();
    allow(&mut access, ANYONE, Right::Read, EVERY_NAME);
    allow(&mut access, CI, Right::Write, "deploy");
    allow(&mut access, CI, Right::Read, "deploy/prod");
    let by = |right, name| access.rule([CI], right, name).map(|rule| rule.name);
    assert_eq!(by(Right::Read, "deploy/prod"), Some("deploy/prod"));
    assert_eq!(by(Right::Write, "deploy/prod"), Some("deploy"));
    assert_eq!(by(Right::Read, "other"), Some(EVERY_NAME));
    assert_eq!(by(Right::Write, "other"), None);
    assert!(access.allows([ADMIN], Right::Admin, EVERY_NAME));
}

#[test]
fn ancestors_of_allowed_paths_are_visible() {
    let mut access = Access::default();
    allow(&mut access, CI, Right::Write, "/locks/deploy");
    for (path, leads) in
        [("/", true), ("/locks", true), ("/locks/deploy", false), ("/lock", false), ("/a", false)]
    {
        assert_eq!(access.leads_below([CI], path), leads, "{path}");
    }
    assert!(!access.leads_below([BATCH], "/"));
}

#[test]
fn client_keeps_its_two_newest_access_tokens() {
    let mut access = Access::default();
    let add = |access: &mut Access, name, hash_byte, is_only| {
        change(access, AccessOp::AddToken { name, sum: [hash_byte; 32], is_only })
    };
    for hash_byte in 1..=3 {
        add(&mut access, "ci", hash_byte, false).unwrap();
    }
    let known = |access: &Access| -> Vec<u8> {
        (1..=5).filter(|hash_byte| access.token_name(&[*hash_byte; 32]) == Some("ci")).collect()
    };
    assert_eq!(known(&access), [2, 3]);
    assert_eq!(add(&mut access, "me", 3, false), Err(Refusal::InvalidName), "duplicate hash");
    add(&mut access, "ci", 4, true).unwrap();
    assert_eq!(known(&access), [4]);
    change(&mut access, AccessOp::RemoveTokens { name: "ci" }).unwrap();
    assert_eq!(known(&access), []);
    let none = change(&mut access, AccessOp::RemoveTokens { name: "ci" });
    assert_eq!(none, Err(Refusal::NoSuchRule));
}

#[test]
fn rule_can_be_replaced_but_not_added_at_the_rule_limit() {
    let mut access = Access::default();
    let names: Vec<_> = (0..ACCESS_RULES_MAX).map(|number| number.to_string()).collect();
    let rule = |name| AccessOp::Allow { id: CI, right: Right::Read, name };
    let rules: Vec<_> = names.iter().map(|name| rule(name)).collect();
    access.change(Stamp(1), &[ADMIN], &rules, None).unwrap();
    assert_eq!(change(&mut access, rule("new")), Err(Refusal::limit(Limit::AccessRules)));
    allow(&mut access, CI, Right::Write, "0");
    change(&mut access, AccessOp::Withdraw { id: CI, name: "0" }).unwrap();
    assert_eq!(change(&mut access, rule("new")), Ok(()));
}

#[test]
fn token_can_be_rotated_but_no_client_added_at_the_client_limit() {
    let mut access = Access::default();
    let names: Vec<_> = (0..ACCESS_TOKENS_MAX).map(|number| number.to_string()).collect();
    let token = |name, number: usize| {
        let mut sum = [0; 32];
        sum[..8].copy_from_slice(&(number as u64).to_be_bytes());
        AccessOp::AddToken { name, sum, is_only: false }
    };
    let tokens: Vec<_> = names.iter().zip(0..).map(|(name, number)| token(name, number)).collect();
    access.change(Stamp(1), &[ADMIN], &tokens, None).unwrap();
    let new = ACCESS_TOKENS_MAX;
    assert_eq!(change(&mut access, token("new", new)), Err(Refusal::limit(Limit::AccessTokens)));
    assert_eq!(change(&mut access, token("0", new + 1)), Ok(()));
    change(&mut access, AccessOp::RemoveTokens { name: "0" }).unwrap();
    assert_eq!(change(&mut access, token("new", new)), Ok(()));
}

#[test]
fn access_changes_are_atomic() {
    let mut access = Access::default();
    allow(&mut access, CI, Right::Read, "a");
    let before = access.clone();
    let ops = [
        AccessOp::Allow { id: CI, right: Right::Write, name: "b" },
        AccessOp::Withdraw { id: CI, name: "c" },
    ];
    let refused = access.change(Stamp(2), &[ADMIN], &ops, None);
    assert_eq!(refused, Err(Refusal::NoSuchRule));
    assert_eq!(access, before);
    assert_eq!(access.change(Stamp(2), &[ADMIN], &ops[..1], Some(0)), Err(Refusal::AccessChanged));
    access.change(Stamp(2), &[ADMIN], &ops[..1], Some(1)).unwrap();
    assert_eq!(access.version(), 2);
    for (right, name) in [(Right::Admin, "a"), (Right::Read, "a//b"), (Right::Read, "/a/../b")] {
        let refused = change(&mut access, AccessOp::Allow { id: CI, right, name });
        assert_eq!(refused, Err(Refusal::InvalidName), "{name}");
    }
}
