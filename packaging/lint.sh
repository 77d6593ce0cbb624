#!/bin/bash
# Lints the Helm chart and the Python files in this directory.
set -euo pipefail
# shellcheck source=packaging/helm/tools.sh
. "$(dirname "$0")/helm/tools.sh"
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
shellcheck --external-sources packaging/helm/tests/bin/* compat/kubernetes/*.sh
ruff=(--quiet --no-cache --config clients/python/pyproject.toml --target-version py311)
for directory in packaging/{helm/tests,image,licences,tests}; do
  options=("${ruff[@]}" --config "src = ['$repository/$directory']" "$directory")
  "$venv/bin/ruff" check "${options[@]}"
  "$venv/bin/ruff" format --diff "${options[@]}"
done
"$venv/bin/mypy" --strict --no-error-summary --cache-dir "$work/mypy" packaging/{image,licences}
