"""TLS, access tokens, the embedded server and the external backends."""

import fcntl
import os
import signal
import socket
import subprocess

import lockkeeper
import pytest
from support import LIMIT, Server, free_port, is_free, never, run_cli


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    run_cli("cert", "new", directory / "cluster.pem")
    server = Server(directory, "--tls", directory / "cluster.pem")
    (directory / "ca.crt").write_text(run_cli("cert", "authority", directory / "cluster.pem"))
    server.anonymous_url = f"{server.url}?tls={directory}/ca.crt"
    yield server
    server.stop()


def issue_token(server, identity):
    token = server.cli("access", "token", identity, "write", "deploy").split("//")[1].split("@")[0]
    return token, f"lockkeeper://{token}@127.0.0.1:{server.port}"


def test_access_token_grants_only_its_permissions(secure):
    token, url = issue_token(secure, "ci")
    with lockkeeper.connect(url) as client:
        assert is_free(client, "deploy/prod")
        with pytest.raises(lockkeeper.PermissionDenied) as error:
            client.lock("billing").acquire()
        assert token not in f"{client!r} {error.value!r} {vars(error.value)}"


def test_invalid_access_token_is_rejected_and_not_shown(secure):
    token, url = issue_token(secure, "leaked")
    secure.cli("access", "token", "leaked", "--only")
    with pytest.raises(lockkeeper.PermissionDenied) as error:
        lockkeeper.connect(url)
    assert token not in str(error.value)


@pytest.mark.parametrize("template", ["{}", "{}\n", "\ufeff{}\r\n"])
def test_url_file_is_accepted_as_editors_save_it(secure, tmp_path, name, template):
    (tmp_path / "url").write_text(template.format(issue_token(secure, name[5:] + "id")[1]), "utf-8")
    with lockkeeper.connect(f"file:{tmp_path}/url") as client:
        assert is_free(client, "deploy/prod")


def test_tls_with_a_ca_file(secure):
    secure.cli("access", "allow", "anyone", "write", "public")
    with lockkeeper.connect(secure.anonymous_url) as client:
        assert is_free(client, "public/a")


def test_embedded_server_starts_on_demand_and_can_be_terminated(monkeypatch, tmp_path, name):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    with monkeypatch.context() as patch:
        patch.setenv("LOCKKEEPER_BIN", str(tmp_path / "missing"))
        with pytest.raises(lockkeeper.Unreachable, match="LOCKKEEPER_BIN is not an executable"):
            lockkeeper.connect("embedded:", connect_timeout=0.5)
    with pytest.raises(lockkeeper.Unreachable):
        lockkeeper.connect(f"unix:{tmp_path}/socket", connect_timeout=0.1)
    assert not list(tmp_path.iterdir())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        # As in a worker of uvicorn.
        listener.set_inheritable(True)
        address = listener.getsockname()
        with lockkeeper.connect("embedded:") as client, client.lock(name):
            assert "held by" in run_cli("--local", "who", name)
    socket.create_server(address).close()
    with next(tmp_path.rglob("running")).open() as running:
        os.kill(int(running.read().split("@")[0]), signal.SIGTERM)
        # The server holds this lock until it exits.
        fcntl.flock(running, fcntl.LOCK_EX)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    url, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    options = {
        "data-dir": tmp_path_factory.mktemp("etcd"),
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"default={peer}",
    }
    command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        yield url.replace("http", "etcd") + "?allow_lease_bugs=true"
        process.kill()


@pytest.fixture
def urls(server, etcd):
    return {
        "etcd": etcd,
        "zookeeper": f"zookeeper://127.0.0.1:{server.ports['ZooKeeper']}",
        "consul": f"consul://127.0.0.1:{server.ports['Consul']}",
    }


@pytest.mark.parametrize("backend", ["etcd", "zookeeper", "consul"])
def test_lock_and_once_on_a_backend(urls, backend, name):
    url = urls[backend]
    with lockkeeper.connect(url, connect_timeout=LIMIT) as client, lockkeeper.connect(url) as other:
        with client.lock(name) as lock:
            lock.confirm()
            assert not is_free(other, name)
        with other.lock(name, timeout=LIMIT) as later:
            assert later.token > lock.token
        if backend == "consul":
            with pytest.raises(lockkeeper.Unsupported):
                client.once(name).run(never)
        else:
            assert client.once(name, input=1, keep=3600).run(lambda _: [1]) == [1]
            assert other.once(name, input=1).run(never) == [1]


@pytest.mark.parametrize("backend", ["etcd", "zookeeper", "consul"])
def test_fork_and_exit_on_a_backend(urls, backend, script, name):
    source = """
        client = lockkeeper.connect(URL, ttl=30, connect_timeout=30)
        lock = client.lock(NAME).acquire()
        if os.fork() == 0:
            assert client.lock(NAME).try_acquire() is None
            sys.exit()
        assert os.wait()[1] == 0
        lock.confirm()
    """
    script(source, urls[backend]).finish()
    with lockkeeper.connect(urls[backend]) as client, client.lock(name, timeout=20) as lock:
        assert lock.held
