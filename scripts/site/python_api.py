"""Runs pdoc on the Python client: python_api.py OUTPUT, with the client on PYTHONPATH."""

import sys
from importlib import import_module
from pathlib import Path
from unittest.mock import MagicMock

import django
import pdoc
from django.conf import settings

# pdoc finds `aio` in the package's `__all__`.
MODULES = ["django", "fastapi", "pytest_plugin", "sqlalchemy", "testing"]


def client_members(cls: pdoc.doc.Class) -> list[pdoc.doc.Doc]:
    """Includes the members of private base classes, such as `Lock.token`, which pdoc omits."""
    members = (it for it in cls.members.values() if it.taken_from[0].startswith("lockkeeper"))
    # Only the client calls the constructors that take a native object.
    return [it for it in members if "MagicMock" not in str(getattr(it, "signature", ""))]


def main() -> None:
    # pdoc imports the modules. The native module is private, so it need not be compiled.
    sys.modules["lockkeeper._native"] = MagicMock()
    settings.configure(INSTALLED_APPS=["lockkeeper.django"])
    django.setup()

    # The package renames its exceptions, but pdoc must find their source for their attributes.
    errors = import_module("lockkeeper._errors")
    for value in vars(errors).values():
        if isinstance(value, type) and value.__module__ == "lockkeeper":
            value.__module__ = errors.__name__

    pdoc.doc.Class.own_members = property(client_members)
    pdoc.render.configure(docformat="markdown", show_source=False)
    modules = [f"lockkeeper.{name}" for name in MODULES]
    pdoc.pdoc("lockkeeper", *modules, output_directory=Path(sys.argv[1]))


if __name__ == "__main__":
    main()
