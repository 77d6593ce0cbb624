//! Sends a query to several servers, because the first may be the one that is broken.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::native::{request, response};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Admin;
use crate::error::Error;
use crate::transport::control::{ControlConnection, Kind};
use crate::transport::servers::{Server, connect_and_handshake, look_up};

/// How long to wait for one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

impl Admin<'_> {
    /// Sends a query that a server also answers without a quorum. If the response is not current,
    /// prefers that of another server.
    pub(super) async fn query_current(
        &self,
        query: request::Body,
        is_current: impl Fn(&response::Body) -> bool,
    ) -> Result<response::Body, Error> {
        self.settings.background.within(self.survey(query, is_current)).await
    }

    async fn survey(
        &self,
        query: request::Body,
        is_current: impl Fn(&response::Body) -> bool,
    ) -> Result<response::Body, Error> {
        let (first, connection) =
            self.control_pool.call(self.settings, query.clone(), Kind::Repeatable).await?;
        if !is_current(&first) {
            let mut others = self.query_all(&query, Some(connection.server())).await;
            while let Some(other) = others.join_next().await {
                if let Some((better, response)) =
                    other.ok().flatten().filter(|it| is_current(&it.1))
                {
                    self.settings.servers.failed(connection.server());
                    self.settings.servers.serves(better.server());
                    self.control_pool.keep(better);
                    return Ok(response);
                }
            }
        }
        self.control_pool.keep(connection);
        Ok(first)
    }

    /// Starts a query on each server in the URL, apart from `except` and those of another cluster.
    pub(super) async fn query_all(
        &self,
        query: &request::Body,
        except: Option<&Server>,
    ) -> JoinSet<Option<(ControlConnection, response::Body)>> {
        let mut queries = JoinSet::new();
        for endpoint in self.settings.target.now().into_owned().endpoints {
            let found = look_up(self.settings, &endpoint, Instant::now() + SERVER_TIMEOUT).await;
            let servers = found.into_iter().flatten();
            let servers = servers.map(|address| Server { endpoint: endpoint.clone(), address });
            for server in servers.filter(|server| Some(server) != except) {
                let (settings, query) = (Arc::clone(self.settings), query.clone());
                queries.spawn(async move {
                    let (until, far) = (Instant::now() + SERVER_TIMEOUT, Notify::new());
                    let reached = connect_and_handshake(&settings, server, until, &far).await.ok();
                    let reached = reached.filter(|it| !settings.servers.is_foreign(it))?;
                    let mut connection = ControlConnection::from(reached);
                    let response =
                        connection.call_once(query, Kind::Repeatable, until).await.ok()?;
                    Some((connection, response))
                });
            }
        }
        queries
    }
}
