#!/bin/bash
# Runs every combination of the generated tests, of which check.sh and other-versions.sh run a
# sample, and the tests with MySQL and Redis. This takes 10 minutes, and needs PostgreSQL.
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
# Each of these files configures Django itself.
for file in tests/services/test_*.py; do
    "$out/venv/bin/python" -m pytest -q -p no:cacheprovider "$file"
done
pids=() status=0
for python in "$out"/venv-*/env/bin/python; do
    "$python" -m pytest -q -p no:cacheprovider tests/test_aio_{work,threads}.py &
    pids+=("$!")
done
for pid in "${pids[@]}"; do wait "$pid" || status=$?; done
[ "$status" = 0 ]
