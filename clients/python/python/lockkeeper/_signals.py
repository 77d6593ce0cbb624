"""Detects calls from signal handlers."""

import asyncio
import contextlib
import inspect
import signal
import sys
from functools import partial
from types import FrameType

from ._sleep import on_main_thread


def in_signal_handler() -> bool:
    """Whether a signal handler has interrupted this thread, whose work may resume afterwards."""
    if not on_main_thread():
        return False
    with contextlib.suppress(RuntimeError):
        # An event loop runs the callbacks of `add_signal_handler` outside its tasks.
        if asyncio.current_task() is None:
            return True
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    frame = sys._getframe()
    while frame.f_back is not None:
        if _is_signal_call(frame, is_installed=frame.f_code in handlers):
            return True
        frame = frame.f_back
    return False


def in_gevent_hub() -> bool:
    """Whether a handler has interrupted gevent's event loop, where it must not wait."""
    hub = sys.modules.get("gevent.hub")
    return hub is not None and isinstance(hub.getcurrent(), hub.Hub)


def _code_of(handler: object) -> object:
    while isinstance(handler, partial):
        handler = handler.func
    if callable(handler) and not inspect.isroutine(handler):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)


def _is_signal_call(frame: FrameType, *, is_installed: bool) -> bool:
    """A handler receives the interrupted frame, unless the application calls it directly."""
    names, rest_name, _, values = inspect.getargvalues(frame)
    rest = () if rest_name is None else values.get(rest_name)
    arguments = [values.get(name) for name in names] + list(rest if type(rest) is tuple else ())
    if any(argument is frame.f_back for argument in arguments):
        return True
    # The handler may have deleted or overwritten that argument.
    is_intact = type(rest) is tuple and all(name in values for name in names)
    has_no_frame = len(arguments) < 2 or any(argument is None for argument in arguments)
    return is_installed and not (is_intact and has_no_frame)
