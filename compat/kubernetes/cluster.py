"""Three etcd-compatible servers and a kube-apiserver, on fixed ports in a private network."""

import http.client
import json
import secrets
import signal
import ssl
import subprocess
import time
from contextlib import contextmanager

MEMBERS = (1, 2, 3)
API_PORT = 6443
# Only detects hangs. It is longer than kube-apiserver's own request timeout of 60 s.
TIMEOUT = 120
CONNECTION_ERRORS = (OSError, http.client.HTTPException)


def wait_for(what, condition):
    """Returns the first true result of `condition`. Connection errors count as false."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except CONNECTION_ERRORS:
            pass
        time.sleep(0.2)
    raise TimeoutError(f"timed out after {TIMEOUT} s waiting for {what}")


def client_url(member):
    return f"http://127.0.0.{member}:2379"


def peer_url(member):
    return f"http://127.0.0.{member}:2380"


class Cluster:
    def __init__(self, program, directory):
        self.program = program
        self.directory = directory
        self.processes = {}
        self.token = secrets.token_hex()

    def spawn(self, name, arguments, executable=None):
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                arguments, executable=executable, stdout=log, stderr=log
            )

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def kill_all(self):
        for name in list(self.processes):
            self.kill(name)

    @contextmanager
    def paused(self, name):
        self.processes[name].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.processes[name].send_signal(signal.SIGCONT)

    def start(self):
        for member in MEMBERS:
            self.start_member(member)
        for member in MEMBERS:
            self.wait_for_member(member)
        self.start_api_server()

    def start_member(self, member):
        (self.directory / f"data-{member}").mkdir(mode=0o700, exist_ok=True)
        # Lockkeeper accepts etcd's flags when it runs under the name etcd.
        arguments = [
            "etcd",
            f"--name=member-{member}",
            f"--data-dir={self.directory}/data-{member}",
            f"--listen-client-urls={client_url(member)}",
            f"--advertise-client-urls={client_url(member)}",
            f"--listen-peer-urls={peer_url(member)}",
            f"--initial-advertise-peer-urls={peer_url(member)}",
            "--initial-cluster=" + ",".join(f"member-{m}={peer_url(m)}" for m in MEMBERS),
            "--watch-progress-notify-interval=5s",
        ]
        self.spawn(f"member-{member}", arguments, self.program)

    def get_from_member(self, member, path):
        connection = http.client.HTTPConnection(f"127.0.0.{member}", 2379, timeout=10)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()

    def wait_for_member(self, member):
        wait_for(f"member {member}", lambda: self.get_from_member(member, "/readyz")[0] == 200)

    def leader(self):
        for member in MEMBERS:
            if "\netcd_server_is_leader 1" in self.get_from_member(member, "/metrics")[1]:
                return member
        return None

    def start_api_server(self, members=MEMBERS):
        key, tokens = self.directory / "service-account.key", self.directory / "tokens.csv"
        if not key.exists():
            subprocess.run(["openssl", "genrsa", "-out", key], check=True, capture_output=True)
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        arguments = [
            "kube-apiserver",
            "--etcd-servers=" + ",".join(map(client_url, members)),
            "--bind-address=127.0.0.1",
            "--advertise-address=192.0.2.1",
            f"--secure-port={API_PORT}",
            f"--cert-dir={self.directory}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            # Watches of Secrets go directly to the servers, and all others use the watch cache.
            "--watch-cache-sizes=secrets#0",
            "--event-ttl=5s",
            "--lease-reuse-duration-seconds=1",
            "--etcd-compaction-interval=20s",
        ]
        self.spawn("kube-apiserver", arguments)
        wait_for("kube-apiserver", lambda: self.send("GET", "/readyz").status == 200)

    def begin(self, method, path, body_bytes):
        """Sends the headers of a request to kube-apiserver, and returns the new connection."""
        tls = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        connection = http.client.HTTPSConnection(
            "127.0.0.1", API_PORT, context=tls, timeout=TIMEOUT
        )
        connection.putrequest(method, path)
        connection.putheader("Authorization", f"Bearer {self.token}")
        connection.putheader("Content-Type", "application/json")
        connection.putheader("Content-Length", body_bytes)
        connection.endheaders()
        return connection

    def send(self, method, path, body=None):
        """Sends a request to kube-apiserver and returns the response."""
        data = json.dumps(body).encode() if body else b""
        connection = self.begin(method, path, len(data))
        connection.send(data)
        return connection.getresponse()

    def call(self, method, path, body=None, expect=200):
        """Returns the response body, and fails unless the status is `expect`."""
        response = self.send(method, path, body)
        text = response.read().decode()
        if response.status != expect:
            raise AssertionError(f"{method} {path} returned {response.status}: {text[:300]}")
        return json.loads(text)
