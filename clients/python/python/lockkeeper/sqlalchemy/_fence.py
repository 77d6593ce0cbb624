"""The table that stores the newest fencing token of each lock."""

from sqlalchemy import BLANK_SCHEMA, BigInteger, Column, Connection, MetaData, String, Table, Text
from sqlalchemy.exc import IntegrityError

from .._scope import fence_digest, stale_token


def fence_table(metadata: MetaData) -> Table:
    """Adds the fence's table to the application's metadata, for `create_all` or Alembic."""
    return Table(
        "lockkeeper_sqlalchemy_fence",
        metadata,
        # A name can exceed the length of an index key, and a collation can equate different names.
        Column("digest", String(64), primary_key=True),
        Column("name", Text, nullable=False),
        Column("token", BigInteger, nullable=False),
        # All processes must find the same table, whichever models they import.
        schema=BLANK_SCHEMA,
        keep_existing=True,
    )


_FENCE = fence_table(MetaData())


def store_token(connection: Connection, name: str, token: int) -> None:
    """Raises `LockLost` if a newer token is stored. Otherwise, locks the row until the commit."""
    digest = fence_digest(name)
    row = _FENCE.update().where(_FENCE.c.digest == digest, _FENCE.c.token <= token)
    if connection.execute(row.values(token=token)).rowcount:
        return
    try:
        with connection.begin_nested():
            connection.execute(_FENCE.insert().values(digest=digest, name=name, token=token))
    except IntegrityError:
        if not connection.execute(row.values(token=token)).rowcount:
            raise stale_token(name, token, _FENCE.name) from None
