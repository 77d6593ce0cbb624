"""The rows of the fault table. Server A leads when a fault begins."""

import random
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from clusters import BenchError
from faults.network import CLIENTS, SERVERS, SYN, A, B, C, Packet
from faults.services import Service, note


@dataclass(frozen=True)
class Scenario:
    title: str
    inject: Callable[[Service], None]
    # Between the sites A and B, A and C, and B and C. All clients are in site B.
    round_trips_ms: tuple[int, int, int] = (0, 0, 0)
    probe_server: int = B
    log_entries: int = 0
    stalls_disks: bool = False
    is_wan: bool = False

    def round_trip_ms(self, packet: Packet) -> float:
        one, other = (it if it in SERVERS else B for it in (packet.source, packet.target))
        return 0 if one == other else self.round_trips_ms[one + other - 1]


def attempt(name: str, request: Callable[[], None]) -> None:
    """Sends a request that is allowed to fail."""
    try:
        request()
        note(f"{name} has succeeded")
    except (BenchError, OSError, subprocess.TimeoutExpired) as error:
        note(f"{name} has failed: {str(error).strip()[-300:]}")


def kill(server: int, service: Service) -> None:
    service.processes[server].kill()


def silence(server: int, service: Service) -> None:
    service.network.drops = lambda it: it.involves(server)


def delay_peers(round_trip_ms: int, service: Service) -> None:
    service.network.round_trip_ms = lambda it: round_trip_ms if it.is_between_servers() else 0


def lose_peer_packets(service: Service) -> None:
    service.network.drops = lambda it: it.is_between_servers() and random.random() < 0.3


def filter_leader_ports(service: Service) -> None:
    ports = {ports[A] for ports in service.ports.values()}
    service.network.drops = lambda it: it.target == A and it.target_port in ports


def drop_large_packets(service: Service) -> None:
    def is_large(packet: Packet) -> bool:
        return packet.is_between_servers() and packet.involves(A) and len(packet.payload) > 1_350

    service.network.drops = is_large
    attempt("the large write", service.write_large_value)


def stall_disks(seconds: int, service: Service) -> None:
    service.disks_work.clear()
    time.sleep(seconds)
    service.disks_work.set()


def pause_servers(service: Service) -> None:
    for process in service.processes.values():
        process.send_signal(signal.SIGSTOP)
    time.sleep(10)
    for process in service.processes.values():
        process.send_signal(signal.SIGCONT)


def transfer_to_dead_server(service: Service) -> None:
    kill(B, service)
    time.sleep(3)
    attempt("the transfer", partial(service.transfer, A, B))


def transfer_to_failing_server(service: Service) -> None:
    # The target must pass the leader's checks. It fails when it first contacts the other follower
    # after the operator has connected, which it does to request a vote.
    def wait_for_operator(packet: Packet) -> bool:
        if packet.source == CLIENTS and packet.flags & SYN:
            service.network.drops = wait_for_campaign
        return False

    def wait_for_campaign(packet: Packet) -> bool:
        if (packet.source, packet.target) != (C, B):
            return False
        silence(C, service)
        return True

    service.network.drops = wait_for_operator
    attempt("the transfer", partial(service.transfer, A, C))
    if service.network.drops in (wait_for_operator, wait_for_campaign):
        raise BenchError("the target of the transfer did not campaign, so no fault was injected")


THREE_SITES = (12, 70, 80)
SERVER_SILENT = Scenario(
    "The clients' server goes silent, sites 200 ms apart", partial(silence, B), (200, 200, 200)
)

SCENARIOS = {
    "control": Scenario("No fault", lambda _: None),
    "leader-killed": Scenario("The leader is killed", partial(kill, A)),
    "leader-killed-sites": Scenario(
        "The leader is killed, three sites, 4,000 log entries",
        partial(kill, A),
        THREE_SITES,
        log_entries=4_000,
    ),
    "leader-silent": Scenario("The leader goes silent", partial(silence, A)),
    "own-leader-silent": Scenario(
        "The leader goes silent, and the probe uses it", partial(silence, A), probe_server=A
    ),
    "server-silent": SERVER_SILENT,
    "server-silent-wan": replace(SERVER_SILENT, title=f"{SERVER_SILENT.title}, `wan`", is_wan=True),
    **{
        f"rtt-{it}": Scenario(f"Peer round-trip time rises to {it} ms", partial(delay_peers, it))
        for it in (150, 300)
    },
    "packet-loss": Scenario("30% of peer packets are lost", lose_peer_packets),
    "ports-filtered": Scenario("The leader's inbound ports are filtered", filter_leader_ports),
    "large-packets": Scenario("Large peer packets are dropped at the leader", drop_large_packets),
    **{
        f"disks-{it}": Scenario(
            f"All disks stall for {it} s", partial(stall_disks, it), stalls_disks=True
        )
        for it in (6, 15)
    },
    "paused": Scenario("All servers are paused for 10 s", pause_servers),
    "transfer-dead": Scenario("Leadership transfer to a dead server", transfer_to_dead_server),
    "transfer-dead-wan": Scenario(
        "Leadership transfer to a dead server, three sites, `wan`",
        transfer_to_dead_server,
        THREE_SITES,
        is_wan=True,
    ),
    "transfer-failing": Scenario(
        "The target of a leadership transfer goes silent", transfer_to_failing_server
    ),
}
