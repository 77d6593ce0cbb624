#!/bin/bash
# Lints the Python sources and checks their formatting.
set -euo pipefail
cd "$(dirname "$0")/../.."
status=0

lint() {
  scripts/lint/python-tool.sh ruff check --quiet --no-cache "$@" || status=1
  scripts/lint/python-tool.sh ruff format --quiet --no-cache --diff "$@" || status=1
}

# These directories contain their own settings.
lint clients/python examples/python-payments compat/consul/clients/python
lint --config compat/monitoring/ruff.toml compat/monitoring

settings=(--config clients/python/pyproject.toml --target-version py315)
lint "${settings[@]}" clients/conformance compat/portable
lint "${settings[@]}" --config "src = ['$PWD/bench/clients']" bench/clients
for directory in bench/compare compat/{http,spring} packaging/{helm/tests,image,licences,tests} \
  scripts/site; do
  lint "${settings[@]}" --config "src = ['$PWD/$directory']" "$directory"
done
exit "$status"
