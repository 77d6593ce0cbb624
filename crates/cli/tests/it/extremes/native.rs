//! The numeric fields of the native protocol, its scripts, and a client that sends them unchecked.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BytesMut;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_wire::native::refused::Code;
use lockkeeper_wire::native::response::Body;
use lockkeeper_wire::native::{self as wire, Frames, Response};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::cases::{EXTREMES_64, Field, Script};
use super::{Client, Variables};
use crate::home::TIMEOUT;

/// A session secret of 16 bytes, in base64.
const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAQ==";

/// The request that stands for all others when the fields of `Request` itself are extreme.
const ENVELOPE: &str = "envelope";

static REQUEST: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../wire/proto");
    let mut compiler = protox::Compiler::new([directory]).expect("the directory exists");
    let pool = compiler.open_file("native.proto").expect("the file compiles").descriptor_pool();
    pool.get_message_by_name("lockkeeper.native.v1.Request").expect("the message exists")
});

/// Returns the integers and enums of each request in `native.proto`.
pub(super) fn fields() -> Vec<Field> {
    let mut fields = Vec::new();
    for field in REQUEST.fields() {
        match field.kind() {
            Kind::Message(body) => collect(&body, field.name(), "", &mut fields),
            kind => fields.extend(numeric(&kind, ENVELOPE, "", field.name())),
        }
    }
    // `acquire` rejects every schedule, and `begin_once` with a schedule equals `begin_run`.
    let skipped = [
        ("acquire", "/begin/schedule"),
        ("open_and_acquire", "/acquire/begin/schedule"),
        ("replay", "/begin/schedule"),
        ("begin_once", "/schedule"),
    ];
    fields.retain(|field| !skipped.contains(&(&field.request, &field.parent)));
    fields
}

fn collect(message: &MessageDescriptor, request: &str, parent: &str, fields: &mut Vec<Field>) {
    for field in message.fields() {
        let (name, index) = (field.name(), if field.is_list() { "/0" } else { "" });
        let is_alternative = field.containing_oneof().is_some_and(|it| !it.is_synthetic());
        match field.kind() {
            Kind::Message(it) => collect(&it, request, &format!("{parent}/{name}{index}"), fields),
            kind => fields.extend(
                numeric(&kind, request, parent, name).map(|it| Field { is_alternative, ..it }),
            ),
        }
    }
}

fn numeric(kind: &Kind, request: &str, parent: &str, name: &str) -> Option<Field> {
    let extremes = match kind {
        Kind::Uint64 | Kind::Fixed64 => EXTREMES_64.iter().map(|it| json!(it)).collect(),
        Kind::Uint32 => vec![json!(0), json!(1), json!(u32::MAX)],
        Kind::Int32 | Kind::Enum(_) => vec![json!(i32::MIN), json!(i32::MAX)],
        Kind::Bool | Kind::String | Kind::Bytes => return None,
        other => panic!("add the extremes of {other:?}"),
    };
    let [request, parent, name] = [request, parent, name].map(str::to_owned);
    Some(Field { request, parent, name, extremes, is_alternative: false })
}

