//! Moves a session back to its nearest server when that server recovers. While a session uses a
//! distant server, its requests are slower, and the leader counts them as coming from the wrong
//! site.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::settings::Settings;
use crate::transport::discovery;
use crate::transport::servers::{Reached, Server, connect_and_handshake};

/// The interval between probes of the nearest server.
const INTERVAL: Duration = Duration::from_secs(3);

/// A server counts as distant if its handshake time exceeds twice that of another server by more
/// than this margin.
const MARGIN: Duration = Duration::from_millis(10);

/// A future that resolves to a connection to a better server.
pub(super) type Probe = std::pin::Pin<Box<dyn Future<Output = Reached> + Send>>;

/// The server with the fastest handshake so far, and the duration of that handshake.
#[derive(Default)]
pub(super) struct Nearest(Option<(Server, Duration)>);

impl Nearest {
    /// Records the session's new server, and returns a future that probes for a nearer server.
    pub(super) fn probe_from(&mut self, reached: &Reached, settings: &Arc<Settings>) -> Probe {
        let (server, took) = (&reached.server, reached.handshake_time);
        match &self.0 {
            Some((near, nearest_time)) if near != server && is_nearer(*nearest_time, took) => {
                return Box::pin(await_ready(Arc::clone(settings), near.clone(), took));
            }
            Some((_, nearest_time)) if *nearest_time <= took => {}
            _ => self.0 = Some((server.clone(), took)),
        }
        Box::pin(std::future::pending())
    }
}

fn is_nearer(one: Duration, other: Duration) -> bool {
    2 * one + MARGIN < other
}

/// Probes `server` until it is ready and its handshake time is clearly less than `far`, twice in a
/// row. Returns the last probe's connection.
async fn await_ready(settings: Arc<Settings>, server: Server, far: Duration) -> Reached {
    let mut was_ready = false;
    loop {
        sleep(INTERVAL).await;
        match probe(&settings, &server).await.filter(|it| is_nearer(it.handshake_time, far)) {
            Some(reached) if was_ready => return reached,
            ready => was_ready = ready.is_some(),
        }
    }
}

async fn probe(settings: &Settings, server: &Server) -> Option<Reached> {
    let (until, far) = (Instant::now() + INTERVAL, Notify::new());
    let (url, _) = discovery::endpoints(settings);
    if !url.contains(&server.endpoint) && !discovery::is_listed(settings, server) {
        return None;
    }
    let reached = connect_and_handshake(settings, server.clone(), until, &far).await.ok()?;
    // The server may have come back without its data.
    (reached.status.as_ref()?.is_ready && settings.servers.is_own(&reached)).then_some(reached)
}
