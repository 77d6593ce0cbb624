#!/bin/bash
# Runs every combination of the generated tests, of which check.sh runs a sample, and the tests
# with MySQL and Redis. This takes 10 minutes, and needs PostgreSQL.
#
# Usage: matrix.sh SERVER_BIN
set -eu

[ $# -eq 1 ] || { echo "usage: $0 SERVER_BIN" >&2; exit 64; }
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
"$here/build.sh"
out=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/python" && pwd)
export LOCKKEEPER_BIN FULL_MATRIX=1 PYTHONDONTWRITEBYTECODE=1

# django-celery-beat requires an older Django than the other tests use.
install_beat() {
    python3 -m venv "$out/beat"
    "$out/beat/bin/pip" install --quiet --constraint <(grep -v ^Django= requirements-dev.txt) \
        django-celery-beat==2.9.0 pytest pytest-timeout redis
}

# Usage: run_tests ENVIRONMENT FILE...
run_tests() { "$out/$1/bin/python" -m pytest -q -p no:cacheprovider "${@:2}"; }

cd "$here"
when_changed "$out/beat/.tools" matrix.sh requirements-dev.txt -- install_beat
"$out/beat/bin/pip" install --quiet --no-index --force-reinstall "$out"/wheels/lockkeeper-*.whl

run_tests venv tests/test_nesting.py
# This file configures Django itself.
run_tests venv tests/services/test_mysql.py
run_tests beat tests/services/test_beat.py
run_tests venv tests/test_aio_{work,threads}.py
