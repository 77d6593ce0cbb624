"""The operations of `etcdctl`, which must be on the PATH."""

import subprocess
from functools import partial
from itertools import islice

from request import Operation, Prepare, Request, starting

# A put and a deletion each have a type, a key and a value.
LINES_PER_HOLD = 6


def connect(url: str) -> Prepare:
    etcdctl = ["etcdctl", "--endpoints", url.partition("://")[2]]
    if url.startswith("etcds:"):
        etcdctl += ["--insecure-transport=false", "--insecure-skip-tls-verify"]

    def run(*arguments: str, text: str = "") -> str:
        command = [*etcdctl, *arguments]
        return subprocess.check_output(command, input=text, text=True)

    def locks(names: list[str]) -> Operation:
        nested = [word for name in names for word in (*etcdctl, "lock", name, "--")]
        return partial(run, *nested[len(etcdctl) :], "true")

    def job(key: str) -> None:
        run("txn", text=f'create("{key}") = "0"\n\nput {key} running\n\n\n')
        subprocess.run(["true"], check=True)
        run("put", key, "done")

    def history(request: Request, start: str) -> None:
        command = [*etcdctl, "watch", "--prefix", "--rev", start, f"{request.prefix}/"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
            list(islice(watch.stdout or [], LINES_PER_HOLD * request.size))
            watch.kill()

    def prepare(request: Request, worker: int) -> Operation:
        match request.feature:
            case "locks" | "connects":
                return locks([request.name(worker)])
            case "starts":
                return starting(lambda: [*etcdctl, "lock", request.new_key(), "--", "echo"])
            # etcdctl has no read locks.
            case "handovers" | "readers":
                return locks([request.prefix])
            case "sets":
                return locks(request.names())
            case "jobs":
                return lambda: job(request.new_key())
            case "replays":
                run("put", request.prefix, "x" * request.size)
                return partial(run, "get", request.prefix)
            case "listings":
                return partial(run, "get", "--prefix", f"{request.prefix}/")
        return partial(history, request, run("get", "--print-value-only", request.prefix).strip())

    return prepare
