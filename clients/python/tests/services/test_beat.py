"""The Celery beat recipe with Redis, a worker and two processes of each scheduler."""

import contextlib
import os
import subprocess
import sys

import pytest
from support import REPOSITORY, example, free_port, until

SETTINGS = """
import os
SECRET_KEY, TIME_ZONE = "test", "UTC"
INSTALLED_APPS = ["django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}}
"""
BUILD_REPORT = """
def build_report(period):
    with open("reports", "a") as reports:
        print(period, file=reports)
"""


@pytest.mark.parametrize(
    "scheduler",
    ["celery.beat:PersistentScheduler", "django_celery_beat.schedulers:DatabaseScheduler"],
)
def test_each_period_runs_once(lockkeeper_server, tmp_path, scheduler):
    # A period lasts a second here, and each scheduler sends several messages in it.
    source = example("Celery beat").replace("crontab(minute=0)", "0.3").replace("T%H", "T%H:%M:%S")
    (tmp_path / "tasks.py").write_text(source + BUILD_REPORT)
    (tmp_path / "settings.py").write_text(SETTINGS)
    reports, log, port = tmp_path / "reports", tmp_path / "log", free_port()
    reports.touch()
    tools = subprocess.check_output([REPOSITORY / "scripts/conda-tool.sh", "redis"], text=True)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    environment["CELERY_BROKER_URL"] = f"redis://127.0.0.1:{port}"
    celery = [sys.executable, "-m", "celery", "-A", "tasks"]
    with contextlib.ExitStack() as exits:
        output = exits.enter_context(log.open("w"))

        def start(*command, database="worker"):
            variables = environment | {"DATABASE": database}
            process = subprocess.Popen(
                command, cwd=tmp_path, env=variables, stdout=output, stderr=output
            )
            exits.enter_context(process)
            exits.callback(process.kill)
            return process

        start(f"{tools.strip()}/redis-server", "--bind", "127.0.0.1", "--port", str(port))
        until(lambda: "Ready to accept" in log.read_text())
        start(*celery, "worker", "--pool=threads", "--loglevel=INFO")
        for name in "first", "second":
            assert start(sys.executable, "-m", "django", "migrate", database=name).wait() == 0
            options = ["--scheduler", scheduler, "--schedule", f"{name}-state"]
            start(*celery, "beat", *options, database=name)
        until(lambda: len(reports.read_text().split()) >= 5)
    periods = reports.read_text().split()
    assert len(periods) == len(set(periods))
    assert "was already built" in log.read_text()
    assert "ERROR" not in log.read_text()
