"""The semaphore of `consul`, which must be on the PATH."""

import subprocess

from request import PERMITS, Operation, Prepare, Request


def connect(url: str) -> Prepare:
    address = url.partition("://")[2].split(",")[0]

    def prepare(request: Request, worker: int) -> Operation:
        options = [f"-http-addr={address}", f"-n={PERMITS}", "-shell=false"]
        command = ["consul", "lock", *options, request.prefix, "true"]
        return lambda: subprocess.check_output(command, stdin=subprocess.DEVNULL)

    return prepare
