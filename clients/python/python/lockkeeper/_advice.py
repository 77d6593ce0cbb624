"""Logs the likely cause of a skipped run. Imports no framework."""

import sys

from ._log import logger


def check_interval_replay(key: str) -> None:
    """Logs the replay of an interval job in a Celery worker, where queue delay can cause it."""
    if "celery" in sys.modules and (task := sys.modules["celery"].current_task):
        logger.warning(
            "the task %s did not run the job %s, because its interval has not passed since the "
            "last run started. Queue delay can cause this: put the scheduled time in the key "
            "instead of using every=, or pass on_replay= if skipping is intended",
            task.name,
            key,
        )
