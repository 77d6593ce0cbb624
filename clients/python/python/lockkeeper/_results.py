"""Converts the decoded JSON of a job's result to the type that the caller has named."""

import collections.abc as abc
import dataclasses
import enum
import json
import sys
import typing
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Annotated, Any, Literal, Union
from uuid import UUID

from ._errors import NoResult
from ._json import dump_model, encode_result, is_model

Converter = Callable[[Any], Any]

_SCALARS = (type(None), bool, int, float, str)


def converter(key: str, result_type: object) -> Converter:
    """Raises `TypeError` for an unsupported type, so that the job does not start."""
    convert = _Compiler().compile(result_type)

    def convert_result(value: Any) -> Any:
        try:
            return convert(value)
        except Exception as error:
            # Constructors and validators can raise any exception.
            message = f"job {key} completed, but its result is not a {result_type!r}: {error}"
            raise NoResult(message, result=value) from error

    return convert_result


class _Compiler:
    def __init__(self) -> None:
        # The fields of the classes seen so far, which lets a class refer to itself.
        self._fields: dict[type, dict[str, Converter]] = {}

    def compile(self, hint: Any) -> Converter:
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if hint is Any or hint is object:
            return lambda value: value
        if origin is Annotated or hasattr(hint, "__supertype__"):
            return self.compile(arguments[0] if arguments else hint.__supertype__)
        if origin is Union:
            return self._union(hint, arguments)
        if origin is Literal:
            choices = {getattr(choice, "value", choice): choice for choice in arguments}
            return choices.__getitem__
        kind = type(None) if hint is None else origin or hint
        if isinstance(kind, type):
            convert = _scalar(kind) or self._container(kind, arguments) or self._record(kind)
            if convert is not None:
                return convert
        raise TypeError(f"a result cannot be converted to {hint!r}")

    def _union(self, hint: object, members: tuple[Any, ...]) -> Converter:
        if all(member in _SCALARS for member in members):
            return lambda value: _expect(value, *members, *([int] if float in members else []))
        others = [member for member in members if member is not type(None)]
        if len(others) > 1:
            raise TypeError(f"the members of {hint!r} may be indistinguishable in JSON")
        convert = self.compile(others[0])
        return lambda value: None if value is None else convert(value)

    def _container(self, kind: type, arguments: tuple[Any, ...]) -> Converter | None:
        if kind is tuple and arguments and arguments[-1] is not ...:
            return _fixed([self.compile(argument) for argument in arguments])
        if kind in (list, tuple, abc.Sequence):
            item, build = self.compile((*arguments, Any)[0]), tuple if kind is tuple else list
            return lambda value: build(map(item, _expect(value, list)))
        if kind in (dict, abc.Mapping) and arguments[:1] in ((), (str,), (Any,)):
            item = self.compile((Any, *arguments)[-1])
            return lambda value: {name: item(it) for name, it in _expect(value, dict).items()}
        return None

    def _record(self, kind: Any) -> Converter | None:
        if is_model(kind):
            _check_no_secrets(kind)
            return lambda value: _validate(kind, value)
        is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
        is_typed_dict = issubclass(kind, dict) and hasattr(kind, "__total__")
        if not (is_named_tuple or is_typed_dict or dataclasses.is_dataclass(kind)):
            return None
        fields = self._fields_of(kind)
        if is_named_tuple:
            return lambda value: kind(*_fixed(list(fields.values()))(value))

        def convert(value: Any) -> Any:
            # A newer version of the application may have stored more fields.
            members = _expect(value, dict).items()
            values = {name: fields[name](it) for name, it in members if name in fields}
            if not is_typed_dict:
                return _restore(kind, values)
            for name in kind.__required_keys__ - values.keys():
                raise ValueError(f"the key {name!r} is missing")
            return values

        return convert

    def _fields_of(self, kind: type) -> dict[str, Converter]:
        if kind not in self._fields:
            fields = self._fields[kind] = {}
            try:
                hints = typing.get_type_hints(kind)
            except NameError as error:
                raise TypeError(f"cannot resolve the annotations of {kind!r}: {error}") from None
            is_dataclass = dataclasses.is_dataclass(kind)
            for name in (
                [it.name for it in dataclasses.fields(kind)]
                if is_dataclass
                else (getattr(kind, "_fields", hints))
            ):
                fields[name] = self.compile(hints.get(name, Any))
        return self._fields[kind]


def _restore(kind: Any, values: dict[str, Any]) -> Any:
    """Bypasses the constructor, as pickle does. The values already show its effects."""
    instance = object.__new__(kind)
    for field in dataclasses.fields(kind):
        value = values.get(field.name, field.default)
        if value is dataclasses.MISSING:
            if not callable(field.default_factory):
                raise ValueError(f"the field {field.name!r} is missing")
            value = field.default_factory()
        object.__setattr__(instance, field.name, value)
    return instance


def _validate(model: Any, value: object) -> Any:
    """Rejects a model whose validators would change the values that they have already produced."""
    first = model.model_validate_json(json.dumps(value), by_alias=False, by_name=True)
    if (dumped := dump_model(first)) != value:
        # Another language or version may have written the same values differently.
        second = model.model_validate_json(json.dumps(dumped), by_alias=False, by_name=True)
        if dump_model(second) != dumped and second != first:
            raise ValueError("its validators or serializers change the stored values")
    return first


def _check_no_secrets(model: Any) -> None:
    try:
        schema = json.dumps(model.model_json_schema(), default=str)
    except Exception:
        return  # A model with arbitrary types has no schema.
    if '"writeOnly": true' in schema:
        raise TypeError(
            f"{model!r} has a secret field, which pydantic would replace with asterisks"
        )


def _member(kind: Any) -> Converter:
    stored = [(json.loads(encode_result("", it)), it) for it in kind]
    return lambda value: kind(next((it for known, it in stored if known == value), value))


def _scalar(kind: Any) -> Converter | None:
    if kind is float:
        return lambda value: float(_expect(value, float, int))
    if kind in _SCALARS:
        return lambda value: _expect(value, kind)
    if kind is Decimal:
        return _decimal
    if kind is UUID:
        return lambda value: UUID(_expect(value, str))
    if kind in (datetime, date, time):
        return lambda value: kind.fromisoformat(_expect(value, str))
    return _member(kind) if issubclass(kind, enum.Enum) else None


def _fixed(items: list[Converter]) -> Converter:
    def convert(value: Any) -> tuple[Any, ...]:
        if len(_expect(value, list)) != len(items):
            raise ValueError(f"expected {len(items)} elements, not {len(value)}")
        return tuple(item(it) for item, it in zip(items, value, strict=True))

    return convert


def _decimal(value: Any) -> Decimal:
    number = Decimal(str(_expect(value, str, int, float)))
    if isinstance(value, float) and len(number.as_tuple().digits) > sys.float_info.dig:
        raise ValueError(f"the JSON number {value} may have been rounded; store it as a string")
    return number


def _expect(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise ValueError(f"expected {kinds[0].__name__}, not {type(value).__name__}")
    return value
