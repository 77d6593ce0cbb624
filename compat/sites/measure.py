#!/usr/bin/env python3
"""Measures the lock latency of Lockkeeper and ZooKeeper across three sites.

    compat/sites/measure.py target/release/lockkeeper

Three network namespaces are the sites A, B and C. vde's wirefilter delays each site's link, by 12 ms
(A-B), 70 ms (A-C) and 80 ms (B-C) for a round trip. The leader is in A. In each site `lockkeeper bench`
with one worker uses the server there.

Needs root, and Debian's packages iproute2, vde-switch and vde-wirefilter. ZK_SERVER_CMD runs one server
of ZooKeeper, as compat/zookeeper/lib.sh says; without it, only Lockkeeper is measured.
"""
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time

SITES = {"a": 0.5, "b": 5.5, "c": 34.5}  # half of the way to the middle and back, in ms
ADDRESSES = {"a": "10.77.0.1", "b": "10.77.0.2", "c": "10.77.0.3"}
BENCH_SECONDS = 8


def run(*command, **options):
    return subprocess.run(command, check=True, capture_output=True, text=True, **options).stdout


def start(site, *command, log="/dev/null", **environment):
    """Starts a program in a site."""
    with open(log, "a") as out:
        return subprocess.Popen(["ip", "netns", "exec", f"lk-{site}", *command], stdout=out, stderr=out,
                                env={**os.environ, **environment})


class Network:
    def __init__(self, work):
        self.work, self.daemons = work, []
        self.daemon("hub", "vde_switch", "-s", f"{work}/hub")
        for site, delay in SITES.items():
            tap = f"lk{site}"
            self.daemon(site, "vde_switch", "-s", f"{work}/{site}", "-t", tap)
            wait_for(lambda: os.path.exists(f"/sys/class/net/{tap}"), f"the device {tap}")
            run("ip", "netns", "add", f"lk-{site}")
            run("ip", "link", "set", tap, "netns", f"lk-{site}")
            run("ip", "-n", f"lk-{site}", "address", "add", f"{ADDRESSES[site]}/24", "dev", tap)
            run("ip", "-n", f"lk-{site}", "link", "set", "lo", "up")
            run("ip", "-n", f"lk-{site}", "link", "set", tap, "up")
            self.daemon(f"wire-{site}", "wirefilter", "-v", f"{work}/{site}:{work}/hub", "-d", str(delay))

    def daemon(self, name, *command):
        pid = f"{self.work}/{name}.pid"
        run(*command, "--daemon", "--pidfile", pid, stdin=subprocess.DEVNULL)
        self.daemons.append(pid)

    def end(self):
        for pid in self.daemons:
            with open(pid) as file:
                os.kill(int(file.read()), signal.SIGTERM)
        for site in SITES:
            subprocess.run(["ip", "netns", "delete", f"lk-{site}"], check=False)


def wait_for(is_so, what, limit=60):
    end = time.time() + limit
    while not is_so():
        if time.time() > end:
            sys.exit(f"in vain: {what}")
        time.sleep(0.1)


class Lockkeeper:
    name = "Lockkeeper"

    def __init__(self, work):
        self.work = work

    def start(self, site):
        number = list(SITES).index(site) + 1
        peers = ",".join(f"{id}={address}:2380" for id, address in enumerate(ADDRESSES.values(), 1))
        priority = {"a": "10", "b": "5", "c": "0"}[site]
        return start(site, PROGRAM, "server", "--insecure", "--id", str(number), "--cluster", peers,
                     "--listen", f"{ADDRESSES[site]}:2379", "--listen-peer", f"{ADDRESSES[site]}:2380",
                     "--data-dir", f"{self.work}/{site}-data", log=f"{self.work}/{site}.log",
                     LOCKKEEPER_NETWORK="wan", LOCKKEEPER_LEADER_PRIORITY=priority)

    def url(self, site):
        """The servers of all sites: the client finds the nearest one."""
        return "lockkeeper://" + ",".join(f"{address}:2379" for address in ADDRESSES.values())

    def leads(self, site):
        url = f"lockkeeper://{ADDRESSES[site]}:2379"
        status = subprocess.run(["ip", "netns", "exec", f"lk-{site}", PROGRAM, "--url", url, "-o", "json",
                                 "cluster", "status"], capture_output=True, text=True)
        return status.returncode == 0 and json.loads(status.stdout)["leader"] == list(SITES).index(site) + 1


class ZooKeeper:
    name = "ZooKeeper"

    def __init__(self, work):
        self.work = work
        # The greatest id leads.
        self.ids = {"a": 3, "b": 2, "c": 1}

    def start(self, site):
        peers = "\n".join(f"server.{id}={ADDRESSES[it]}:2888:3888;{ADDRESSES[it]}:2181"
                          for it, id in self.ids.items())
        os.makedirs(f"{self.work}/{site}-zookeeper", exist_ok=True)
        return start(site, "bash", os.environ["ZK_SERVER_CMD"], log=f"{self.work}/{site}.log", SRV_PORT="",
                     SRV_DIR=f"{self.work}/{site}-zookeeper", SRV_ID=str(self.ids[site]), SRV_PEERS=peers,
                     SRV_CFG="", SRV_TLS_PORT="", SRV_LOG="warn")

    def url(self, site):
        return f"zookeeper://{ADDRESSES[site]}:2181"

    def leads(self, site):
        ask = (f"import socket; to = socket.create_connection(('{ADDRESSES[site]}', 2181), 2); "
               "to.send(b'srvr'); print(to.recv(4096).decode())")
        answer = subprocess.run(["ip", "netns", "exec", f"lk-{site}", sys.executable, "-c", ask],
                                capture_output=True, text=True)
        return "Mode: leader" in answer.stdout


def bench(service, site, *options):
    command = [PROGRAM, "--url", service.url(site), "-o", "json", "bench", *options, "--workers", "1",
               "--sessions", "1", "--duration", f"{BENCH_SECONDS}s"]
    return subprocess.Popen(["ip", "netns", "exec", f"lk-{site}", *command], stdout=subprocess.PIPE, text=True)


def cost(service):
    """The median time to take or release a lock, from each site, one after the other."""
    answers = {site: json.loads(bench(service, site, "uncontended").communicate()[0]) for site in SITES}
    return " ".join(f"{site.upper()} {answer['p50_ms']:.0f}" for site, answer in answers.items())


def measure(service):
    servers = {site: service.start(site) for site in SITES}
    try:
        wait_for(lambda: service.leads("a"), f"{service.name} has a leader in A")
        print(f"{service.name}: a lock or its release takes, in ms, from {cost(service)}", flush=True)
    finally:
        stop(servers)


def stop(servers):
    for server in servers.values():
        server.terminate()
    for server in servers.values():
        server.wait()


if __name__ == "__main__":
    PROGRAM = os.path.abspath(sys.argv[1])
    work = tempfile.mkdtemp(prefix="sites-")
    network = Network(work)
    try:
        services = [Lockkeeper] + [ZooKeeper] * ("ZK_SERVER_CMD" in os.environ)
        for service in services:
            measure(service(work))
    finally:
        network.end()
        shutil.rmtree(work, ignore_errors=True)
