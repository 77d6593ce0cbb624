"""A job does not complete while a SQLAlchemy transaction in which it wrote is open."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from pathlib import Path
from typing import Any

import lockkeeper
import lockkeeper.sqlalchemy as locks
import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from lockkeeper import aio
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from support import LIMIT, Server, in_event_loop, postgres_url, recipe

type Step = Callable[[Any], object]

db = SQLAlchemy()


class Order(db.Model):
    __tablename__ = "orders"
    id = sa.Column(sa.Integer, primary_key=True)
    cents = sa.Column(sa.Integer, default=0)
    parent_id = sa.Column(sa.ForeignKey("orders.id"))
    parts = orm.relationship("Order")
    amount = orm.synonym("cents")


@pytest.fixture(params=["postgresql", "sqlite"])
def app(request: pytest.FixtureRequest, postgres: None, tmp_path: Path) -> Iterator[Flask]:
    is_sqlite = request.param == "sqlite"
    app = Flask(__name__)
    url = f"sqlite:///{tmp_path}/db" if is_sqlite else postgres_url("psycopg")
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)

    with app.app_context():
        db.create_all()
        db.session.add_all([Order(id=1), Order(id=2)])
        db.session.commit()
        yield app
        db.session.remove()
        db.drop_all()
        db.engine.dispose()


on_postgres = pytest.mark.parametrize("app", ["postgresql"], indirect=True)


@contextlib.contextmanager
def expecting(completes: bool, client: lockkeeper.Client, key: str) -> Iterator[None]:
    """Checks the error of the call in the block, and the record that it leaves."""
    refusal = pytest.raises(lockkeeper.TransactionWarning, match=r"commit\(\).*sqlalchemy\.once")
    with contextlib.nullcontext() if completes else refusal:
        yield
    check_record(completes, client, key)


def check_record(completes: bool, client: lockkeeper.Client, key: str) -> None:
    begun = client.once(key, timeout=LIMIT).begin()
    if not isinstance(begun, lockkeeper.Done):
        begun.undone()
    assert type(begun) is (lockkeeper.Done if completes else lockkeeper.Interrupted), key


def run_job(style: str, client: lockkeeper.Client, key: str, work: Callable[[], object]) -> None:
    def job() -> None:
        work()

    async def coroutine() -> None:
        work()

    if style == "decorator":
        lockkeeper.once(key, client=client)(job)()
    elif style == "coroutine":
        asyncio.run(lockkeeper.once(key, client=client)(coroutine)())
    elif style == "request":
        client.once(key).run(lambda _: job())
    else:
        with client.once(key).begin() as attempt:
            work()
            attempt.done()


def text(sql: str) -> Step:
    return lambda session: session.execute(sa.text(sql)).close()


def change(session: Any) -> None:
    session.get(Order, 1).cents += 1


def read(session: Any) -> None:
    session.scalars(sa.select(Order)).all()


def add(session: Any) -> None:
    session.add(Order(id=3))


def append(session: Any) -> None:
    order = session.get(Order, 1)
    order.parts.append(session.get(Order, 2))


def commit(session: Any) -> None:
    session.commit()


def flush(session: Any) -> None:
    session.flush()


RETURNING = sa.text("UPDATE orders SET cents = 5 RETURNING id, cents, parent_id")
# The steps of each job, and whether it completes.
WORKS: dict[str, tuple[list[Step], bool]] = {
    "nothing": ([], True),
    "read": ([read], True),
    "text-read": ([text("SELECT * FROM orders")], True),
    "same-value": ([lambda it: setattr(it.get(Order, 1), "parent_id", None)], True),
    "commit": ([change, commit], True),
    "read-after-commit": ([change, commit, read], True),
    "text-read-after-commit": ([change, commit, text("SELECT * FROM orders")], True),
    "rollback": ([change, flush, lambda it: it.rollback(), read], True),
    "add": ([add], False),
    "change": ([change], False),
    "delete": ([lambda it: it.delete(it.get(Order, 1))], False),
    "collection": ([append], False),
    "flush": ([change, flush], False),
    "autoflush": ([add, read], False),
    "change-after-commit": ([commit, change], False),
    "construct": ([lambda it: it.execute(sa.update(Order).values(cents=5))], False),
    "text-write": ([text("UPDATE orders SET cents = 5")], False),
    "text-with-columns": ([lambda it: it.execute(RETURNING.columns()).all()], False),
    "from-statement": (
        [lambda it: it.scalars(sa.select(Order).from_statement(RETURNING)).all()],
        False,
    ),
}
STYLES = ["decorator", "coroutine", "request", "attempt"]


@pytest.mark.parametrize("has_begun", [False, True])
def test_job_completes_only_without_uncommitted_writes_in_db_session(
    app: Flask, client: lockkeeper.Client, name: str, has_begun: bool
) -> None:
    for index, (title, (steps, completes)) in enumerate(WORKS.items()):
        for style in STYLES[index % 2 :: 2]:
            # The work finds these objects without a query.
            _loaded = db.session.scalars(sa.select(Order)).all() if has_begun else []
            key = f"{name}/{title}/{style}"
            with expecting(completes, client, key):
                run_job(style, client, key, lambda steps=steps: [it(db.session) for it in steps])
            db.session.remove()


@pytest.mark.parametrize("is_flushed", [False, True])
def test_callers_changes_are_not_writes_of_the_job(
    app: Flask, client: lockkeeper.Client, name: str, is_flushed: bool
) -> None:
    works = {"nothing": (id, True), "read": (read, True), "change": (change, False)}
    for title, (step, completes) in works.items():
        order = db.session.get(Order, 1)
        order.cents = 1_000
        add(db.session)
        if is_flushed:
            db.session.flush()

        with expecting(completes, client, key := f"{name}/{title}"):
            run_job("decorator", client, key, lambda step=step: step(db.session))
        db.session.remove()


def test_other_sessions_and_connections_are_observed(
    app: Flask, client: lockkeeper.Client, name: str
) -> None:
    for title in ("read", "add", "change", "construct", "text-write"):
        (step,), completes = WORKS[title]
        with orm.Session(db.engine) as session, expecting(completes, client, f"{name}/{title}"):
            read(session)
            client.once(f"{name}/{title}").run(lambda _, step=step: step(session) and None)

    write = text("UPDATE orders SET cents = 5")
    for level, completes in [("SERIALIZABLE", False), ("AUTOCOMMIT", True)]:
        engine = db.engine.execution_options(isolation_level=level)
        with engine.connect() as connection, expecting(completes, client, f"{name}/{level}"):
            client.once(f"{name}/{level}").run(lambda _: write(connection))


@on_postgres
def test_change_to_an_argument_is_a_write(app: Flask, client: lockkeeper.Client, name: str) -> None:
    @lockkeeper.once(name + "/{cents}", client=client)
    def pay(order: Order, cents: int) -> None:
        order.cents = cents

    for cents in (0, 5):
        with orm.Session(db.engine) as session, expecting(cents == 0, client, f"{name}/{cents}"):
            pay(session.get(Order, 1), cents)


@on_postgres
def test_postgres_reports_whether_a_textual_select_wrote(
    app: Flask, client: lockkeeper.Client, name: str
) -> None:
    statements = {
        "SET LOCAL statement_timeout = 5000": True,
        "WITH it AS (SELECT 1) SELECT * FROM it": True,
        "WITH it AS (DELETE FROM orders RETURNING id) SELECT * FROM it": False,
    }
    for index, (sql, completes) in enumerate(statements.items()):
        with expecting(completes, client, key := f"{name}/{index}"):
            run_job("decorator", client, key, lambda sql=sql: text(sql)(db.session))
        db.session.remove()


@on_postgres
def test_select_that_writes_in_its_with_clause_is_a_write(
    app: Flask, client: lockkeeper.Client, name: str
) -> None:
    for inner in (sa.select(Order.id), sa.delete(Order).returning(Order.id)):
        query = sa.select(inner.cte())
        with expecting(inner.is_select, client, key := f"{name}/{inner.is_select}"):
            run_job("decorator", client, key, lambda query=query: db.session.execute(query).all())
        db.session.remove()


@on_postgres
@pytest.mark.parametrize("has_begun", [False, True])
def test_session_argument_is_observed_in_another_thread(
    app: Flask, client: lockkeeper.Client, name: str, pool: Executor, has_begun: bool
) -> None:
    @lockkeeper.once(name, input=None, client=client)
    def job(session: orm.Session) -> None:
        if has_begun:
            read(session)
        pool.submit(text("UPDATE orders SET cents = 5"), session).result(LIMIT)

    with orm.Session(db.engine) as session, expecting(False, client, name):
        job(session)


@on_postgres
@pytest.mark.parametrize("binding", ["bind", "binds", "db.engines"])
def test_job_in_a_test_fixture_needs_the_mode_that_the_error_names(
    app: Flask, client: lockkeeper.Client, name: str, binding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_in_fixture(key: str, **options: Any) -> None:
        with db.engine.connect() as connection, connection.begin(), monkeypatch.context() as patch:
            if binding == "db.engines":
                patch.setitem(db.engines, None, connection)
                session = db.session.session_factory(**options)
            elif binding == "binds":
                session = orm.Session(binds={Order: connection}, **options)
            else:
                session = orm.Session(connection, **options)

            with session:
                run_job("decorator", client, key, lambda: [it(session) for it in steps])
            connection.rollback()

    steps = (add, commit, read)
    with pytest.raises(lockkeeper.TransactionWarning, match=r"Engine.*create_savepoint"):
        run_in_fixture(f"{name}/default")
    with expecting(True, client, name):
        run_in_fixture(name, join_transaction_mode="create_savepoint")


@on_postgres
def test_textual_read_after_the_callers_write_names_remedies_that_work(
    app: Flask, client: lockkeeper.Client, name: str
) -> None:
    add(db.session)
    db.session.flush()
    query = text("SELECT * FROM orders")

    with pytest.raises(lockkeeper.TransactionWarning, match=r"select\(\).*warn_in_transaction"):
        client.once(f"{name}/text").run(lambda _: query(db.session))
    with expecting(True, client, key := f"{name}/select"):
        client.once(key).run(lambda _: read(db.session))
    with expecting(True, client, key := f"{name}/option"):
        client.once(key, warn_in_transaction=False).run(lambda _: query(db.session))


# What a job does in a second session, and whether it leaves a write open.
SECOND_SESSION: dict[str, tuple[list[Step], bool]] = {
    "read": ([read, text("SELECT 1")], False),
    "commit": ([change, commit, read], False),
    "change": ([change], True),
    "flush": ([change, flush], True),
    "text-write": ([text("UPDATE orders SET cents = 5 WHERE id = 1")], True),
}


@on_postgres
@pytest.mark.parametrize("first_commit", ["second session", "caller", "work"])
def test_transactional_job_does_not_complete_before_its_second_session(
    app: Flask, client: lockkeeper.Client, name: str, first_commit: str
) -> None:
    @locks.once(lambda _session, key, _steps: key, client=client, fence=False)
    def job(session: orm.Session, key: str, steps: list[Step]) -> None:
        session.get(Order, 2).cents += 1
        session.flush()
        for step in steps:
            step(db.session)
        if first_commit == "work":
            session.commit()

    for title, (steps, is_open) in SECOND_SESSION.items():
        key, completes = f"{name}/{title}", not is_open or first_commit == "second session"
        refusal = pytest.raises(lockkeeper.TransactionWarning, match="second session")
        with contextlib.nullcontext() if completes else refusal, orm.Session(db.engine) as session:
            job(session, key, steps)
            if first_commit == "second session":
                db.session.commit()
            elif not is_open:
                # The caller's later writes are not those of the job.
                change(db.session)
            session.commit()
        db.session.remove()
        check_record(completes, client, key)


@on_postgres
def test_option_allows_an_uncommitted_write(
    app: Flask, client: lockkeeper.Client, name: str
) -> None:
    async def coroutine() -> None:
        change(db.session)

    options = {"client": client, "warn_in_transaction": False}
    with expecting(True, client, name):
        lockkeeper.once(name, **options)(lambda: change(db.session))()
    with expecting(True, client, f"{name}/async"):
        asyncio.run(lockkeeper.once(f"{name}/async", **options)(coroutine)())


@on_postgres
@pytest.mark.parametrize("is_checked", [False, True])
@in_event_loop
async def test_asyncio_client_accepts_the_option_in_every_form(
    app: Flask, server: Server, client: lockkeeper.Client, name: str, is_checked: bool
) -> None:
    async with aio.connect(server.url) as requests:
        for form in ("run", "begin", "again"):
            key = f"{name}/{form}"
            if form == "again":
                client.once(key).begin().failed()
            request = requests.once(key, warn_in_transaction=is_checked)

            with expecting(not is_checked, client, key):
                if form == "run":
                    await request.run(lambda _: change(db.session))
                    continue
                begun = await request.begin()
                async with await begun.again() if form == "again" else begun as attempt:
                    change(db.session)
                    await attempt.done()


@on_postgres
@in_event_loop
async def test_async_session_is_observed_except_in_a_background_task(
    app: Flask, server: Server, client: lockkeeper.Client, name: str
) -> None:
    engine = create_async_engine(postgres_url("asyncpg"))
    write, has_written = text("UPDATE orders SET cents = 5"), asyncio.Event()
    tasks = []

    async def audit() -> None:
        await session.run_sync(write)
        await session.run_sync(add)
        has_written.set()
        await asyncio.Event().wait()

    async def start_audit(_: object) -> None:
        tasks.append(asyncio.create_task(audit()))
        await has_written.wait()

    works = {
        "text-read": (lambda _: session.run_sync(text("SELECT 1")), True),
        "text-write": (lambda _: session.run_sync(write), False),
        "change": (lambda _: session.run_sync(change), False),
        "child": (lambda _: asyncio.gather(session.run_sync(write)), False),
        "background": (start_audit, True),
    }
    async with aio.connect(server.url) as requests:
        for title, (work, completes) in works.items():
            async with AsyncSession(engine) as session:
                with expecting(completes, client, f"{name}/{title}"):
                    await requests.once(f"{name}/{title}").run(work)

    async with AsyncSession(engine) as session:
        query = lockkeeper.locked(name, client=client)(AsyncSession.scalar)
        assert await query(session, sa.text("SELECT 1")) == 1

    tasks[0].cancel()
    await engine.dispose()


@on_postgres
def test_guide_payment_completes_with_the_views_commit(
    app: Flask, lockkeeper_server: object
) -> None:
    guide = recipe("Flask", app=app, db=db, Payment=Order)
    db.create_all()

    guide["pay"](db.session, 7)
    db.session.rollback()
    assert [app.test_client().post("/payments/7").text for _ in range(2)] == ["paid"] * 2
    assert db.session.get(Order, 7) is not None
