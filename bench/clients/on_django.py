"""The operations of the Django module.

Each thread has its own database in memory, so that the database server is not measured.
"""

import os
import threading

import django
from django.conf import settings
from django.core.management import call_command

from request import Operation, Prepare, Request, entering

MIGRATING = threading.Lock()


def start_thread() -> None:
    with MIGRATING:
        call_command("migrate", verbosity=0)


def connect(url: str) -> Prepare:
    os.environ["LOCKKEEPER_URL"] = url
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["lockkeeper.django"], DATABASES={"default": database})
    django.setup()
    from lockkeeper.django import lock, lock_all, once

    @once("{key}")
    def job(key: str, size: int) -> str:
        return "x" * size

    def prepare(request: Request, worker: int) -> Operation:
        operations: dict[str, Operation] = {
            "locks": entering(lambda: lock(request.name(worker))),
            "handovers": entering(lambda: lock(request.prefix)),
            "sets": entering(lambda: lock_all(request.names())),
            "jobs": lambda: job(request.new_key(), request.size),
            "replays": lambda: job(request.prefix, request.size),
        }
        return operations[request.feature]

    return prepare
