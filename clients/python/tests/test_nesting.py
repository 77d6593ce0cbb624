"""Locks and jobs end with their PostgreSQL transaction: frameworks x nestings x endings."""

import asyncio
import contextlib
import itertools
import threading
import time

import django.db
import django_site  # noqa: F401
import lockkeeper
import lockkeeper.django
import lockkeeper.sqlalchemy
import pytest
import sqlalchemy as sa
from django.core.management import call_command
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn
from support import LIMIT, combinations, is_free, pause, postgres_url, until

SQL_ERRORS = (django.db.Error, sa.exc.SQLAlchemyError)


class Django:
    module, session = lockkeeper.django, None

    def transact(self, body):
        with contextlib.closing(django.db.connection):
            return body()

    def call(self, decorator, body):
        return decorator(lambda session: body())(self.session)

    def lock_all(self, names, body):
        with self.module.lock_all(names):
            body()

    def savepoint(self):
        return django.db.transaction.atomic()

    def sql(self, statement):
        with django.db.connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0]


class Alchemy(Django):
    module = lockkeeper.sqlalchemy
    engine = sa.create_engine(postgres_url("psycopg"), poolclass=sa.NullPool)

    def transact(self, body):
        with Session(self.engine) as self.session, self.session.begin():
            self.blocking = self.session
            return body()

    def lock_all(self, names, body):
        self.module.lock_all(self.session, names)
        body()

    def savepoint(self):
        return self.blocking.begin_nested()

    def sql(self, statement):
        return self.blocking.scalar(sa.text(statement))


class AsyncAlchemy(Alchemy):
    def transact(self, body):
        async def main():
            engine = create_async_engine(postgres_url("asyncpg"), poolclass=sa.NullPool)
            async with AsyncSession(engine) as self.session, self.session.begin():
                self.blocking = self.session.sync_session
                return await greenlet_spawn(body)

        return asyncio.run(main())

    def call(self, decorator, body):
        async def function(session):
            return await greenlet_spawn(body)

        return await_only(decorator(function)(self.session))

    def lock_all(self, names, body):
        await_only(self.module.lock_all(self.session, names))
        body()


FRAMEWORKS = [Django, Alchemy, AsyncAlchemy]
KINDS = ["lock", "lock_all", "job", "retried_job"]
NESTINGS = [*itertools.product(KINDS, KINDS), *((it, "reentry") for it in KINDS)]
# The layers whose data commits, and the error that reaches the caller.
ENDINGS = {
    "commit": ({"outer", "inner"}, None),
    "rollback": (set(), LookupError),
    "exit": (set(), SystemExit),
    "inner_error": ({"outer"}, None),
    "savepoint": ({"outer"}, None),
    "handled_sql_error": (set(), SQL_ERRORS),
    "outer_loss": (set(), lockkeeper.LockLost),
    "inner_loss": (set(), lockkeeper.LockLost),
}


def query(statement):
    with Alchemy.engine.begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalars().all() if result.returns_rows else None


@pytest.fixture(scope="module")
def tables(postgres):
    Django().transact(lambda: call_command("migrate", verbosity=0))
    lockkeeper.sqlalchemy.fence_table(sa.MetaData()).create(Alchemy.engine, checkfirst=True)
    query("CREATE TABLE entries (name text, position int)")


@pytest.fixture(autouse=True)
def environment(tables, server, monkeypatch):
    monkeypatch.setenv("LOCKKEEPER_URL", server.url)
    yield
    query("TRUNCATE entries, lockkeeper_django_fence, lockkeeper_sqlalchemy_fence")
    lockkeeper.default_client().close()


def enter(db, kind, name, body, **options):
    if kind == "lock_all":
        return db.lock_all([name, f"{name}/second"], body)
    if kind.endswith("job"):
        options.setdefault("input", None)
        return db.call(db.module.once(name, retry_after_rollback=kind != "job", **options), body)
    return db.call(db.module.locked(name), body)


def append(db, name):
    """A read-modify-write, which stores a position twice if holders overlap."""
    position = db.sql(f"SELECT count(*) FROM entries WHERE name = '{name}'")
    return db.sql(f"INSERT INTO entries VALUES ('{name}', {position}) RETURNING position")


