"""A stand-in for a payment provider, which keeps its ledger in SQLite.

It does not deduplicate payments: every call to `charge` with a new reference moves money.
"""

import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass

SCHEMA = """
    CREATE TABLE IF NOT EXISTS charges (id INTEGER PRIMARY KEY, reference, account, cents);
    CREATE TABLE IF NOT EXISTS voided (reference PRIMARY KEY);
"""


@dataclass(frozen=True)
class Receipt:
    id: int
    account: str
    cents: int


class Voided(Exception):
    """The reference was voided, so nothing was charged."""


@contextmanager
def _transaction() -> Iterator[sqlite3.Connection]:
    path = os.environ.get("PAYMENTS_DB", "payments.db")
    with closing(sqlite3.connect(path, timeout=60)) as db, db:
        db.executescript(SCHEMA)
        db.execute("BEGIN IMMEDIATE")
        yield db


def charge(reference: str, account: str, cents: int) -> Receipt:
    with _transaction() as db:
        if db.execute("SELECT 1 FROM voided WHERE reference = ?", [reference]).fetchone():
            raise Voided(reference)
        insert = "INSERT INTO charges (reference, account, cents) VALUES (?, ?, ?) RETURNING id"
        [(charge_id,)] = db.execute(insert, [reference, account, cents])
        return Receipt(charge_id, account, cents)


def find_or_void(references: Sequence[str]) -> Receipt | None:
    """Returns the charge with one of the references, or prevents later charges with them."""
    with _transaction() as db:
        for reference in references:
            select = "SELECT id, account, cents FROM charges WHERE reference = ?"
            if row := db.execute(select, [reference]).fetchone():
                return Receipt(*row)
            db.execute("INSERT OR IGNORE INTO voided VALUES (?)", [reference])
        return None
