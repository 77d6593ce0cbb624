"""The JSON encoding of the inputs and results of run-once jobs."""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import sys
from collections.abc import Mapping
from datetime import date, time
from decimal import Decimal
from typing import Any, NoReturn
from uuid import UUID

from ._errors import InvalidArgument, NoResult

# The Rust client decodes at most 127 levels.
_DEPTH_MAX = 100
# The native check of this limit ends the attempt, so a smaller result could no longer be stored.
_RESULT_BYTES_MAX = 32 << 10


def plain_input(value: object) -> object:
    """Returns a copy of the input that consists only of JSON types."""
    try:
        return _plain(value, "input", 0, is_input=True)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def encode_result(key: str, value: object) -> str:
    try:
        plain = _plain(value, "result", 0, is_input=False)
        encoded = json.dumps(plain, ensure_ascii=False, separators=(",", ":"))
        if (size := len(encoded.encode())) > _RESULT_BYTES_MAX:
            raise ValueError(f"it has {size} bytes as JSON, and the limit is {_RESULT_BYTES_MAX}")
        return encoded
    except Exception as error:
        # A mapping or a dataclass can run application code, which can raise any exception.
        message = f"job {key} completed, but its result cannot be stored: {error}"
        raise NoResult(message, result=value) from None


def decode_result(key: str, stored: bytes | None) -> Any:
    if stored is None:
        raise NoResult(f"job {key} completed, but its result has expired")
    if not stored:
        raise NoResult(f"job {key} completed, but no result was stored")
    try:
        return json.loads(stored.decode(), parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise NoResult(f"job {key} completed, but its result is not JSON: {error}") from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


def _plain(value: object, path: str, depth: int, is_input: bool) -> object:
    if isinstance(value, enum.Enum):
        return _plain(value.value, path, depth, is_input)
    if value is None or isinstance(value, (bool, int, float, str)):
        _check_scalar(value, path, is_input)
        return value
    # An input's hash depends on its text, and equal values of these types can have different texts.
    if not is_input and (converted := _converted(value)) is not value:
        return _plain(converted, path, depth, is_input)
    if depth == _DEPTH_MAX:
        raise ValueError(f"{path:.40}… contains itself or has more than {_DEPTH_MAX} levels")
    if isinstance(value, (list, tuple)):
        return [
            _plain(item, f"{path}[{index}]", depth + 1, is_input)
            for index, item in enumerate(value)
        ]
    return {
        _key(name, path): _plain(item, f"{path}[{name!r}]", depth + 1, is_input)
        for name, item in _members(value, path).items()
    }


def is_model(kind: type) -> bool:
    """Whether the class is a pydantic model. Does not import pydantic."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and issubclass(kind, pydantic.BaseModel)


def dump_model(model: Any) -> object:
    return model.model_dump(mode="json", by_alias=False, round_trip=True)


def _converted(value: Any) -> object:
    if isinstance(value, (Decimal, UUID)):
        return str(value)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if is_model(type(value)):
        return dump_model(value)
    return value


def _members(value: object, path: str) -> Mapping[object, object]:
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise ValueError(
        f"{path} has the type {type(value).__name__}, which has no JSON form; "
        "convert it to a str, int, float, bool, list, dict or dataclass"
    )


def _key(name: object, path: str) -> str:
    if not isinstance(name, str):
        raise ValueError(f"{path} has a key of the type {type(name).__name__}; keys must be str")
    _check_scalar(name, f"a key of {path}", False)
    return name


def _check_scalar(value: object, path: str, is_input: bool) -> None:
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            raise ValueError(f"{path} contains an unpaired surrogate") from None
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{path} is {value}, which JSON cannot represent")
    elif isinstance(value, int) and is_input and not -(2**63) <= value < 2**64:
        raise ValueError(f"{path} is outside the range -2^63 to 2^64-1; pass it as a str")
