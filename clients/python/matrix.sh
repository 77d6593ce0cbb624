#!/bin/bash
# Runs every combination of the generated tests, of which check.sh and other-versions.sh run a
# sample. This takes several minutes, and needs PostgreSQL.
#
# Usage: matrix.sh SERVER_BIN
set -eu

[ $# -eq 1 ] || { echo "usage: $0 SERVER_BIN" >&2; exit 64; }
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
here=$(cd "$(dirname "$0")" && pwd)
"$here/other-versions.sh" --build-only
out=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/python" && pwd)
export LOCKKEEPER_BIN FULL_MATRIX=1 PYTHONDONTWRITEBYTECODE=1

cd "$here"
"$out/venv/bin/python" -m pytest -q -p no:cacheprovider tests/test_nesting.py
for python in "$out"/venv-*/env/bin/python; do
    "$python" --version
    "$python" -m pytest -q -p no:cacheprovider tests/test_aio_work.py
done
