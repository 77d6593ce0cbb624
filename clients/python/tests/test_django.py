"""The Django module and its guide, with ATOMIC_REQUESTS, on PostgreSQL and SQLite."""

import asyncio
import contextlib
import functools
import socket
import threading
import time
from types import SimpleNamespace

import django
import lockkeeper
import lockkeeper.django as locks
import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.db import IntegrityError, ProgrammingError, connections, models, transaction
from django.db.transaction import TransactionManagementError
from django.http import HttpResponse
from django.test import Client, TestCase, override_settings
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from django_site import Account, urlpatterns
from lockkeeper.django._transactions import _store_token
from support import LIMIT, eventually, is_free, never, recipe, serving, until

pytestmark = pytest.mark.usefixtures("databases", "lockkeeper_server")


@pytest.fixture
def databases(postgres):
    for alias in connections:
        call_command("migrate", database=alias, verbosity=0)
        with connections[alias].schema_editor() as editor:
            editor.create_model(Account)
        Account.objects.using(alias).bulk_create([Account(1), Account(2)])
    yield
    for alias in connections:
        django.apps.apps.get_model("lockkeeper", "Fence").objects.using(alias).all().delete()
        with connections[alias].schema_editor() as editor:
            editor.delete_model(Account)
    connections.close_all()
    django.urls.clear_url_caches()


def balance(using="default"):
    return Account.objects.using(using).get(id=1).balance


def add(using="default"):
    Account.objects.using(using).filter(id=1).update(balance=models.F("balance") + 1)


def test_locked_view_loses_no_update(pool):
    def slow_response(*arguments):
        time.sleep(0.005)
        return HttpResponse(*arguments)

    guide = recipe("Django", Account=Account, HttpResponse=slow_response)
    urlpatterns[:] = [path("<int:account_id>", guide["deposit"])]

    def send(count):
        with contextlib.closing(connections["default"]):
            return {Client().post("/1").status_code for _ in range(count)}

    assert list(pool.map(send, [50] * 4)) == [{200}] * 4
    guide["transfer"](1, 2, 50)
    assert balance() == 150
    assert guide["open_account"](3) == guide["open_account"](3) == 3


def test_migration_matches_the_model():
    call_command("makemigrations", "lockkeeper", check=True, dry_run=True, verbosity=0)


def test_outer_transaction_is_rejected_except_that_of_a_test_case():
    job = locks.once("job", input=None)(add)
    for alias in connections:
        for call in (job, locks.locked("a")(add), lambda: locks.lock("a").__enter__()):
            with transaction.atomic(alias), pytest.raises(TransactionManagementError, match=alias):
                call()
    transaction.set_autocommit(False)
    with pytest.raises(TransactionManagementError, match="autocommit"):
        job()
    transaction.set_autocommit(True)

    class Case(TestCase):
        def runTest(self):
            job()
            assert balance() == 1

    Case.setUpClass()
    try:
        Case().debug()
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()
    assert balance() == 0


