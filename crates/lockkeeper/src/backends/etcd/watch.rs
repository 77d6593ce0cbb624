//! Waits for etcd keys to be deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use lockkeeper_wire::etcd::watch_create_request::FilterType;
use lockkeeper_wire::etcd::watch_request::RequestUnion;
use lockkeeper_wire::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::client::Client;
use super::requests::end_of;
use super::rpc::{Connection, Responses};
use crate::backends::BackendError;
use crate::backends::failover::{Call, Lane};

/// A watch that breaks sooner than this is an error, so that the caller backs off.
const STABLE: Duration = Duration::from_secs(1);
/// How often an idle watch checks that its server is the one that confirms renewals. Another server
/// may have stopped applying changes unnoticed.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A watch on one key restarts after this time, in case etcd has lost an event.
const KEY_WATCH_MAX: Duration = Duration::from_secs(60);

/// Selects the events of a watch.
const DELETIONS: &[FilterType] = &[FilterType::Noput];

/// Waits until a key is written or deleted after `revision`. Returns early if the watch breaks.
pub(super) async fn change(client: &Client, key: Bytes, revision: i64) -> Result<(), BackendError> {
    watch(client, (key, Bytes::new()), revision, &[], |_| true).await.map(drop)
}

/// Waits until a key that existed at `revision` is deleted. If the watch breaks, only that key is
/// read before the watch resumes.
pub(super) async fn deletion(
    client: &Client,
    key: Bytes,
    revision: i64,
) -> Result<(), BackendError> {
    let mut seen = revision;
    while !watch(client, (key.clone(), Bytes::new()), seen, DELETIONS, |_| true).await? {
        let (kv, current) = client.get(key.clone()).await?;
        if kv.is_none_or(|kv| kv.create_revision > revision) {
            break;
        }
        seen = current;
    }
    Ok(())
}

/// Waits until `needed` of the keys in `names` have been deleted after `revision`. The keys must be
/// under the lock's prefix. Returns early if the watch breaks.
pub(super) async fn deletions(
    client: &Client,
    lock: &str,
    mut names: BTreeSet<&str>,
    needed: usize,
    revision: i64,
) -> Result<(), BackendError> {
    let (prefix, left_max) = (format!("{lock}/"), names.len().saturating_sub(needed));
    let is_enough = |key: &[u8]| {
        names.remove(&*String::from_utf8_lossy(key));
        names.len() <= left_max
    };
    watch(client, (prefix.clone().into(), end_of(&prefix)), revision, DELETIONS, is_enough)
        .await
        .map(drop)
}

/// Passes the keys that change after `revision` to `is_enough`, until it returns true. Returns
/// false if the watch breaks first.
async fn watch(
    client: &Client,
    (key, range_end): (Bytes, Bytes),
    revision: i64,
    filters: &[FilterType],
    mut is_enough: impl FnMut(&[u8]) -> bool,
) -> Result<bool, BackendError> {
    let is_one_key = range_end.is_empty();
    // Some etcd versions lose a deletion at the start revision if that revision was compacted.
    let (start_revision, filters) = (revision, filters.iter().map(|it| (*it).into()).collect());
    let create =
        WatchCreateRequest { key, range_end, start_revision, filters, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let created = client.call(Call::Read, |mut connection: Connection| {
        let request = request.clone();
        async move {
            let mut stream: Responses<_, WatchResponse> =
                connection.stream("/etcdserverpb.Watch/Watch", request).await?;
            match stream.message().await? {
                Some(first) if first.canceled => Err(Status::unknown(first.cancel_reason)),
                Some(first) => Ok((first, stream, connection.target)),
                None => Err(Status::unavailable("the server ended the stream")),
            }
        }
    });
    let (mut response, mut stream, target) = created.await?;
    let begun = Instant::now();
    while !response.canceled {
        if response.events.iter().filter_map(|it| it.kv.as_ref()).any(|kv| is_enough(&kv.key)) {
            return Ok(true);
        }
        tokio::select! {
            next = stream.message() => match next {
                Ok(Some(next)) => response = next,
                _ => break,
            },
            () = client.failover.failure_of(target) => break,
            () = sleep(SERVER_CHECK_INTERVAL) => {
                let has_moved = client.failover.current(Lane::Renewals).server != target.server;
                if has_moved || (is_one_key && begun.elapsed() > KEY_WATCH_MAX) {
                    break;
                }
                response.events.clear();
            }
        }
    }
    if begun.elapsed() < STABLE {
        return Err(BackendError::Unreachable("etcd ended the watch".to_owned()));
    }
    Ok(false)
}
