//! Tests that clients without TLS use only one of the clusters that their URL leads to.

use std::time::Duration;

use lockkeeper::{Client, Error};
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::home::{LOCKKEEPER, wait_for};

const BUSY: i32 = 75;
const CONFIG: i32 = 78;

fn ready_cluster() -> Cluster {
    let cluster = Cluster::of_three(LOCKKEEPER);
    (1..=3).for_each(|id| cluster.wait_for_readyz(id, "200 OK"));
    cluster
}

#[test]
fn commands_use_the_majority_and_refuse_a_tie() {
    let (own, foreign, runtime) = (ready_cluster(), ready_cluster(), Runtime::new().unwrap());
    let builder = Client::builder().url(own.url()).ttl(Duration::from_secs(600));
    let holder = runtime.block_on(builder.connect()).unwrap();
    let _held = runtime.block_on(holder.lock("held").acquire()).unwrap();
    let leader = foreign.leader();
    let follower = leader % 3 + 1;
    foreign.signal(follower, Signal::STOP);
    // `a` to `c` belong to the holder's cluster, and `F` to another. `s` is silent, and `d` dead.
    let address = |server| match server {
        'a' => own.client_address(1),
        'b' => own.client_address(2),
        'c' => own.client_address(3),
        'F' => foreign.client_address(leader),
        's' => foreign.client_address(follower),
        _ => own.client_address(4),
    };
    let busy = ["abc", "Fab", "aFb", "abF", "sab", "abs", "dab", "as", "dda", "Fsabc", "Fdabc"];
    let ties = ["Fa", "aF", "Fad", "sFa", "Fabd"];
    let cases = busy.map(|servers| (servers, BUSY)).into_iter();
    for (servers, code) in cases.chain(ties.map(|servers| (servers, CONFIG))) {
        let addresses: Vec<_> = servers.chars().map(address).collect();
        let url = format!("lockkeeper://{}", addresses.join(","));
        let handle = own.directory().join(servers).display().to_string();
        let texts: &[&str] = if code == CONFIG { &["different clusters"] } else { &[] };
        eprintln!("servers: {servers}");
        own.run_at(&url, &["try", "held", "--", "true"]).assert(code, texts);
        let acquire = ["acquire", "held", "-n", "--ttl", "1m", "--handle-file", &handle];
        own.run_at(&url, &acquire).assert(code, texts);
    }
}

#[test]
fn new_client_refuses_a_single_server_while_most_addresses_are_silent() {
    let (mut servers, runtime) = (Cluster::grown_to(LOCKKEEPER, 1), Runtime::new().unwrap());
    servers.assert_lock_works();
    let try_lock = |servers: &Cluster, ids: &[u64]| {
        servers.run_at(&servers.url_of(ids), &["try", "x", "--", "true"])
    };
    let connect = |ids: &[u64]| {
        let builder = Client::builder().url(servers.url_of(ids));
        runtime.block_on(builder.connect_timeout(Duration::from_secs(2)).connect())
    };

    for ids in [[1, 2, 3], [3, 2, 1]] {
        let refused = connect(&ids).map(drop).unwrap_err();
        assert!(matches!(refused, Error::Unreachable { .. }), "{refused:?}");
        assert!(refused.to_string().contains("single-server cluster"), "{refused}");
    }
    try_lock(&servers, &[1, 2]).assert(0, &[]);

    // A server that waits to be added is not silent, so the cluster can grow through its full URL.
    servers.start(2, &["--join"]);
    let add = ["cluster", "add", &servers.member(2)];
    servers.run_at(&servers.url_of(&[1, 2, 3]), &add).assert(0, &[]);

    // A URL may list many addresses that a larger cluster does not use.
    try_lock(&servers, &[1, 3, 4, 5, 6]).assert(0, &[]);
}

#[test]
fn running_client_keeps_its_cluster_until_the_url_leads_only_to_another() {
    let (own, foreign, runtime) = (ready_cluster(), ready_cluster(), Runtime::new().unwrap());
    let proxy = |at: u64, to: &Cluster| {
        runtime.block_on(FaultyProxy::start_at(&own.client_address(at), to.client_address(1)))
    };
    let connect = |url: &str| {
        let builder = Client::builder().url(url).ttl(Duration::from_secs(600));
        runtime.block_on(builder.connect()).unwrap()
    };
    let rival = connect(&own.url());
    let _held = runtime.block_on(rival.lock("held").acquire()).unwrap();
    let link = proxy(6, &own);
    let client = connect(&format!("{}?discover=false", own.url_of(&[4, 5, 6])));
    let guard = runtime.block_on(client.lock("kept").acquire()).unwrap();

    // One address is reused while the client's own server is silent.
    let reused = proxy(4, &foreign);
    link.freeze(true);
    link.reset();
    wait_for("the client retries the reused address", || (reused.connections() > 1).then_some(()));
    link.freeze(false);
    runtime.block_on(soon("a renewal", guard.confirm())).unwrap();

    // Most addresses are reused, and the client needs a new session.
    let _also_reused = proxy(5, &foreign);
    let session = guard.session().id.to_string();
    own.run(&["session", "end", &session, "--yes", "--now"]).assert(0, &[]);
    wait_for("the session ends", || client.session().is_none().then_some(()));
    link.reset();
    let tried = runtime.block_on(soon("the attempt", client.lock("held").try_acquire()));
    assert!(matches!(tried, Err(Error::Busy { .. })), "{tried:?}");

    // The old cluster is gone, as after a restore.
    drop(link);
    wait_for("the client follows the URL", || {
        runtime.block_on(client.lock("held").try_acquire()).ok().map(drop)
    });
}
