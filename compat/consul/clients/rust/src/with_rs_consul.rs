//! The checks for the crate rs-consul.

use std::time::Duration;

use rs_consul::{
    Config, Consul, ConsulError, CreateOrUpdateKeyRequest, LockRequest, LockWatchRequest,
    ReadKeyRequest,
};
use tokio::time::timeout;

use crate::{KEY, Result, check};

pub async fn run(address: &str) -> Result {
    let client = Consul::new(Config { address: format!("http://{address}"), ..Config::default() });
    let request = LockRequest { key: KEY, timeout: Duration::from_secs(60), ..Default::default() };
    let read = ReadKeyRequest { key: KEY, ..Default::default() };

    let lock = client.get_lock(request, b"one").await?;
    let held = client.read_key(read.clone()).await?;
    check("key shows its holder", held.response[0].session.as_ref(), Some(&lock.session_id));
    check("key has its value", held.response[0].value.as_deref(), Some("one"));
    let refused_at = match client.get_lock(request, b"two").await {
        Err(ConsulError::LockAcquisitionFailure(index)) => index,
        other => return Err(format!("the held key was not refused: {other:?}").into()),
    };
    check("held key is refused with its index", refused_at, held.index);

    let mut watch = Box::pin(client.watch_lock(LockWatchRequest {
        key: KEY,
        index: Some(held.index),
        wait: Duration::from_secs(30),
        ..Default::default()
    }));
    check("watch blocks", timeout(Duration::from_millis(300), &mut watch).await.is_err(), true);
    drop(lock);
    let free = timeout(Duration::from_secs(10), watch).await??.response.remove(0);
    check("watch reports the release on drop", free.session, None);

    let cas = CreateOrUpdateKeyRequest {
        key: KEY,
        check_and_set: Some(free.modify_index),
        ..Default::default()
    };
    check("cas accepts ModifyIndex", client.create_or_update_key(cas, vec![b'1']).await?.0, true);

    let next = client.get_lock(request, b"two").await?;
    let holder = client.read_key(read).await?.response.remove(0).session;
    check("next session acquires", holder.as_ref(), Some(&next.session_id));
    Ok(())
}
