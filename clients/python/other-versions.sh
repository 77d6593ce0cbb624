#!/bin/sh
# Runs the asyncio and shutdown tests on the oldest and newest supported Python, with the wheel that
# build.sh has built. The interpreters come from conda-forge, and are cached in target/python. To
# use other interpreters, set PYTHON_OLDEST and PYTHON_NEWEST to their paths.
#
# Usage: LOCKKEEPER_BIN=/path/to/lockkeeper other-versions.sh
set -eu

here=$(cd "$(dirname "$0")" && pwd)
out=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/python" && pwd)

# Usage: test_on VERSION INTERPRETER PYTEST_REQUIREMENT
test_on() {
    python=${2:-$out/cpython-$1/bin/python}
    if [ -z "$2" ] && ! [ -x "$python" ]; then
        command -v micromamba >/dev/null || {
            echo "cannot install Python $1: install micromamba," \
                "or set PYTHON_OLDEST and PYTHON_NEWEST" >&2
            exit 69
        }
        micromamba create --quiet --yes --prefix "$out/cpython-$1" \
            --override-channels --channel conda-forge "python=$1"
    fi
    venv=$out/venv-$1
    timeout=$(grep '^pytest-timeout==' "$here/requirements-dev.txt")
    if [ "$(cat "$venv/installed" 2>/dev/null)" != "$python $3 $timeout" ]; then
        "$python" -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet "$3" "$timeout"
        echo "$python $3 $timeout" >"$venv/installed"
    fi
    "$venv/bin/pip" install --quiet --no-index --force-reinstall "$out"/wheels/lockkeeper-*.whl
    "$venv/bin/python" -B -m pytest -p no:cacheprovider \
        "$here"/tests/test_aio*.py "$here/tests/test_shutdown.py"
}

# pytest 9 needs Python 3.10.
test_on 3.9 "${PYTHON_OLDEST:-}" pytest==8.4.2
test_on 3.15 "${PYTHON_NEWEST:-}" "$(grep '^pytest==' "$here/requirements-dev.txt")"
