//! The checks for the crate consulrs.

use consulrs::api::kv::requests::SetKeyRequest;
use consulrs::api::session::requests::CreateSessionRequest;
use consulrs::client::{ConsulClient, ConsulClientSettingsBuilder};
use consulrs::{kv, session};

use crate::{KEY, Result, check};

pub async fn run(address: &str) -> Result {
    let settings =
        ConsulClientSettingsBuilder::default().address(format!("http://{address}")).build()?;
    let client = &ConsulClient::new(settings)?;
    let (first, second) = (create_session(client).await?, create_session(client).await?);
    let info = session::read(client, &first, None).await?.response.remove(0);
    check("session has its TTL", info.ttl.as_deref(), Some("60s"));
    let renewed = session::renew(client, &first, None).await?.response.remove(0);
    check("session is renewed", renewed.id.as_ref(), Some(&first));
    check("sessions are listed", session::list(client, None).await?.response.len(), 2);

    check("free key is acquired", acquire(client, &first).await?, true);
    check("held key is refused", acquire(client, &second).await?, false);
    check("key shows its holder", holder(client).await?.as_ref(), Some(&first));
    let released =
        kv::set(client, KEY, b"", Some(SetKeyRequest::builder().release(&first))).await?;
    check("key is released", released.response, true);

    check("next session acquires", acquire(client, &second).await?, true);
    session::delete(client, &second, None).await?;
    check("destruction releases the key", holder(client).await?, None);
    Ok(())
}

async fn create_session(client: &ConsulClient) -> Result<String> {
    let mut request = CreateSessionRequest::builder();
    Ok(session::create(client, Some(request.ttl("60s").lock_delay("1s"))).await?.response.id)
}

async fn acquire(client: &ConsulClient, session: &str) -> Result<bool> {
    let mut request = SetKeyRequest::builder();
    Ok(kv::set(client, KEY, b"value", Some(request.acquire(session))).await?.response)
}

async fn holder(client: &ConsulClient) -> Result<Option<String>> {
    Ok(kv::read(client, KEY, None).await?.response.remove(0).session)
}
