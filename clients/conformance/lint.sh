#!/bin/bash
# Lints the agents and the client benchmarks, and type-checks the Python benchmark. Requires the
# environment that clients/python/build.sh creates.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/python/venv/bin
ruff=(--quiet --no-cache --config clients/python/pyproject.toml --target-version py310)

"$tools/ruff" check "${ruff[@]}" clients/conformance bench/clients
"$tools/ruff" format --diff "${ruff[@]}" clients/conformance bench/clients
# kazoo is installed only for the benchmark.
"$tools/mypy" --strict --ignore-missing-imports --no-error-summary \
  --cache-dir "$target/conformance/mypy" bench/clients
mvn --batch-mode --quiet -f clients/conformance/pom.xml "-Dtarget.directory=$target/conformance" \
  checkstyle:check
