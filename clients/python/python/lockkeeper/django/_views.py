"""Recognizes a decorated function that Django or REST framework is calling as the view."""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import connections
from django.http import HttpRequest

from .._open_transactions import atomic_blocks
from ._transactions import request_databases


def routed_view(function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Returns the view of the URL pattern, if `function` handles the request in its arguments."""
    kinds = (HttpRequest, getattr(sys.modules.get("rest_framework.request"), "Request", ()))
    request = next((it for it in args[:2] if issubclass(type(it), kinds)), None)
    if request is None or request.resolver_match is None:
        return None
    view = handler = request.resolver_match.func
    if (cls := getattr(view, "cls", None)) is not None:
        method = request.method.lower()
        method = getattr(view, "actions", {}).get(method, method)
        handler = getattr(cls, method, None) or getattr(cls, "get", view)
        if handler.__module__ == "rest_framework.decorators":
            handler = inspect.getclosurevars(handler).nonlocals.get("func", handler)
    return view if inspect.unwrap(handler) is inspect.unwrap(function) else None


@contextmanager
def outside_request_transactions(view: Any) -> Iterator[None]:
    """Exempts a view from `ATOMIC_REQUESTS` although REST framework has dropped its marker.

    The request's transaction commits before the view, and restarts for the handler that ends it.
    """
    with ExitStack() as restarts:
        for alias in () if view is None else request_databases():
            connection = connections[alias]
            blocks = atomic_blocks(connection)
            is_exempt = alias in getattr(view, "_non_atomic_requests", ())
            is_own = len(blocks) == 1 and not blocks[0].durable and not is_exempt
            if is_own and not connection.needs_rollback:
                restarts.callback(blocks[0].__enter__)
                blocks[0].__exit__(None, None, None)
        yield
