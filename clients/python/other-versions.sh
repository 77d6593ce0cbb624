#!/bin/bash
# Runs the version-sensitive tests on the oldest and newest supported Python. The interpreters
# come from conda-forge, and are cached in target/python. To use other interpreters, set
# PYTHON_OLDEST and PYTHON_NEWEST to their paths.
#
# Usage: LOCKKEEPER_BIN=/path/to/lockkeeper other-versions.sh [--build-only]
set -eu

here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
"$here/build.sh"
out=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/python" && pwd)

pinned() { grep "^$1==" "$here/requirements-dev.txt"; }

# Usage: create_venv VERSION INTERPRETER REQUIREMENT...
create_venv() {
    local python=${2:-$out/cpython-$1/bin/python}
    if [ -z "$2" ] && ! [ -x "$python" ]; then
        command -v micromamba >/dev/null || {
            echo "cannot install Python $1: install micromamba," \
                "or set PYTHON_OLDEST and PYTHON_NEWEST" >&2
            exit 69
        }
        micromamba create --quiet --yes --prefix "$out/cpython-$1" \
            --override-channels --channel conda-forge "python=$1"
    fi
    "$python" -m venv --clear "$out/venv-$1/env"
    "$out/venv-$1/env/bin/pip" install --quiet "${@:3}"
}

# Usage: prepare VERSION INTERPRETER REQUIREMENT...
prepare() {
    local venv=$out/venv-$1/env
    when_changed "$out/venv-$1/.created" "$here/other-versions.sh" -- \
        create_venv "$@" "${common[@]}"
    when_changed "$venv/.wheel" "$out/wheels" -- \
        "$venv/bin/pip" install --quiet --no-index --force-reinstall "$out"/wheels/lockkeeper-*.whl
    interpreters+=("$venv/bin/python")
}

interpreters=()
mapfile -t common < <(pinned '\(pytest-timeout\|uvloop\|sentry-sdk\)')
# The pinned versions need a newer Python.
prepare 3.9 "${PYTHON_OLDEST:-}" pytest==8.4.2 anyio==4.11.0 asgiref==3.9.2 \
    opentelemetry-instrumentation-{asyncio,threading}==0.62b1
prepare 3.15 "${PYTHON_NEWEST:-}" "$(pinned pytest)" "$(pinned anyio)" "$(pinned asgiref)" \
    "$(pinned opentelemetry-instrumentation-asyncio)" \
    "$(pinned opentelemetry-instrumentation-threading)"
[ "${1:-}" != --build-only ] || exit 0

export PYTHONDONTWRITEBYTECODE=1
pids=() status=0
for python in "${interpreters[@]}"; do
    quietly "$python" -m pytest -p no:cacheprovider "$here"/tests/test_aio*.py \
        "$here"/tests/test_{shutdown,decorators,hold_limit,results,self_wait}.py &
    pids+=("$!")
done
for pid in "${pids[@]}"; do wait "$pid" || status=$?; done
[ "$status" = 0 ]
