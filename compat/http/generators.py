"""Runs the programs in clients/, which generators.sh has built."""

from functools import partial

from harness import check, run, start_single_server

CLIENTS = {
    "java": "java -ea -cp '../java/target/classes:../java/target/dependency/*' Check",
    "go": "../go/check",
    "typescript": "node ../typescript/check.js",
    "python": "python3 ../python/check.py",
    "openapi-python-client": "python3 ../httpx/lockkeeper-client/check.py",
}


def client_works(command: str) -> None:
    assert run(command) == "done\n"


start_single_server()
check({name: partial(client_works, command) for name, command in CLIENTS.items()})
