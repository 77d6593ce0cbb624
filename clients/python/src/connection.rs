//! The library's client in one process, and the ways in which its session ends.
//!
//! Neither `close` nor interpreter exit releases a lock that another thread may still be using.

use std::collections::HashMap;
use std::mem;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use crate::call::{Call, Output};
use crate::hold::Hold;
use crate::lock;
use crate::process::Background;

/// A hold that Python has received and not ended. It outlives its Python objects.
pub(crate) struct Kept {
    pub(crate) hold: Hold,
    /// Whether the thread that uses the hold has stopped when the interpreter exits.
    pub(crate) release_at_exit: bool,
}

/// The kept holds by their addresses.
type KeptHolds = Mutex<HashMap<usize, Kept>>;

/// The session ends when the Python client and its calls are dropped and all holds have ended.
pub(crate) struct Connection {
    pub(crate) client: lockkeeper::Client,
    pub(crate) background: Background,
    pub(crate) kept: Arc<KeptHolds>,
    /// Becomes true when leaders should step down, because the client is closing.
    pub(crate) is_closing: watch::Sender<bool>,
    _in_use: oneshot::Sender<()>,
}

impl Connection {
    pub(crate) fn new(client: lockkeeper::Client, background: Background) -> Arc<Self> {
        let (_in_use, unused) = oneshot::channel();
        let kept = Arc::<KeptHolds>::default();
        let (ended, exited) = (end(client.clone(), Arc::clone(&kept)), background.exited());
        background.spawn(async move {
            tokio::select! {
                _ = unused => {}
                () = exited => {}
            }
            ended.await;
        });
        Arc::new(Self { client, background, kept, is_closing: watch::Sender::new(false), _in_use })
    }

    /// Cancels queued requests, and waits up to `limit` for the holds to end.
    pub(crate) async fn close(&self, limit: Duration) -> bool {
        self.is_closing.send_replace(true);
        self.client.close_or_expire(limit).await
    }

    /// Waits up to `limit` for the holds and the queued requests to end.
    pub(crate) async fn drain(&self, limit: Duration) -> bool {
        let idle = self.client.close_when_idle(Duration::MAX);
        let is_idle = self.background.timeout(limit, idle).await.unwrap_or(false);
        self.close(Duration::ZERO).await;
        is_idle
    }

    /// Waits briefly for the releases that run in the background. The process may end without its
    /// exit handlers as soon as the caller returns.
    pub(crate) async fn flush(&self) {
        self.background.briefly(self.client.flush()).await;
    }
}

/// Returns a call for [`Connection::flush`]. It never fails.
pub(crate) fn flush_call(connection: Option<Arc<Connection>>) -> Call {
    Call::new(async move {
        if let Some(connection) = connection {
            connection.flush().await;
        }
        Ok(Output::None)
    })
}

/// Ends the session, or lets it expire if a daemon thread holds a lock. That thread may be in the
/// middle of a system call or a database query.
async fn end(client: lockkeeper::Client, kept: Arc<KeptHolds>) {
    let kept = mem::take(&mut *lock(&kept));
    if kept.values().all(|it| it.release_at_exit) {
        return client.close_with_unused_guards().await;
    }
    let release = async {
        kept.values().filter(|it| it.release_at_exit).for_each(|it| it.hold.abandon());
        client.flush().await;
    };
    // Queued requests are cancelled first, so that they do not receive the released locks.
    tokio::join!(biased; client.close_or_expire(Duration::ZERO), release);
    mem::forget(kept);
}
