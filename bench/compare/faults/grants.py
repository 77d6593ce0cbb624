"""Finds the grants in the native protocol traffic of the probe.

`lockkeeper bench` prints only a summary, and none after an error. Reading its traffic gives the
time of each grant, with the unmodified client of the measured binary.
"""

import re
from dataclasses import dataclass

from faults.network import FIN, PROBE, RST, SYN, Packet

HANDSHAKE_BYTES, LENGTH_BYTES = 12, 4
# A Response with an ID (field 1) and the body Granted (field 11).
GRANTED = re.compile(rb"\x08[\x80-\xff]*[\x00-\x7f]\x5a")


@dataclass
class Stream:
    next_sequence: int
    unparsed: bytes = b""


class GrantReader:
    """Requires packets in order, so a fault must drop all or none of a probe connection's data."""

    def __init__(self) -> None:
        # By server and by the probe's port.
        self.streams: dict[tuple[int, int], Stream] = {}

    def completes_grant(self, packet: Packet) -> bool:
        if packet.source == PROBE and packet.flags & (FIN | RST):
            self.streams.pop((packet.target, packet.source_port), None)
        if packet.target != PROBE:
            return False
        connection = packet.source, packet.target_port
        if packet.flags & SYN:
            self.streams[connection] = Stream(packet.sequence + 1 + HANDSHAKE_BYTES)
        stream = self.streams.get(connection)
        if stream is None:
            return False
        # Skip the handshake and retransmitted data.
        data = packet.payload[(stream.next_sequence - packet.sequence) % 2**32 :]
        stream.next_sequence += len(data)
        data, is_granted = stream.unparsed + data, False
        while len(data) >= (end := LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES])):
            is_granted |= bool(GRANTED.match(data, LENGTH_BYTES, end))
            data = data[end:]
        stream.unparsed = data
        return is_granted
