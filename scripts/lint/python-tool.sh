#!/bin/bash
# Runs Ruff or mypy from the shared environment target/lint/venv, which it creates if necessary.
#
#   python-tool.sh TOOL ARGUMENT...
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
venv=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}/lint/venv")
pins=$root/clients/python/requirements-dev.txt

install_tools() {
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --no-compile --constraint "$pins" "$@"
}

when_changed "$venv/.installed" "$pins" -- \
  install_tools mypy ruff==0.17.8 pytest django-stubs==6.1.4 fastapi SQLAlchemy
exec "$venv/bin/$1" "${@:2}"
