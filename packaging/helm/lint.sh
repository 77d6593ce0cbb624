#!/bin/bash
# Lints the Helm chart and its scripts, and type-checks its tests.
set -euo pipefail
# shellcheck source=packaging/helm/tools.sh
. "$(dirname "$0")/tools.sh"
cd "$repository"
use_tool shellcheck shellcheck 0

# The versions of the Python linters are those of the Python client.
linters=$(grep -E '^(mypy|ruff)==' clients/python/requirements-dev.txt)
venv=$work/tools/python-linters
if ! cmp -s - "$venv/requirements.txt" <<< "$linters"; then
  python3 -m venv "$venv"
  xargs "$venv/bin/pip" install --quiet --disable-pip-version-check <<< "$linters"
  echo "$linters" > "$venv/requirements.txt"
fi

lint_chart
shellcheck --external-sources packaging/helm/*.sh packaging/helm/tests/bin/* compat/kubernetes/*.sh
ruff=(--quiet --no-cache --config ../../../clients/python/pyproject.toml --target-version py311)
cd packaging/helm/tests
"$venv/bin/ruff" check "${ruff[@]}" .
"$venv/bin/ruff" format --diff "${ruff[@]}" .
MYPYPATH=$repository/compat/kubernetes "$venv/bin/mypy" --strict --no-error-summary \
  --follow-imports=silent --untyped-calls-exclude=cluster --cache-dir "$work/helm-mypy" .
