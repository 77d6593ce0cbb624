//! Serves the HTTP/1 connections that the HTTP thread receives.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::HttpBody;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::sync::mpsc;

use super::Client;
use super::connection::{Connection, HandedOver};
use super::memory::{EVICTION_REASON, counted};
use crate::net::call_memory::{ConnectionMemory, Urgency};
use crate::net::client_memory::ClientMemory;
use crate::net::limits::HTTP_HEADER_BYTES_MAX;
use crate::net::socket::linger;

/// The routes for client ports, and for ports that serve only health checks and metrics.
pub(super) struct Routers {
    pub(super) with_api: Router,
    pub(super) without_api: Router,
}

/// Serves each connection in a task.
pub(super) async fn serve(
    mut receiver: mpsc::Receiver<HandedOver>,
    memory: &Arc<ClientMemory>,
    request_timeout: Duration,
    routers: Routers,
) {
    while let Some(mut handed_over) = receiver.recv().await {
        let mut http = http1::Builder::new();
        // Simple health checkers half-close after sending a GET. For other methods, a half-close
        // means that the client has cancelled the request.
        let may_half_close = handed_over.read.starts_with(b"GET ");
        // The mode applies to the whole connection, so API calls must not follow such a request.
        http.half_close(may_half_close).keep_alive(!may_half_close || !handed_over.has_api);
        http.max_buf_size(HTTP_HEADER_BYTES_MAX);
        let client = Client(std::mem::take(&mut handed_over.identities).into());
        let router = if handed_over.has_api { &routers.with_api } else { &routers.without_api };
        let Ok(connection) = Connection::new(handed_over, request_timeout) else { continue };
        let memory = ConnectionMemory::new(memory);
        tokio::spawn(serve_connection(http, connection, router.clone(), memory, client));
    }
}

/// Serves an HTTP/1 connection. Each request has a `CallMemory` extension.
async fn serve_connection(
    http: http1::Builder,
    mut connection: Connection,
    router: Router,
    memory: ConnectionMemory,
    identity: Client,
) {
    let (client, exemptions) = (identity.address(), Arc::clone(&connection.exemptions));
    // Requests are served one at a time, so they can share an account. The first account of a
    // connection is always within its allowance.
    let Ok(call) = memory.open(0, Urgency::Normal) else { return };
    let router = TowerToHyperService::new(router);
    let may_leave_input = &AtomicBool::new(false);
    let service = service_fn(|mut request: Request<Incoming>| {
        // A layer would copy every route for each connection.
        request.extensions_mut().insert(identity.clone());
        request.extensions_mut().insert(Arc::clone(&exemptions));
        request.extensions_mut().insert(call.clone());
        let has_body = !request.body().is_end_stream();
        let (response, call) = (router.call(request), call.clone());
        async move {
            let response = counted(response.await?, call).await;
            may_leave_input.store(has_body && !response.status().is_success(), Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let served = tokio::select! {
        served = http.serve_connection(TokioIo::new(&mut connection), service) => served,
        () = call.evicted() => {
            return memory.log().warn("HTTP connection evicted", &client, &EVICTION_REASON);
        }
    };
    if let Some(reason) = connection.timeout_reason {
        memory.log().warn("HTTP connection timed out", &client, &reason);
    } else if let Some(error) = served.err().filter(hyper::Error::is_parse) {
        memory.log().warn("HTTP connection closed", &client, &error);
    } else if may_leave_input.load(Ordering::Relaxed) {
        // The client may still be sending the body of a rejected request.
        linger(&mut connection.stream).await;
    }
}
