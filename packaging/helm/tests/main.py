"""Runs all checks of the Helm chart. Start it through test.sh."""

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

import hosts
from chart_checks import invalid_values_are_rejected, value_sets_install_and_upgrade
from control_plane import ControlPlane
from dns import Dns
from kubelet import Kubelet
from placement import affinity_value_is_kept, servers_are_spread_with_any_zone_labels
from procedures import Procedures


def exit_on_thread_error(error: threading.ExceptHookArgs) -> None:
    traceback.print_exception(error.exc_value)
    # This process is PID 1, so the kernel ends all pods with it.
    os._exit(1)


def run(name: str, check: Callable[[], None]) -> None:
    started = time.monotonic()
    check()
    print(f"ok {name} ({time.monotonic() - started:.0f} s)")


def main(binary: str) -> None:
    assert os.getpid() == 1, "start the checks through test.sh"
    threading.excepthook = exit_on_thread_error
    os.umask(0o022)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
    directory = Path(tempfile.mkdtemp(prefix="lockkeeper-helm-"))
    print(f"logs, which are kept after a failure: {directory}")
    hosts.create_bridge()
    programs = {name: name for name in ("sh", "cp", "mkdir", "sleep")}
    hosts.create_root(directory / "image", {"lockkeeper": binary, **programs})
    package = Path(__file__).parents[1] / "package.sh"
    plane = ControlPlane(binary, directory)
    subprocess.run([package, directory / "home"], check=True)
    plane.shell("tar -xf lockkeeper-*.tgz")
    plane.start()

    dns = Dns()
    kubelet = Kubelet(plane, dns)
    procedures = Procedures(plane, kubelet, dns).checks()
    chart_checks = [
        invalid_values_are_rejected,
        value_sets_install_and_upgrade,
        affinity_value_is_kept,
        servers_are_spread_with_any_zone_labels,
    ]
    for procedure in procedures:
        run(procedure.__name__, procedure)
    for check in chart_checks:
        run(check.__name__, partial(check, plane))
    kubelet.stop()
    plane.stop()
    shutil.rmtree(directory)
    print(f"PASSED {len(chart_checks) + len(procedures)} FAILED 0")


if __name__ == "__main__":
    main(sys.argv[1])
