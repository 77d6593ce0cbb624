"""Locates the `lockkeeper` binary, which starts the embedded server and test servers."""

import os
import shutil

from ._errors import ConfigError


def find_binary() -> str:
    """Returns `LOCKKEEPER_BIN`, the binary of the package `lockkeeper-bin`, or the one on PATH."""
    if configured := os.environ.get("LOCKKEEPER_BIN"):
        if (path := shutil.which(configured)) is None:
            raise ConfigError(f"LOCKKEEPER_BIN is not an executable file: {configured}")
    elif (path := _installed() or shutil.which("lockkeeper")) is None:
        raise ConfigError(
            "the lockkeeper binary was not found; install the wheel lockkeeper-bin, "
            "or set LOCKKEEPER_BIN"
        )
    return os.path.abspath(path)


def embedded_starter(url: str) -> tuple[str | None, str]:
    """Returns the binary if the URL may need it, or the reason why there is none."""
    if not url.strip().lower().startswith(("embedded:", "file:")):
        return None, ""
    try:
        return find_binary(), ""
    except ConfigError as error:
        return None, error.args[0]


def _installed() -> str | None:
    # This module takes longer to import than the whole client.
    from importlib import metadata

    try:
        files = metadata.files("lockkeeper-bin") or []
    except metadata.PackageNotFoundError:
        return None
    paths = (str(file.locate()) for file in files if file.name == "lockkeeper")
    return next(filter(shutil.which, paths), None)
