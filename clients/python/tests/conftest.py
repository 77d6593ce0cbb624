import glob
import itertools
import os
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor

import lockkeeper
import pytest
from support import POSTGRES_PORT, Proxy, Script, Server

_names = itertools.count()


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    front_ends = ["--zookeeper", "127.0.0.1:0", "--consul", "127.0.0.1:0"]
    server = Server(tmp_path_factory.mktemp("server"), *front_ends)
    yield server
    server.stop()


@pytest.fixture
def name():
    return f"test/{next(_names)}"


@pytest.fixture
def client(server):
    with lockkeeper.connect(server.url) as client:
        yield client


@pytest.fixture
def other(server):
    with lockkeeper.connect(server.url) as client:
        yield client


@pytest.fixture
def proxy(server):
    proxy = Proxy(server.port)
    yield proxy
    proxy.close()


@pytest.fixture
def pool():
    pool = ThreadPoolExecutor(16)
    yield pool
    pool.shutdown(wait=False)


@pytest.fixture
def script(server, name):
    scripts = []

    def start(source, url=server.url):
        scripts.append(Script(source, url, name))
        return scripts[-1]

    yield start
    for script in scripts:
        script.close()


@pytest.fixture(scope="session")
def postgres():
    places = os.pathsep.join([os.environ["PATH"], *glob.glob("/usr/lib/postgresql/*/bin")])
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        if user:
            shutil.chown(directory, user)

        def run(tool, *arguments):
            command = [shutil.which(tool, path=places), "-D", "data", *arguments]
            subprocess.run(command, cwd=directory, user=user, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync")
        options = f"-p {POSTGRES_PORT} -h 127.0.0.1 -c unix_socket_directories= -c fsync=off"
        run("pg_ctl", "-l", "log", "-o", options, "-w", "start")
        yield
        run("pg_ctl", "-m", "immediate", "stop")
