//! Tests that the lock workload notices the loss of a lock that it has reentered.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Client, Owner};
use tokio::runtime::Handle;

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;
use crate::recorder::Recorder;
use crate::simulation::{ClientClock, ClientNetwork, server};
use crate::workload::native;
use crate::{Observation, Rng};

/// If the holder slept through the loss, the history would show it overlapping the next holder.
#[test]
fn workload_records_the_loss_of_a_reentered_lock_without_delay() {
    let recorder = Recorder::default();
    let mut cluster = Cluster::start(Rng::new(1), 1, recorder.clone());
    stable_leader(&mut cluster).unwrap();
    let own = recorder.clone();
    cluster.start_client("holder".to_owned(), |sockets, clock, rng| async move {
        let builder = Client::builder()
            .url(format!("lockkeeper://{}", server::client_address(1)))
            .owner(Owner::default())
            .clock(Arc::new(ClientClock(Arc::clone(&clock))))
            .network(Arc::new(ClientNetwork::new(sockets, rng)))
            .runtime(Handle::current());
        let client = builder.connect().await.unwrap();
        let guard = client.lock("reentered").acquire().await.unwrap();
        let revoke = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            client.admin().revoke("reentered", guard.token(), true).await.unwrap();
        };
        tokio::join!(native::reenter_for_a_minute(client.clone(), &guard, clock, own), revoke);
    });
    cluster.run_for(2_000, 2_000);
    let observed = recorder.finish().history.observed;
    assert!(observed.iter().any(|it| matches!(it.observed, Observation::Lost { .. })));
}
