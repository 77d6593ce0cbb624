//! Resolves peer addresses, and falls back to the last result while DNS is unavailable.
//!
//! A failover needs new connections, so it would otherwise depend on DNS. An outdated address is
//! harmless, because the peer handshake checks the identity of the server.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

/// How long a lookup may take if an earlier result is available.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);

/// The maximum number of cached names. A cluster has far fewer members.
const NAMES_MAX: usize = 256;

/// The latest successful lookup of each `host:port`.
#[derive(Default)]
pub(crate) struct Resolver(Arc<Mutex<BTreeMap<String, Entry>>>);

struct Entry {
    addresses: Vec<SocketAddr>,
    /// Whether a lookup is running. A slow lookup occupies a thread, so there is at most one.
    is_refreshing: bool,
}

impl Resolver {
    /// Returns the addresses of `name`.
    pub(crate) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let owned = name.to_owned();
        let lookup = async { Ok(tokio::net::lookup_host(owned).await?.collect()) };
        self.resolve_with(name, lookup).await
    }

    async fn resolve_with(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let known = match self.0.lock().get_mut(name) {
            Some(entry) if entry.is_refreshing => return Ok(entry.addresses.clone()),
            Some(entry) => {
                entry.is_refreshing = true;
                Some(entry.addresses.clone())
            }
            None => None,
        };
        let (cache, name) = (Arc::clone(&self.0), name.to_owned());
        // The lookup outlives this call, so that a slow DNS server still updates the cache.
        let refresh = tokio::spawn(async move {
            let result = lookup.await;
            let mut cache = cache.lock();
            if let Ok(addresses) = &result {
                cache.insert(name, Entry { addresses: addresses.clone(), is_refreshing: false });
                if cache.len() > NAMES_MAX {
                    cache.pop_first();
                }
            } else if let Some(entry) = cache.get_mut(&name) {
                entry.is_refreshing = false;
            }
            result
        });
        let Some(known) = known else { return refresh.await? };
        match timeout(LOOKUP_TIMEOUT, refresh).await {
            Ok(Ok(Ok(addresses))) => Ok(addresses),
            _ => Ok(known),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn last_result_is_used_only_while_lookups_fail_or_are_slow() {
        let resolver = Resolver::default();
        let at = |port| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        let failure = || ready(Err(io::Error::other("no DNS")));
        assert!(resolver.resolve_with("peer:1", failure()).await.is_err());
        for port in [1, 2] {
            assert_eq!(
                resolver.resolve_with("peer:1", ready(Ok(at(port)))).await.unwrap(),
                at(port)
            );
            assert_eq!(resolver.resolve_with("peer:1", failure()).await.unwrap(), at(port));
        }
        let slow = async move {
            sleep(Duration::from_secs(5)).await;
            Ok(at(3))
        };
        assert_eq!(resolver.resolve_with("peer:1", slow).await.unwrap(), at(2));
        assert_eq!(resolver.resolve_with("peer:1", ready(Ok(at(4)))).await.unwrap(), at(2));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(resolver.resolve_with("peer:1", failure()).await.unwrap(), at(3));
    }
}
