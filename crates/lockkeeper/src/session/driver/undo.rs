//! Undoes the job starts that an expired session has left unanswered.
//!
//! After an outage, the servers may still record such a start, although its caller has given up.
//! They also extend the session, so the client can resume it just to cancel those requests. Its
//! lease stays expired. Otherwise, the keys would be interrupted although no work ran.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper_wire::native::refused::Code;
use lockkeeper_wire::native::{Request, response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::standby::resume;
use super::upkeep::{OPENING_MIN, REACH_MAX};
use crate::session::Shared;
use crate::transport::servers::{Reached, reach_to_resume};
use crate::transport::socket::write_frame;

/// How long the client waits for the end of the outage.
const OUTAGE_MAX: Duration = Duration::from_hours(1);

/// How often the requests are sent. Each time delays the release of the session's other locks.
const SENDS_MAX: u32 = 3;

/// Sends `cancellations` until they have responses, or the servers have ended the session.
pub(super) async fn run(shared: Arc<Shared>, mut cancellations: Vec<Request>) {
    let (settings, until) = (&shared.settings, Instant::now() + OUTAGE_MAX);
    let (mut round, mut sends) = (0, 0);
    while sends < SENDS_MAX && Instant::now() < until {
        if let Ok(mut reached) = reach_to_resume(settings, Instant::now() + REACH_MAX).await {
            if timeout(OPENING_MIN, resume(&shared, &mut reached)).await == Ok(Some(())) {
                sends += 1;
                let sent = send(&mut reached, &mut cancellations);
                if timeout(OPENING_MIN * sends, sent).await == Ok(Some(())) {
                    return;
                }
            } else if reached.input.peek_response().is_ok_and(|body| body.is_some_and(is_final)) {
                return;
            }
            settings.servers.failed(&reached.server);
        }
        round += 1;
        sleep(settings.pause(round)).await;
    }
}

/// Sends the requests, and removes each one when it has a final response.
async fn send(reached: &mut Reached, requests: &mut Vec<Request>) -> Option<()> {
    let (Reached { socket, input, .. }, mut frames) = (reached, BytesMut::new());
    for request in &*requests {
        write_frame(request, &mut frames);
    }
    socket.writer.write_all(&frames).await.ok()?;
    socket.writer.flush().await.ok()?;
    loop {
        while let Some(response) = input.next_response().ok()? {
            if response.body.as_ref().is_some_and(is_final) {
                requests.retain(|request| request.id != response.id);
            }
        }
        if requests.is_empty() {
            return Some(());
        }
        socket.reader.read_buf(input.read_buffer()).await.ok().filter(|bytes| *bytes > 0)?;
    }
}

fn is_final(body: &response::Body) -> bool {
    match body {
        response::Body::Refused(rejection) => rejection.code() != Code::Overloaded,
        body => matches!(body, response::Body::Done(_) | response::Body::Released(_)),
    }
}
