//! Tests what an observer of an etcd election receives.

use futures_util::future::join_all;
use lockkeeper_wire::etcd as wire;

use super::calls::{client, grant};
use super::client::start;

#[tokio::test]
async fn observer_receives_every_concurrent_proclamation_in_order() {
    const PROCLAIM: &str = "/v3electionpb.Election/Proclaim";
    const PROCLAMATIONS: i64 = 50;

    let server = start();
    let mut client = client(&server).await;
    let lease = grant(&mut client, 600).await;
    let campaign = wire::CampaignRequest { name: "e".into(), lease, value: "first".into() };
    let elected: wire::CampaignResponse =
        client.call("/v3electionpb.Election/Campaign", campaign).await.unwrap();
    let (path, observe) =
        ("/v3electionpb.Election/Observe", wire::LeaderRequest { name: "e".into() });
    let (_, mut observer) = client.stream::<_, wire::LeaderResponse>(path, observe).await;
    assert_eq!(observer.next().await.kv.unwrap().value, "first");
    let proclaim = |number: i64| {
        let (mut client, leader) = (client.clone(), elected.leader.clone());
        let request = wire::ProclaimRequest { leader, value: number.to_string().into() };
        async move { client.call::<_, ()>(PROCLAIM, request).await.unwrap() }
    };
    join_all((0..PROCLAMATIONS).map(proclaim)).await;
    let resign = wire::ResignRequest { leader: elected.leader };
    let () = client.call("/v3electionpb.Election/Resign", resign).await.unwrap();
    for version in 2..PROCLAMATIONS + 2 {
        assert_eq!(observer.next().await.kv.unwrap().version, version);
    }
}