pub(super) fn scripts() -> Vec<Script> {
    let mut scripts = job_scripts();
    let session = || json!({ "session": "$session" });
    let with_secret = || json!({ "session": "$session", "secret": SECRET });
    let held = || json!({ "acquire": "$acquire" });
    let permits = json!({ "lock": "$name", "mode": { "permits": { "take": 1, "of": 2 } } });
    let change = |change: Value| ("set_access", json!({ "changes": [change] }));
    let rule = || json!({ "id": "anyone", "right": "READ", "name": "$name" });
    let member = || json!({ "node": 2, "peer_address": "$peer" });
    let abandon =
        ("abandon_opening", json!({ "session": "$session", "secret": SECRET, "acquire": 9 }));
    let with_lock = [
        ("reenter", json!({ "lock": "$name", "token": "$token" })),
        ("confirm", held()),
        ("release", held()),
        ("cancel", held()),
        (ENVELOPE, json!({ "release": held() })),
        ("get_lock", json!({ "lock": "$name" })),
        ("get_session", session()),
        ("revoke", json!({ "lock": "$name", "if_token": "$token" })),
        ("revoke_session", session()),
        ("end_session", with_secret()),
    ];
    let alone = [
        ("replay", permits.clone()),
        ("list_locks", json!({})),
        ("list_sessions", json!({})),
        ("list_onces", json!({})),
        ("revoke_sessions_of", json!({ "id": "nobody" })),
        ("get_access", json!({ "test": rule(), "held_by": rule() })),
        change(json!({ "set_session_quota": { "id": "nobody", "sessions_max": 5 } })),
        change(json!({ "set_byte_quota": { "id": "nobody", "bytes_max": 5 } })),
        // With its own address, the server contacts no other process.
        ("add_member", member()),
        ("add_members", json!({ "members": [member()] })),
        ("remove_member", json!({ "node": 2 })),
        ("transfer_leadership", json!({ "to": 2 })),
    ];
    scripts.extend(with_lock.map(|step| Script::new([open(), acquire(), step])));
    scripts.extend(alone.map(|step| Script::new([step])));
    scripts.extend([
        Script::new([get_opening(), open_and_acquire(permits.clone()), abandon]),
        Script::new([open(), ("acquire", permits), ("resume_session", with_secret())]),
        Script::new([change(json!({ "allow": rule() })), change(json!({ "withdraw": rule() }))]),
        Script::new([("watch", json!({})), ("stop_watch", json!({ "watch": 1 }))]),
        Script::of_setting(("set_once_limit", json!({ "bytes_max": 64 << 20 }))),
    ]);
    scripts
}

fn open() -> (&'static str, Value) {
    let body = json!({ "session": "$session", "secret": SECRET, "ttl_ms": 600_000, "owner": {} });
    ("open_session", body)
}

fn acquire() -> (&'static str, Value) {
    ("acquire", json!({ "lock": "$name" }))
}

fn get_opening() -> (&'static str, Value) {
    ("get_opening", json!({}))
}

/// The acquire request has the number 9, which no other request of a script has.
fn open_and_acquire(acquire: Value) -> (&'static str, Value) {
    let mut body = json!({ "open": open().1, "id": 9 });
    body["opening"] = json!({ "cluster": "$cluster", "revision": "$revision" });
    body["acquire"] = acquire;
    ("open_and_acquire", body)
}

fn job_scripts() -> Vec<Script> {
    let run = |every_ms: u64| {
        json!({
            "acquire": "$acquire", "asked_stamp_ms": "$now", "now_stamp_ms": "$now",
            "every_ms": every_ms, "again": "REPEAT",
        })
    };
    let at = |index: usize| {
        let time = |index: usize| format!("$t{index}");
        let mut body = run(0);
        body["schedule"] = json!({
            "expression": "$schedule", "zone": "$zone",
            "previous_stamp_ms": time(index - 1), "at_stamp_ms": time(index),
            "next_stamp_ms": time(index + 1), "after_next_stamp_ms": time(index + 2),
        });
        body
    };
    let fail = || ("end_once", json!({ "acquire": "$acquire", "failed": {}, "release": true }));
    let combined = |begin: Value| ("acquire", json!({ "lock": "$name", "begin": begin }));
    let hourly = || ("begin_once", run(3_600_000));
    let key = json!({ "name": "$name", "if_token": "$token" });
    let resolved = json!({ "name": "$name", "if_token": "$token", "completed": {} });
    let acknowledged = json!({ "name": "$name", "acknowledged_stamp_ms": 1 });
    let close = json!({ "acquire": "$acquire", "end": fail().1 });
    let mut scripts = vec![
        Script::new([get_opening(), open_and_acquire(combined(run(0)).1)]),
        Script::new([open(), combined(run(0)), ("release_and_close", close)]),
        Script::new([("replay", combined(run(0)).1)]),
        Script::new([open(), acquire(), hourly(), fail(), ("resolve_once", acknowledged)]),
        Script::new([open(), combined(run(0)), fail(), ("resolve_once", resolved)]),
        Script::new([open(), acquire(), ("begin_once", run(0)), fail(), ("forget_once", key)]),
        Script::new([open(), acquire(), hourly(), fail(), acquire(), hourly()]),
    ];
    scripts.extend(Script::scheduled(&[
        open(),
        acquire(),
        ("set_schedule", at(1)),
        ("release", json!({ "acquire": "$acquire" })),
        acquire(),
        ("begin_run", at(3)),
        fail(),
        acquire(),
        ("catch_up", at(2)),
    ]));

    let mark = |runs: &str| {
        let marked = json!({ "runs": runs, "time": at(3)["schedule"], "until_stamp_ms": "$t3" });
        ("resolve_once", json!({ "name": "$name", "if_token": "$token", "marked": marked }))
    };
    let last = at(3)["schedule"].take();
    let pause = json!({ "until_stamp_ms": "$t4", "previous": last, "last": last });
    let paused = json!({ "name": "$name", "paused": pause });
    let resumed = json!({ "name": "$name", "resumed": { "last": last } });
    let pauses = [paused, resumed].map(|request| ("resolve_once", request));
    for change in [mark("AT"), mark("UNTIL")].into_iter().chain(pauses) {
        scripts.extend(Script::scheduled(&[
            open(),
            acquire(),
            ("set_schedule", at(1)),
            ("release", json!({ "acquire": "$acquire" })),
            change,
        ]));
    }
    scripts
}

