import dataclasses
import decimal
import enum
import hashlib
import json
import random
import socket
import struct
import threading
import types

import lockkeeper
import pytest
from support import REPOSITORY, never

VECTORS = REPOSITORY / "crates/types/testdata/once-inputs.jsonl"


@pytest.fixture
def recording(server):
    """A client, and the bytes that it has sent to the server."""
    sent = bytearray()

    def pump(source, sink, record):
        while data := source.recv(65536):
            record.extend(data)
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)

    def relay(listener):
        upstream = socket.create_connection(("127.0.0.1", server.port))
        with upstream, listener.accept()[0] as downstream:
            replies = threading.Thread(target=pump, args=(upstream, downstream, bytearray()))
            replies.start()
            pump(downstream, upstream, sent)
            replies.join()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=relay, args=(listener,), daemon=True)
        thread.start()
        with lockkeeper.connect(f"lockkeeper://127.0.0.1:{listener.getsockname()[1]}") as client:
            yield client, sent
        thread.join()


def test_hashes_match_the_shared_vectors(recording, name):
    client, sent = recording
    vectors = [json.loads(line) for line in VECTORS.read_bytes().splitlines()]
    assert len(vectors) > 20
    for index, vector in enumerate(vectors):
        sent.clear()
        client.once(f"{name}/{index}", input=json.loads(vector["json"])).begin().undone()
        assert bytes.fromhex(vector["sha256"]) in sent, vector


def canonical_float(value):
    sign, digits, exponent = decimal.Decimal(repr(value)).normalize().as_tuple()
    if value == 0 or 1e-5 <= abs(value) < 1e16:
        text = format(decimal.Decimal(repr(value)), "f")
        return text if "." in text else f"{text}.0"
    first, *rest = map(str, digits)
    return f"{'-' * sign}{first}{'.' * bool(rest)}{''.join(rest)}e{exponent + len(rest):+}"


def test_random_floats_are_hashed_without_loss(recording, name):
    client, sent = recording
    rng = random.Random(45)
    floats = [struct.unpack("d", rng.randbytes(8))[0] for _ in range(3_000)]
    floats = [it for it in floats if abs(it) < float("inf")]
    floats += [rng.random() * 10 ** rng.randint(-7, 18) for _ in range(3_000)]
    client.once(name, input=floats).begin().undone()
    canonical = f"[{','.join(map(canonical_float, floats))}]"
    assert hashlib.sha256(canonical.encode()).digest() in sent


class Currency(str, enum.Enum):  # noqa: UP042 - Unlike a `StrEnum`, it is formatted by name.
    EUR = "eur"


@dataclasses.dataclass
class Payment:
    currency: Currency
    items: tuple
    extra: types.MappingProxyType


def test_dataclasses_enums_tuples_and_mappings_equal_their_plain_forms(client, name):
    payment = Payment(Currency.EUR, (1, None), types.MappingProxyType({Currency.EUR: 1}))
    plain = {"items": [1, None], "extra": {"eur": 1}, "currency": "eur"}
    assert client.once(name, input=payment).run(lambda _: payment) == plain
    assert client.once(name, input=plain).run(never) == plain


def cycle():
    items = []
    items += [items, items]
    return items


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": [float("nan")]}, r"input\['a'\]\[0\] is nan"),
        (float("-inf"), "JSON cannot represent"),
        (2**64, "outside the range"),
        (-(2**63) - 1, "outside the range"),
        ({1: 2}, "keys must be str"),
        (["\ud800"], "unpaired surrogate"),
        ({"\ud800": 1}, "unpaired surrogate"),
        (cycle(), "contains itself"),
        (json.loads("[" * 101 + "]" * 101), "more than 100 levels"),
        (b"bytes", "type bytes"),
        ({1}, "type set"),
        (decimal.Decimal(1), "type Decimal"),
        (Payment, "type type"),
    ],
    ids=lambda it: it if isinstance(it, str) else "",
)
def test_invalid_input_is_rejected_before_anything_is_sent(client, name, value, message):
    with pytest.raises(lockkeeper.InvalidArgument, match=message):
        client.once(name, input=value)
