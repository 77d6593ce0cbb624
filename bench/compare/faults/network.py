"""Hosts in network namespaces, joined by a router that delays and drops packets.

The router runs in user space, because many kernels for virtual machines lack netem. It works on IP
packets, so the hosts' TCP stacks retransmit and time out as they would on a real network.
"""

import ctypes
import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

SERVERS = A, B, C = 0, 1, 2
# The holders and the operator use the namespace of the main thread.
CLIENTS, PROBE = 3, 4
FIN, SYN, RST = 1, 2, 4

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
IPV4_WITHOUT_OPTIONS = 0x45
MTU = 1_500


def ip(host: int) -> str:
    return f"10.77.0.{host + 1}"


class Packet(NamedTuple):
    source: int
    target: int
    source_port: int
    target_port: int
    sequence: int
    flags: int
    payload: bytes

    def involves(self, host: int) -> bool:
        return host in (self.source, self.target)

    def is_between_servers(self) -> bool:
        return self.source in SERVERS and self.target in SERVERS


def parse(raw: bytes) -> Packet | None:
    if raw[0] != IPV4_WITHOUT_OPTIONS or raw[9] != socket.IPPROTO_TCP:
        return None
    source_port, target_port, sequence, offset, flags = struct.unpack_from("!HHI4xBB", raw, 20)
    payload = raw[20 + 4 * (offset >> 4) :]
    return Packet(raw[15] - 1, raw[19] - 1, source_port, target_port, sequence, flags, payload)


def become_host(host: int) -> int:
    """Moves the calling thread to a new network namespace, and returns the host's TUN device."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN | IFF_NO_PI))
    setup = f"link set lo up\naddress add {ip(host)}/29 dev tun0\nlink set tun0 mtu {MTU} up\n"
    subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
    return device


class Network:
    """Runs until the process exits."""

    def __init__(self) -> None:
        self.drops: Callable[[Packet], bool] = lambda _: False
        self.round_trip_ms: Callable[[Packet], float] = lambda _: 0
        self.on_delivery: Callable[[Packet], None] = lambda _: None
        # One thread per host. A process inherits the namespace of the thread that starts it.
        self.hosts = {host: ThreadPoolExecutor(1) for host in (*SERVERS, PROBE)}
        self.devices = {it: self.hosts[it].submit(become_host, it).result() for it in self.hosts}
        self.devices[CLIENTS] = become_host(CLIENTS)
        threading.Thread(target=self.route, daemon=True).start()

    def route(self) -> None:
        # TCP's windows bound the queue.
        queue: list[tuple[float, int, Packet, bytes]] = []
        order = itertools.count()
        while True:
            timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
            for device in select.select(self.devices.values(), [], [], timeout)[0]:
                raw = os.read(device, MTU)
                packet = parse(raw)
                if packet and packet.target in self.devices and not self.drops(packet):
                    due = time.monotonic() + self.round_trip_ms(packet) / 2_000
                    heapq.heappush(queue, (due, next(order), packet, raw))
            while queue and queue[0][0] <= time.monotonic():
                _, _, packet, raw = heapq.heappop(queue)
                os.write(self.devices[packet.target], raw)
                self.on_delivery(packet)
