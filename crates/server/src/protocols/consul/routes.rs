//! Routes requests. Paths are not normalized, so two different keys never become one lock.

use std::borrow::Cow;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::header::{ALLOW, HeaderValue, LOCATION};
use hyper::{HeaderMap, Method, Request, StatusCode};
use percent_encoding::percent_decode_str;

use super::call::{Call, Peer};
use super::cluster::{self, Page};
use super::error::{Error, Result};
use super::{kv, session, txn};

#[derive(Clone, Copy)]
enum Route {
    Kv,
    Txn,
    CreateSession,
    DestroySession,
    RenewSession,
    Session,
    Sessions,
    SessionsOfNode,
    Cluster(Page),
}

/// Each path below `/v1/`, with its methods. A path that ends with `/` is followed by an argument.
const ROUTES: [(&str, &str, Route); 18] = [
    ("kv/", "GET,PUT,DELETE", Route::Kv),
    ("session/renew/", "PUT", Route::RenewSession),
    ("txn", "PUT", Route::Txn),
    ("session/create", "PUT", Route::CreateSession),
    ("session/destroy/", "PUT", Route::DestroySession),
    ("session/info/", "GET", Route::Session),
    ("session/list", "GET", Route::Sessions),
    ("session/node/", "GET", Route::SessionsOfNode),
    ("status/leader", "GET", Route::Cluster(Page::Leader)),
    ("status/peers", "GET", Route::Cluster(Page::Peers)),
    ("agent/self", "GET", Route::Cluster(Page::Agent)),
    ("agent/members", "GET", Route::Cluster(Page::Members)),
    ("agent/checks", "GET", Route::Cluster(Page::Registrations)),
    ("agent/services", "GET", Route::Cluster(Page::Registrations)),
    ("catalog/datacenters", "GET", Route::Cluster(Page::Datacenters)),
    ("catalog/nodes", "GET", Route::Cluster(Page::Nodes)),
    ("health/node/", "GET", Route::Cluster(Page::ChecksOfNode)),
    ("health/state/", "GET", Route::Cluster(Page::ChecksInState)),
];

/// The parts of Consul's API that Lockkeeper does not implement, or implements only for locks.
const UNSUPPORTED: [&str; 17] = [
    "acl",
    "agent",
    "catalog",
    "config",
    "connect",
    "coordinate",
    "discovery-chain",
    "event",
    "health",
    "internal",
    "namespace",
    "namespaces",
    "operator",
    "partition",
    "peering",
    "query",
    "snapshot",
];

pub(super) async fn respond(peer: &Peer, request: Request<Incoming>) -> Response {
    let (head, body) = request.into_parts();
    let path = match decode_path(head.uri.path()) {
        Ok(path) => path,
        Err(error) => return error.into_response(),
    };
    let has_control = path.contains(char::is_control);
    let names_key =
        path.starts_with("/v1/kv/") && matches!(head.method, Method::GET | Method::DELETE);
    if has_control && !names_key {
        return control_character().into_response();
    }
    let path = path.strip_prefix("/v1/").unwrap_or_default();
    let matches = |&(start, methods, route): &(&str, &'static str, Route)| {
        let argument =
            path.strip_prefix(start).filter(|it| it.is_empty() || start.ends_with('/'))?;
        Some((argument, methods, route))
    };
    let Some((argument, methods, route)) = ROUTES.iter().find_map(matches) else {
        return redirect(path, head.uri.query()).unwrap_or_else(|| unknown(path).into_response());
    };
    if !methods.split(',').any(|method| method == head.method) {
        let mut response = match head.method {
            Method::OPTIONS => StatusCode::OK.into_response(),
            method => {
                let what = format!("method {method} not allowed");
                Error(StatusCode::METHOD_NOT_ALLOWED, what).into_response()
            }
        };
        let allowed = HeaderValue::try_from(format!("OPTIONS,{methods}"));
        response.headers_mut().extend(allowed.ok().map(|allowed| (ALLOW, allowed)));
        return response;
    }
    let (call, body) = (Call::new(peer, head.uri.query()), Body::new(body));
    let responded = async {
        check_scope(&call, &head.headers)?;
        call.identify(&head.headers).await?;
        call.consul.host_names.check_browser(&head, &call.caller).map_err(Error::denied)?;
        // A transaction can create such a key, which must then be readable and removable.
        if has_control && !kv::exists(&call, argument).await? {
            return Err(control_character());
        }
        match route {
            Route::Kv if head.method == Method::GET => {
                call.repeat_for_memory(|| kv::get(&call, argument)).await
            }
            Route::Kv if head.method == Method::PUT => kv::put(&call, argument, body).await,
            Route::Kv => kv::delete(&call, argument).await,
            Route::Txn => txn::put(&call, body).await,
            Route::CreateSession => session::create(&call, body).await,
            Route::DestroySession => session::destroy(&call, argument).await,
            Route::RenewSession => session::renew(&call, argument).await,
            Route::Session => session::info(&call, argument).await,
            Route::Sessions => call.repeat_for_memory(|| session::list(&call, None)).await,
            Route::SessionsOfNode => {
                call.repeat_for_memory(|| session::list(&call, Some(argument))).await
            }
            Route::Cluster(page) => cluster::get(&call, page, argument).await,
        }
    };
    responded.await.unwrap_or_else(IntoResponse::into_response)
}

