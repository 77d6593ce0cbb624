#!/bin/bash
# Builds the binary and the Python client from their portable code, and tests them.
# This script also runs on macOS, which has Bash 3.2 and none of the GNU tools.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
cd "$root"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target}/portable
export RUSTFLAGS="--cfg lockkeeper_portable"
venv=$CARGO_TARGET_DIR/venv wheels=$CARGO_TARGET_DIR/wheels

cargo build --locked --package lockkeeper-cli

python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --constraint clients/python/requirements-dev.txt \
  maturin pytest pytest-timeout
rm -rf "$wheels"
"$venv/bin/maturin" build --profile dev --manifest-path clients/python/Cargo.toml \
  --interpreter "$venv/bin/python" --out "$wheels"
"$venv/bin/pip" install --quiet --no-index --force-reinstall "$wheels"/*.whl

LOCKKEEPER_BIN=$CARGO_TARGET_DIR/debug/lockkeeper \
  "$venv/bin/python" -B -m pytest -p no:cacheprovider --timeout 120 compat/portable
