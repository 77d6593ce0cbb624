"""Processes, guides and reports. The suites run in their own namespaces (see lib.sh)."""

import os
import re
import subprocess
import time
import traceback
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

Process = subprocess.Popen[bytes]
Case = Callable[[], None]


def block(guide: str, language: str, index: int = 0) -> str:
    text = (Path(__file__).parents[2] / "docs/guides" / guide).read_text()
    return str(re.findall(f"```{language}\n(.*?)```", text, re.DOTALL)[index])


def start(name: str, command: str) -> Process:
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(command.split(), stdout=log, stderr=log)


def run(command: str) -> str:
    done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_until(what: str, condition: Callable[[], object], seconds: float = 40) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def start_single_server() -> None:
    os.environ["LOCKKEEPER_URL"] = "lockkeeper://127.0.0.1:2379"
    os.environ["API"] = "http://127.0.0.1:2379/api/v1"
    os.makedirs("data", exist_ok=True)
    start("server", "lockkeeper server --insecure --id 1 --listen 127.0.0.1:2379 --data-dir data")
    run("lockkeeper acquire ready --ttl 10s --wait 40s --handle-file ready")


def check(cases: Mapping[str, Case], workers: int = 1) -> None:
    """Runs the cases, and exits if any of them fails."""

    def passes(name: str) -> bool:
        try:
            cases[name]()
        except Exception:
            print(f"FAIL {name}\n{traceback.format_exc()}", end="")
            return False
        print(f"ok   {name}\n", end="")
        return True

    with ThreadPoolExecutor(workers) as pool:
        passed = sum(pool.map(passes, cases))
    print(f"PASSED {passed} FAILED {len(cases) - passed}")
    if passed < len(cases):
        raise SystemExit(f"logs: {Path.cwd()}")
