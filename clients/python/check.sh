#!/bin/sh
# Builds, lints, type-checks and tests the Python client and its example, and runs the guide's quick
# start from the wheel. Prints nothing on success. The tests need `etcd` on PATH, and
# other-versions.sh needs micromamba.
#
# Usage: check.sh SERVER_BIN
set -eu

[ $# -eq 1 ] || { echo "usage: $0 SERVER_BIN" >&2; exit 64; }
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
here=$(cd "$(dirname "$0")" && pwd)
example=$here/../../examples/python-payments

"$here/build.sh"
out=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/python" && pwd)
PATH=$out/venv/bin:$PATH
export LOCKKEEPER_BIN PATH PYTHONDONTWRITEBYTECODE=1
export CARGO_TARGET_DIR="$out" MYPY_CACHE_DIR="$out/mypy" RUFF_CACHE_DIR="$out/ruff"

quietly() {
    "$@" >"$out/check.log" 2>&1 || {
        cat "$out/check.log" >&2
        echo "failed in $PWD: $*" >&2
        exit 1
    }
}

cd "$here"
quietly cargo fmt --check
quietly cargo clippy --locked -- -D warnings
quietly ruff format --check .
quietly ruff check .
quietly mypy python
quietly pytest -p no:cacheprovider tests
quietly env CARGO_TARGET_DIR="$out/.." ./other-versions.sh

cd "$example"
quietly ruff format --check .
quietly ruff check .
quietly mypy app.py provider.py
quietly pytest -p no:cacheprovider

cd "$out"
quietly python -m mypy.stubtest lockkeeper._native
quietly "$here/quick-start.sh" "$LOCKKEEPER_BIN" --no-index "$out"/wheels/lockkeeper-*.whl
