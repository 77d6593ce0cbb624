"""The parts of the agent protocol that both Python agents use. See README.md."""

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import lockkeeper

Command = dict[str, Any]

_output = threading.Lock()


class Client[Request](Protocol):
    @property
    def lock(self) -> Callable[..., Request]: ...

    @property
    def semaphore(self) -> Callable[..., Request]: ...


class WorkFailed(Exception):
    """The test answered with `fail`."""


def emit(command: Command, event: str, **fields: object) -> None:
    line = json.dumps({"id": command["id"], "event": event, "at": time.monotonic_ns(), **fields})
    with _output:
        print(line, flush=True)


@contextmanager
def reporting_errors(command: Command) -> Iterator[None]:
    try:
        yield
    except lockkeeper.Cancelled:
        emit(command, "cancelled")
    except lockkeeper.LockkeeperError as error:
        emit(command, "error", code=error.code, message=str(error))
    except WorkFailed:
        emit(command, "error", code="FAILED")
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)


def lock_request[Request](client: Client[Request], command: Command, **options: object) -> Request:
    options["on_wait"] = lambda _: emit(command, "queued")
    if not command["wait"]:
        options["timeout"] = 0
    elif "timeout_ms" in command:
        options["timeout"] = command["timeout_ms"] / 1000
    take, _, permits = command["mode"].partition("/")
    if permits:
        return client.semaphore(command["lock"], int(permits), take=int(take), **options)
    return client.lock(command["lock"], shared=command["mode"] == "s", **options)


def once_options(command: Command) -> dict[str, Any]:
    options = {"schedule": command.get("schedule"), "tz": command.get("zone")}
    if "every_ms" in command:
        options["every"] = command["every_ms"] / 1000
    return {**options, "input": command["input"]} if "input" in command else options


def emit_held(command: Command, lock: lockkeeper.Lease | lockkeeper.aio.Lease) -> None:
    emit(command, "held", token=lock.token, session=int(lock.session_id, 16))
    lock.add_listener(lambda event: emit(command, event.value))


def emit_checked(command: Command, lock: lockkeeper.Lease | lockkeeper.aio.Lease) -> None:
    now = time.monotonic_ns()
    remaining = lock.remaining
    emit(command, "checked", deadline=now + int(remaining * 1e9) if remaining else None)


def resolution(answer: Command) -> lockkeeper.Resolution:
    return lockkeeper.Done(answer["value"]) if "value" in answer else lockkeeper.AGAIN