def record(client, key):
    begun = client.once(key, timeout=LIMIT).begin()
    if not isinstance(begun, lockkeeper.Done):
        begun.undone()
    return type(begun).__name__


def lose(server, name):
    (hold,) = [it.hold for it in lockkeeper._users.open_uses() if it.hold.name == name]
    server.force_release(hold)
    until(lambda: not hold.remaining)


@pytest.mark.parametrize(
    ("framework", "nesting", "ending"),
    combinations(FRAMEWORKS, NESTINGS, ENDINGS),
    ids=lambda it: "+".join(it) if isinstance(it, tuple) else None,
)
def test_records_match_the_data(server, other, name, framework, nesting, ending):
    db, kinds = framework(), dict(zip(["outer", "inner"], nesting, strict=False))
    names = {"outer": name, "inner": name if "reentry" in nesting else f"{name}/inner"}
    committed, error = ENDINGS[ending]
    lost = names[ending[:5]] if ending.endswith("loss") else None
    if error is SQL_ERRORS and framework is Django and "job" not in str(nesting):
        # Without a job, the block rolls back silently, like `atomic()`.
        error = None
    if ending == "inner_error" and framework is not Django and "job" not in kinds["inner"]:
        # A lock on a session opens no savepoint.
        committed = {"outer", "inner"}

    def inner():
        append(db, "inner")
        if ending == "inner_error":
            raise KeyError

    def outer():
        append(db, "outer")
        savepoint = db.savepoint() if ending == "savepoint" else contextlib.nullcontext()
        with contextlib.suppress(KeyError), savepoint:
            enter(db, kinds["inner"], names["inner"], inner)
            if ending == "savepoint":
                raise KeyError
        assert not any(is_free(other, it) for it in names.values())
        if lost:
            lose(server, lost)
        elif ending == "handled_sql_error":
            with contextlib.suppress(*SQL_ERRORS):
                db.sql("SELECT 1 / 0")
        elif error:
            raise error

    with pytest.raises(error) if error else contextlib.nullcontext():
        db.transact(lambda: enter(db, kinds["outer"], name, outer))
    assert sorted(query("SELECT name FROM entries")) == sorted(committed)
    for layer, kind in kinds.items():
        with other.lock(names[layer], timeout=LIMIT):
            pass
        if kind.endswith("job"):
            is_retried = kind == "retried_job" and names[layer] != lost
            expected = "Done" if layer in committed else "Attempt" if is_retried else "Interrupted"
            assert record(other, names[layer]) == expected


@pytest.mark.parametrize(
    ("framework", "first", "second"), combinations(FRAMEWORKS, KINDS, KINDS[::-1])
)
def test_opposite_orders_time_out(other, name, pool, monkeypatch, framework, first, second):
    monkeypatch.setattr(framework.module._transactions, "DEFAULT_TIMEOUT", 1)
    layers, barrier = [(first, f"{name}/a"), (second, f"{name}/b")], threading.Barrier(2)

    def transact(order):
        def outer():
            append(db, order[0][1])
            barrier.wait(LIMIT)
            enter(db, *order[1], lambda: append(db, order[1][1]))

        db = framework()
        try:
            db.transact(lambda: enter(db, *order[0], outer))
        except (lockkeeper.LockTimeout, lockkeeper.RunInterrupted) as error:
            return str(error)

    errors = list(pool.map(transact, [layers, layers[::-1]], timeout=LIMIT))
    assert "lock_all" in str(errors)
    assert sorted(query("SELECT name FROM entries")) == [it for _, it in layers if None in errors]
    for kind, key in layers:
        assert (record(other, key) == "Done") == (kind.endswith("job") and None in errors)


