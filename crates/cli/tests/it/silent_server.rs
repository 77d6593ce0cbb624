//! The Rust client and `lockkeeper lock` while servers stop responding without closing connections.

use std::thread::sleep;
use std::time::Duration;

use lockkeeper::Client;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::home::{Home, LOCKKEEPER, Running, wait_for};

/// By default, `lockkeeper lock` stops its command within this time of the last renewal.
const STOP_AFTER: Duration = Duration::from_secs(15);

const UNAVAILABLE: i32 = 69;

/// Three servers behind proxies. A new client can reach only the first proxy.
struct Sites {
    proxies: [FaultyProxy; 3],
    runtime: Runtime,
    cluster: Cluster,
    leader: u64,
}

impl Sites {
    /// The first proxy leads to the leader if `offset` is 0, and otherwise to a follower.
    fn start(offset: u64) -> Self {
        let (cluster, runtime) = (Cluster::of_three(LOCKKEEPER), Runtime::new().unwrap());
        let leader = cluster.leader();
        let proxies = [0, 1, 2].map(|index| {
            let target = cluster.client_address((leader - 1 + offset + index) % 3 + 1);
            let proxy = runtime.block_on(FaultyProxy::start_at("127.0.0.1:0", target));
            proxy.freeze(index > 0);
            proxy
        });
        Self { proxies, runtime, cluster, leader }
    }

    fn url(&self) -> String {
        let addresses = self.proxies.each_ref().map(|proxy| format!("127.0.0.1:{}", proxy.port));
        format!("lockkeeper://{}?discover=false", addresses.join(","))
    }

    /// Silences the first proxy, and makes the others respond with `delay`.
    fn silence_first(&self, delay: Duration) {
        for (index, proxy) in self.proxies.iter().enumerate() {
            proxy.delay_replies(delay);
            proxy.freeze(index == 0);
        }
    }
}

/// Runs a command with the default options until the file `stop` exists.
fn hold(home: &Home, url: &str, name: &str) -> Running {
    let script = format!("touch {name}; until [ -e stop ]; do sleep 0.2; done");
    let holder = home.spawn(&["lock", name, "--url", url, "--", "sh", "-c", &script]);
    wait_for("the command starts", || home.path(name).exists().then_some(()));
    holder
}

#[test]
fn unanswered_request_moves_the_session_away_from_a_silent_leader() {
    let sites = Sites::start(0);
    sites.runtime.block_on(soon("the test", async {
        let builder = Client::builder().url(sites.url()).ttl(Duration::from_secs(600));
        let client = builder.connect().await.unwrap();
        let held = client.lock("held").acquire().await.unwrap();
        sites.silence_first(Duration::from_millis(200));
        sites.cluster.signal(sites.leader, Signal::STOP);
        // This wait ends before the connection times out.
        let request = client.lock("free").wait_at_most(Duration::from_secs(9));
        assert_eq!(request.acquire().await.unwrap().session().id, held.session().id);
        held.confirm().await.unwrap();
    }));
}

#[test]
fn command_survives_a_silent_server_if_the_others_are_distant() {
    let (sites, home) = (Sites::start(1), Home::new());
    let mut holder = hold(&home, &sites.url(), "old");
    // The delay stands for the round trips to a distant server and from there to its peers.
    sites.silence_first(Duration::from_millis(500));
    let mut newcomer = hold(&home, &sites.url(), "new");
    sleep(STOP_AFTER);
    home.touch("stop");
    holder.assert(0, &[]);
    newcomer.assert(0, &[]);
}

#[test]
fn commands_survive_a_ten_second_pause_of_all_servers() {
    const PAUSE: Duration = Duration::from_secs(10);
    let (cluster, home) = (Cluster::of_three(LOCKKEEPER), Home::new());
    // The pause begins at a different phase of each command's heartbeats.
    let holders = ["a", "b", "c", "d"].map(|name| {
        let holder = hold(&home, &cluster.url(), name);
        sleep(Duration::from_millis(1_200));
        holder
    });
    (1..=3).for_each(|id| cluster.signal(id, Signal::STOP));
    sleep(PAUSE);
    (1..=3).for_each(|id| cluster.signal(id, Signal::CONT));
    sleep(STOP_AFTER - PAUSE);
    home.touch("stop");
    for mut holder in holders {
        holder.assert(0, &[]);
    }
}

#[test]
fn job_whose_caller_gave_up_during_an_outage_is_not_interrupted() {
    let (cluster, home) = (Cluster::of_three(LOCKKEEPER), Home::new());
    let leader = cluster.leader();
    let url = format!("lockkeeper://{}?discover=false", cluster.client_address(leader));
    let once = |key, wait| {
        home.spawn(&["once", key, "--url", &url, "--keep=1d", "--wait", wait, "--", "touch", key])
    };
    once("before", "60s").assert(0, &[]);

    // The leader stores the request, which can commit after its caller has exited.
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    followers.iter().for_each(|id| cluster.signal(*id, Signal::STOP));
    once("late", "2s").assert(UNAVAILABLE, &[]);
    followers.iter().for_each(|id| cluster.signal(*id, Signal::CONT));

    assert!(!home.path("late").exists());
    once("late", "60s").assert(0, &[]);
    assert!(home.path("late").exists());
}
