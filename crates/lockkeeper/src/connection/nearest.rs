//! Brings a session back to its near server once that serves again. On a far one its requests are
//! slow, and the leader would take them for load of that site.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::conversation::Conversation;
use crate::servers::{Reached, Server, greet};
use crate::settings::Settings;
use crate::socket::Greeting;

/// Between two looks at the near server.
const INTERVAL: Duration = Duration::from_secs(3);

/// A server is far if its greeting takes twice as long as another's, and this much more.
const MARGIN: Duration = Duration::from_millis(10);

/// Completes with a connection to a nearer server.
pub(super) type Look = std::pin::Pin<Box<dyn Future<Output = Reached> + Send>>;

/// The server that has greeted a session most quickly, and in what time.
#[derive(Default)]
pub(super) struct Nearest(Option<(Server, Duration)>);

impl Nearest {
    /// Notes the session's new server, and returns the look for a nearer one.
    pub(super) fn look_from(&mut self, reached: &Reached, settings: &Arc<Settings>) -> Look {
        let (server, took) = (&reached.server, reached.greeted_in);
        match &self.0 {
            Some((near, its)) if near != server && is_nearer(*its, took) => {
                return Box::pin(await_ready(Arc::clone(settings), near.clone(), took));
            }
            Some((_, its)) if *its <= took => {}
            _ => self.0 = Some((server.clone(), took)),
        }
        Box::pin(std::future::pending())
    }
}

fn is_nearer(one: Duration, other: Duration) -> bool {
    2 * one + MARGIN < other
}

/// Waits until a server is ready at two looks in a row, and still nearer than `far`.
async fn await_ready(settings: Arc<Settings>, server: Server, far: Duration) -> Reached {
    let mut was_ready = false;
    loop {
        sleep(INTERVAL).await;
        match look(&settings, &server).await.filter(|it| is_nearer(it.greeted_in, far)) {
            Some(reached) if was_ready => return reached,
            ready => was_ready = ready.is_some(),
        }
    }
}

async fn look(settings: &Settings, server: &Server) -> Option<Reached> {
    let (until, far) = (Instant::now() + INTERVAL, Notify::new());
    let reached =
        greet(settings, server.clone(), Greeting::AsksForCluster, until, &far).await.ok()?;
    let mut conversation = Conversation::from(reached);
    conversation.cluster().await.filter(|cluster| cluster.is_ready)?;
    conversation.hand_over()
}
