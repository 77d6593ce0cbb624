"""Rejects a request that would wait forever for a block that encloses it."""

import asyncio
import math
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from . import _native
from ._internals import enclosing_blocks
from ._types import QueuePosition
from ._users import Use, current_user

if TYPE_CHECKING:
    from .aio._work import Work


class SelfWaitTimeout(RuntimeError, asyncio.TimeoutError):
    """Reaches the handler of an asyncio timeout, which the request cannot see."""


def guarded(
    client: _native.Client,
    options: dict[str, Any],
    on_wait: Callable[[QueuePosition], object] | None,
    cancel: object = None,
) -> Callable[[QueuePosition], object] | None:
    """Returns the `on_wait` callback for the request.

    The check runs once the request is queued, because the server may replay or refuse it instead.
    """
    if options["timeout"] is not None or cancel is not None:
        return on_wait
    user = current_user()
    own = [it for it in user.blocks.copy() if _matches(client, options, it)]
    works = (mark() for mark in enclosing_blocks(is_pooled=user.is_pooled))
    outer = [it for it in works if it and _matches(client, options, it.use)]
    if not (own or outer) or _has_anyio_deadline():
        return on_wait

    def check(position: QueuePosition) -> object:
        _check(client, options, own, outer)
        return None if on_wait is None else on_wait(position)

    return check


def _names(options: dict[str, Any]) -> list[object]:
    return options.get("names") or [options.get("name") or options.get("key")]


def _matches(client: _native.Client, options: dict[str, Any], use: Use) -> bool:
    return use.hold.name in _names(options) and use.hold.remaining > 0 and client.owns(use.hold)


def _has_anyio_deadline() -> bool:
    deadline = getattr(sys.modules.get("anyio"), "current_effective_deadline", None)
    try:
        return bool(deadline and asyncio.current_task() and deadline() < math.inf)
    except RuntimeError:
        # The thread has no event loop.
        return False


def _check(
    client: _native.Client, options: dict[str, Any], own: list[Use], outer: list[Work]
) -> None:
    enclosing = [it for it in own if not it.is_movable]
    enclosing += [it.use for it in outer if it.use not in own and it.includes_caller()]
    enclosing = [it for it in enclosing if _matches(client, options, it)]
    names = _names(options)
    blocked = [name for name in names if _is_blocked(name, options, enclosing)]
    if blocked and (options.get("needs_all") or blocked == names):
        raise (SelfWaitTimeout if outer else RuntimeError)(
            f"the request for {blocked[0]} would wait forever, because an enclosing block holds "
            "that lock; locks are not reentrant, so remove the inner request or use reenter()"
        )


def _is_blocked(name: object, options: dict[str, Any], enclosing: list[Use]) -> bool:
    # Re-entered locks share a grant.
    grants = {use.hold.token: use.options for use in enclosing if use.hold.name == name}.values()
    if (permits := options.get("permits")) is not None:
        taken = sum(it["permits"][0] for it in grants if it.get("permits"))
        return bool(taken + permits[0] > permits[1])
    return any(not (it.get("shared") and options.get("shared")) for it in grants)
