"""The JSON encoding of the inputs and results of run-once jobs."""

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
# `_plain` rejects cycles.
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), check_circular=False)
_SMALL_INTEGER = 2**63


class _InvalidValue(Exception):
    """The path grows while the exception propagates, so valid values do not pay for it."""

    def __init__(self, template: str) -> None:
        self.template = template
        self.path = ""


def plain_input(value: object) -> object:
    """Returns a copy of the input that consists only of JSON types."""
    try:
        return _plain_root("input", value, is_input=True)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def encode_result(key: str, value: object) -> str:
    try:
        plain = _plain_root("result", value, is_input=False)
        encoded = _ENCODER.encode(plain)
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


def _plain_root(name: str, value: object, is_input: bool) -> object:
    try:
        return _plain(value, 0, is_input)
    except _InvalidValue as error:
        path = name + error.path
        path = path if error.path.count("[") < _DEPTH_MAX else f"{path:.40}…"
        raise ValueError(error.template.replace("PATH", path, 1)) from None


def _plain(value: Any, depth: int, is_input: bool) -> object:
    kind = type(value)
    if kind is not dict and kind is not list:
        if isinstance(value, enum.Enum):
            return _plain(value.value, depth, is_input)
        if value is None or isinstance(value, (bool, int, float, str)):
            _check_scalar(value, "PATH", is_input)
            return value
        # An input's hash depends on its text, and equal values of these types can differ in text.
        if not is_input and (converted := _converted(value)) is not value:
            return _plain(converted, depth, is_input)
        value = value if isinstance(value, (list, tuple)) else _members(value)
    if depth == _DEPTH_MAX:
        raise _InvalidValue(f"PATH contains itself or has more than {_DEPTH_MAX} levels")
    is_array = kind is not dict and isinstance(value, (list, tuple))
    copy: Any = list(value) if is_array else dict(value)
    for key, item in enumerate(copy) if is_array else copy.items():
        if not is_array and not (type(key) is str and key.isascii()):
            _check_key(key)
        # A call for each of the most common values would take most of the time.
        kind = type(item)
        if (
            (kind is str and item.isascii())
            or (kind is int and -_SMALL_INTEGER < item < _SMALL_INTEGER)
            or (kind is float and math.isfinite(item))
            or kind is bool
            or item is None
        ):
            continue
        try:
            copy[key] = _plain(item, depth + 1, is_input)
        except _InvalidValue as error:
            error.path = f"[{key!r}]{error.path}"
            raise
    return copy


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


def _members(value: object) -> dict[object, object]:
    if isinstance(value, Mapping):
        # A subclass of `dict` can override its items.
        return dict(value.items())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise _InvalidValue(
        f"PATH has the type {type(value).__name__}, which has no JSON form; "
        "convert it to a str, int, float, bool, list, dict or dataclass"
    )


def _check_key(name: object) -> None:
    if not isinstance(name, str):
        raise _InvalidValue(f"PATH has a key of the type {type(name).__name__}; keys must be str")
    _check_scalar(name, "a key of PATH", False)


def _check_scalar(value: object, subject: str, is_input: bool) -> None:
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            raise _InvalidValue(f"{subject} contains an unpaired surrogate") from None
    elif isinstance(value, float) and not math.isfinite(value):
        raise _InvalidValue(f"{subject} is {value}, which JSON cannot represent")
    elif isinstance(value, int) and is_input and not -(2**63) <= value < 2**64:
        raise _InvalidValue(f"{subject} is outside the range -2^63 to 2^64-1; pass it as a str")
