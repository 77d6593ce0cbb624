"""Passes the native library's log events to the `lockkeeper` logger."""

import atexit
import contextlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from ._errors import Cancelled
from ._native import Call, Failure, Log
from ._wait import background_wait

logger = logging.getLogger("lockkeeper")

# How long an exiting process waits for the remaining events to be logged, in seconds.
_FLUSH_MAX = 1.0
_FLUSH_POLL = 0.001

_thread: threading.Thread | None = None


def start_forwarding() -> None:
    """Starts the forwarding thread of this process, unless it has been started."""
    global _thread
    log = Log.open()
    if log is None:
        return
    args = (log, background_wait())
    thread = threading.Thread(target=_forward, args=args, name="lockkeeper-log", daemon=True)
    # Threads cannot be started during interpreter shutdown.
    with contextlib.suppress(RuntimeError):
        thread.start()
        _thread = thread


def _forward(log: Log, wait: Callable[[Call], Any]) -> None:
    # A green thread survives a fork, and then gets one of these errors.
    with contextlib.suppress(Cancelled, Failure):
        while (record := wait(log.next_record())) is not None:
            logger.log(*record)


@atexit.register
def _stop_forwarding() -> None:
    Log.close()
    deadline = time.monotonic() + _FLUSH_MAX
    # Under gevent, `join` fails if another native thread has started the greenlet.
    while _thread is not None and _thread.is_alive() and time.monotonic() < deadline:
        time.sleep(_FLUSH_POLL)
