"""Models of the programs that run the recipes, with shortened grace periods.

GitHub follows ProcessInvoker.cs and StepsRunner.cs of actions/runner 258d6c857. GitLab follows
common/build.go, shells/bash.go and helpers/process/killer_unix.go of gitlab-runner d79f3e7b8.
"""

import os
import shlex
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM, Signals

import yaml

from harness import Process, wait_until


@dataclass
class Job:
    """One run of a recipe, which `event` interrupts as soon as `is_due` returns true."""

    directory: Path
    event: str
    is_due: Callable[[], bool]
    env: dict[str, str]
    was_interrupted: bool = False
    processes: list[Process] = field(default_factory=list)

    def run(self, shell: str, script: str) -> Process:
        """Returns when the script has exited, or must be interrupted."""
        file = self.directory / f"step-{len(self.processes)}"
        file.write_text(script)
        with open(self.directory / "log", "ab") as log:
            # A background job would pass on its ignored SIGINT.
            command = ["env", "--default-signal", *shell.split(), str(file)]
            process = subprocess.Popen(
                command, cwd=self.directory, env=self.env, stdout=log, stderr=log, process_group=0
            )
        self.processes.append(process)
        wait_until(
            "the step ends or is due",
            lambda: process.poll() is not None or (not self.was_interrupted and self.is_due()),
        )
        self.was_interrupted |= process.returncode is None
        return process

    def kill_orphans(self) -> None:
        for process in self.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, SIGKILL)


def stop(process: Process, kill: Callable[[int, int], None], *signals: Signals) -> None:
    for signal in signals:
        kill(process.pid, signal)
        with suppress(subprocess.TimeoutExpired):
            process.wait(2)
            return


def github(job: Job, recipe: str) -> bool:
    """Signals only the step's shell. A job timeout arrives as a cancellation."""
    definition, status = yaml.safe_load(recipe)["jobs"]["deploy"], "success()"
    job.env["LOCKKEEPER_HANDLE_FILE"] = definition["env"]["LOCKKEEPER_HANDLE_FILE"]
    for step in definition["steps"]:
        condition = step.get("if", "success()").strip("${ }")
        conditions = {it: it == status for it in ("success()", "failure()", "cancelled()")}
        conditions |= {"always()": True, "!cancelled()": status != "cancelled()"}
        if "run" not in step or not conditions[condition]:
            continue
        process = job.run("bash -e", step["run"])
        if process.returncode is None:
            stop(process, os.kill, SIGINT, SIGTERM, SIGKILL)
            status = "failure()" if job.event == "step-timeout" else "cancelled()"
        elif process.returncode:
            status = "failure()"
    return status == "success()"


def gitlab(job: Job, recipe: str) -> bool:
    """Signals the script's process group, but does not wait for all of its members."""
    definition = yaml.safe_load(recipe)["deploy"]
    job.env |= {key: it.replace("$CI_JOB_ID", "1") for key, it in definition["variables"].items()}

    def stage(name: str) -> str:
        body, trap = shlex.quote("\n".join(definition[name])), "trap 'exit 1' TERM"
        process = job.run("bash -eo pipefail", f"{trap}; ({trap}; eval {body})")
        if process.returncode is None:
            stop(process, os.killpg, SIGTERM, SIGKILL)
            return "canceled" if job.event == "cancel" else "timedout"
        return "failed" if process.returncode else "success"

    status = job.env["CI_JOB_STATUS"] = stage("script")
    if (status, job.event) != ("timedout", "job-timeout"):
        stage("after_script")
    return status == "success"


def shell(program: str, job: Job, recipe: str) -> bool:
    """Signals the process group, like a terminal or `timeout`, or else only the shell."""
    process = job.run(program, recipe)
    if process.returncode is None:
        signal, target = job.event.split("-")
        stop(process, os.killpg if target == "group" else os.kill, Signals[signal], SIGKILL)
    return process.returncode == 0
