//! The numeric fields of the HTTP API, its scripts, and a client that sends them unchecked.

use std::io::{Read, Write};
use std::net::TcpStream;

use lockkeeper_api::detached::HANDLE_START_HEADER;
use lockkeeper_test_support::cluster::Cluster;
use serde_json::{Value, json};

use super::cases::{EXTREMES_64, Field, Script};
use super::{Client, Variables};
use crate::home::TIMEOUT;

/// Returns the integers in the query and the body of each route in the OpenAPI document.
pub(super) fn fields() -> Vec<Field> {
    let document: Value = serde_json::from_str(lockkeeper_api::OPENAPI).expect("JSON");
    let mut fields = Vec::new();
    for (route, methods) in document["paths"].as_object().expect("paths") {
        for (method, operation) in methods.as_object().expect("methods") {
            let body = &operation["requestBody"]["content"]["application/json"]["schema"];
            let mut pointers = numbers(&document, body, "");
            for it in operation["parameters"].as_array().into_iter().flatten() {
                let pointer = format!("/{}", it["name"].as_str().expect("a name"));
                pointers.extend(numbers(&document, &it["schema"], &pointer));
            }
            fields.extend(pointers.iter().filter_map(|it| it.rsplit_once('/')).map(
                |(parent, name)| Field {
                    request: format!("{} {route}", method.to_uppercase()),
                    parent: parent.to_owned(),
                    name: name.to_owned(),
                    is_alternative: false,
                    // The document does not say which integers have 32 bits.
                    extremes:
                        (EXTREMES_64.iter().map(|it| json!(it))).chain([json!(u32::MAX)]).collect(),
                },
            ));
        }
    }
    fields
}

/// Returns the JSON pointers of the numbers in a value that is at `pointer` and has `schema`.
fn numbers(document: &Value, schema: &Value, pointer: &str) -> Vec<String> {
    if schema.is_null() {
        return Vec::new();
    }
    if let Some(target) = schema["$ref"].as_str() {
        return numbers(document, document.pointer(&target[1..]).expect("a schema"), pointer);
    }
    let is_number = |kind: &Value| kind == "integer" || kind == "number";
    let kinds = &schema["type"];
    if is_number(kinds) || kinds.as_array().is_some_and(|kinds| kinds.iter().any(is_number)) {
        return vec![pointer.to_owned()];
    }
    let alternatives = ["anyOf", "oneOf", "allOf"].map(|it| schema[it].as_array());
    let alternatives = alternatives.into_iter().flatten().flatten();
    let properties = schema["properties"].as_object().into_iter().flatten();
    (alternatives.map(|it| (it, pointer.to_owned())))
        .chain(properties.map(|(name, it)| (it, format!("{pointer}/{name}"))))
        .chain([(&schema["items"], format!("{pointer}/0"))])
        .flat_map(|(schema, pointer)| numbers(document, schema, &pointer))
        .collect()
}

pub(super) fn scripts() -> Vec<Script> {
    let open = || ("POST /open", json!({ "ttl_ms": 600_000 }));
    let job = |timing: Value| {
        let begin = |mut more: Value| {
            let common = json!({
                "handle": "$handle", "name": "$name", "ttl_ms": 600_000,
                "called_at_ms": "$now", "sent_at_ms": "$now",
            });
            for (name, value) in [&common, &timing].into_iter().flat_map(Value::as_object).flatten()
            {
                more[name] = value.clone();
            }
            ("POST /once/begin", more)
        };
        let end = json!({
            "handle": "$handle", "name": "$name", "token": "$token", "outcome": "failed",
        });
        let resolution = json!({ "token": "$token", "outcome": "undone" });
        [
            open(),
            begin(json!({})),
            ("POST /once/end", end),
            open(),
            begin(json!({ "resolve": true })),
            begin(json!({ "resolve": true, "resolution": resolution })),
        ]
    };
    let acquire = json!({
        "handle": "$handle", "name": "$name", "ttl_ms": 600_000, "permits": { "take": 1, "of": 2 },
    });
    let lock = [
        open(),
        ("POST /acquire", acquire),
        ("POST /renew", json!({ "handle": "$handle" })),
        ("POST /observe", json!({ "name": "$name" })),
        ("GET /lock", json!({ "name": "$name" })),
        ("GET /session", json!({ "id": "$session" })),
        ("POST /unlock", json!({ "name": "$name", "if_token": "$token" })),
    ];
    let lists = ["GET /locks", "GET /jobs", "GET /sessions", "GET /history", "GET /explain"];
    let mut scripts = vec![Script::new(lock), Script::new(job(json!({})))];
    scripts.push(Script::new(job(json!({ "every_ms": 3_600_000 }))));
    let year_ms: u64 = 366 * 86_400_000;
    let scheduled = json!({ "schedule": "$schedule", "tz": "$zone", "start_delay_ms": year_ms });
    scripts.extend(Script::scheduled(&job(scheduled)));
    scripts.extend(lists.map(|route| Script::new([(route, json!({}))])));
    let open_job = json!({ "name": "$name", "open": { "ttl_ms": 600_000 } });
    scripts.push(Script::new([("POST /once/open", open_job)]));

    let created = json!({
        "handle": "$created", "name": "$name", "ttl_ms": 600_000, "open": { "ttl_ms": 600_000 },
    });
    let routes = ["POST /acquire", "POST /once/begin"];
    scripts.extend(routes.map(|route| Script::new([open(), (route, created.clone())])));
    scripts
}

pub(super) struct Http {
    address: String,
}

impl Client for Http {
    fn connect(server: &Cluster) -> Self {
        Self { address: server.client_address(1) }
    }

    fn send(
        &mut self,
        request: &str,
        body: Value,
        variables: &mut Variables,
    ) -> Result<(), String> {
        let (method, route) = request.split_once(' ').expect("a method and a route");
        let (query, body) = match body.as_object().filter(|_| method == "GET") {
            Some(fields) => {
                let pairs = fields.iter().map(|(name, it)| format!("{name}={it}").replace('"', ""));
                let pairs: Vec<_> = pairs.collect();
                (pairs.join("&"), String::new())
            }
            None => (String::new(), body.to_string()),
        };
        let mut stream = TcpStream::connect(&self.address).expect("the server listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("the timeout is valid");
        let text = format!(
            "{method} /api/v1{route}?{query} HTTP/1.0\r\nHost: 127.0.0.1\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(text.as_bytes()).expect("the server reads the request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("the server responds");
        if response.starts_with("HTTP/1.0 4") {
            return Err(response);
        }
        assert!(response.starts_with("HTTP/1.0 200"), "{request}: {response}");
        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        let start = head.lines().find_map(|it| it.strip_prefix(HANDLE_START_HEADER));
        if let Some(start) = start.and_then(|it| it.strip_prefix(": ")) {
            let session = variables["$session"].as_u64().unwrap_or(1);
            variables
                .insert("$created".to_owned(), json!(format!("{start}{session:016x}{:032}", 1)));
        }
        let body: Value = serde_json::from_str(body).expect("JSON");
        for name in ["handle", "token"] {
            variables.extend(body.get(name).map(|value| (format!("${name}"), value.clone())));
        }
        let session = body.pointer("/holders/0/session").cloned();
        variables.extend(session.map(|id| ("$session".to_owned(), id)));
        Ok(())
    }
}
