//! Runs the binary with etcd's flags and operates it with the real `etcdctl`.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::Command;

use lockkeeper_test_support::etcd::{Etcd, program};
use lockkeeper_test_support::pki::{CertSpec, Pki};
use lockkeeper_test_support::ports::{Subnet, free_ports};
use rustix::process::Signal;
use serde_json::Value;

use crate::home::{Finished, Home, Running, wait_for};

/// A group of servers named `n1` to `n4`. Each has its own loopback address and uses TLS for peer
/// connections.
struct Members {
    home: Home,
    hosts: [String; 4],
}

impl Members {
    fn new() -> Self {
        let (home, subnet) = (Home::new(), Subnet::reserve());
        let hosts = [1, 2, 3, 4].map(|id| subnet.host(id).to_string());
        for name in ["peer", "stranger"] {
            let made = rcgen::generate_simple_self_signed(hosts.clone()).unwrap();
            fs::write(home.path(name), made.cert.pem() + &made.signing_key.serialize_pem())
                .unwrap();
            // `etcdctl` rejects a CA file that also contains a key.
            fs::write(home.path(&format!("{name}.crt")), made.cert.pem()).unwrap();
        }
        Self { home, hosts }
    }

    fn address(&self, id: usize, port: u16) -> String {
        format!("{}:{port}", self.hosts[id - 1])
    }

    fn peer(&self, id: usize) -> String {
        format!("https://{}", self.address(id, 12380))
    }

    fn list(&self, ids: &[usize]) -> String {
        let members: Vec<_> = ids.iter().map(|id| format!("n{id}={}", self.peer(*id))).collect();
        format!("--initial-cluster {}", members.join(","))
    }

    fn command(&self, id: usize, more: &str) -> Command {
        fs::create_dir_all(self.home.path(&format!("n{id}.etcd"))).unwrap();
        let (peer, clients) = (self.peer(id), self.address(id, 12379));
        let flags = format!(
            "--name n{id} --listen-client-urls http://{clients} --listen-peer-urls {peer} \
             --initial-advertise-peer-urls {peer} --peer-cert-file peer --peer-key-file peer \
             --peer-trusted-ca-file peer --data-dir n{id}.etcd {more}"
        );
        let mut command = self.home.command(&flags.split_whitespace().collect::<Vec<_>>());
        command.arg0("/usr/bin/etcd");
        command
    }

    fn start(&self, id: usize, more: &str) -> Running {
        self.home.spawn_command(&mut self.command(id, more))
    }

    fn etcdctl(&self, endpoint: &str, line: &str) -> Finished {
        let mut command = Command::new(program("etcdctl"));
        command.current_dir(self.home.path("")).args([
            "--command-timeout=30s",
            "--endpoints",
            endpoint,
        ]);
        Finished::run(command.args(line.split_whitespace()))
    }

    fn run_etcdctl(&self, id: usize, line: &str) -> String {
        let finished = self.etcdctl(&self.address(id, 12379), line);
        finished.assert(0, &[]);
        finished.stdout
    }

    fn lockkeeper(&self, id: usize) -> Finished {
        let url = format!("--url=lockkeeper://{}", self.address(id, 12379));
        Finished::run(&mut self.home.command(&[&url, "-o", "json", "cluster", "status"]))
    }

    fn voters(&self, id: usize) -> usize {
        let status: Value = serde_json::from_str(&self.lockkeeper(id).stdout).unwrap();
        status["members"].as_array().unwrap().iter().filter(|it| it["is_voter"] == true).count()
    }

    /// The member id that `etcdctl` shows for a server.
    fn member_id(&self, via: usize, id: usize) -> String {
        let list = self.run_etcdctl(via, "member list");
        let line = list.lines().find(|line| line.contains(&format!("{},", self.peer(id)))).unwrap();
        line.split(',').next().unwrap().to_owned()
    }
}

fn wait_for_log(server: &Running, text: &str) {
    wait_for(text, || server.output_text().contains(text).then_some(()));
}

const READY: &str = "ready to serve client requests";
const EXISTING: &str = "--initial-cluster-state existing";

