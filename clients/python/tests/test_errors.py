import pickle
import re

import lockkeeper
import pytest
from support import REPOSITORY, free_port

ERRORS = [
    it
    for it in vars(lockkeeper).values()
    if isinstance(it, type) and issubclass(it, lockkeeper.LockkeeperError)
]


@pytest.mark.parametrize("cls", ERRORS)
def test_errors_survive_pickling(cls):
    error = cls("message", holder=lockkeeper.Holder(1, "2", "host", 3, "user", ""), retryable=True)
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), vars(copy), str(copy)) == (cls, vars(error), f"message [{cls.code}]")


def test_codes_are_documented():
    pages = ("reference/exit-codes.md", "reference/python.md")
    documented = "".join((REPOSITORY / "docs" / page).read_text() for page in pages)
    native = (REPOSITORY / "crates/types/src/error.rs").read_text()
    codes = {cls.code for cls in ERRORS} | set(re.findall(r"LK-[A-Z-]+", native))
    assert [code for code in codes if f"`{code}`" not in documented] == []


def test_unreachable_server(name):
    url = f"lockkeeper://127.0.0.1:{free_port()}"
    with pytest.raises(lockkeeper.Unreachable) as error:
        lockkeeper.connect(url, connect_timeout=0.2)
    assert (error.value.code, error.value.retryable) == ("LK-UNREACHABLE", True)
    with lockkeeper.Client(url) as lazy, pytest.raises(lockkeeper.Unreachable):
        lazy.lock(name, timeout=0.2).acquire()


def test_url_defaults_to_the_environment(server, monkeypatch):
    monkeypatch.delenv("LOCKKEEPER_URL", raising=False)
    with pytest.raises(lockkeeper.ConfigError, match="LK-NO-URL"):
        lockkeeper.connect()
    monkeypatch.setenv("LOCKKEEPER_URL", server.url)
    with lockkeeper.connect() as client:
        assert server.url in repr(client)


def test_labels_describe_the_session(server, name):
    with lockkeeper.connect(server.url, labels={"team": "payments"}) as client, client.lock(name):
        assert "payments" in server.cli("-o", "json", "session", "show", client.session_id)


@pytest.mark.parametrize("options", [{"url": "http://x"}, {"ttl": 0.01}, {"ttl": float("inf")}])
def test_invalid_configuration(server, options):
    with pytest.raises(lockkeeper.ConfigError):
        lockkeeper.Client(**{"url": server.url, **options})


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda client: client.lock("a//b").acquire(), lockkeeper.InvalidArgument),
        (lambda client: client.lock("\ud800"), lockkeeper.InvalidArgument),
        (lambda client: client.lock("a", timeout=-1), lockkeeper.InvalidArgument),
        (lambda client: client.lock("a", timeout=float("nan")), lockkeeper.InvalidArgument),
        (lambda client: client.semaphore("a", 2, take=3), lockkeeper.InvalidArgument),
        (lambda client: client.once("a", tz="UTC"), lockkeeper.InvalidArgument),
        (lambda client: client.lock("a", timeout="30s"), TypeError),
        (lambda client: client.lock(7), TypeError),
    ],
)
def test_invalid_arguments(client, call, expected):
    with pytest.raises(expected):
        call(client)