fn control_character() -> Error {
    Error::bad_request("the path has a control character")
}

/// Decodes a path. As in Consul, an invalid escape is an error. Otherwise `%zz` and `%25zz` would
/// name the same key.
pub(super) fn decode_path(path: &str) -> Result<Cow<'_, str>> {
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|it| hex::decode(it).is_ok());
    if !path.split('%').skip(1).all(is_escape) {
        return Err(Error::bad_request("the path has an invalid percent escape"));
    }
    let decoded = percent_decode_str(path).decode_utf8();
    decoded.map_err(|_| Error::bad_request("the path is not valid UTF-8"))
}

/// Redirects a path that lacks only its final slash, as Consul does. Clients would interpret status
/// 404 for `kv?recurse` as an empty store.
fn redirect(path: &str, query: Option<&str>) -> Option<Response> {
    let (start, ..) = ROUTES.iter().find(|(start, ..)| start.strip_suffix('/') == Some(path))?;
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let location = HeaderValue::try_from(format!("/v1/{start}{query}")).ok()?;
    Some((StatusCode::MOVED_PERMANENTLY, [(LOCATION, location)]).into_response())
}

fn unknown(path: &str) -> Error {
    if UNSUPPORTED.contains(&path.split('/').next().unwrap_or_default()) {
        let what = "not supported: Lockkeeper serves only Consul's sessions, keys and \
                    transactions. It has no service catalog, service mesh, health checks, DNS, \
                    gossip or ACL API.";
        return Error(StatusCode::NOT_IMPLEMENTED, what.to_owned());
    }
    let what = "Invalid URL path: not a recognized HTTP API endpoint";
    Error(StatusCode::NOT_FOUND, what.to_owned())
}

/// Rejects a request for another data centre, namespace or partition. Serving it here would merge
/// locks that the client considers distinct.
fn check_scope(call: &Call<'_>, headers: &HeaderMap) -> Result<()> {
    let given = |name| call.parameter(name).filter(|value| !value.is_empty());
    if let Some(name) = ["ns", "partition"].into_iter().find(|name| given(name).is_some()) {
        let what = format!(
            "Invalid query parameter: {name:?} - namespaces and partitions are not supported"
        );
        return Err(Error::bad_request(what));
    }
    let is_set = |name: &&str| headers.get(*name).is_some_and(|value| !value.is_empty());
    if let Some(name) = ["X-Consul-Namespace", "X-Consul-Partition"].into_iter().find(is_set) {
        let what =
            format!("Invalid header: {name:?} - namespaces and partitions are not supported");
        return Err(Error::bad_request(what));
    }
    match given("dc") {
        Some(dc) if dc != call.consul.settings.datacenter => {
            Err(Error::internal("No path to datacenter"))
        }
        _ => Ok(()),
    }
}
