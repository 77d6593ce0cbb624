#!/bin/bash
# Lints the comparison benchmark and the Go load generators, and tests the report.
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=/dev/null
. ../../compat/zookeeper/lib.sh
tools=$(venv bench-check -r requirements.txt -c "$ROOT/clients/python/requirements-dev.txt" \
  mypy pytest ruff)/bin

ruff=(--quiet --no-cache --config "$ROOT/clients/python/pyproject.toml" --target-version py311)
"$tools/ruff" check "${ruff[@]}"
"$tools/ruff" format --diff "${ruff[@]}"
"$tools/mypy" --strict --no-error-summary --cache-dir "$TARGET_DIR/bench/mypy" \
  main.py instructions.py
"$tools/python" -B -m pytest --quiet -p no:cacheprovider
for module in ../*/go.mod; do go vet -C "$(dirname "$module")"; done
