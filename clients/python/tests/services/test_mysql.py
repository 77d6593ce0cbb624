"""The SQLAlchemy and Django modules on MySQL. matrix.sh runs this file in its own process."""

import getpass
import subprocess
import time

import django
import lockkeeper.sqlalchemy as locks
import pymysql
import pytest
import sqlalchemy as sa
from django.conf import settings
from sqlalchemy import orm
from support import REPOSITORY, free_port, never, recipe, until

pytestmark = pytest.mark.usefixtures("lockkeeper_server")
PORT = free_port()
Base = orm.declarative_base()
locks.fence_table(Base.metadata)


class Account(Base):
    __tablename__ = "accounts"
    id = sa.Column(sa.Integer, primary_key=True)
    balance = sa.Column(sa.Integer, default=0)


@pytest.fixture(scope="module", autouse=True)
def mysql(tmp_path_factory):
    tools = subprocess.check_output([REPOSITORY / "scripts/conda-tool.sh", "mysql"], text=True)
    directory = tmp_path_factory.mktemp("mysql")
    command = [f"{tools.strip()}/mysqld", "--no-defaults", f"--user={getpass.getuser()}"]
    command += [f"--datadir={directory}/data", f"--log-error={directory}/mysql.log"]
    subprocess.run([*command, "--initialize-insecure"], check=True)
    command += ["--bind-address=127.0.0.1", f"--port={PORT}", "--mysqlx=OFF", "--socket=mysql.sock"]
    with subprocess.Popen(command) as server:
        try:
            until(lambda: "ready for connections" in (directory / "mysql.log").read_text())
            with pymysql.connect(host="127.0.0.1", port=PORT, user="root") as admin:
                admin.query("CREATE DATABASE app")
            yield
        finally:
            server.kill()


def pay_all(pool, pay):
    """Each payment is requested twice, and several share an account."""
    list(pool.map(lambda it: pay(f"p{it % 100}", it % 100 % 5 + 1, 1), range(200)))


def test_sqlalchemy_needs_read_committed(pool):
    url = f"mysql+pymysql://root@127.0.0.1:{PORT}/app"
    default, committed = (
        sa.create_engine(url, poolclass=sa.NullPool, isolation_level=it)
        for it in (None, "READ COMMITTED")
    )
    Base.metadata.create_all(default)
    sessions = orm.sessionmaker(default)
    with sessions.begin() as session:
        session.add_all(Account(id=it) for it in range(1, 6))
    guide = recipe("SQLAlchemy", Base=Base, Account=Account, SessionLocal=sessions)
    with pytest.raises(sa.exc.InvalidRequestError, match="READ COMMITTED"):
        guide["handle"]("p1", 2, 1)
    with sessions() as session:
        for call in (lambda it: locks.lock(it, "a"), locks.once("job")(never)):
            with pytest.raises(sa.exc.InvalidRequestError, match="READ COMMITTED"):
                call(session)
            session.rollback()
    sessions.configure(bind=committed)
    pay_all(pool, guide["handle"])
    with sessions.begin() as session:
        assert session.scalars(sa.select(Account.balance)).all() == [20] * 5
        assert locks.once("job")(lambda _: "ran")(session) == "ran"


def test_django_works_at_its_default_isolation_level(pool):
    pymysql.install_as_MySQLdb()
    database = {"ENGINE": "django.db.backends.mysql", "NAME": "app", "USER": "root"}
    database |= {"HOST": "127.0.0.1", "PORT": PORT}
    snapshot = database | {"OPTIONS": {"isolation_level": "repeatable read"}}
    settings.configure(
        DATABASES={"default": database, "snapshot": snapshot},
        INSTALLED_APPS=["lockkeeper.django"],
        TIME_ZONE=None,
    )
    django.setup()
    import lockkeeper.django
    from django.core.management import call_command
    from django.db import connection, connections, models, transaction

    class Wallet(models.Model):
        id = models.IntegerField(primary_key=True)
        balance = models.IntegerField(default=0)

        class Meta:
            app_label = "bank"

        def save(self):
            time.sleep(0.002)
            super().save()

    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Wallet)
    Wallet.objects.bulk_create(Wallet(it) for it in range(1, 6))
    guide = recipe("Django", Account=Wallet)

    def pay(*arguments):
        try:
            guide["pay"](*arguments)
        finally:
            connections.close_all()

    pay_all(pool, pay)
    assert [it.balance for it in Wallet.objects.all()] == [20] * 5
    with pytest.raises(transaction.TransactionManagementError, match="READ COMMITTED"):
        lockkeeper.django.locked("a", using="snapshot")(never)(None)
    connections.close_all()
