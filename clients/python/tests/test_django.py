"""The Django module and its guide, with ATOMIC_REQUESTS, on PostgreSQL and SQLite."""

import contextlib
import glob
import os
import shutil
import subprocess
import tempfile
import time

import django
import lockkeeper
import lockkeeper.django as locks
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, ProgrammingError, connections, models, transaction
from django.db.transaction import TransactionManagementError
from django.http import HttpResponse
from django.test import Client, TestCase
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from support import free_port, is_free, recipe

PORT = free_port()
POSTGRES = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": PORT}
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, **POSTGRES},
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    INSTALLED_APPS=["lockkeeper.django"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
    SECRET_KEY="test",
    LOGGING_CONFIG=None,
    # Django sets TZ for the whole process otherwise.
    TIME_ZONE=None,
)
django.setup()


class Account(models.Model):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


urlpatterns = []
pytestmark = pytest.mark.usefixtures("databases", "lockkeeper_server")


@pytest.fixture(scope="module")
def postgres():
    places = os.pathsep.join([os.environ["PATH"], *glob.glob("/usr/lib/postgresql/*/bin")])
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        if user:
            shutil.chown(directory, user)

        def run(tool, *arguments):
            command = [shutil.which(tool, path=places), "-D", "data", *arguments]
            subprocess.run(command, cwd=directory, user=user, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "-U", "postgres", "-A", "trust", "--no-sync")
        options = f"-p {PORT} -h 127.0.0.1 -c unix_socket_directories= -c fsync=off"
        run("pg_ctl", "-l", "log", "-o", options, "-w", "start")
        yield
        connections.close_all()
        run("pg_ctl", "-m", "immediate", "stop")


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
    job = locks.once("job")(add)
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
