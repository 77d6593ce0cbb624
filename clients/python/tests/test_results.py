"""Results are converted to the type that the caller names."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Literal, NamedTuple, TypedDict
from uuid import UUID

import lockkeeper
import pytest
from support import never


class Status(enum.Enum):
    PAID = "paid"


class Rate(enum.Enum):
    FULL = Decimal("0.19")


@dataclass
class Gross:
    cents: int
    rate: Rate

    def __post_init__(self):
        self.cents = int(self.cents * (1 + self.rate.value))


class Line(NamedTuple):
    amount: Decimal
    day: date


class Extra(TypedDict):
    at: time


@dataclass(frozen=True)
class Receipt:
    id: UUID
    at: datetime
    status: Status
    lines: list[Line]
    extra: dict[str, Extra]
    kind: Literal["card", "cash"] = "card"
    refund: Receipt | None = None
    derived: int = field(default=3, init=False)


NOW = datetime(2027, 1, 2, 3, 4, 5, 678900, timezone(timedelta(hours=2)))
REFUND = Receipt(UUID(int=1), datetime(2027, 1, 1), Status.PAID, [], {})
LINES = [Line(Decimal("0.100000000000000000000000000000001"), NOW.date())]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (
            Receipt,
            Receipt(UUID(int=2), NOW, Status.PAID, LINES, {"a": {"at": time(1)}}, "cash", REFUND),
        ),
        (Decimal, Decimal("10.00")),
        (tuple[int, float], (1, 2.0)),
        (tuple[UUID, ...], (UUID(int=3),)),
        (int | str | None, "1"),
        (Gross, Gross(1000, Rate.FULL)),
        (None, None),
    ],
)
def test_named_type_round_trips(client, name, kind, value):
    for work in (lambda _: value, never):
        assert repr(client.once(name).run(work, result_type=kind)) == repr(value)


def test_result_without_a_type_is_decoded_json(client, name):
    assert client.once(name).run(lambda _: [Decimal("1.50"), NOW.date()]) == ["1.50", "2027-01-02"]


def test_values_of_other_clients_and_versions_are_accepted(client, name):
    stored = {"at": "03:04:05.123456789Z", "added": 1}
    client.once(name).run(lambda _: [19.99, stored])
    result = client.once(name).run(never, result_type=tuple[Decimal, Extra])
    assert result == (Decimal("19.99"), {"at": time(3, 4, 5, 123456, UTC)})


@pytest.mark.parametrize("kind", [set[int], dict[int, str], str | UUID, bytes, "Receipt"])
def test_unsupported_type_is_rejected_before_the_work(client, name, kind):
    with pytest.raises(TypeError):
        client.once(name).run(never, result_type=kind)
    assert client.once(name).run(lambda _: 1) == 1


def test_result_of_another_type_does_not_repeat_the_job(client, name):
    for work in (lambda _: "text", never):
        with pytest.raises(lockkeeper.NoResult, match="expected int") as error:
            client.once(name).run(work, result_type=int)
        assert error.value.result == "text"
