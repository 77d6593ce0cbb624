"""Rejects a request that would wait forever for a block that encloses it."""

from __future__ import annotations

from typing import Any, Callable

from . import _native
from ._types import QueuePosition
from ._users import Use, async_blocks, current_user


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
    names = options.get("names") or [options.get("name") or options.get("key")]

    def matches(use: Use) -> bool:
        return use.hold.name in names and use.hold.remaining > 0 and client.owns(use.hold)

    own = list(filter(matches, current_user().blocks.copy()))
    outer = [work for mark in async_blocks.get() if (work := mark()) and matches(work.use)]
    if not own and not outer:
        return on_wait

    def check(position: QueuePosition) -> object:
        enclosing = own + [it.use for it in outer if it.use not in own and it.includes_caller()]
        enclosing = list(filter(matches, enclosing))
        blocked = [name for name in names if _is_blocked(name, options, enclosing)]
        if blocked and (options.get("needs_all") or blocked == names):
            raise RuntimeError(
                f"the request for {blocked[0]} would wait forever, because an enclosing block "
                "holds that lock; locks are not reentrant, so remove the inner request or use "
                "reenter()"
            )
        return None if on_wait is None else on_wait(position)

    return check


def _is_blocked(name: object, options: dict[str, Any], enclosing: list[Use]) -> bool:
    # Re-entered locks share a grant.
    grants = {use.hold.token: use.options for use in enclosing if use.hold.name == name}.values()
    if (permits := options.get("permits")) is not None:
        taken = sum(it["permits"][0] for it in grants if it.get("permits"))
        return bool(taken + permits[0] > permits[1])
    return any(not (it.get("shared") and options.get("shared")) for it in grants)