#[test]
fn cluster_bootstraps_grows_and_shrinks_with_etcd_flags() {
    let members = Members::new();
    let mut initial_members =
        [(1, [1, 2]), (2, [2, 1])].map(|(id, list)| members.start(id, &members.list(&list)));
    initial_members.iter().for_each(|server| wait_for_log(server, READY));
    members.run_etcdctl(1, "put kept yes");

    let added = members.run_etcdctl(2, &format!("member add n3 --peer-urls {}", members.peer(3)));
    assert!(added.contains(&format!("n1={}", members.peer(1))), "{added}");
    assert!(members.run_etcdctl(1, "member list").contains("unstarted"));
    assert_eq!(members.voters(1), 2, "a member that has not started must not be a voter");
    fs::create_dir(members.home.path("new")).unwrap();
    let mut mistaken = members.start(3, &format!("{} --data-dir new", members.list(&[1, 2, 3])));
    wait_for_log(&mistaken, EXISTING);
    mistaken.signal(Signal::TERM);
    mistaken.wait();
    let _third = members.start(3, EXISTING);
    wait_for("the new member is a voter", || (members.voters(1) == 3).then_some(()));

    members.run_etcdctl(1, &format!("member add n4 --learner --peer-urls {}", members.peer(4)));
    let promote = format!("member promote {}", members.member_id(1, 4));
    let mut outsider =
        members.start(4, &format!("{EXISTING} --peer-cert-file stranger --peer-key-file stranger"));
    wait_for_log(&outsider, "serving clients");
    members.etcdctl(&members.address(1, 12379), &promote).assert(1, &["in sync with leader"]);
    outsider.signal(Signal::TERM);
    outsider.wait();
    let fourth = members.start(4, EXISTING);
    wait_for_log(&fourth, READY);
    members.run_etcdctl(1, &promote);
    members.run_etcdctl(2, &format!("member remove {}", members.member_id(2, 1)));

    initial_members[0].assert(0, &["was removed"]);

    // The member list now names this server first, but its stored ID takes precedence.
    initial_members[1].signal(Signal::TERM);
    assert_eq!(initial_members[1].wait(), Some(0));
    let list = members.run_etcdctl(3, "member list");
    assert!(list.contains("n2, ") && list.contains(&members.address(2, 12379)), "{list}");
    let add = format!("9={}", members.address(2, 12380));
    let url = format!("--url=lockkeeper://{}", members.address(3, 12379));
    let added = Finished::run(&mut members.home.command(&[&url, "cluster", "add", &add]));
    assert!(added.stderr.contains("is the address of server 2"), "{}", added.stderr);
    let second = members.start(2, &members.list(&[2, 3, 4]));
    wait_for_log(&second, READY);
    assert_eq!((&*members.run_etcdctl(2, "get kept"), members.voters(2)), ("kept\nyes\n", 3));
}