@pytest.mark.parametrize("using", ["default", "sqlite"])
def test_lost_lock_rolls_back_and_a_stale_token_starts_nothing(lockkeeper_server, using):
    @locks.locked("a", using=using)
    def lose():
        add(using)
        lockkeeper_server.lose_lock("a")

    with pytest.raises(lockkeeper.LockLost):
        lose()
    with locks.lock("a", using=using):
        add(using)
    django.apps.apps.get_model("lockkeeper", "Fence").objects.using(using).update(token=2**62)
    with pytest.raises(lockkeeper.LockLost, match="newer fencing token"):
        locks.locked("a", using=using)(add)(using)
    assert balance(using) == 1


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize(("token", "is_stored"), [(4, False), (5, True), (6, True)])
def test_fence_waits_for_the_open_transaction_of_another_token(pool, is_new, token, is_stored):
    def store(token):
        with transaction.atomic():
            _store_token(SimpleNamespace(_hold=SimpleNamespace(name="a", token=token)), "default")

    def store_and_close():
        with contextlib.closing(connections["default"]):
            store(token)

    def is_blocked():
        with connections["default"].cursor() as cursor:
            cursor.execute(
                "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            )
            return cursor.fetchone()[0] > 0

    if not is_new:
        store(5)
    with transaction.atomic():
        store(5)
        other = pool.submit(store_and_close)
        until(is_blocked)

    error = other.exception(LIMIT)
    assert error is None if is_stored else isinstance(error, lockkeeper.LockLost)
    fence = django.apps.apps.get_model("lockkeeper", "Fence").objects.get()
    assert (fence.name, fence.token) == ("a", max(token, 5))


def test_commit_precedes_the_release(lockkeeper_client):
    seen = []
    with locks.lock("a"):
        transaction.on_commit(lambda: seen.append(is_free(lockkeeper_client, "a")))
    assert seen == [False]


def swallow_an_sql_error():
    with contextlib.suppress(ProgrammingError), connections["default"].cursor() as cursor:
        cursor.execute("nonsense")


def swallow_an_orm_error():
    with contextlib.suppress(IntegrityError):
        Account.objects.create(id=1)


def complete_early():
    lockkeeper.current_attempt().done()


@pytest.mark.parametrize("fail", [complete_early, swallow_an_sql_error, swallow_an_orm_error])
def test_job_that_rolls_back_is_not_completed(fail):
    def work(key, then):
        add()
        then()

    failures = (RuntimeError, django.db.Error)
    job, repeatable = (
        locks.once("{key}")(work),
        locks.once("{key}", retry_after_rollback=True)(work),
    )
    for call, key in [(job, "a"), (repeatable, "b")]:
        with pytest.raises(failures):
            call(key, fail)
    with pytest.raises(lockkeeper.RunInterrupted):
        job("a", int)
    repeatable("b", int)
    repeatable("b", int)
    assert balance() == 1


def test_record_follows_the_data_after_a_failed_commit_hook():
    @locks.once("{key}", retry_after_rollback=True)
    def job(key, result=7, using="default"):
        add()
        with locks.lock("a", using=using):
            transaction.on_commit(lambda: 1 / 0, using)
        return result

    for arguments in [("stored",), ("unstorable", object()), ("partial", 7, "sqlite")]:
        with pytest.raises(ZeroDivisionError):
            job(*arguments)
    for key, error in [("unstorable", lockkeeper.NoResult), ("partial", lockkeeper.RunInterrupted)]:
        with pytest.raises(error):
            job(key)
    assert (job("stored"), balance()) == (7, 2)


def test_failure_after_the_commit_needs_a_resolver():
    def look_up(run):
        assert django.apps.apps.get_model("lockkeeper", "Fence").objects.get().token == run.token
        return lockkeeper.Done(balance())

    @locks.once("job", retry_after_rollback=True, resolve=look_up)
    def job():
        add()
        transaction.on_commit(lambda: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        job()
    assert (job(), balance()) == (1, 1)


def test_class_based_view_stays_atomic_on_its_other_databases():
    @method_decorator(locks.locked("account/{pk}", using="sqlite"), name="dispatch")
    class Failing(View):
        def post(self, request, pk):
            add()
            add("sqlite")
            raise LookupError(lockkeeper.current_lock().name)

    urlpatterns[:] = [path("failing/<int:pk>", Failing.as_view())]
    django.urls.clear_url_caches()
    with pytest.raises(LookupError, match="account/1"):
        Client().post("/failing/1")
    assert (balance(), balance("sqlite")) == (0, 0)


def test_guide_payment_locks_its_account():
    pay = recipe("Django", Account=Account)["pay"]
    assert [pay("a", 1, 5), pay("b", 1, 5), pay("a", 1, 5), balance()] == [5, 10, 5, 10]


@pytest.mark.parametrize("once", [lockkeeper.once, locks.once])
@pytest.mark.parametrize("fail", [swallow_an_sql_error, swallow_an_orm_error])
@pytest.mark.parametrize("using", ["default", "sqlite"])
def test_handled_error_in_any_database_fails_the_enclosing_job(once, fail, using):
    @once("job")
    @locks.locked("a", using=using)
    def job():
        add(using)
        fail()

    for error in (django.db.Error, lockkeeper.RunInterrupted):
        with pytest.raises(error):
            job()
    assert balance(using) == 0


def test_job_in_another_database_follows_the_enclosing_blocks():
    job = locks.once("job", input=None, using="sqlite", retry_after_rollback=True)(add)
    with contextlib.suppress(KeyError), locks.lock("a"):
        with contextlib.suppress(KeyError), locks.lock("b"):
            raise KeyError(job("sqlite"))
        assert balance("sqlite") == 0
        job("sqlite")
        assert balance("sqlite") == 1
        raise KeyError
    assert balance("sqlite") == 0
    with locks.lock("a"):
        job("sqlite")
    job("sqlite")
    assert balance("sqlite") == 1


def test_manual_savepoint_reverts_a_job_completely_or_partly():
    whole = locks.once("whole", input=None, retry_after_rollback=True)(add)
    part = locks.once("part", retry_after_rollback=True)(lambda: [add(), add("sqlite")])
    with locks.lock("a"), locks.lock("b", using="sqlite"):
        savepoint = transaction.savepoint_create()
        whole(), part()
        transaction.savepoint_rollback(savepoint)
    whole()
    with pytest.raises(lockkeeper.RunInterrupted):
        part()
    assert (balance(), balance("sqlite")) == (1, 1)


def test_commit_hook_can_lock_and_its_failure_keeps_inner_jobs_completed():
    job = locks.once("job", input=None)(add)
    with contextlib.suppress(ZeroDivisionError), locks.lock("a"):
        for hook in (locks.locked("a")(add), locks.locked("b")(add), lambda: 1 / 0):
            transaction.on_commit(hook)
        job()
    job()
    assert balance() == 3


def test_job_rejects_a_response_but_completes_with_another_unstorable_result():
    def view(request):
        add()
        return HttpResponse()

    urlpatterns[:] = [path("", job := locks.once("view", input=None)(view))]
    for call in (Client().post, Client().post, job):
        with pytest.raises(TypeError, match="call it from the view"):
            call("/")
    assert balance() == 0
    for _ in range(2):
        with pytest.raises(lockkeeper.NoResult):
            locks.once("job", retry_after_rollback=True)(lambda: add() or object())()
    assert balance() == 1


def test_rest_framework_views_commit_inside_the_lock(lockkeeper_client):
    from rest_framework import decorators, exceptions, viewsets

    def change(request, amount):
        add()
        transaction.on_commit(lambda: seen.append(is_free(lockkeeper_client, "a")))
        if not amount:
            raise exceptions.ValidationError
        return HttpResponse()

    class Accounts(viewsets.ViewSet):
        @locks.locked("a")
        def create(self, request, amount):
            return change(request, amount)

    seen, post, locked = [], decorators.api_view(["POST"]), locks.locked("a")(change)
    urlpatterns[:] = [
        path("function/<int:amount>", post(locked)),
        path("set/<int:amount>", Accounts.as_view({"post": "create"})),
        path("helper", post(lambda request: add() or locked(request, 1))),
    ]
    for view in ("function", "set"):
        assert [Client().post(f"/{view}/{it}").status_code for it in (0, 1)] == [400, 200]
    with pytest.raises(TransactionManagementError):
        Client().post("/helper")
    assert (balance(), seen) == (2, [False, False])


@contextlib.contextmanager
def without_autocommit():
    transaction.set_autocommit(False)
    try:
        yield
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


@pytest.mark.parametrize("block", [transaction.atomic, without_autocommit])
def test_plain_api_fails_in_a_transaction_before_the_work(lockkeeper_client, block):
    def use(call, work, **options):
        if call in ("locked", "once"):
            return getattr(lockkeeper, call)(call, **options)(work)()
        with getattr(lockkeeper_client, call)(call if call == "lock" else [call], **options):
            return work()

    for call in ("lock", "lock_all", "locked", "once"):
        with block():
            with pytest.raises(lockkeeper.TransactionWarning, match=rf"django\.{call},"):
                use(call, lambda: never(None))
            assert use(call, lambda: "ran", warn_in_transaction=False) == "ran"


def test_plain_job_cannot_complete_inside_its_own_transaction(lockkeeper_client):
    with pytest.raises(lockkeeper.TransactionWarning):
        lockkeeper_client.once("job").run(transaction.atomic(lambda attempt: attempt.done()))
    with pytest.raises(lockkeeper.RunInterrupted):
        lockkeeper_client.once("job").run(never)


@pytest.mark.parametrize("using", ["default", "sqlite"])
def test_coroutine_job_cannot_write_in_its_callers_transaction(lockkeeper_client, using):
    def execute(sql):
        with connections[using].cursor() as cursor:
            cursor.execute(sql)

    works = {
        "nothing": (lambda: None, False),
        "read": (lambda: balance(using), False),
        "update": (lambda: add(using), True),
        "insert": (lambda: Account.objects.using(using).create(id=3).delete(), True),
        "atomic": (transaction.atomic(using)(lambda: add(using)), True),
        "schema": (
            lambda: [execute(it) for it in ("CREATE TABLE t (i int)", "DROP TABLE t")],
            True,
        ),
    }

    @lockkeeper.once("{title}/{is_atomic}")
    async def job(title, is_atomic):
        await sync_to_async(works[title][0])()

    async def view(*arguments):
        await asyncio.gather(job(*arguments))

    for title, (_, writes) in works.items():
        for is_atomic in (False, True):
            refusal = pytest.raises(lockkeeper.TransactionWarning, match=r"django\.once")
            is_refused = writes and is_atomic
            with (
                refusal if is_refused else contextlib.nullcontext(),
                transaction.atomic(using) if is_atomic else contextlib.nullcontext(),
            ):
                async_to_sync(view)(title, is_atomic)
            with (
                pytest.raises(lockkeeper.RunInterrupted) if is_refused else contextlib.nullcontext()
            ):
                lockkeeper_client.once(f"{title}/{is_atomic}").run(never)


def test_coroutine_job_can_write_in_a_test_case_or_with_the_option():
    class Case(TestCase):
        def runTest(self):
            async_to_sync(lockkeeper.once("test")(work))()

    async def work():
        await sync_to_async(add)()

    Case.setUpClass()
    try:
        Case().debug()
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()
    with transaction.atomic():
        async_to_sync(lockkeeper.once("option", warn_in_transaction=False)(work))()


@pytest.mark.parametrize("caller", ["plain", "request", "async_to_sync"])
def test_coroutine_job_does_not_wait_for_a_blocked_thread(caller):
    @lockkeeper.locked("a")
    @lockkeeper.once("job")
    async def job():
        return "sent"

    async def view():
        async with ThreadSensitiveContext() if caller == "request" else contextlib.nullcontext():
            return await sync_to_async(lambda: asyncio.run(job()))()

    assert (async_to_sync(view)() if caller == "async_to_sync" else asyncio.run(view())) == "sent"


def test_coroutine_job_does_not_break_a_forked_child(script):
    script("""
        from asgiref.sync import sync_to_async
        from django.conf import settings
        from django.db import connections
        settings.configure()
        connections.all()

        asyncio.run(lockkeeper.aio.Client(URL).once(NAME).run(lambda _: asyncio.sleep(0.01)))
        if os.fork() == 0:
            os._exit(asyncio.run(sync_to_async(int)()))
        sys.exit(os.wait()[1])
    """).finish()


def test_disconnect_from_an_async_view_pays_once(pool):
    payouts, cancelled, finish = [], threading.Event(), threading.Event()

    def pay_out():
        with contextlib.closing(connections["default"]):
            if balance() == 0:
                payouts.append(1)
                finish.wait(LIMIT)
                add()

    @transaction.non_atomic_requests
    @lockkeeper.locked("account")
    async def withdraw(request):
        try:
            await sync_to_async(pay_out)()
        finally:
            cancelled.set()
        return HttpResponse()

    urlpatterns[:] = [path("", withdraw)]
    with serving(get_asgi_application()) as post:
        with socket.create_connection(("127.0.0.1", post.port)) as first:
            first.sendall(b"POST / HTTP/1.1\r\nHost: testserver\r\n\r\n")
            until(lambda: payouts)
        assert cancelled.wait(LIMIT)
        second = pool.submit(post, "/")
        until(lambda: lockkeeper.default_client().stats().waiting or len(payouts) > 1)
        # A lock that was released too early would pass on meanwhile.
        time.sleep(0.1)
        finish.set()
        assert (second.result()[0], payouts) == (200, [1])


def blocking_middleware(get_response):
    return lambda request: get_response(request)


@pytest.mark.parametrize("middleware", [[], [f"{__name__}.blocking_middleware"]])
def test_guide_payment_survives_its_callers_disconnection(middleware):
    views, charges = [], []

    def book():
        with contextlib.closing(connections["default"]):
            add()

    async def charge(order_id):
        charges.append(order_id)
        await eventually(views[0].cancelling)
        # An unprotected request would end meanwhile.
        await asyncio.sleep(0.05)
        await sync_to_async(book)()
        return "receipt-7"

    checkout = recipe("Async views", provider=SimpleNamespace(charge=charge))["checkout"]

    @functools.wraps(checkout)
    async def view(request, order_id):
        views.append(asyncio.current_task())
        return await checkout(request, order_id)

    urlpatterns[:] = [path("<int:order_id>", view)]
    with override_settings(MIDDLEWARE=middleware), serving(get_asgi_application()) as post:
        with socket.create_connection(("127.0.0.1", post.port)) as first:
            first.sendall(b"POST /7 HTTP/1.1\r\nHost: testserver\r\n\r\n")
            until(lambda: charges)
        assert post("/7") == (200, '{"receipt": "receipt-7"}')
    assert (charges, balance()) == ([7], 1)
