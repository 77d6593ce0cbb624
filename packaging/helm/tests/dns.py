"""A DNS server for Services, whose records lag behind the EndpointSlices as a cache's do."""

import socket
import struct
import threading
import time
from collections import defaultdict

from control_plane import Json
from hosts import GATEWAY

LAG_SECONDS = 2
TYPE_A = 1
NOERROR, NXDOMAIN = 0x8580, 0x8583
Records = dict[str, list[str]]


class Dns:
    """Without kube-proxy, the name of a client Service resolves to its ready pods."""

    def __init__(self) -> None:
        self.domain = "cluster.local"
        # While this is set, the records do not change at all.
        self.is_frozen = False
        self._records: Records = {}
        self._pending: list[tuple[float, Records]] = []
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind((GATEWAY, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def has(self, service: str) -> bool:
        return f"{service}.default.svc.{self.domain}" in self._records

    def resolv_conf(self) -> str:
        search = f"default.svc.{self.domain} svc.{self.domain} {self.domain}"
        return f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n"

    def update(self, endpoint_slices: list[Json]) -> None:
        records: Records = defaultdict(list)
        for item in endpoint_slices:
            service = item["metadata"]["labels"]["kubernetes.io/service-name"]
            name = f"{service}.{item['metadata']['namespace']}.svc.{self.domain}"
            for endpoint in item["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    records[name] += endpoint["addresses"]
                    if "hostname" in endpoint:
                        records[f"{endpoint['hostname']}.{name}"] += endpoint["addresses"]
        self._pending.append((time.monotonic() + LAG_SECONDS, records))
        while not self.is_frozen and self._pending[0][0] <= time.monotonic():
            self._records = self._pending.pop(0)[1]

    def _serve(self) -> None:
        while True:
            query, client = self._socket.recvfrom(512)
            self._socket.sendto(self._respond(query), client)

    def _respond(self, query: bytes) -> bytes:
        labels, offset = [], 12
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        addresses = self._records.get(".".join(labels).lower(), [])
        is_ipv4 = struct.unpack_from("!H", query, offset + 1)[0] == TYPE_A
        # 0xC00C refers to the name in the question.
        prefix = struct.pack("!HHHIH", 0xC00C, TYPE_A, 1, 0, 4)
        answers = [prefix + socket.inet_aton(address) for address in addresses if is_ipv4]
        header = struct.pack("!5H", NOERROR if addresses else NXDOMAIN, 1, len(answers), 0, 0)
        return query[:2] + header + query[12 : offset + 5] + b"".join(answers)
