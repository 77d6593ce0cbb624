"""Fails and interrupts each recipe at each step, and checks who holds the lock afterwards."""

import json
import os
import shutil
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from urllib.request import urlopen

from harness import Case, block, check, run, start_single_server, wait_until
from runners import Job, github, gitlab, shell

Runner = Callable[[Job, str], bool]
STEPS = ("acquire", "migrate", "renew", "deploy", "release")

# The child outlives a signal, like a tool that shuts down gracefully.
WORK = """#!/bin/sh
step=$(basename "$0" .sh)
echo "$1" > fencing-token
[ "$1" -gt 0 ] && [ "$step" != "$FAIL" ] || exit 3
[ "$step" = "$PAUSE" ] || exit 0
trap 'exit 1' HUP INT TERM
(trap '' HUP INT TERM; touch working paused; exec sleep 600) &
wait
"""

CLI = f"""#!/bin/sh
real='{shutil.which("lockkeeper")}'
if [ "$1" = "$PAUSE" ] && [ "$1" != acquire ]; then touch paused; exec sleep 600; fi
if [ "$1" = "$FAIL" ] && [ "$1" = renew ]; then
  "$real" unlock "$NAME" --yes --if-token "$(cat fencing-token)"
fi
if [ "$1" = "$FAIL" ] && [ "$1" = release ] && [ ! -e lost ]; then
  "$real" unlock "$NAME" --yes --now --if-token "$(cat fencing-token)" > lost
fi
[ "$1" = release ] || exec "$real" "$@"
"$real" "$@" || {{ status=$?; touch release-failed; exit $status; }}
"""


def count(name: str, role: str) -> int:
    with urlopen(f"{os.environ['API']}/lock?name={name}") as response:
        return len(json.load(response)[role])


def create_job(name: str, event: str, step: str) -> Job:
    directory = Path(name).absolute()
    directory.mkdir(parents=True)
    for file, text in {"migrate.sh": WORK, "deploy.sh": WORK, "lockkeeper": CLI}.items():
        # A file that this process had open during another thread's fork could not be executed.
        (directory / "source").write_text(text)
        run(f"install {name}/source {name}/{file}")
    env = dict(os.environ, PATH=f"{directory}:{os.environ['PATH']}", NAME=name)
    env["FAIL" if event == "failure" else "PAUSE"] = step
    if step != "acquire":
        return Job(directory, event, (directory / "paused").exists, env)
    run(f"lockkeeper acquire {name} --ttl 30m --handle-file {name}/other")
    return Job(directory, event, lambda: count(name, "waiters") > 0, env)


def recipe_is_safe(name: str, runner: Runner, recipe: str, event: str, step: str) -> None:
    job = create_job(name, event, step)
    if event == "failure":
        recipe = recipe.replace("--wait 10m", "--wait 0")
    try:
        succeeded = runner(job, recipe.replace("deploy/prod", name))
        assert job.was_interrupted == (event not in ("success", "failure"))
        assert (step == "release" and job.was_interrupted) or succeeded == (event == "success")
        was_lost = (event, step) == ("failure", "release")
        assert (job.directory / "release-failed").exists() == was_lost
        if step == "acquire":
            assert count(name, "holders") == 1, "released the lock of another run"
            if event != "SIGTERM-shell":
                wait_until("the queue is empty", lambda: count(name, "waiters") == 0, seconds=5)
        elif (job.directory / "working").exists():
            assert count(name, "holders") == 1, "released the lock during the work"
        elif not job.was_interrupted:
            assert count(name, "holders") == 0, "kept the lock"
    finally:
        job.kill_orphans()


def main() -> None:
    stops = ("cancel", "job-timeout", "step-timeout")
    signals = ("SIGHUP-group", "SIGINT-group", "SIGTERM-group", "SIGTERM-shell")
    runners: dict[str, tuple[Runner, str, tuple[str, ...]]] = {
        "github": (github, block("ci.md", "yaml", 0), stops),
        "gitlab": (gitlab, block("ci.md", "yaml", 1), stops),
        "sh": (partial(shell, "sh"), block("ci.md", "sh"), signals),
        "bash": (partial(shell, "bash"), block("ci.md", "sh"), signals),
    }
    ordinary = [("success", "all"), *product(["failure"], STEPS)]
    cases: dict[str, Case] = {}
    for title, (runner, recipe, events) in runners.items():
        for event, step in [*ordinary, *product(events, STEPS)]:
            name = f"{title}/{event}/{step}"
            cases[name] = partial(recipe_is_safe, name, runner, recipe, event, step)
    start_single_server()
    check(cases, workers=4)


main()