pub(super) struct Native {
    stream: UnixStream,
    frames: Frames<Response>,
    last_id: u64,
}

impl Client for Native {
    fn connect(server: &Cluster) -> Self {
        let mut stream =
            UnixStream::connect(server.data_dir(1).join("admin.sock")).expect("the server listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("the timeout is valid");
        let mut handshake = BytesMut::new();
        wire::greet(&mut handshake);
        stream.write_all(&handshake).expect("the server reads the handshake");
        stream.read_exact(&mut handshake).expect("the server completes the handshake");
        Self { stream, frames: Frames::of_responses(BytesMut::new()), last_id: 0 }
    }

    fn send(
        &mut self,
        request: &str,
        body: Value,
        variables: &mut Variables,
    ) -> Result<(), String> {
        self.last_id += 1;
        let mut message = if request == ENVELOPE { body } else { json!({ request: body }) };
        message.as_object_mut().expect("a message").entry("id").or_insert(json!(self.last_id));
        let id = message["id"].as_u64().expect("an ID");
        let message = DynamicMessage::deserialize(REQUEST.clone(), message).expect("a request");
        let mut frame = BytesMut::new();
        wire::encode(&message, wire::REQUEST_BYTES_MAX, &mut frame).expect("the request is small");
        self.stream.write_all(&frame).expect("the server reads the request");
        match self.receive(id) {
            Body::Granted(granted) => {
                variables.insert("$acquire".to_owned(), json!(id));
                variables.insert("$token".to_owned(), json!(granted.token));
                Ok(())
            }
            Body::Opening(opening) => {
                let cluster = BASE64_STANDARD.encode(opening.cluster);
                variables.insert("$cluster".to_owned(), json!(cluster));
                variables.insert("$revision".to_owned(), json!(opening.revision));
                Ok(())
            }
            // A cluster of one server has no valid membership change.
            Body::Refused(refused) if refused.code() == Code::Membership => Ok(()),
            Body::Refused(refused) => Err(refused.message),
            failure @ (Body::Unavailable(_) | Body::Goodbye(_)) => panic!("{request}: {failure:?}"),
            _ => Ok(()),
        }
    }
}

impl Native {
    fn receive(&mut self, id: u64) -> Body {
        loop {
            match self.frames.next_message().expect("a valid response") {
                Some(Response { body: Some(goodbye @ Body::Goodbye(_)), .. }) => return goodbye,
                Some(response) if response.id == id => return response.body.expect("a body"),
                Some(_event) => {}
                None => {
                    let mut bytes = [0; 8 << 10];
                    let count = self.stream.read(&mut bytes).expect("the server responds");
                    assert!(count > 0, "the server closed the connection");
                    self.frames.input().extend_from_slice(&bytes[..count]);
                }
            }
        }
    }
}