#[test]
fn certificate_authentication_cannot_be_bypassed_on_other_ports_or_protocols() {
    let (members, pki) = (Members::new(), Pki::new());
    let home = &members.home;
    pki.write(&home.path("server"), CertSpec { names: &[&members.hosts[0]], ..CertSpec::SERVER });
    for user in ["root", "ann"] {
        pki.write(&home.path(user), CertSpec { names: &[user], ..CertSpec::CLIENT });
    }
    let [plain, secure, metrics] = [12379, 12378, 12381].map(|port| members.address(1, port));
    let flags = format!(
        "--listen-client-urls http://{plain},https://{secure} --cert-file server/tls.crt \
         --key-file server/tls.key --trusted-ca-file server/ca.crt --client-cert-auth \
         --listen-metrics-urls http://{metrics} --auto-compaction-retention 1s"
    );
    let systemd = UnixDatagram::bind(home.path("notify")).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let server =
        home.spawn_command(members.command(1, &flags).env("NOTIFY_SOCKET", home.path("notify")));
    let mut notice = [0; 7];
    wait_for("the systemd notification", || systemd.recv(&mut notice).ok());
    assert_eq!(&notice, b"READY=1");

    for (request, status) in [("GET /metrics", "200 OK"), ("POST /v3/lease/leases", "404")] {
        let (mut stream, mut response) = (TcpStream::connect(&metrics).unwrap(), String::new());
        write!(stream, "{request} HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.lines().next().unwrap().contains(status), "{response}");
    }
    for line in ["user add root:secret", "user add ann:secret", "auth enable"] {
        members.run_etcdctl(1, line);
    }
    let put_as = |user| {
        let line =
            format!("--cacert {user}/ca.crt --cert {user}/tls.crt --key {user}/tls.key put a b");
        members.etcdctl(&format!("https://{secure}"), &line)
    };
    put_as("root").assert(0, &[]);
    put_as("ann").assert(1, &["permission denied"]);
    members.lockkeeper(1).assert(77, &["auth enable"]);
    wait_for_log(&server, "compacted the etcd key history");
}

#[test]
fn backup_restored_separately_on_each_member_is_rejected_at_startup() {
    let members = Members::new();
    let mut old = members.start(4, "");
    wait_for_log(&old, READY);
    members.run_etcdctl(4, "put kept yes");
    members.run_etcdctl(4, "snapshot save backup");
    old.signal(Signal::TERM);
    old.wait();
    for id in [1, 2] {
        let directory = format!("--data-dir=n{id}.etcd");
        let restore =
            ["cluster", "restore", "--drill", "backup", &directory, "--clients-are-stopped"];
        Finished::run(&mut members.home.command(&restore)).assert(0, &[]);
        members.start(id, &members.list(&[1, 2])).assert(78, &["Start ONE of them"]);
    }
    let alone = members.start(2, &members.list(&[2]));
    wait_for_log(&alone, READY);
    members.run_etcdctl(2, &format!("member add n3 --peer-urls {}", members.peer(3)));
    let added = members.start(3, EXISTING);
    wait_for_log(&added, READY);
    assert_eq!(members.run_etcdctl(3, "get kept"), "kept\nyes\n");
    assert!(members.run_etcdctl(3, "member list").contains("n2, "));
}

#[test]
fn config_file_can_serve_http_and_https_on_one_address() {
    let members = Members::new();
    let (clients, peer) = (members.address(1, 12379), members.peer(1));
    let config = format!(
        "data-dir: .\nlisten-client-urls: http://{clients},https://{clients},http://{clients}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n\
         client-transport-security:\n  cert-file: peer\n  key-file: peer\n\
         peer-transport-security:\n  auto-tls: true\n"
    );
    fs::write(members.home.path("etcd.yml"), config).unwrap();
    let server = members.start(2, "--config-file etcd.yml");
    wait_for_log(&server, READY);
    members.run_etcdctl(1, "put a b");
    let read = members.etcdctl(&format!("https://{clients}"), "--cacert peer.crt get a");
    assert_eq!(read.stdout, "a\nb\n");
}

#[test]
fn wildcard_address_accepts_every_ip_version_that_the_machine_has() {
    let (home, ports) = (Home::new(), free_ports::<3>());
    let [clients, peers, metrics] = ports.map(|port| format!("http://0.0.0.0:{port}"));
    let flags = format!(
        "--as etcd --listen-client-urls {clients} --advertise-client-urls {clients} \
         --listen-peer-urls {peers} --listen-metrics-urls {metrics} --data-dir ."
    );
    let server = home.spawn(&flags.split_whitespace().collect::<Vec<_>>());
    wait_for_log(&server, READY);
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    for port in ports {
        TcpStream::connect(("127.0.0.1", port)).unwrap();
        assert_eq!(TcpStream::connect(("::1", port)).is_ok(), has_ipv6, "port {port}");
    }
}

#[test]
fn directory_that_etcd_has_also_used_is_explained_and_can_be_recovered() {
    let members = Members::new();
    let mut server = members.start(1, "");
    wait_for_log(&server, READY);
    members.run_etcdctl(1, "put kept yes");
    server.signal(Signal::TERM);
    server.wait();
    let of_etcd = members.home.path("n1.etcd/member");
    fs::create_dir(&of_etcd).unwrap();
    members.start(1, "").assert(78, &["move n1.etcd/member elsewhere"]);
    fs::remove_dir(&of_etcd).unwrap();
    let server = members.start(1, "");
    wait_for_log(&server, READY);
    assert_eq!(members.run_etcdctl(1, "get kept"), "kept\nyes\n");
}

#[test]
fn server_added_to_an_etcd_cluster_reports_that_its_peers_are_etcd() {
    let (home, etcd) = (Home::new(), Etcd::start());
    let [clients, peer] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let add = ["member", "add", "two", "--learner", "--peer-urls", &peer];
    Finished::run(&mut etcd.etcdctl(&add)).assert(0, &[]);
    let flags = format!(
        "--as etcd --listen-client-urls {clients} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer} --data-dir data {EXISTING}"
    );
    let server = home.spawn(&flags.split_whitespace().collect::<Vec<_>>());
    wait_for_log(&server, "etcd and Lockkeeper cannot form one cluster");
}

#[test]
fn unsupported_certificate_algorithms_are_reported_by_name() {
    let members = Members::new();
    for (name, curve, digest) in [("p521", "P-521", "-sha256"), ("sha512", "P-384", "-sha512")] {
        let openssl = |more: String| {
            let common = format!("req -x509 -nodes -newkey ec {digest} -days 2 -subj /CN={name}");
            let mut command = Command::new("openssl");
            command.args(common.split(' ')).args(more.split_whitespace());
            Finished::run(command.current_dir(members.home.path(""))).assert(0, &[]);
        };
        openssl(format!("-pkeyopt ec_paramgen_curve:{curve} -keyout {name}.key -out {name}.crt"));
        openssl(format!(
            "-pkeyopt ec_paramgen_curve:P-256 -keyout {name}-leaf.key -out {name}-leaf.crt \
             -CA {name}.crt -CAkey {name}.key -addext basicConstraints=CA:FALSE"
        ));
    }
    let url = format!("https://{}", members.address(1, 12379));
    let flags = format!("--listen-client-urls {url} --cert-file peer --key-file peer");
    for more in ["--cert-file p521.crt --key-file p521.key", "--trusted-ca-file p521.crt"] {
        let mut server = members.start(1, &format!("{flags} {more}"));
        server.assert(78, &["p521.crt: the certificate has an ECDSA P-521 key"]);
    }
    let bundle = members.home.read("p521.crt") + &members.home.read("sha512.crt");
    fs::write(members.home.path("both.crt"), bundle).unwrap();
    let server = members.start(1, &format!("{flags} --trusted-ca-file both.crt"));
    wait_for_log(&server, "a trusted CA is unusable");
    wait_for_log(&server, READY);
    for (name, algorithm) in [("p521", "ECDSA P-521"), ("sha512", "ECDSA with SHA-512")] {
        let line = format!("--cacert peer.crt --cert {name}-leaf.crt --key {name}-leaf.key get a");
        let mut client = Command::new(program("etcdctl"));
        client.args(["--endpoints", &url]).args(line.split(' ')).current_dir(members.home.path(""));
        let _client = members.home.spawn_command(&mut client);
        wait_for_log(&server, &format!("was signed using {algorithm}"));
    }
}
