"""Derives a lock name or a job's key from the arguments of a decorated function."""

from __future__ import annotations

import enum
import inspect
import re
import string
from datetime import date
from decimal import Decimal
from typing import Any, Callable, Union
from uuid import UUID

Name = Union[str, Callable[..., str]]
"""A format string over the function's parameters, or a function with the same parameters."""


class _Formatter(string.Formatter):
    def convert_field(self, value: Any, conversion: str | None) -> Any:
        value = value.value if isinstance(value, enum.Enum) else value
        # The text of another object can contain its address, which gives each caller its own lock.
        if not isinstance(value, (str, int, UUID, date, Decimal)):
            kind = type(value).__name__
            raise TypeError(f"a name cannot contain a {kind}; use an attribute, as in {{order.id}}")
        return super().convert_field(value, conversion)


def namer(name: Name, function: Callable[..., object]) -> Callable[..., str]:
    """Returns a function that also rejects arguments with which `function` cannot be called."""
    signature = inspect.signature(function, follow_wrapped=False)
    if isinstance(name, str):
        signature = inspect.signature(function) if _fields(name) else signature
        for field in _fields(name):
            if field not in signature.parameters:
                raise TypeError(
                    f"{name!r} uses {{{field}}}, but {function!r} has no such parameter"
                )

    def name_of(*args: Any, **kwargs: Any) -> str:
        bound = signature.bind(*args, **kwargs)
        if not isinstance(name, str):
            return name(*args, **kwargs)
        bound.apply_defaults()
        return _Formatter().vformat(name, (), bound.arguments)

    return name_of


def _fields(template: str) -> list[str]:
    fields = (field for _, field, _, _ in string.Formatter().parse(template))
    return [re.split(r"[.\[]", field)[0] for field in fields if field is not None]
