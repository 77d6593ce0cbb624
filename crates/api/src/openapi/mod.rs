//! Generates `docs/reference/openapi.json`. Run the test with `UPDATE=1` to rewrite the file.

mod portable;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use crate::detached::{
    Acquire, Batch, BatchResults, BeginJob, EndJob, Granted, Handle, JobState, Observe, Observed,
    Open, OpenJob, OpenedJob, Recorded, Rejection, Release, Released, Status,
};
use crate::{
    Cluster, EndSession, Error, Explanation, History, Lock, Locks, Once, Onces, Preview, Session,
    Sessions, Unlock,
};

/// The fields that every successful response has.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only the schema is used")]
struct Source {
    /// The ID of the responding server.
    server: u64,
    /// A revision that the response includes.
    revision: u64,
    /// False if the server could not reach a quorum, and responded from its last known state.
    is_current: bool,
}

/// The position of a page in its list.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only the schema is used")]
struct Page {
    /// The value of `after` for the next page, or null on the last page.
    next: Option<String>,
}

/// A query parameter: its name, its type and its description. A final `!` marks it as required.
type Parameter = (&'static str, &'static str, &'static str);

const AFTER: Parameter = ("after", "string", "The `next` field of the previous page.");
const LIMIT: Parameter = ("limit", "integer", "The page size, from 1 to 1,000. Default: 100.");
const SKIP: Parameter = ("skip", "integer", "How many entries to omit at the start of each list.");
const PREFIX: Parameter = ("prefix", "string", "List only names with this prefix.");

fn operation<T: JsonSchema>(
    types: &mut SchemaGenerator,
    summary: &str,
    all: &[Parameter],
) -> Value {
    let parameter = |(name, kind, description): &Parameter| {
        json!({
            "name": name.trim_end_matches('!'), "in": "query", "required": name.ends_with('!'),
            "description": description, "schema": { "type": kind },
        })
    };
    let mut parts = vec![types.subschema_for::<T>(), types.subschema_for::<Source>()];
    parts.extend(all.contains(&AFTER).then(|| types.subschema_for::<Page>()));
    let result = json!({ "allOf": parts, "additionalProperties": true });
    let error = "The request failed, with status 400, 401, 403, 404, 405, 409, 413 or 503.";
    json!({
        "summary": summary,
        "parameters": all.iter().map(parameter).collect::<Vec<_>>(),
        "responses": {
            "200": { "description": "The result.", "content": content(&result) },
            "default": {
                "description": error, "content": content(types.subschema_for::<Error>().as_value()),
            },
        },
    })
}

fn get<T: JsonSchema>(types: &mut SchemaGenerator, summary: &str, all: &[Parameter]) -> Value {
    json!({ "get": operation::<T>(types, summary, all) })
}

fn post<T: JsonSchema>(types: &mut SchemaGenerator, summary: &str) -> Value {
    let mut post = operation::<Preview>(types, summary, &[]);
    let body = content(types.subschema_for::<T>().as_value());
    post["requestBody"] = json!({ "required": true, "content": body });
    json!({ "post": post })
}

/// Describes a route of detached locks.
fn detached<Body: JsonSchema, Result: JsonSchema>(
    types: &mut SchemaGenerator,
    summary: &str,
) -> Value {
    let [body, result, error] = [
        types.subschema_for::<Body>(),
        types.subschema_for::<Result>(),
        types.subschema_for::<Rejection>(),
    ]
    .map(|schema| content(schema.as_value()));
    let failed = "409: the lock is busy, or the request conflicts with the job's record. 410: the \
                  lock is lost or revoked, or the handle has ended. 503: repeat the request, on \
                  any server. Other statuses: the request is invalid or denied.";
    json!({ "post": {
        "summary": summary,
        "tags": ["Locks and jobs"],
        "requestBody": { "required": true, "content": body },
        "responses": {
            "200": { "description": "The result.", "content": result },
            "default": { "description": failed, "content": error },
        },
    } })
}

fn content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn paths(types: &mut SchemaGenerator) -> Value {
    let name = ("name", "string", "A lock name. Omit it for all locks.");
    let own = ("scope", "string", "`server` lists only what no other server can report.");
    let locks = [
        PREFIX,
        ("contains", "string", "Text in the name, or in a client's description, in any case."),
        AFTER,
        LIMIT,
    ];
    let history = [
        name,
        ("since", "string", "Omit entries that ended before this RFC 3339 time."),
        ("until", "string", "Omit entries that began after this RFC 3339 time."),
        ("at", "string", "Sets both `since` and `until`."),
        AFTER,
        LIMIT,
    ];
    let lock = [("name!", "string", "The lock name."), SKIP];
    let key = [("name!", "string", "The run-once key.")];
    let session = [("id!", "string", "The session ID."), SKIP];
    let jobs = "List run-once jobs that are scheduled, running or interrupted";
    json!({
        "/explain": get::<Explanation>(types, "Find the causes of problems", &[name, own, SKIP]),
        "/locks": get::<Locks>(types, "List the locks in use", &locks),
        "/lock": get::<Lock>(types, "Show the holders and waiters of a lock", &lock),
        "/history": get::<History>(types, "List past holds", &history),
        "/jobs": get::<Onces>(types, jobs, &[PREFIX, AFTER, LIMIT]),
        "/job": get::<Once>(types, "Show a job with its runs", &key),
        "/sessions": get::<Sessions>(types, "List sessions", &[AFTER, LIMIT]),
        "/session": get::<Session>(types, "Show a session and its locks", &session),
        "/cluster": get::<Cluster>(types, "Show the cluster's status", &[]),
        "/unlock": post::<Unlock>(types, "Revoke a native lock"),
        "/end-session": post::<EndSession>(types, "End a session"),
        "/open": detached::<Open, Handle>(types, "Create a handle for one acquisition"),
        "/acquire": detached::<Acquire, Granted>(types, "Acquire a lock"),
        "/renew": detached::<Handle, Granted>(types, "Hold a lock for another TTL"),
        "/release": detached::<Release, Released>(types, "Release a lock, or leave its queue"),
        "/status": detached::<Handle, Status>(types, "Inspect a handle without renewing it"),
        "/batch": detached::<Batch, BatchResults>(types, "Send many calls in one request"),
        "/observe": detached::<Observe, Observed>(types, "Wait until a lock's holder changes"),
        "/once/open": detached::<OpenJob, OpenedJob>(types, "Get a job's result, or a handle"),
        "/once/begin": detached::<BeginJob, JobState>(types, "Start a job, or get its result"),
        "/once/end": detached::<EndJob, Recorded>(types, "Record an outcome, and release"),
    })
}

/// Names the methods of generated clients after their routes, such as `once_begin` and `get_locks`.
fn name_operations(paths: &mut Value) {
    for (path, item) in paths.as_object_mut().unwrap() {
        for (method, operation) in item.as_object_mut().unwrap() {
            let prefix = if method == "get" { "get_" } else { "" };
            let route = path[1..].replace(['/', '-'], "_");
            operation["operationId"] = json!(format!("{prefix}{route}"));
        }
    }
}

#[test]
fn openapi_description_matches_the_types() {
    let settings = SchemaSettings::draft2020_12();
    let settings = settings.with(|it| it.definitions_path = "/components/schemas".into());
    let mut types = settings.into_generator();
    let mut paths = paths(&mut types);
    name_operations(&mut paths);
    for schema in types.definitions_mut().values_mut() {
        portable::rewrite(schema.try_into().unwrap());
    }
    let description = json!({
        "openapi": "3.1.0",
        "info": { "title": "Lockkeeper", "version": "1" },
        "servers": [{ "url": "/api/v1" }],
        "security": [{}, { "accessToken": [] }],
        "paths": paths,
        "components": {
            "schemas": types.definitions(),
            "securitySchemes": { "accessToken": { "type": "http", "scheme": "bearer" } },
        },
    });
    let text = format!("{description:#}\n");
    if std::env::var_os("UPDATE").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");
        return std::fs::write(path, text).unwrap();
    }
    assert!(crate::OPENAPI == text, "openapi.json is out of date: run this test with UPDATE=1");
}
