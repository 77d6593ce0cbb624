//! The fuzz target for the parsers of the Consul API.

use super::json::{format_uuid, parse_uuid};
use super::{duration, routes, session, txn};

/// Passes `input` to every parser, and checks that accepted values round-trip.
pub(crate) fn parse(input: &[u8]) {
    let _ = session::Requested::parse(input);
    txn::parse(input).iter().flatten().for_each(|operation| _ = operation.as_op());
    let Ok(text) = std::str::from_utf8(input) else { return };
    if let Some(uuid) = parse_uuid(text) {
        assert!(format_uuid(uuid).eq_ignore_ascii_case(text), "{text}");
    }
    if let Some(ns) = duration::parse(text).filter(|ns| *ns >= 0) {
        let ms = ns / 1_000_000;
        let formatted = duration::format(ms.unsigned_abs().into());
        assert_eq!(duration::parse(&formatted), Some(ms * 1_000_000), "{text}");
    }
    if let Ok(path) = routes::decode_path(text) {
        assert!(path.len() <= text.len());
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"Name":"é","TTL":"10s","LockDelay":15,"Checks":["a"],"ServiceChecks":[{"ID":"b"}]}"#,
        r#"[{"KV":{"Verb":"lock","Key":"a","Value":"YQ==","Flags":1,"Index":2,"Session":"x"}}]"#,
        "0b13e0a1-4f3d-4e0a-9d52-3aab1cd2e34f",
        "2562047h47m16.854s775ms1.5µs",
        "/v1/kv/%C3%A9%2Fb",
    ];
    seeds.map(Into::into).into()
}
