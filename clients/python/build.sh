#!/bin/sh
# Builds the wheel into target/python/wheels, and installs it with the development tools in the
# virtual environment target/python/venv.
#
# Usage: build.sh [--release]
set -eu

case "$*" in
    "") profile=dev ;;
    --release) profile=release ;;
    *) echo "usage: $0 [--release]" >&2; exit 64 ;;
esac

here=$(cd "$(dirname "$0")" && pwd)
out=${CARGO_TARGET_DIR:-$here/../../target}/python
mkdir -p "$out"
out=$(cd "$out" && pwd)
venv=$out/venv

if ! cmp -s "$here/requirements-dev.txt" "$venv/requirements-dev.txt"; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --requirement "$here/requirements-dev.txt"
    cp "$here/requirements-dev.txt" "$venv/"
fi

cd "$here"
rm -f "$out"/wheels/lockkeeper-*.whl
if ! CARGO_TARGET_DIR=$out "$venv/bin/maturin" build --profile "$profile" \
    --interpreter "$venv/bin/python" --out "$out/wheels" >"$out/build.log" 2>&1; then
    cat "$out/build.log" >&2
    exit 1
fi
"$venv/bin/pip" install --quiet --no-index --force-reinstall "$out"/wheels/lockkeeper-*.whl
