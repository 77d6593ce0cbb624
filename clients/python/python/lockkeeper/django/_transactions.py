"""Transactions that begin with a fence check, and end while the lock is held."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.db.transaction import TransactionManagementError

from .._base import BaseLease
from .._errors import LockLost


def check_preconditions(using: str, fence: bool) -> None:
    """Rejects a call whose writes would commit after the release, or that could not be fenced."""
    if fence and not apps.is_installed("lockkeeper.django"):
        raise ImproperlyConfigured('add "lockkeeper.django" to INSTALLED_APPS, and run migrate')
    for alias in connections:
        connection = connections[alias]
        if connection.in_atomic_block:
            # A durable block accepts only the outer transaction of a test case.
            try:
                with transaction.atomic(alias, savepoint=False, durable=True):
                    continue
            except RuntimeError:
                pass
        elif (alias != using and connection.connection is None) or connection.get_autocommit():
            continue
        raise TransactionManagementError(
            f"a transaction is open on the database {alias!r}, and would commit after the lock is "
            "released. Acquire the lock outside atomic(), and enable autocommit. With "
            "ATOMIC_REQUESTS, decorate the view with transaction.non_atomic_requests."
        )


def store_token(name: str, token: int, using: str) -> None:
    """Raises `LockLost` if a newer token is stored. Otherwise, locks the row until the commit."""
    rows = apps.get_model("lockkeeper", "Fence").objects.using(using)
    digest = hashlib.sha256(name.encode()).hexdigest()
    row = rows.filter(digest=digest, token__lte=token)
    if row.update(token=token):
        return
    _, is_created = rows.get_or_create(digest=digest, defaults={"name": name, "token": token})
    if not is_created and not row.update(token=token):
        raise LockLost(
            f"{name} is no longer held: the table lockkeeper_django_fence has a newer fencing "
            f"token than {token}"
        )


@contextmanager
def fenced(leases: list[BaseLease], using: str, fence: bool) -> Iterator[None]:
    """Commits only if the locks are still held."""
    with transaction.atomic(using, durable=True):
        for lease in leases if fence else ():
            store_token(lease.name, lease.token, using)
        yield
        for lease in leases:
            lease.check()


@contextmanager
def request_transactions(using: str) -> Iterator[None]:
    """Restores `ATOMIC_REQUESTS` for the other databases, inside the lock."""
    with ExitStack() as transactions:
        for alias, settings in connections.settings.items():
            if settings["ATOMIC_REQUESTS"] and alias != using:
                transactions.enter_context(transaction.atomic(alias))
        yield


def check_committable(using: str) -> None:
    """Raises an error if the transaction would roll back silently, as after a handled SQL error."""
    connection = connections[using]
    if connection.needs_rollback:
        raise TransactionManagementError("the job returned, but its transaction must roll back")
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1" + connection.features.bare_select_suffix)
