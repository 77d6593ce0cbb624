"""Derives a lock name or a job's key from the arguments of a decorated function."""

from __future__ import annotations

import enum
import inspect
import re
import string
import warnings
import weakref
from datetime import date, datetime, timezone
from typing import Any, Callable, Union
from uuid import UUID

Name = Union[str, Callable[..., str]]
"""A format string over the function's parameters, or a function with the same parameters."""

# This package's wrappers that pass their arguments on unchanged.
transparent: weakref.WeakSet[Callable[..., object]] = weakref.WeakSet()


class _Formatter(string.Formatter):
    has_changed_date = False

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        value = value.value if isinstance(value, enum.Enum) else value
        # Equal objects of other types can have different texts, which would be different locks.
        if not isinstance(value, (str, int, UUID, date)):
            kind = type(value).__name__
            raise TypeError(f"a name cannot contain a {kind}; use an attribute, as in {{order.id}}")
        return value if conversion is None else super().convert_field(_in_utc(value), conversion)

    def format_field(self, value: Any, format_spec: str) -> str:
        text = format(utc := _in_utc(value), format_spec)
        if utc is not value and format_spec:
            with_local_date = datetime.combine(value.date(), utc.timetz())
            self.has_changed_date |= format(with_local_date, format_spec) != text
        return text


def _in_utc(value: Any) -> Any:
    has_zone = isinstance(value, datetime) and value.tzinfo is not None
    return value.astimezone(timezone.utc) if has_zone else value


def namer(name: Name, function: Callable[..., object]) -> Callable[..., str]:
    """Returns a function that also rejects arguments with which `function` cannot be called."""
    while inspect.isfunction(function) and function in transparent:
        function = vars(function)["__wrapped__"]
    outer, inner = inspect.signature(function, follow_wrapped=False), inspect.signature(function)
    fields = set(_fields(name) if isinstance(name, str) else ())
    if not any(it.kind is it.VAR_KEYWORD for it in inner.parameters.values()):
        for field in fields - {*outer.parameters, *inner.parameters}:
            raise TypeError(f"{name!r} uses {{{field}}}, but {function!r} has no such parameter")

    def name_of(*args: Any, **kwargs: Any) -> str:
        bound = outer.bind(*args, **kwargs)
        if not isinstance(name, str):
            return name(*args, **kwargs)
        bound.apply_defaults()
        values = {**bound.arguments, **kwargs}
        if not fields <= values.keys():
            values = {**_bind_through_wrapper(inner, name, args, kwargs), **values}
        for field in fields - values.keys():
            raise TypeError(f"{name!r} uses {{{field}}}, but the call has no such argument")
        formatter = _Formatter()
        text = formatter.vformat(name, (), values)
        if formatter.has_changed_date:
            warnings.warn(
                f"{name!r} formats a datetime in UTC, where it has another date, so two local days "
                "can share a name and one day can have two; pass a date, or a datetime in UTC",
                RuntimeWarning,
                stacklevel=1,
            )
        return text

    return name_of


def _bind_through_wrapper(
    signature: inspect.Signature, name: str, args: Any, kwargs: Any
) -> dict[str, Any]:
    """Another decorator may insert arguments, unless the call leaves no parameter for them."""
    bound = signature.bind_partial(*args, **kwargs)
    for it in signature.parameters.values():
        is_open = it.name not in bound.arguments and it.kind <= it.POSITIONAL_OR_KEYWORD
        if args and (is_open or it.kind is it.VAR_POSITIONAL):
            raise TypeError(
                f"cannot find the arguments of {name!r}, because another decorator may shift them; "
                "pass them by keyword, or put the lockkeeper decorator directly on the function"
            )
    bound.apply_defaults()
    return bound.arguments


def _fields(template: str) -> list[str]:
    fields = (field for _, field, _, _ in string.Formatter().parse(template))
    return [re.split(r"[.\[]", field)[0] for field in fields if field is not None]