@pytest.mark.parametrize(("framework", "is_job_outside"), combinations(FRAMEWORKS, [True, False]))
def test_concurrent_payments_are_applied_once(name, pool, framework, is_job_outside):
    def pay(number):
        def outer():
            enter(db, *layers[1], lambda: append(db, "account"))
            time.sleep(0.005)

        layers = [("job", f"{name}/{number // 2}"), ("lock", name)][:: 1 if is_job_outside else -1]
        db = framework()
        db.transact(lambda: enter(db, *layers[0], outer))

    list(pool.map(pay, range(16)))
    assert sorted(query("SELECT position FROM entries")) == list(range(8))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_job_runs_again_in_its_transaction_only_after_a_rollback(name, framework):
    db, runs, replays = framework(), itertools.count(), []

    def job(input=1):
        options = {"input": lambda _: input, "on_replay": lambda it, _: replays.append(it.result)}
        return enter(db, "retried_job", f"{name}/job", lambda: next(runs), **options)

    def outer():
        with contextlib.suppress(KeyError), db.savepoint():
            raise KeyError(job())
        assert (job(), job()) == (1, 1)
        with pytest.raises(lockkeeper.InputMismatch):
            job(True)

    db.transact(lambda: enter(db, "lock", name, outer))
    assert (db.transact(job), replays) == (1, [1, 1])


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("resolution", [lockkeeper.Done(7), lockkeeper.AGAIN])
def test_nested_resolution_needs_the_commit(other, name, framework, resolution):
    db, key = framework(), f"{name}/job"
    other.once(key).begin().failed()

    def outer(divisor):
        return enter(db, "job", key, lambda: 7, resolve=lambda *_: resolution) / divisor

    with pytest.raises(ZeroDivisionError):
        db.transact(lambda: enter(db, "lock", name, lambda: outer(0)))
    with pytest.raises(lockkeeper.RunInterrupted):
        db.transact(lambda: enter(db, "job", key, pytest.fail))
    assert db.transact(lambda: enter(db, "lock", name, lambda: outer(1))) == 7
    assert other.once(key).begin().result == 7


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_reentry_checks_a_fence_that_a_savepoint_has_removed(name, framework):
    db, table = framework(), framework.module.__name__.replace(".", "_") + "_fence"
    db.transact(lambda: enter(db, "lock", name, int))

    def outer():
        with contextlib.suppress(KeyError), db.savepoint():
            raise KeyError(enter(db, "lock", name, int))
        query(f"UPDATE {table} SET token = token + 1000000 WHERE name = '{name}'")
        enter(db, "lock", name, pytest.fail)

    with pytest.raises(lockkeeper.LockLost, match="newer fencing token"):
        db.transact(lambda: enter(db, "lock", f"{name}/outer", outer))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_old_snapshot_allows_only_reentry(other, name, request, framework):
    query("ALTER ROLE postgres SET default_transaction_isolation = 'repeatable read'")
    request.addfinalizer(lambda: query("ALTER ROLE postgres RESET ALL"))
    db = framework()

    def outer():
        for kind in KINDS:
            with pytest.raises(SQL_ERRORS, match="REPEATABLE READ"):
                enter(db, kind, f"{name}/inner", pytest.fail)
        enter(db, "lock", name, lambda: append(db, "inner"))

    db.transact(lambda: enter(db, "lock_all", name, outer))
    assert query("SELECT name FROM entries") == ["inner"]
    assert record(other, f"{name}/inner") == "Attempt"


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_broken_commit_leaves_a_retried_job_interrupted(other, name, request, framework):
    query("""
        CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(30); END';
        CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON entries INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION disconnect()
    """)
    request.addfinalizer(lambda: query("DROP FUNCTION disconnect CASCADE"))
    db = framework()
    with pytest.raises(SQL_ERRORS):
        db.transact(lambda: enter(db, "retried_job", name, lambda: append(db, "job")))
    assert record(other, name) == "Interrupted"


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_paused_job_leaves_no_lock_and_spares_the_enclosing_job(framework, server, other, name):
    db, key = framework(), f"{name}/paused"
    options = pause(server.cli, key)

    def call_paused():
        with pytest.raises(lockkeeper.Paused):
            enter(db, "job", key, lambda: append(db, key), **options)
        assert is_free(other, key)

    def enclosing():
        call_paused()
        return append(db, name)

    db.transact(call_paused)
    db.transact(lambda: enter(db, "job", name, enclosing))
    assert (query("SELECT name FROM entries"), record(other, name)) == ([name], "Done")
